"""Writers that deliver live and append to the log."""

import asyncio
import contextlib
import itertools
from collections.abc import Callable, Sequence

from msgspec.structs import force_setattr

from orderwire.kernel import BufferFullError, LocalProtocolError, MessageTooLargeError
from orderwire.participant.envelopes import Envelope
from orderwire.participant.matching import Outlet
from orderwire.participant.persistent.appender import Appender
from orderwire.participant.persistent.meta import FIXED, TAG, encode_causes, encode_past
from orderwire.participant.persistent.stream import Stream
from orderwire.participant.qos import Unordered
from orderwire.participant.samples import Written
from orderwire.participant.topic_domain import TopicDomain
from orderwire.participant.topics import Topic
from orderwire.participant.transient.keeper import Keeper
from orderwire.participant.writer import Writer
from orderwire.persistence.records import HEADER, SCHEMA_HEADER, Cause, encode_header

PREPARE_S = 2.0
"""How long `wait_matched` also waits to learn the Kafka topic's size limit."""
_FRAMING_BYTES = 256
"""Upper bound of Kafka's batch and record framing, and of the numbers in the header."""
_pack = FIXED.pack


class CausalWriter(Writer):
    """A volatile writer that passes on persistent causes, once its ordering domain has any."""

    def __init__(self, domain: TopicDomain, topic: Topic) -> None:
        super().__init__(domain, topic)
        self._past = domain.past
        self._version = 0
        if self._past.version:
            self._wrap()
        self._past.on_first.append(self._wrap)

    def _wrap(self) -> None:
        self._coalescer = None

    def _send(
        self, envelopes: Sequence[Envelope], lifetime_ns: int | None
    ) -> list[tuple[Written, int]]:
        if version := self._past.version:
            force_setattr(envelopes[0], "meta", encode_past(self._past.causes(since=self._version)))
        if sent := super()._send(envelopes, lifetime_ns):
            self._version = version
        return sent

    def close(self) -> None:
        """See `Writer.close`."""
        if not self.closed:
            super().close()
            self._past.on_first.remove(self._wrap)


class PersistentWriter(Writer):
    """The writer of a `Persistent` topic."""

    def __init__(
        self,
        domain: TopicDomain,
        topic: Topic,
        appender: Appender,
        stream: Stream,
        keeper_of: Callable[[Outlet], Keeper],
    ) -> None:
        super().__init__(domain, topic, stream.id)
        self._keeper = keeper_of(self._outlet)
        self._appender = appender
        self._stream = stream
        self._coalescer = None
        self._now = domain.clock.now
        self._past = None if isinstance(topic.order, Unordered) else domain.past
        self._overhead = (
            _FRAMING_BYTES + len(encode_header(stream.header)) + len(stream.schema or b"")
        )

    def _append(
        self,
        envelope: Envelope,
        size: int,
        causes: tuple[Cause, ...],
        written: Written | None,
        place: int,
    ) -> None:
        stream = self._stream
        stream.stamp = stamp = written.stamp if written else self._now()
        stream.pending.append((envelope, stamp, causes, written.number if written else -1, place))
        self._appender.reserve(stream, size)
        if self._past is not None:
            self._past.add(stream.id, stream.written, stream.topic, stamp)

    def _label(self, envelopes: Sequence[Envelope], causes: bytes, limit: int) -> list[int]:
        """Check that the log accepts these samples, number them, and return their sizes."""
        stream = self._stream
        if stream.failure:
            stream.check()
        if self._appender.full:
            raise BufferFullError(
                f"log buffer full for topic {stream.topic!r}: {self._appender.backlog}; await "
                "writer.drain() and retry"
            )
        sequence = stream.written
        sizes: list[int] = []
        for envelope in envelopes:
            # JSON needs up to three times the bytes of MessagePack.
            size = envelope.size + self._overhead + 3 * len(causes)
            if (headers := envelope.headers) is not None:
                if HEADER in headers or SCHEMA_HEADER in headers or "\0" in "".join(headers):
                    raise LocalProtocolError(
                        f"invalid header names {list(headers)}: {HEADER!r} and {SCHEMA_HEADER!r} "
                        "are reserved on a persistent topic, and names cannot contain NUL"
                    )
                size += 2 * len(headers)
            if size > limit:
                raise MessageTooLargeError(
                    f"record of {size} bytes with its headers is too large for Kafka topic "
                    f"{stream.kafka_topic!r}, at most {limit} "
                    "(max.message.bytes); split it into smaller messages"
                )
            sequence += 1
            previous = self._now() if sizes else stream.stamp
            force_setattr(envelope, "meta", _pack(TAG, stream.id, sequence, previous) + causes)
            sizes.append(size)
            causes = b""
        return sizes

    def _send(
        self, envelopes: Sequence[Envelope], lifetime_ns: int | None
    ) -> list[tuple[Written, int]]:
        stream, past = self._stream, self._past
        causes = () if past is None else past.causes(stream.id)
        sizes = self._label(
            envelopes, encode_causes(causes) if causes else b"", stream.record_bytes_max
        )
        sent = self._domain.write_envelopes(self._outlet, envelopes, lifetime_ns)
        self._keeper.add(itertools.count(stream.written + 1), envelopes, sent)
        at = 0
        unsent = [(None, len(envelopes))]
        for written, count in sent or unsent:
            for place in range(count):
                self._append(envelopes[at], sizes[at], causes, written, place)
                at += 1
                causes = ()
        return sent

    @property
    def evicted(self) -> int:
        """See `Writer.evicted`."""
        return self._keeper.history.evicted

    def close(self) -> None:
        """See `Writer.close`."""
        super().close()
        self._keeper.release()

    async def wait_matched(self, readers: int = 1, timeout_s: float | None = None) -> None:
        """Also wait briefly for the Kafka topic."""
        await super().wait_matched(readers, timeout_s)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(
                PREPARE_S if timeout_s is None else min(timeout_s, PREPARE_S)
            ):
                await self._stream.prepared.wait()

    async def drain(self) -> None:
        """Also wait for space in the log buffer."""
        await super().drain()
        while self._appender.full:
            await self._appender.drain()
            await super().drain()

    async def flush(
        self, timeout_s: float | None = None, *, strict: bool = False
    ) -> dict[str, int]:
        """Wait for the log only: readers fetch from it whatever they miss."""
        self._owner.check()
        await self._appender.flush([self._stream], timeout_s)
        return {}


class PersistentTotalWriter(PersistentWriter):
    """Appends each sample once its position in the group's order is known."""

    def _send(
        self, envelopes: Sequence[Envelope], lifetime_ns: int | None
    ) -> list[tuple[Written, int]]:
        stream = self._stream
        sizes = self._label(envelopes, b"", stream.record_bytes_max * 7 // 8)  # causes come later
        sent = self._domain.write_envelopes(self._outlet, envelopes, lifetime_ns)
        self._keeper.add(itertools.count(stream.written + 1), envelopes, sent)
        stream.stamp = sent[-1][0].stamp
        for size in sizes:
            self._appender.reserve(stream, size)
        return sent

    def lose(self, why: str) -> None:
        """Internal: also fail the samples that the group has not ordered."""
        super().lose(why)
        stream = self._stream
        if (ordered := stream.header.sequence + len(stream.pending)) < stream.written:
            stream.end_after(ordered, why)
