"""Which readers match which writers, and why the others do not."""

from collections import defaultdict
from collections.abc import Iterable
from functools import lru_cache
from typing import NamedTuple

from orderwire.messaging.control import DURABILITIES
from orderwire.messaging.discovery.peers import means
from orderwire.messaging.permissions import allows
from orderwire.messaging.reporting import EndpointReport
from orderwire.messaging.routing.order_keys import order_name, order_settings, setting_text
from orderwire.messaging.subscriptions import ANY_DOMAIN
from orderwire.server.console.polling import Row


class PlacedEndpoint(NamedTuple):
    """A writer or reader with its participant."""

    participant: str
    endpoint: EndpointReport
    subscribe: tuple[str, ...]
    """The patterns that the participant's certificate allows it to read."""
    rate: float | None


@lru_cache(4_096)
def _order_mismatch(offered: str, requested: str) -> str:
    (kind, ours), (other_kind, theirs) = order_settings(offered), order_settings(requested)
    if kind != other_kind:
        return (
            f"The writer offers {order_name(offered)}; the reader requests {order_name(requested)}."
        )
    differences = [
        f"{name} is {setting_text(value)} at the writer and "
        f"{setting_text(theirs[name])} at the reader"
        for name, value in ours.items()
        if value != theirs[name]
    ]
    return f"Both use {kind}, but {', and '.join(differences)}."


def _reasons(writer: EndpointReport, placed: PlacedEndpoint) -> list[str]:
    reader, reasons = placed.endpoint, []
    if reader.order not in (writer.order, ANY_DOMAIN):
        reasons.append(_order_mismatch(writer.order, reader.order))
    if writer.durability is not None and (reader.durability or 0) > writer.durability:
        reasons.append(
            f"The writer offers durability {DURABILITIES[writer.durability]}; the reader requests "
            f"{DURABILITIES[reader.durability or 0]}."
        )
    if not allows(placed.subscribe, writer.topic):
        reasons.append("The reader's certificate does not allow subscribing to this topic.")
    return reasons


def _mismatches(
    topic: str, writers: list[PlacedEndpoint], readers: list[PlacedEndpoint]
) -> tuple[list[Row], bool]:
    """Compare one participant's readers of one pattern with the writers of a topic.

    Also return whether any writer matches. Of several readers, one compatible one suffices: that
    is how a pattern is read in several orders.
    """
    name, pattern = readers[0].participant, readers[0].endpoint.topic
    rows: dict[str, Row] = {}
    matched = False
    for writer in writers:
        reasons = [
            _reasons(writer.endpoint, reader)
            for reader in readers
            if reader.endpoint.own or writer.participant != name
        ]
        if not all(reasons):
            matched = True
        elif reasons:
            reason = " ".join(sorted(reasons, key=len)[0])
            row = {"topic": topic, "reader": name, "pattern": pattern, "reason": reason}
            rows.setdefault(reason, row | {"writers": []})["writers"].append(writer.participant)
    return list(rows.values()), matched


def topology(endpoints: Iterable[PlacedEndpoint]) -> tuple[list[Row], list[Row]]:
    """Return the topics with their writers and readers, mismatched ones first, and all mismatches.

    A pattern that matches no written topic is listed as a topic without writers.
    """
    writers: defaultdict[str, list[PlacedEndpoint]] = defaultdict(list)
    readers: defaultdict[str, dict[str, list[PlacedEndpoint]]] = defaultdict(dict)
    for each in endpoints:
        if each.endpoint.reads:
            readers[each.endpoint.topic].setdefault(each.participant, []).append(each)
        else:
            writers[each.endpoint.topic].append(each)
    edges: dict[str, list[Row]] = {topic: [] for topic in writers}
    mismatches: list[Row] = []
    for pattern, by_participant in readers.items():
        candidates = writers if "*" in pattern else writers.keys() & {pattern}
        for topic in [name for name in candidates if means(pattern, name)] or [pattern]:
            for name, group in by_participant.items():
                rows, matched = _mismatches(topic, writers.get(topic, []), group)
                mismatches += rows
                if rows or matched or topic not in writers:
                    reason = " ".join(row["reason"] for row in rows)
                    edges.setdefault(topic, []).append({"participant": name, "reason": reason})
    topics = []
    for topic, reading in edges.items():
        writing = writers.get(topic, [])
        rates = [each.rate for each in writing if each.rate is not None]
        ranks = {rank for each in writing if (rank := each.endpoint.durability) is not None}
        topics.append(
            {
                "topic": topic,
                "orders": sorted({order_name(each.endpoint.order) for each in writing}),
                "durabilities": [DURABILITIES[rank] for rank in sorted(ranks)],
                "rate": sum(rates) if rates else None,
                "writers": sorted({each.participant for each in writing}),
                "readers": reading,
                "problem": any(edge["reason"] for edge in reading),
            }
        )
    topics.sort(key=lambda row: (not row["problem"], row["topic"]))
    mismatches.sort(key=lambda row: (row["topic"], row["reader"]))
    return topics, mismatches
