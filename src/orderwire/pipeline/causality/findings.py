"""What a search has found so far."""

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple

import pyarrow as pa
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F

from orderwire.pipeline.causality.messages import Message

Basis = Literal["recorded", "inferred", "none"]
HOPS_MAX = 64
_TEXTS = {
    "mqtt": "there is no basis for causes, because MQTT does not show what a client has read",
    "plain": "there is no basis for causes, because the row is a plain Kafka record or from a bag",
    "no_graph": "there is no basis for a message's own causes, because the lake has no node graph "
    "of its writer; ROS 2 and DDS bridges after release 0.5.0 log one",
    "no_causes": "its writer recorded no cause in the window; it records only what it has read "
    "from topics with the same DeltaCausal or SelectiveTotal settings",
    "not_dds": "a message is not from a DDS bridge, so the inference stops there",
    "unrecorded": "upstream, but not recorded; add it to the bridge's --in",
    "no_rows": "upstream, but the lake has no earlier message of it in the window; widen the "
    "window, or check that it is published and ingested",
    "absent": "a recorded cause is before the window, or not in the lake",
    "gap": "the lake has a gap in the window, so a cause may be missing",
    "kept": "part of the window is still on the robot; request it with `orderwire fleet fetch`",
    "too_deep": f"the search stops here, after {HOPS_MAX} hops",
}


class Caveat(NamedTuple):
    """A topic at which the result may be incomplete."""

    topic: str
    reason: str

    @property
    def text(self) -> str:
        """The caveat as a sentence."""
        return f"{self.topic}: {_TEXTS[self.reason]}"


@dataclass
class Link:
    """A message in the chain of an effect. The effect itself has 0 hops."""

    effect: Message
    message: Message
    hops: int
    basis: Basis
    node: str
    input_of: set[str] = field(default_factory=set)


class Findings:
    """The chains of the selected rows."""

    def __init__(self) -> None:
        self.links: dict[tuple[str, str], Link] = {}
        self.caveats: set[Caveat] = set()
        self.topics: set[tuple[Message, str]] = set()
        """Each effect with its upstream topics, including those without rows."""

    def add(self, reader: Link, message: Message, hops: int, basis: Basis) -> Link:
        """Record that `message` is an input of the message of `reader`, and return its link."""
        effect = reader.effect
        new = Link(effect, message, hops, basis, message.writer)
        link = self.links.setdefault((effect.id, message.id), new)
        if link.basis == basis:  # an inferred edge must not pass for a recorded one
            link.input_of.add(reader.message.id)
        self.topics.add((effect, message.topic))
        return link

    def warn(self, topic: str, reason: str) -> None:
        """Add a caveat."""
        self.caveats.add(Caveat(topic, reason))


def small_frame(spark: SparkSession, rows: Iterable[tuple[Any, ...]], **types: Any) -> DataFrame:
    """Return rows of the driver for a broadcast join. `types` has each column's Arrow type."""
    named = [dict(zip(types, row, strict=True)) for row in rows]
    return F.broadcast(spark.createDataFrame(pa.Table.from_pylist(named, pa.schema(types))))
