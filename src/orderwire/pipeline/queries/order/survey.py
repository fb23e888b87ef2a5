"""One pass that sizes the input of an order query, and warns if causes do not connect it."""

import logging
from collections.abc import Hashable, Iterable
from typing import NamedTuple

from pyspark.sql import DataFrame
from pyspark.sql import functions as F

_LOG = logging.getLogger(__name__)
_LINKS_MAX = 200_000
"""Pairs of a stream and a stream of its causes that the driver examines."""
_NAMES_MAX = 5
_CONDITION = (
    "Causes exist only within one ordering domain, so the topics need the same DeltaCausal or "
    "SelectiveTotal settings. With DeltaCausal, a writer must also have read the other's records"
)


class MetadataSize(NamedTuple):
    """How much metadata the rows have."""

    rows: int
    causes: int
    streams: int


class StreamLink(NamedTuple):
    """A stream with a stream of its causes. Some link of each stream has its source and topic."""

    stream: int
    cause: int | None
    source: str | None
    topic: str | None


def survey(records: DataFrame) -> MetadataSize:
    """Count the result of `records_of`, and log what `missing_causes` finds."""
    causes = records.select("*", F.posexplode_outer("causes.stream").alias("at", "cause"))
    first = F.coalesce("at", F.lit(0)) == 0
    names = (F.when(first, F.col(name)) for name in ("source", "stream_topic"))
    counts = causes.groupBy("stream", "cause", *names).agg(F.count_if(first), F.count("at"))
    found = counts.toDF(*StreamLink._fields, "rows", "causes").limit(_LINKS_MAX + 1).toArrow()
    if len(found) > _LINKS_MAX:
        totals = records.agg(
            F.count("*"), F.sum(F.size("causes")), F.approx_count_distinct("stream")
        )
        return MetadataSize(*totals.collect()[0])

    columns = found.to_pydict()
    link_columns = [columns[name] for name in StreamLink._fields]
    problem = missing_causes(list(map(StreamLink, *link_columns)))
    if problem:
        _LOG.warning("%s", problem)
    streams = set(columns["stream"])
    return MetadataSize(
        rows=sum(columns["rows"]), causes=sum(columns["causes"]), streams=len(streams)
    )


def missing_causes(links: list[StreamLink]) -> str | None:
    """Explain why the rows seem to span ordering domains or to lack causal order, if they do.

    Rows name no domain or order, so writers that never read each other look the same.
    """
    named = [link for link in links if link.stream and link.topic is not None]
    if not named:
        plain = "no row is from a persistent topic, so the rows have no causes and no causal order"
        return plain if links else None

    parents: dict[Hashable, Hashable] = {}  # a union-find forest of streams and topics

    def root(node: Hashable) -> Hashable:
        while (parent := parents.get(node, node)) != node:
            parents[node] = parents.get(parent, parent)
            node = parents[node]
        return node

    for link in links:
        if link.cause is not None:
            parents[root(link.stream)] = root(link.cause)
    writers = {(root(link.stream), link.source) for link in named}
    groups = {group for group, _ in writers}
    writers_connected = len(writers) > len(groups)

    for link in named:
        parents[root(link.stream)] = root(link.topic)
    # In descending order, each group ends up with its alphabetically first topic.
    topic_names = sorted({str(link.topic) for link in named}, reverse=True)
    topics = {root(topic): topic for topic in topic_names}
    if len(topics) > 1:
        return f"no cause connects the topics {_listed(topics.values())}. {_CONDITION}"
    sources = {str(source) for _, source in writers}
    if len(sources) > 1 and not writers_connected:
        return f"no cause connects the writers {_listed(sources)}. {_CONDITION}"
    return None


def _listed(names: Iterable[str]) -> str:
    ordered = sorted(names)
    listed = ", ".join(repr(name) for name in ordered[:_NAMES_MAX])
    if len(ordered) > _NAMES_MAX:
        listed += f" and {len(ordered) - _NAMES_MAX} more"
    return f"{listed}, so only timestamps order them"
