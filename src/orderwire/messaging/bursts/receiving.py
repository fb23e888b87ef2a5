"""Turns a delivered burst into samples, and finds each sample's readers."""

from collections.abc import Callable, Sequence
from typing import Any

from orderwire.base import UNREADABLE, Instant, RemoteProtocolError, read_varint
from orderwire.messaging.causal.core.bursts import BurstCursor
from orderwire.messaging.causal.core.pdu import Delivered
from orderwire.messaging.samples import NO_HEADERS, Headers, Sample
from orderwire.messaging.subscriptions import NAMED, read_name
from orderwire.messaging.transport.packet import LARGE_BYTES
from orderwire.records.samples import Envelope, decode_headers
from orderwire.records.schemas import Schema

_Route = tuple[str, Sequence[Any], Schema | None]
"""A topic's name, its readers and its schema."""
_Target = tuple[str, list[list[Sample]], Any, Sequence[Any]]
"""A topic's name, its readers' lists of samples, its schema and its readers."""
_LARGE_BYTES = LARGE_BYTES
ByNumber = Callable[[int], _Route | None]
ByName = Callable[[int, str, int, int], _Route | None]


class BurstDelivery:
    """The samples of one burst, by reader. Raises RemoteProtocolError.

    Args:
        burst: What the core delivered.
        source: The name of its sender.
        incarnation: That of its sender.
        now: The time of delivery.
        lifetime_ns: The message's own lifetime, if it has one.
        not_before: Messages with an earlier timestamp are late, and are left out.
        by_number: Returns the route of one of the sender's topics.
        by_name: The same for a sender, and a topic's name, durability and number.
    """

    def __init__(
        self,
        burst: Delivered,
        source: str,
        incarnation: int,
        now: Instant,
        lifetime_ns: int | None,
        not_before: int,
        by_number: ByNumber,
        by_name: ByName,
    ) -> None:
        self.samples: dict[Any, list[Sample]] = {}
        self.labelled: list[Sample] = []
        """The samples that have metadata."""
        self.delivered = self.unclaimed = self.late = 0
        """Numbers of messages."""
        self.entering = 0
        """The number of samples that have a reader."""
        self.unrouted: dict[bytes, int] = {}
        """The number of the others by topic field, without late ones."""
        self.numbers = 0
        """The message numbers that the burst takes."""
        self._burst, self._by_number, self._by_name = burst, by_number, by_name
        self._incarnation = incarnation
        self._read(BurstCursor(burst.payload, burst.stamp), source, now, lifetime_ns, not_before)

    def _read(
        self, cursor: BurstCursor, source: str, now: Instant, lifetime_ns: Any, not_before: int
    ) -> None:
        first, arrived = self._burst.number, self._burst.arrived
        make: Any = Sample
        targets: dict[bytes, _Target] = {}
        field, topic, schema = None, "", None
        encoded, headers = b"", NO_HEADERS
        lists: list[list[Sample]] = []
        readers: Sequence[Any] = ()
        while cursor.advance():
            if cursor.topic is not field:
                field = cursor.topic
                if field not in targets:
                    targets[field] = self._target(field)
                topic, lists, schema, readers = targets[field]
            if cursor.stamp < not_before:
                self.late += cursor.place == 0
                continue
            if not cursor.place:
                self.delivered += 1
                self.unclaimed += len(lists) == 0
            if not len(lists):
                self.unrouted[cursor.topic] = self.unrouted.get(cursor.topic, 0) + 1
                continue
            self.entering += 1
            if cursor.headers is not None and (cursor.headers != encoded or not encoded):
                encoded, headers = cursor.headers, headers_of(cursor.headers)  # read-only: shared
            viewed = cursor.data_bytes() > _LARGE_BYTES and take_views(readers)
            sample = make(
                topic,
                cursor.view() if viewed else cursor.data(),
                source,
                first + cursor.index,
                cursor.stamp,
                arrived,
                now,
                0,
                cursor.place,
                lifetime_ns,
                cursor.key,
                NO_HEADERS if cursor.headers is None else headers,
                False,
                cursor.meta,
                schema,
                self._incarnation,
            )
            for samples in lists:
                samples.append(sample)
            if cursor.meta is not None:
                self.labelled.append(sample)
        self.numbers = cursor.index + 1

    def _target(self, field: bytes) -> _Target:
        route = route_of(field, self._burst.source, self._by_number, self._by_name)
        if route is None:
            return "", [], None, ()
        name, readers, schema = route
        return name, [self.samples.setdefault(reader, []) for reader in readers], schema, readers


def take_views(readers: Sequence[Any]) -> bool:
    """Whether all these readers accept a large payload as a view."""
    return all(getattr(reader, "_takes_views", False) for reader in readers)


def route_of(field: bytes, source: int, by_number: ByNumber, by_name: ByName) -> _Route | None:
    """Return the route of a burst's topic field. Raises RemoteProtocolError."""
    if len(field) == 1 and field[0] < 0x80:
        return by_number(field[0] >> 1)
    if not field.startswith(NAMED):
        return by_number(read_varint(field, 0)[0] >> 1)
    name, durability, at = read_name(field)
    return by_name(source, name, durability, read_varint(field, at)[0] >> 1)


def headers_of(encoded: bytes) -> Headers:
    """Decode a sample's headers. Raises RemoteProtocolError."""
    try:
        return Headers(decode_headers(encoded))
    except UNREADABLE as error:
        raise RemoteProtocolError(f"invalid sample headers: {error}") from None


def samples_of(
    envelopes: Sequence[Envelope],
    topic: str,
    source: str,
    incarnation: int,
    number: int,
    stamp: Instant,
    arrived: Instant,
    delivered: Instant,
    schema: Schema | None = None,
) -> list[Sample]:
    """Return the samples of one message."""
    return [
        Sample(
            topic,
            each.data,
            source,
            number,
            stamp,
            arrived,
            delivered,
            0,
            place,
            None,
            each.key,
            Headers(each.headers) if each.headers else NO_HEADERS,
            False,
            each.meta,
            schema,
            incarnation,
        )
        for place, each in enumerate(envelopes)
    ]
