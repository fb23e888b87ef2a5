"""Pages of stored messages, from one partition or merged from all of them."""

import heapq
import time
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from itertools import islice
from typing import Annotated, Any, Literal, NamedTuple, TypeVar

import msgspec

from orderwire.base import LocalProtocolError
from orderwire.base.names import is_name
from orderwire.base.names import topic_name as bridged_name
from orderwire.recorder.mqtt.names import pattern_of
from orderwire.records.names import parse_shared, split_key, topic_name
from orderwire.records.shared_topics import SharedName
from orderwire.server.console.log import LogConsumer, Partition, opened
from orderwire.server.console.numbers import numeric_fields
from orderwire.server.console.polling import Row, UnavailableError
from orderwire.server.console.rows import (
    SchemaOf,
    SearchText,
    content_of,
    record_row,
    shared_topic_of,
)

PAGE_MESSAGES = 25
SEARCH_S = 2.0
"""A filtered request returns what it has found by then, with a cursor to continue from."""
PARTITIONS_AT_ONCE = 16

T = TypeVar("T")
TopicName = Annotated[str, msgspec.Meta(min_length=1, max_length=255, pattern=r"^[^\x00]*$")]
FilterText = Annotated[str, msgspec.Meta(max_length=4_096)]
_Cursor = Annotated[str, msgspec.Meta(pattern=r"^([0-9]{1,18}(\.[0-9]{1,18})*)?\Z")]


class MessageSelection(msgspec.Struct, frozen=True, kw_only=True):
    """The messages to read."""

    topic: TopicName
    """A Kafka topic, a persistent topic, or a pattern; see `name_of`."""
    partition: Annotated[int, msgspec.Meta(ge=0, lt=2**31)] | Literal["all"] = 0
    start: Literal["latest", "earliest", "offset", "time", "before", "follow"] = "latest"
    """`follow` reads the latest messages, but none before the position."""
    at: Annotated[int, msgspec.Meta(ge=0, lt=2**62)] = 0
    """An offset, or milliseconds since the Unix epoch."""
    cursor: _Cursor = ""
    """Instead of `at`, one offset per selected partition, separated by dots."""
    isolation: Literal["read_uncommitted", "read_committed"] = "read_committed"
    key: FilterText = ""
    """Only messages with exactly this key."""
    q: FilterText = ""
    """Only messages that contain this text, in any case."""
    size: Annotated[int, msgspec.Meta(ge=0)] | None = None
    """Fewer messages than a whole page, to continue one."""


class _Match(NamedTuple):
    position: tuple[int, int]
    """Timestamp and partition."""
    offset: int
    item: Any


class _Scan:
    """Finds the page that follows or precedes a position in each partition."""

    def __init__(
        self,
        log: LogConsumer,
        ranges: Mapping[Partition, range],
        take: Callable[[Any], Any],
        back: bool,
        size: int,
    ) -> None:
        """`take` returns what the page keeps of a record, or None to leave it out."""
        self._log, self._take, self._back, self._size = log, take, back, size
        self.unread = dict(ranges)
        """What a next page has to read."""
        self._found: dict[Partition, list[_Match]] = {key: [] for key in ranges}
        """In the direction of the scan."""
        self._open = {key for key, offsets in ranges.items() if offsets}
        """Partitions that may hold further records of this page."""

    def page(self) -> list[Any]:
        """Return what was taken of the records, oldest first."""
        deadline, span = time.monotonic() + SEARCH_S, PAGE_MESSAGES
        while keys := sorted(self._open):
            for at in range(0, len(keys), PARTITIONS_AT_ONCE):
                self._read(self._open.intersection(keys[at : at + PARTITIONS_AT_ONCE]), span)
            if time.monotonic() > deadline:
                break
            span *= 8 if self._log.was_quick else 1
        return [match.item for match in self._merged()[:: -1 if self._back else 1]]

    @property
    def timed_out(self) -> bool:
        """Whether the page may lack records that lie further on."""
        return bool(self._open)

    def _merged(self) -> list[_Match]:
        merged = heapq.merge(*self._found.values(), key=_position, reverse=self._back)
        return list(islice(merged, self._size))

    def _read(self, keys: Iterable[Partition], span: int) -> None:
        windows, matches = {}, {}
        for key in keys:
            unread = self.unread[key]
            windows[key] = unread[-span:] if self._back else unread[:span]
            self.unread[key] = unread[:-span] if self._back else unread[span:]
            matches[key] = deque[_Match](maxlen=self._size + 1)  # one more, to continue from
        for record in self._log.read(windows):
            kept = matches[record.topic(), record.partition()]
            if (self._back or len(kept) <= self._size) and (item := self._take(record)) is not None:
                position = record.timestamp()[1], record.partition()
                kept.append(_Match(position, record.offset(), item))
        for key, kept in matches.items():
            self._found[key] += reversed(kept) if self._back else kept
        chosen = set(map(id, self._merged()))
        for key, found in self._found.items():
            count = sum(id(match) in chosen for match in found)
            if count < len(found):
                offset, unread = found[count].offset, self.unread[key]
                rest = (unread.start, offset + 1) if self._back else (offset, unread.stop)
                self.unread[key] = range(*rest)
                del found[count:]
                self._open.discard(key)
            elif count == self._size or not self.unread[key]:
                self._open.discard(key)


def _position(match: _Match) -> tuple[int, int]:
    return match.position


def _partitions(found: Any, selection: MessageSelection) -> list[Partition]:
    indexes = sorted(found.partitions) if selection.partition == "all" else [selection.partition]
    for index in indexes:
        if index not in found.partitions:
            raise LocalProtocolError(
                f"topic {found.topic!r} has no partition {index}; the last one is "
                f"{len(found.partitions) - 1}"
            )
        if found.partitions[index].leader < 0:
            raise UnavailableError(f"partition {found.topic}-{index} is offline")
    return [(found.topic, index) for index in indexes]


def _require_access(log: LogConsumer) -> None:
    if log.denied:
        raise LocalProtocolError(f"cannot read topic {min(log.denied)!r}: authorization failed")


def _positions(
    log: LogConsumer, selection: MessageSelection, bounds: Mapping[Partition, range]
) -> list[int]:
    if selection.start == "time":
        found = log.offsets(bounds, selection.at)
        wanted = [found.get(key, offsets.stop) for key, offsets in bounds.items()]
    elif selection.cursor:  # a partition may have been added since
        wanted = [*map(int, selection.cursor.split(".")), *[0] * len(bounds)]
    else:
        wanted = [{"earliest": 0, "latest": 2**63}.get(selection.start, selection.at)] * len(bounds)
    pairs = zip(wanted, bounds.values(), strict=False)
    return [min(max(at, offsets.start), offsets.stop) for at, offsets in pairs]


def name_of(given: str) -> str:
    """Return the topic or pattern that a user means, who may write it as in MQTT."""
    if {"*", "**", "+", "#"}.isdisjoint(given.split("/")):
        return given if is_name(given) else bridged_name(given)
    return pattern_of(given)


def names_of(kafka_topic: str, aliases: Mapping[str, str]) -> list[str]:
    """Return the persistent topics that a Kafka topic stores, if their names differ from its.

    For a shared Kafka topic, these are its writers' patterns.
    """
    names = set()
    for alias, stored in aliases.items():
        if stored == kafka_topic:
            names.add(shared[0] if (shared := parse_shared(alias)) else alias)
    return sorted((names or {topic_name(kafka_topic) or kafka_topic}) - {kafka_topic})


def read_page(
    settings: Mapping[str, Any], selection: MessageSelection, schema_of: SchemaOf = lambda _: None
) -> Row:
    """Return a page of messages, each partition's in offset order. Raises OrderwireError."""
    is_following = selection.start == "follow"
    with opened(settings, selection.topic, selection.isolation) as log:
        records, position = search(log, selection, schema_of, PAGE_MESSAGES, lambda record: record)
        names = names_of(position["topic"], {} if is_following else log.aliases())
    values = (content_of(record, schema_of).parsed() for record in records)
    return position | {
        "rows": [record_row(record, schema_of) for record in records],
        "names": names,
        "found_names": sorted(set(map(shared_topic_of, records)) - {""}),
        "fields": numeric_fields(values),
    }


def _has_key(record: Any, key: bytes) -> bool:
    """In a shared Kafka topic, the sample's own key follows its topic."""
    stored = record.key() or b""
    if stored.endswith(b" " + key) and shared_topic_of(record):
        return split_key(stored)[1] == key
    return stored == key


def search(
    log: LogConsumer,
    selection: MessageSelection,
    schema_of: SchemaOf,
    size: int,
    convert: Callable[[Any], T],
) -> tuple[list[T], Row]:
    """Return up to `size` converted records, and where they are. Raises OrderwireError."""
    key, text = selection.key.encode(), SearchText(selection.q)
    name = SharedName(wanted := name_of(selection.topic))
    topics, shared = log.find_all(wanted)
    if selection.partition != "all":
        topics = [each for each in topics if selection.partition in each.partitions] or topics

    def take(record: Any) -> T | None:
        if record.topic() in shared and not name.matches(record.key()):
            return None
        if key and not _has_key(record, key):
            return None
        if selection.q and not content_of(record, schema_of).has_text(text):
            return None
        return convert(record)

    bounds = log.bounds([each for topic in topics for each in _partitions(topic, selection)])
    positions = _positions(log, selection, bounds)
    before = selection.start in ("latest", "before")
    ranges = {
        each: range(offsets.start, at) if before else range(at, offsets.stop)
        for (each, offsets), at in zip(bounds.items(), positions, strict=True)
    }
    back = before or selection.start == "follow"
    scan = _Scan(
        log, ranges, take, back, size if selection.size is None else min(size, selection.size)
    )
    items = scan.page()
    if not name.is_pattern or len(log.denied) == len(topics):
        _require_access(log)
    older = [scan.unread[each].stop if back else ranges[each].start for each in bounds]
    newer = [ranges[each].stop if back else scan.unread[each].start for each in bounds]
    return items, {
        "topic": topics[0].topic,
        "kafka_topics": [each.topic for each in topics],
        "shared": bool(shared),
        "denied": sorted(log.denied),
        "partitions": sum(len(each.partitions) for each in topics),
        # With all partitions, these are sums.
        "at": sum(positions),
        "start": sum(offsets.start for offsets in bounds.values()),
        "end": sum(offsets.stop for offsets in bounds.values()),
        "before": sum(older),
        "after": sum(newer),
        "older": ".".join(map(str, older)),
        "newer": ".".join(map(str, newer)),
        "timed_out": scan.timed_out,
    }


def read_record(log: LogConsumer, selection: MessageSelection) -> Any:
    """Return the record at offset `selection.at`. Raises OrderwireError."""
    if selection.partition == "all":
        raise LocalProtocolError("give the message's partition instead of 'all'")
    ((key, offsets),) = log.bounds(_partitions(log.find(selection.topic), selection)).items()
    at = selection.at
    records = list(log.read({key: range(at, at + (at in offsets))}))
    _require_access(log)
    if not records:
        raise LocalProtocolError(f"{selection.topic}-{selection.partition} has no offset {at}")
    return records[0]


def read_value(settings: Mapping[str, Any], selection: MessageSelection) -> bytes:
    """Return the whole value at offset `selection.at`. Raises OrderwireError."""
    with opened(settings, selection.topic, selection.isolation) as log:
        return read_record(log, selection).value() or b""
