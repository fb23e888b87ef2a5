"""Copies of written samples for the web console, which follows topics without being a reader.

A reader would be a destination, and so could apply backpressure. Instead, the console polls each
participant for the samples that it has written. A topic has a budget per poll. When that is spent,
its writers stop copying until the next poll, so a fast writer pays for few samples and a stalled
console costs nothing.
"""

import asyncio
import contextlib
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from itertools import count, islice
from typing import Annotated

import msgspec

from orderwire.base import Instant
from orderwire.base.names import NAME_BYTES_MAX
from orderwire.messaging.control import PERSISTENT
from orderwire.messaging.discovery.peers import means
from orderwire.messaging.permissions import allows
from orderwire.messaging.routing.outlet import Outlet
from orderwire.messaging.writer import Writer
from orderwire.records.samples import Envelope

PATTERNS_MAX = 16
TOPICS_MAX = 1_024
BUDGET_SAMPLES = 256
BUDGET_BYTES = 256 << 10
"""What one topic may copy between two polls."""
DATA_BYTES_MAX = 64 << 10
"""Longer payloads are cut."""
BUFFER_BYTES_MAX = 1 << 20
SCHEMA_BYTES_MAX = 1 << 20
"""Definitions in one response, which must fit a frame."""
EXPIRY_S = 5.0
"""Copying ends this long after the last poll."""
CLOSE_S = 1.0
"""How long a closing participant waits for the poll that collects its last samples."""
_SAMPLE_BYTES = 64

_Pattern = Annotated[str, msgspec.Meta(max_length=NAME_BYTES_MAX)]


class TapRequest(msgspec.Struct, frozen=True):
    """A console's poll."""

    patterns: Annotated[tuple[_Pattern, ...], msgspec.Meta(max_length=PATTERNS_MAX)]
    session: int = 0
    after: int = 0
    """The `session` and `end` of the previous response."""
    schemas: frozenset[str] = frozenset()
    """Ids of the schemas that the console has."""


class TappedTopic(msgspec.Struct, frozen=True):
    """A topic that matches a request."""

    name: str
    written: int
    """Samples since it was first followed, whether or not they were copied."""
    schema: str = ""


class TappedSample(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A copy of a sample."""

    topic: int
    stamp: int
    size: int
    data: bytes
    key: bytes | None
    headers: dict[str, bytes] | None


class TapResponse(msgspec.Struct, kw_only=True):
    """The samples since a request's `after` that the requester may read."""

    session: int
    end: int
    topics: dict[int, TappedTopic]
    samples: list[TappedSample]
    persistent: list[str]
    """Matching topics that are never copied, because the brokers' ACLs decide who may read them."""
    schemas: list[tuple[str, str, str, bytes]]


class _Channel:
    """The writers of one followed topic."""

    def __init__(self, tap: "Tap", number: int, writer: Writer) -> None:
        self._tap, self.number = tap, number
        self.outlet, self.schema = writer._outlet, writer.topic.schema
        self.first = self.outlet.samples
        self.writers: set[Writer] = set()
        self.started = 0.0
        self._samples, self._bytes = BUDGET_SAMPLES, BUDGET_BYTES

    def start(self) -> None:
        self.started = time.monotonic()
        self._samples, self._bytes = BUDGET_SAMPLES, BUDGET_BYTES
        self.writers = {writer for writer in self.writers if not writer.closed}
        for writer in self.writers:
            writer._tap = self._copy

    def stop(self) -> None:
        for writer in self.writers:
            writer._tap = None

    def _copy(self, envelopes: Sequence[Envelope]) -> None:
        now = self._tap.now()
        for each in envelopes:
            data = each.data[:DATA_BYTES_MAX]
            size = _SAMPLE_BYTES + each.size - len(each.data) + len(data)
            sample = TappedSample(self.number, now, len(each.data), data, each.key, each.headers)
            self._tap.keep(sample, size)
            self._samples -= 1
            self._bytes -= size
            if self._samples <= 0 or self._bytes <= 0:
                self.stop()
                return


class Tap:
    """The followed topics of one participant, and the copies that wait for a poll."""

    def __init__(self, session: int, writers: Iterable[Writer], now: Callable[[], Instant]) -> None:
        self._session, self._writers, self.now = session, writers, now
        self._channels: dict[Outlet, _Channel] = {}
        self._numbers = count()
        self._buffer: deque[tuple[TappedSample, int]] = deque()
        self._bytes = self._end = self._collected = 0
        self._patterns: dict[str, None] = {}
        self._polled = asyncio.Event()
        self._timer: asyncio.TimerHandle | None = None

    def add_writer(self, writer: Writer, announced: Iterable[str]) -> None:
        """Copy from a new writer's first sample, if a console has polled for or announced it."""
        patterns = [*self._patterns, *announced]
        if any(means(each, writer.topic.name) for each in patterns):
            if channel := self._channel(writer):
                channel.start()
            if self._timer is None:
                self._postpone_expiry()

    def keep(self, sample: TappedSample, size: int) -> None:
        """Buffer a copy, and drop the oldest ones beyond the limit."""
        self._buffer.append((sample, size))
        self._end += 1
        self._bytes += size
        while self._bytes > BUFFER_BYTES_MAX:
            self._bytes -= self._buffer.popleft()[1]

    def respond(self, request: TapRequest, granted: tuple[str, ...]) -> TapResponse:
        """Serve a poll by a console that may subscribe to the `granted` patterns."""

        def wanted(name: str) -> bool:
            return any(means(each, name) for each in request.patterns) and allows(granted, name)

        self._patterns = dict.fromkeys(request.patterns)
        self._postpone_expiry()
        for channel in list(self._channels.values()):
            if channel.started < time.monotonic() - EXPIRY_S:  # no console follows it any more
                self._channels.pop(channel.outlet).stop()
        persistent = set()
        for writer in self._writers:
            if (
                not writer.closed
                and wanted(name := writer.topic.name)
                and not self._channel(writer)
            ):
                persistent |= {name} if writer._outlet.durability == PERSISTENT else set()
        channels = [each for each in self._channels.values() if wanted(each.outlet.name)]
        topics, schemas, space = {}, {}, SCHEMA_BYTES_MAX
        for channel in channels:
            channel.start()
            outlet, schema = channel.outlet, channel.schema
            written = outlet.samples - channel.first
            topics[channel.number] = TappedTopic(outlet.name, written, schema.id if schema else "")
            if not channel.writers:
                del self._channels[outlet]
            if schema is None or schema.id in request.schemas or schema.id in schemas:
                continue
            if len(schema.definition) <= space:
                space -= len(schema.definition)
                fields = schema.name, schema.encoding, schema.schema_encoding, schema.definition
                schemas[schema.id] = fields
        new = self._end - (request.after if request.session == self._session else 0)
        recent = [*islice(reversed(self._buffer), min(max(new, 0), len(self._buffer)))]
        self._collected = self._end
        self._polled.set()
        return TapResponse(
            session=self._session,
            end=self._end,
            topics=topics,
            samples=[sample for sample, _ in reversed(recent) if sample.topic in topics],
            persistent=sorted(persistent)[:TOPICS_MAX],
            schemas=list(schemas.values()),
        )

    async def collected(self) -> None:
        """Wait briefly for a poll, if there are copies that no console has received."""
        if self._buffer and self._collected < self._end:
            self._polled.clear()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(CLOSE_S):
                    await self._polled.wait()

    def stop(self) -> None:
        """Stop copying and free the copies."""
        if self._timer is not None:
            self._timer.cancel()
        for channel in self._channels.values():
            channel.stop()
        self._channels, self._patterns, self._timer, self._bytes = {}, {}, None, 0
        self._buffer.clear()

    def _channel(self, writer: Writer) -> _Channel | None:
        outlet = writer._outlet
        if outlet not in self._channels:
            if outlet.durability == PERSISTENT or len(self._channels) >= TOPICS_MAX:
                return None
            self._channels[outlet] = _Channel(self, next(self._numbers), writer)
        self._channels[outlet].writers.add(writer)
        return self._channels[outlet]

    def _postpone_expiry(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = asyncio.get_running_loop().call_later(EXPIRY_S, self.stop)
