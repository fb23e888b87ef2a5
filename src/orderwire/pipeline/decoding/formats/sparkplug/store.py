"""The driver's record of births and deaths, which can be older than the log's retention.

A node may send one birth and then data for months. The driver therefore reads the births and deaths
from the log, whether or not their topics are ingested, and saves them in the table's folder. Each
file holds events together with the offsets up to which they were read. It also follows a node's
data, because its `seq_gaps` may hide a birth.

If the broker has deleted unread records, one of them may have been a birth. An event without
metrics then ends the known birth, so that no record is decoded with outdated aliases. A file that
is corrupt or has an unknown version raises LakeError.
"""

import hashlib
from collections import defaultdict
from collections.abc import Callable, Iterable
from functools import cache
from itertools import chain
from typing import TypeVar

import msgspec

from orderwire.base.parsing import UNREADABLE
from orderwire.base.tabular.locations import Location, put
from orderwire.pipeline.decoding.formats.sparkplug.births import (
    LIFECYCLE,
    NAMESPACE,
    BirthHistory,
    Lifecycle,
    NodeEvent,
    TopicLevels,
    lifecycle_of,
    origin_of,
)
from orderwire.pipeline.decoding.formats.sparkplug.payloads import DATATYPES
from orderwire.pipeline.decoding.formats.sparkplug.seq_gaps import (
    by_node,
    data_event,
    forget_settled,
    gaps_of,
    is_data,
)
from orderwire.pipeline.errors import LakeError
from orderwire.pipeline.log.client import ReadLimits, TopicClient, answered_bounds
from orderwire.pipeline.log.names import TopicCatalog
from orderwire.pipeline.log.offsets import OffsetRange
from orderwire.records.names import kafka_name, split_key, topic_name

FOLDER = "_sparkplug"
EVENTS_MAX = 100_000
"""Per topic. Records that are older than all of them cannot be resolved."""
_NAMESPACE = NAMESPACE.encode()


class SharedHistory(BirthHistory):
    """The position in a Kafka topic that is keyed by name, and the events of its topics."""

    topics: dict[str, BirthHistory] = msgspec.field(default_factory=dict)


H = TypeVar("H", bound=BirthHistory)


def read_lifecycles(
    client: TopicClient, table: Location, topics: Iterable[str]
) -> dict[str, Lifecycle | None]:
    """Bring the events that concern some Kafka topics up to date, and return them.

    They are saved in the table's folder. They describe the log, so a restore needs no other ones.
    A topic that is not Sparkplug's has none.
    """
    catalog = cache(lambda: TopicCatalog(client).names)

    @cache
    def names_by_node() -> dict[str, list[str]]:
        names = defaultdict(list)
        for name in filter(None, catalog().values()):
            if origin := _recorded(name):
                names[origin.sibling("NBIRTH")].append(name)
        return names

    origins = {each: origin_of(topic_name(each) or catalog().get(each) or "") for each in topics}
    lifecycles: dict[str, Lifecycle | None] = dict.fromkeys(origins)
    by_birth: dict[str, dict[str, TopicLevels]] = defaultdict(dict)
    for topic, origin in origins.items():
        if origin:
            by_birth[origin.sibling("NBIRTH")][topic] = origin
    for node, own in by_birth.items():
        # The broker may have deleted the topic of a birth that is saved.
        names = {each.sibling(kind) for each in own.values() for kind in LIFECYCLE}
        names = set(filter(_recorded, names)).union(names_by_node().get(node, ()))
        histories = _read_node(client, table, node, names)
        gaps = gaps_of(node, histories)
        lifecycles |= {topic: lifecycle_of(each, histories, gaps) for topic, each in own.items()}
    return lifecycles


def _read_node(
    client: TopicClient, table: Location, node: str, names: Iterable[str]
) -> dict[str, BirthHistory]:
    """Update and save the histories of a node whose topics each have a Kafka topic."""
    histories = {name: _load(history_file(table, name), BirthHistory) for name in names}

    def update(name: str) -> bool:
        return _update(
            client, kafka_name(name), histories[name], {name: histories[name]}, lambda _: name
        )

    changed = set(filter(update, histories))
    counts = {name: len(each.events) for name, each in histories.items()}
    forget_settled(node, histories)
    for name, history in histories.items():
        if name in changed or len(history.events) < counts[name]:
            put(history_file(table, name), msgspec.json.encode(history), sync=True)
    return histories


def read_shared(client: TopicClient, table: Location, topic: str) -> dict[str, BirthHistory]:
    """Like `read_lifecycles`, for all the topics in a shared Kafka topic."""
    is_recorded = cache(_recorded)

    def name_of(key: bytes | None) -> str:
        if key and _NAMESPACE in key and is_recorded(name := split_key(key)[0]):
            return name
        return ""

    shared = _load(file := history_file(table, f"in {topic}"), SharedHistory)
    if _update(client, topic, shared, shared.topics, name_of):
        for node, histories in by_node(shared.topics).items():
            forget_settled(node, histories)
        put(file, msgspec.json.encode(shared), sync=True)
    return shared.topics


def _recorded(name: str) -> TopicLevels | None:
    """Parse a topic whose messages have the numbers of a node, or end its session."""
    origin = origin_of(name)
    return origin if origin and origin.group and not origin.message_type.endswith("CMD") else None


def history_file(table: Location, name: str) -> Location:
    """Return the file with a topic's births or deaths."""
    return table / FOLDER / f"{hashlib.sha256(name.encode()).hexdigest()[:32]}.json"


def _update(
    client: TopicClient,
    topic: str,
    position: BirthHistory,
    histories: dict[str, BirthHistory],
    name_of: Callable[[bytes | None], str],
) -> bool:
    """Add a Kafka topic's new records to the histories of their names; return if there are any."""
    if not (partitions := client.partitions([topic])):
        return False
    bounds, topic_id = answered_bounds(client, partitions), client.topic_ids([topic]).get(topic)
    known = position.ends if topic_id == position.topic_id else {}
    ends = {where.partition: marks.high for where, marks in bounds.items()}
    reread = any(_is_outdated(each, position) for each in histories.values())
    if ends == known and not reread:
        return False
    has_data = cache(is_data)
    added: dict[str, list[NodeEvent]] = defaultdict(list)
    for where, (low, high) in bounds.items():
        start = known.get(where.partition, 0)
        for name, history in histories.items() if start < low else ():
            if history.events and (origin := origin_of(name)) and "BIRTH" in origin.message_type:
                stamp, number, sent_ms = history.events[-1].at
                added[name].append(
                    NodeEvent((stamp, number, sent_ms + 1))
                )  # before the deleted ones
        wanted = OffsetRange(*where, start if low <= start <= high and not reread else low, high)
        for each in chain.from_iterable(client.read(wanted, ReadLimits())):
            if (name := name_of(each.key())) and (value := each.value()):
                history = histories.get(name) or histories.setdefault(name, BirthHistory())
                headers = dict(each.headers() or ())
                if not has_data(name):
                    added[name].append(history.event_of(value, headers, each.timestamp()[1]))
                elif event := data_event(history, value, headers, each.timestamp()[1]):
                    added[name].append(event)
    for name, events in added.items():
        history = histories[name]
        again = {event.at for event in events} if reread else set()
        history.events = _newest([*(e for e in history.events if e.at not in again), *events])
        history.metrics = {
            e.metrics: history.metrics[e.metrics] for e in history.events if e.metrics
        }
    position.topic_id, position.ends = topic_id, ends
    position.reads_latin1 = position.reads_parameters = True
    return True


def _is_outdated(history: BirthHistory, position: BirthHistory) -> bool:
    """Return whether an earlier release has left out a part of these births."""
    if not position.reads_latin1 and not all(event.metrics for event in history.events):
        return True
    types = (each.datatype for metrics in history.metrics.values() for each in metrics)
    return not position.reads_parameters and "Template" in map(DATATYPES.get, types)


def _newest(events: Iterable[NodeEvent]) -> list[NodeEvent]:
    return sorted(dict.fromkeys(events), key=lambda each: each.at)[-EVENTS_MAX:]


def _load(file: Location, kind: type[H]) -> H:
    try:
        history = msgspec.json.decode(file.read_bytes(), type=kind)
    except FileNotFoundError:
        return kind()
    except UNREADABLE as error:
        raise LakeError(
            f"{file} is corrupt ({error}); remove it to read the births from the log again"
        ) from None
    if history.version != 1:
        raise LakeError(f"{file} has format version {history.version}; upgrade Orderwire")
    return history
