"""Turns the messages that wait for the log into records, as their writers would."""

from collections.abc import Callable, Collection, Sequence
from typing import NamedTuple

from msgspec.structs import asdict

from orderwire.base import NS_PER_MS, RemoteProtocolError
from orderwire.messaging.permissions import allows
from orderwire.messaging.persistent.agreed import AgreedOrder
from orderwire.messaging.persistent.meta import decode_meta, encode_causes
from orderwire.messaging.total.durable.reports import StreamInfo
from orderwire.messaging.total.fragments import joined
from orderwire.messaging.total.hub.register import Register
from orderwire.messaging.total.hub.state import HubClient, WaitingMessage
from orderwire.messaging.total.hub.transactions import LogRecord
from orderwire.messaging.total.payload import WriteEntry, decode
from orderwire.records.records import (
    GROUP_HEADER,
    HEADER,
    PARTITION,
    SCHEMA_HEADER,
    Cause,
    RecordHeader,
    SpreadHeader,
    encode_header,
    with_correction,
)
from orderwire.records.routing import Router, RouterState
from orderwire.records.schema_topic import reference
from orderwire.spool.upload.brokers import kafka
from orderwire.spool.upload.timestamps import NO_TIMESTAMP


class Unlogged(NamedTuple):
    """A checked message."""

    ticket: int
    client: HubClient
    info: StreamInfo
    number: int
    """The `MessagePart.number` of its last part."""
    entry: WriteEntry
    first: int
    """The sequence number of its first sample."""


def checked(message: WaitingMessage, client: HubClient, is_used: Callable[[str], bool]) -> Unlogged:
    """Decode a message that this voter's login may append for its writer.

    `is_used` tells whether a member without restrictions uses a Kafka topic. Raises
    RemoteProtocolError with the reason for a refusal.
    """
    last = message.parts[-1]
    info = client.streams[last.stream]
    entry = decode(joined([each.payload for each in message.parts]))
    if not (isinstance(entry, WriteEntry) and entry.topic == info.topic and entry.envelopes):
        raise RemoteProtocolError("the message has no samples of its stream's topic")
    meta = decode_meta(entry.envelopes[0].meta)
    if meta is None or meta[0] != info.id or not 0 < meta[1] < 1 << 62:
        raise RemoteProtocolError("the message has no samples of its stream")
    if not allows(client.identity.publish, info.topic):
        raise RemoteProtocolError("the writer's certificate does not allow this topic")
    if client.identity.restricted and info.durability.kafka_topic and not is_used(info.kafka_topic):
        raise RemoteProtocolError(
            "a writer with a restricted certificate may name only a kafka_topic= that the voters "
            "write or replay themselves"
        )
    return Unlogged(message.ticket, client, info, last.number, entry, meta[1])


class RecordEpoch:
    """The order and the partitions of the records that follow a register."""

    def __init__(self, register: Register, log_id: bytes) -> None:
        self.partitions: dict[str, int] = {}
        """The partition count of each Kafka topic. The caller keeps it up to date."""
        self._log_id = log_id
        self._routers: dict[int, Router] = {}
        self._committed = register.routers
        """By stream id, the routers' states in the last register."""
        self._continue_from(register.past)

    @property
    def past(self) -> tuple[Cause, ...]:
        """The last sample of each recent stream, oldest first."""
        return self._agreed.past

    def _continue_from(self, past: Sequence[Cause]) -> None:
        self._agreed = AgreedOrder()
        self._agreed.inherit(past)
        self._agreed.finish_joining()

    def precede(self, earlier: Sequence[Cause]) -> None:
        """Make later records follow these samples too, which are older than the group's own."""
        past = self.past
        known = {each.stream for each in past}
        self._continue_from([*(each for each in earlier if each.stream not in known), *past])

    def router_states(self, live: Collection[int]) -> dict[int, RouterState]:
        """Return the states for the next register, and forget the streams that have ended."""
        self._routers = {key: each for key, each in self._routers.items() if key in live}
        states = {key: each for key, each in self._committed.items() if key in live}
        self._committed = states | {key: each.state() for key, each in self._routers.items()}
        return self._committed

    @property
    def has_routers(self) -> bool:
        """Whether any stream is spread over partitions."""
        return bool(self._routers or self._committed)

    def add(
        self, message: Unlogged, records: list[LogRecord], correction_ns: int, *, is_timed: bool
    ) -> bytes:
        """Add a message's records, and return its causes for live readers."""
        info = message.info
        entry = message.entry
        causes = self._agreed.causes_of(info.id)
        last = message.first + len(entry.envelopes) - 1
        self._agreed.add(Cause(info.id, last, info.topic, entry.stamp))
        stamp = entry.stamp + correction_ns
        timestamp_ms = max(1, stamp // NS_PER_MS) if is_timed else NO_TIMESTAMP
        kafka_topic = info.kafka_topic
        client = message.client
        header = RecordHeader(1, info.id, 1, info.topic, kafka_topic, client.name, stamp)
        header.run = info.run
        header.process = client.member.process
        header.number = message.number
        for place, envelope in enumerate(entry.envelopes):
            header.sequence = message.first + place
            header.place = place
            header.causes = () if place else causes
            partition, encoded = self._route(info, header, envelope.key, envelope.size)
            if correction_ns:
                encoded = with_correction(encoded, correction_ns)
            headers = [(HEADER, encoded), *_schema(info), (GROUP_HEADER, self._log_id)]
            headers += (envelope.headers or {}).items()
            records.append(
                LogRecord(
                    kafka_topic, partition, envelope.key, envelope.data, headers, timestamp_ms
                )
            )
        return encode_causes(causes) if causes else b""

    def _route(
        self, info: StreamInfo, header: RecordHeader, key: bytes | None, size: int
    ) -> tuple[int, bytes]:
        if not info.durability.partitions:
            return PARTITION, encode_header(header)
        committed = self._committed.get(info.id)
        if (router := self._routers.get(info.id)) is None:
            router = self._routers[info.id] = Router(kafka().murmur2, info.id)
            if committed is not None:
                router.restore(committed)
        router.partitions = max(router.partitions, self.partitions[info.kafka_topic])
        logged = 0 if committed is None else committed.sequence
        route = router.route(key, size, header.stamp, header.causes, logged)
        header.causes = route.causes
        if route.spread is not None:
            fields = {**asdict(header), "version": 2, "spread": route.spread}
            header = SpreadHeader(**fields)
        return route.partition, encode_header(header)


def _schema(info: StreamInfo) -> list[tuple[str, bytes]]:
    return [] if info.schema is None else [(SCHEMA_HEADER, reference(info.schema))]
