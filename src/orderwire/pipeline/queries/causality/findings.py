"""The links and caveats that a search for causes has found so far."""

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple

import pyarrow as pa
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F

from orderwire.pipeline.log.exclusion import Exclusion
from orderwire.pipeline.queries.causality.messages import CausalRow
from orderwire.records.bridged import SYSTEMS

Basis = Literal["recorded", "inferred", "none"]
HOPS_MAX = 64
UNSEEN = ("services", "action goals and results", "parameters", "files", "data passed in memory")
"""The kinds of input that no node graph shows."""
_LEFT_OUT = {"heartbeat": "as shared heartbeats", "excluded": "by request"}
_WITHOUT_GRAPH = "there is no basis for causes, because {} does not show what a client has read"
_TEXTS = {
    **{each.name: _WITHOUT_GRAPH.format(each.title) for each in SYSTEMS if not each.has_node_graph},
    "plain": "there is no basis for causes, because the row is a plain Kafka record or from a bag",
    "no_graph": "there is no basis for a message's own causes, because the lake has no node graph "
    "of its writer; ROS 2 and DDS bridges log one",
    "no_causes": "its writer recorded no cause in the window; it records only what it has read "
    "from topics with the same DeltaCausal or SelectiveTotal settings",
    "not_dds": "a message is not from a DDS bridge, so the inference stops there",
    "unrecorded": "upstream, but not recorded; add it to the bridge's --in",
    "kept": "part of the window is still on the robot; request it with `orderwire fleet fetch`",
    "gap": "the lake has a gap in the window, so a cause may be missing",
    "no_rows": "upstream, but the lake has no earlier message of it in the window; widen the "
    "window, or check that it is published and ingested",
    "no_latched": "upstream and latched, but the lake has no message that the node could have "
    "read; check that it was published and ingested, and has not expired",
    "latched_limit": "its table is too large to search for all older latched messages; widen the "
    "window, or upgrade the bridge, which then names the latched writers",
    "absent": "a recorded cause is before the window, or not in the lake",
    "listener": "read by a tf listener that may belong to another node of the same process",
    "unused_exclusion": "excluded, but it matches no upstream topic",
    "too_deep": f"the search stops here, after {HOPS_MAX} hops",
}
"""A topic's reasons are listed in this order."""


class Caveat(NamedTuple):
    """A topic at which the result may be incomplete."""

    topic: str
    reason: str
    further_reasons: tuple[str, ...] = ()

    @property
    def text(self) -> str:
        """The caveat as a sentence."""
        texts = [_TEXTS[each] for each in (self.reason, *self.further_reasons)]
        return f"{self.topic}: {'. Also: '.join(texts)}"


class LeftOut(NamedTuple):
    """An upstream topic that the search has not followed on purpose."""

    topic: str
    reason: Literal["heartbeat", "excluded"]


def scope_notes(left_out: list[LeftOut], unseen: tuple[str, ...]) -> list[str]:
    """Return sentences on what the search has left out, and on what it cannot see."""
    notes = []
    for reason, why in _LEFT_OUT.items():
        if topics := [each.topic for each in left_out if each.reason == reason]:
            notes.append(f"Left out {why}: {', '.join(topics)}.")
    if unseen:
        notes.append(f"The search cannot see these inputs of a node: {', '.join(unseen)}.")
    return notes


@dataclass
class CauseLink:
    """A message in the chain of an effect. The effect itself has 0 hops."""

    effect: CausalRow
    message: CausalRow
    hops: int
    basis: Basis
    node: str
    input_of: set[str] = field(default_factory=set)


class CauseFindings:
    """The chains of the selected rows."""

    def __init__(self, exclusion: Exclusion) -> None:
        self._exclusions = {each: Exclusion(each) for each in exclusion.patterns}
        self._unused = set(exclusion.patterns)
        self._reasons: dict[str, set[str]] = defaultdict(set)
        self.links: dict[tuple[str, str], CauseLink] = {}
        self.has_exclusions = bool(exclusion)
        self.left_out: set[LeftOut] = set()
        self.latched: set[str] = set()
        """The ids of the latched messages from before a window."""
        self.topics: set[tuple[CausalRow, str]] = set()
        """Each effect with its upstream topics, including those without rows."""

    def add(self, reader: CauseLink, message: CausalRow, hops: int, basis: Basis) -> CauseLink:
        """Record that `message` is an input of the message of `reader`, and return its link."""
        effect = reader.effect
        new = CauseLink(effect, message, hops, basis, message.writer)
        link = self.links.setdefault((effect.id, message.id), new)
        if link.basis == basis:  # an inferred edge must not pass for a recorded one
            link.input_of.add(reader.message.id)
        self.topics.add((effect, message.topic))
        return link

    def warn(self, topic: str, reason: str) -> None:
        """Add a caveat."""
        self._reasons[topic].add(reason)

    def caveats(self) -> list[Caveat]:
        """Return one caveat per topic, and one per exclusion that has matched nothing."""
        caveats = [Caveat(pattern, "unused_exclusion") for pattern in self._unused]
        for topic, reasons in self._reasons.items():
            first, *further = (each for each in _TEXTS if each in reasons)
            caveats.append(Caveat(topic, first, tuple(further)))
        return sorted(caveats)

    def excludes(self, topic: str, prefix: str) -> bool:
        """Return whether the user leaves out an upstream topic, and if so, record that."""
        names = topic, topic.removeprefix(f"{prefix}/")
        matching = {text for text, it in self._exclusions.items() if any(map(it.covers, names))}
        if matching:
            self._unused -= matching
            self.left_out.add(LeftOut(topic, "excluded"))
        return bool(matching)


def small_frame(spark: SparkSession, rows: Iterable[tuple[Any, ...]], **types: Any) -> DataFrame:
    """Return rows of the driver for a broadcast join. `types` has each column's Arrow type."""
    named = [dict(zip(types, row, strict=True)) for row in rows]
    return F.broadcast(spark.createDataFrame(pa.Table.from_pylist(named, pa.schema(types))))
