"""The per-sample part of a persistent write: number it, send it live, and keep it for the log."""

import logging
from collections.abc import Callable, Sequence
from typing import Any

from msgspec.structs import force_setattr

from orderwire.base import BufferFullError, LocalProtocolError, MessageTooLargeError
from orderwire.messaging.persistent.by_name import ByName
from orderwire.messaging.persistent.meta import encode_causes
from orderwire.messaging.qos import Unordered
from orderwire.messaging.routing.outlet import Outlet
from orderwire.messaging.samples import Written
from orderwire.messaging.topic_domain import TopicDomain
from orderwire.messaging.transient.keeper import HistoryKeeper
from orderwire.records.past import REPEATED
from orderwire.records.records import RESERVED_HEADERS, Cause, encode_header
from orderwire.records.samples import FIXED, TAG, Envelope, decode_headers
from orderwire.spool.record import SampleRecord
from orderwire.spool.stream import Stream

_LOG = logging.getLogger(__name__)

_FRAMING_BYTES = 256
"""Upper bound of Kafka's batch and record framing, and of the numbers in the header."""
_HEADER_FRAMING_BYTES = 6
"""The most that the lengths of a header's name and value take in a record."""
_pack = FIXED.pack


def _headers_size(headers: dict[str, bytes]) -> int:
    """Return the most that headers take in a record. Raises if the log would refuse a name."""
    size = 0
    for name, value in headers.items():
        if name in RESERVED_HEADERS or "\0" in name:
            raise LocalProtocolError(
                f"invalid header names {list(headers)}: {list(RESERVED_HEADERS)} "
                "are reserved on a persistent topic, and names cannot contain NUL"
            )
        size += len(name if name.isascii() else name.encode()) + len(value) + _HEADER_FRAMING_BYTES
    return size


class PersistentSender:
    """One writer's path into a stream. Causes are computed once per run of its samples."""

    def __init__(
        self,
        domain: TopicDomain,
        outlet: Outlet,
        stream: Stream,
        keeper: HistoryKeeper,
        backlog: Callable[[], str],
        by_name: ByName | None = None,
    ) -> None:
        """Connect a writer's outlet with its stream.

        `backlog` describes a full buffer. With `by_name`, the writer keeps no last values.
        """
        self._outlet = outlet
        self._stream = stream
        self._backlog = backlog
        self._history = keeper.history
        self._ranks = keeper.ranks
        self._by_name = by_name
        self._keeps = by_name is None
        """Whether samples are added to `_history`."""
        self.stores_first = False
        """Whether `send` also keeps the samples that live delivery refuses."""
        self._repeated = REPEATED
        """Unchanged causes are repeated until a record has this many."""
        self._has_warned = False
        self._domain = domain
        coalescer = domain.coalescer
        self._send_live: Callable[..., list[tuple[Written, int]]] = (
            domain.write_envelopes if coalescer is None else coalescer.write_many
        )
        self._clock = domain.clock
        self._monotonic_ns = domain.clock.monotonic_ns
        self._agreed = domain.tells_changes
        """With total order, a sample gets its causes and is queued when it is delivered."""
        self.coalescer = None if self._agreed or by_name is not None else coalescer
        """`None` if `send_one` cannot be used."""
        ordered = stream.durability.record_causes and not isinstance(domain.order, Unordered)
        self._past = domain.past if ordered and not self._agreed else None
        """`None` if records have no causes, or get them at their delivery."""
        self._causes: tuple[Cause, ...] = ()
        self._encoded_causes = b""
        """Empty with `by_name`, which builds the metadata of live samples itself."""
        self._causes_bytes = 0
        """The most that the causes add to a record."""
        self._version = -1
        """The version of the past for which these causes are valid, or -1 to list them again."""
        self._overhead = (
            _FRAMING_BYTES + len(encode_header(stream.header)) + len(stream.schema_header)
        )
        """The most bytes that a record has besides its payload, key, own headers and causes."""

    def store_first(self) -> None:
        """Set `stores_first`, for a bridge.

        A pattern's records then repeat just one unchanged cause, which `Interleaver` needs.
        It would drop the others.
        """
        self.stores_first = True
        if self._by_name is not None:
            self._repeated = 1

    def send_one(
        self, data: bytes, key: bytes | None, headers: bytes | None, lifetime_ns: int | None
    ) -> Written | None:
        """See `WriterBase._send_one`. Requires a coalescer."""
        stream = self._stream
        coalescer = self.coalescer
        outlet = self._outlet
        assert coalescer is not None
        self._begin()
        record = SampleRecord.__new__(SampleRecord)
        record.data = data
        record.key = key
        record.envelope = None
        record.headers = None if headers is None else decode_headers(headers)
        size = self._size(data, key, record.headers, self._causes_bytes)
        record.stream = stream.id
        record.sequence = stream.written + 1
        record.previous = stream.stamp
        record.causes = self._causes
        record.encoded_causes = self._encoded_causes
        written = None
        if outlet.destinations:
            written = coalescer.write(outlet, data, key, headers, record.meta(), lifetime_ns)
        else:
            self._count_unread(1)
        if written is None:
            record.number = -1
            record.stamp = self._now()
        else:
            record.number = written.number
            record.stamp = written.stamp
        record.place = 0
        record.rank = next(self._ranks)
        stream.stamp = record.stamp
        stream.reserve(size)
        self._history.append(record, record.sequence, key, size)
        stream.append(record)
        self._finish()
        return written

    def send(
        self, envelopes: Sequence[Envelope], lifetime_ns: int | None
    ) -> list[tuple[Written, int]]:
        """See `Writer._send`."""
        stream = self._stream
        self._begin()
        sizes = self._sizes(envelopes)
        if self._keeps:
            self._label(envelopes)
        sent = self._deliver(envelopes, lifetime_ns)
        causes = self._causes
        at = 0
        messages: Any = sent or ((None, len(sizes)),)
        for written, count in messages:
            number = -1 if written is None else written.number
            stream.stamp = stamp = self._now() if written is None else written.stamp
            for place in range(count):
                stream.reserve(sizes[at])
                record = SampleRecord.__new__(SampleRecord)
                record.hold(envelopes[at])
                record.sequence = stream.written
                record.number = number
                record.stamp = stamp
                record.place = place
                record.rank = next(self._ranks)
                record.causes = causes
                if self._keeps:
                    self._history.add(record.kept(), sizes[at])
                if not self._agreed:
                    stream.append(record)
                causes = ()
                at = at + 1
        self._finish()
        return sent

    def _deliver(
        self, envelopes: Sequence[Envelope], lifetime_ns: int | None
    ) -> list[tuple[Written, int]]:
        """Send samples to their live readers. Without any, nothing is encoded."""
        by_name = self._by_name
        name = ""
        if by_name is not None:
            name = by_name.wanted_name(envelopes)
            if not name:
                return []
        elif self.stores_first and not self._outlet.destinations:
            self._count_unread(len(envelopes))
            return []
        try:
            if by_name is not None:
                return by_name.send(name, envelopes, lifetime_ns)
            return self._send_live(self._outlet, envelopes, lifetime_ns)
        except LocalProtocolError as error:
            if not self.stores_first:
                raise
            if not self._has_warned:
                self._has_warned = True
                _LOG.warning(
                    "samples of %r are logged, but not sent live: %s", self._stream.topic, error
                )
            return []

    def _count_unread(self, samples: int) -> None:
        """Do what `TopicDomain.count_unread` does, without leaving compiled code."""
        self._domain._counters.unread += 1
        self._outlet.samples += samples

    def _begin(self) -> None:
        """Check that the stream accepts samples, and find the causes of the next one."""
        stream = self._stream
        past = self._past
        if past is not None and past.version != self._version:
            self._causes = past.list_causes(stream.id, 0, self._repeated)
            self._causes_bytes = past.listed_bytes
            if self._keeps:
                self._encoded_causes = encode_causes(self._causes) if self._causes else b""
        if stream.failure:
            stream.check()
        if stream.buffer.full:
            raise BufferFullError(
                f"log buffer full for topic {stream.topic!r}: {self._backlog()}; await "
                "writer.drain() and retry"
            )

    def _finish(self) -> None:
        stream = self._stream
        past = self._past
        if past is not None:
            past.add(stream.id, stream.written, stream.topic, stream.stamp)
            self._version = past.version if len(self._causes) <= self._repeated else -1

    def _sizes(self, envelopes: Sequence[Envelope]) -> list[int]:
        """Check that the log accepts these samples, and return their sizes."""
        sizes: list[int] = []
        for envelope in envelopes:
            causes_bytes = 0 if sizes else self._causes_bytes
            sizes.append(self._size(envelope.data, envelope.key, envelope.headers, causes_bytes))
        return sizes

    def _label(self, envelopes: Sequence[Envelope]) -> None:
        """Give samples the metadata for live readers and the history."""
        stream = self._stream
        causes = self._encoded_causes
        previous = stream.stamp
        for count, envelope in enumerate(envelopes, 1):
            if count == 2:
                previous = self._now()
                causes = b""
            meta = _pack(TAG, stream.id, stream.written + count, previous) + causes
            force_setattr(envelope, "meta", meta)

    def _now(self) -> Any:
        origin_ns = self._clock.origin_ns
        elapsed_ns = self._monotonic_ns()
        return origin_ns + elapsed_ns

    def _size(
        self,
        data: bytes,
        key: bytes | None,
        headers: dict[str, bytes] | None,
        causes_bytes: int,
    ) -> int:
        """Return the most that a sample's record can take. Raises if the log would refuse it."""
        stream = self._stream
        size = self._overhead + causes_bytes
        size += len(data) + (0 if key is None else len(key))
        if headers:
            size += _headers_size(headers)
        limit = stream.record_bytes_max
        if self._agreed or stream.router is not None:
            limit = limit * 7 // 8  # causes come later
        if size > limit:
            raise MessageTooLargeError(
                f"record of {size} bytes with its headers is too large for Kafka topic "
                f"{stream.kafka_topic!r}, at most {limit} "
                "(max.message.bytes); split it, or raise that and Persistent(record_bytes_max=)"
            )
        return size
