"""The driver's record of births and deaths, which can be older than the log's retention.

A node may send one birth and then data for months. The driver therefore reads the births and deaths
from the log, whether or not their topics are ingested, and saves them in the table's folder. Each
file holds events together with the offsets up to which they were read.

If the broker has deleted unread records, one of them may have been a birth. An event without
metrics then ends the known birth, so that no record is decoded with outdated aliases. A file that
is corrupt or has an unknown version raises LakeError.
"""

import hashlib
from collections import defaultdict
from collections.abc import Callable, Iterable
from itertools import chain
from typing import TypeVar

import msgspec

from orderwire.base.parsing import UNREADABLE
from orderwire.base.tabular.locations import Location, put
from orderwire.pipeline.decoding.formats.sparkplug.births import (
    LIFECYCLE,
    BirthHistory,
    Lifecycle,
    NodeEvent,
    lifecycle_of,
    origin_of,
)
from orderwire.pipeline.decoding.formats.sparkplug.payloads import DATATYPES
from orderwire.pipeline.errors import LakeError
from orderwire.pipeline.log.client import ReadLimits, TopicClient, answered_bounds
from orderwire.pipeline.log.names import TopicCatalog
from orderwire.pipeline.log.offsets import OffsetRange
from orderwire.records.names import kafka_name, split_key, topic_name

FOLDER = "_sparkplug"
EVENTS_MAX = 100_000
"""Per topic. Records that are older than all of them cannot be resolved."""


class SharedHistory(BirthHistory):
    """The position in a Kafka topic that is keyed by name, and the events of its topics."""

    topics: dict[str, BirthHistory] = msgspec.field(default_factory=dict)


H = TypeVar("H", bound=BirthHistory)


def read_lifecycle(client: TopicClient, table: Location, topic: str) -> Lifecycle | None:
    """Bring the births and deaths that concern a Kafka topic up to date, and return them.

    They are saved in the table's folder. They describe the log, so a restore needs no other ones.
    """

    def history_of(name: str) -> BirthHistory:
        history = _load(file := history_file(table, name), BirthHistory)
        if _update(client, kafka_name(name), history, {name: history}, lambda _: name):
            put(file, msgspec.json.encode(history), sync=True)
        return history

    return lifecycle_of(
        topic_name(topic) or TopicCatalog(client).names.get(topic) or "", history_of
    )


def read_shared(client: TopicClient, table: Location, topic: str) -> dict[str, BirthHistory]:
    """Like `read_lifecycle`, for all the topics in a shared Kafka topic."""

    def name_of(key: bytes | None) -> str:
        if key and (b"BIRTH/" in key or b"DEATH/" in key):
            origin = origin_of(name := split_key(key)[0])
            return name if origin and origin.message_type in LIFECYCLE else ""
        return ""

    shared = _load(file := history_file(table, f"in {topic}"), SharedHistory)
    if _update(client, topic, shared, shared.topics, name_of):
        put(file, msgspec.json.encode(shared), sync=True)
    return shared.topics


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
                history = histories.setdefault(name, BirthHistory())
                added[name].append(
                    history.event_of(value, each.headers() or (), each.timestamp()[1])
                )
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
