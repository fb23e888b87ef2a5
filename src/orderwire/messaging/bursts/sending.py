"""Decides which writes share a burst, and when the burst is sent."""

import asyncio
from collections.abc import Callable, Sequence
from typing import Any, Protocol

from orderwire.base import NS_PER_MS, NS_PER_S, NS_PER_US, Destinations, Instant
from orderwire.messaging.bursts.lone import LoneSender
from orderwire.messaging.causal.core.bursts import BurstBuilder
from orderwire.messaging.causal.core.pdu import Sent
from orderwire.messaging.lifetimes import TICK_NS
from orderwire.messaging.process.shared_loop import SharedLoop
from orderwire.messaging.samples import Counters, Written
from orderwire.messaging.transport.packet import LARGE_BYTES
from orderwire.net.clock import GroupClock
from orderwire.records.samples import Envelope, decode_headers, encode_headers

SPAN_NS_MAX = 1 * NS_PER_MS
"""The *span* from the first write of a burst to its last; at most 1/16 of a lifetime."""
DENSE_SAMPLES = 32
"""A burst with this many samples per span so far is *dense*, and stays open for another span.

Ordering and sending a burst costs as much as about a hundred writes. A writer at such a rate would
otherwise spend much of its time on that, and so would its readers.
"""
DENSE_SPANS_MAX = 4
"""The spans of a dense burst, which together are also at most 1/16 of a lifetime."""
DENSE_SAMPLES_MAX = 512
"""A burst of this many samples gains little from more, and its readers must queue them at once."""
LONE_AFTER_NS = 50 * NS_PER_US
"""A write after such a pause per destination is sent at once. That is about twice a send's cost."""
_LARGE_BYTES = LARGE_BYTES
"""A larger sample is a burst of its own, and is submitted before its write returns."""


class OutletState:
    """The attributes of an `Outlet` that every write uses."""

    def __init__(self) -> None:
        self.destinations = Destinations(0)
        self.prefix = b""
        """The topic's field in a burst."""
        self.samples = 0
        """Samples written, with or without readers."""
        self.pacing: Any = None
        """While it is set, other threads call its `enter` before a write and `leave` after it."""


class Carrier(Protocol):
    """The ordering domain that sends a coalescer's bursts."""

    def admit(self, outlet: Any, size: int, samples: int) -> Destinations:
        """Return the destinations of samples of up to `size` bytes, or raise."""

    def burst_bytes(self, destinations: Destinations, lifetime_ns: int | None) -> int:
        """Return how large a burst should be."""

    def submit(
        self,
        parts: list[bytes | memoryview],
        destinations: Destinations,
        counts: tuple[int, int, int],
        times: tuple[Instant, Instant],
        lifetime_ns: int | None,
        at_once: bool,
    ) -> Sent:
        """Order and send a burst.

        `counts` are its messages, samples and data bytes; `times` its last write and timestamp.
        """

    def failed(self, destinations: Destinations, samples: int, error: Exception) -> None:
        """Report that `submit` failed after the writes had returned."""

    def deliver_own(self, outlet: Any, envelopes: Sequence[Envelope], written: Written) -> None:
        """Pass a message to local readers, which do not wait for the end of its burst."""


class Coalescer:
    """Collects the consecutive writes of one ordering domain.

    The first write after a pause or a delivery is sent at once. Otherwise a burst is sealed when it
    is full or old, the core gets input, or the writer pauses; and unless `mixes` is set, when the
    destinations change.

    Args:
        carrier: Sends the bursts.
        channel: Has the flag `full`, and `flush` to send the PDUs submitted so far.
        upcoming: The core's method of this name; None if a burst may hold only one message.
        clock: The group's clock. Call `seal` when it is stepped.
        lifetime_ns: The order's lifetime.
        me: This member's id.
    """

    def __init__(
        self,
        carrier: Carrier,
        channel: Any,
        upcoming: Callable[[Instant], tuple[int, Instant]] | None,
        clock: GroupClock,
        lifetime_ns: int | None,
        me: int,
    ) -> None:
        self._carrier, self._channel, self._upcoming = carrier, channel, upcoming
        self._clock, self._monotonic_ns = clock, clock.monotonic_ns
        self._span_ns = SPAN_NS_MAX if lifetime_ns is None else min(SPAN_NS_MAX, lifetime_ns // 16)
        self._spans_max = DENSE_SPANS_MAX
        if lifetime_ns is not None:
            self._spans_max = min(DENSE_SPANS_MAX, lifetime_ns // (16 * SPAN_NS_MAX))
        self._spans = 1
        """How many spans the open burst may last."""
        self._me_bit = 1 << me
        self._loop = loop = asyncio.get_running_loop()
        self._shared = loop if isinstance(loop, SharedLoop) else None
        self._builder = BurstBuilder(TICK_NS)
        self.lone_sender: LoneSender | None = None
        """Replaces the carrier for a burst of one message that is sent at once."""
        self.mixes = False
        """Whether one burst may hold messages with different destinations."""
        self.audiences: list[Destinations] | None = None
        """The destinations of each sample of the current burst, if they differ."""
        self.copies = 0
        """Its messages, counted once per destination."""
        self._members = Destinations(0)
        """All its destinations."""
        self._destinations = Destinations(0)
        """Those of the latest message, which the next two attributes describe."""
        self._fan_out = 0
        self._local = False
        self._origin_ns = self._written_at = self._closes_at = 0
        self._lone_at = self._flush_at = 0
        """On the monotonic clock, unlike the times above."""
        self._scheduled = self._answering = self._lone = self._active = False

    def use_core(self, upcoming: Callable[[Instant], tuple[int, Instant]] | None, me: int) -> None:
        """Replace these two arguments of the constructor, while no burst is open."""
        self._upcoming, self._me_bit = upcoming, 1 << me
        self._address(Destinations(0))

    def append(
        self,
        outlet: OutletState,
        data: bytes | memoryview,
        key: bytes | None,
        headers: bytes | None,
        meta: bytes | None,
    ) -> Written | None:
        """Add a message to the open burst. Return None if that takes more than copying it."""
        builder = self._builder
        if (
            not builder.samples
            or not self._takes(1, _size(outlet.prefix, data, key, headers, meta))
            or self._channel.full
        ):
            return None
        destinations = outlet.destinations
        if destinations != self._destinations:
            if not (self.mixes and destinations and destinations & self._members == destinations):
                return None
            self._address(destinations)
        now = self._now()
        if self._local or not self._is_open_at(now):
            return None
        builder.add(outlet.prefix, data, key, headers, meta, now, False)
        self._count(1)
        outlet.samples += 1
        self._written_at = now
        stamp: Any = builder.stamp
        return Written(builder.first_number + builder.count - 1, stamp, self._fan_out)

    def send_directly(
        self,
        outlet: OutletState,
        data: bytes | memoryview,
        key: bytes | None,
        headers: bytes | None,
        meta: bytes | None,
    ) -> Written | None:
        """Send a lone message if all of its path is predicted. Otherwise return None.

        Like `append`, it calls no interpreted code. If `is_blocked`, `watch_blocked` must follow.
        """
        sender, builder = self.lone_sender, self._builder
        if sender is None or builder.samples or self._scheduled or outlet.pacing is not None:
            return None
        elapsed = self._monotonic_ns()
        if not self._answering and elapsed < self._lone_at:
            return None
        origin_ns = self._clock.origin_ns
        now, size = origin_ns + elapsed, _size(outlet.prefix, data, key, headers, meta)
        to = sender.direct_addressees(outlet.destinations, size, now, elapsed)
        if to is None:
            return None
        written = sender.send_directly((outlet.prefix, key, headers, meta, data), to, now)
        if written is None:
            return None
        outlet.samples += 1
        self._answering = False
        self._lone_at = self._monotonic_ns()
        pause_ns = LONE_AFTER_NS
        self._lone_at += pause_ns * len(to.peers)
        return written

    def is_blocked(self) -> bool:
        """Whether a socket has not taken all of a direct send."""
        return self.lone_sender is not None and len(self.lone_sender.lanes.blocked) > 0

    def watch_blocked(self) -> None:
        """Let the event loop finish direct sends."""
        self._channel.predictor.watch_blocked()

    def write(
        self,
        outlet: OutletState,
        data: bytes | memoryview,
        key: bytes | None,
        headers: bytes | None,
        meta: bytes | None,
        lifetime_ns: int | None,
    ) -> Written | None:
        """Send one sample, whose headers are encoded. Return None if it has no destination."""
        written = self.append(outlet, data, key, headers, meta)
        if written is None and lifetime_ns is None and outlet.destinations:
            written = self.send_directly(outlet, data, key, headers, meta)
            if self.is_blocked():
                self.watch_blocked()
        if written is not None:
            return written
        destinations = self._carrier.admit(outlet, len(data), 1)
        if not destinations:
            return None
        size = _size(outlet.prefix, data, key, headers, meta)
        self._ensure_open_burst(destinations, 1, size, lifetime_ns)
        self._builder.add(outlet.prefix, data, key, headers, meta, self._written_at, False)
        self._count(1)
        written = self._end_message(lifetime_ns, size > _LARGE_BYTES)
        if self._local:
            decoded = None if headers is None else decode_headers(headers)
            own = Envelope(bytes(data), key, decoded, meta)
            self._carrier.deliver_own(outlet, (own,), written)
        return written

    def write_many(
        self, outlet: OutletState, envelopes: Sequence[Envelope], lifetime_ns: int | None
    ) -> list[tuple[Written, int]]:
        """Send samples in as few messages as hold them; return each with its sample count."""
        fields = []
        total = largest = 0
        for each in envelopes:
            headers = encode_headers(each.headers) if each.headers else None
            size = _size(b"", each.data, each.key, headers, each.meta)
            fields.append((each.data, each.key, headers, each.meta, size))
            total += size + 4
            largest = max(largest, size)
        destinations = self._carrier.admit(outlet, largest, len(fields))
        builder, topic = self._builder, outlet.prefix
        sent = []
        at = 0
        while destinations and at < len(fields):
            self._ensure_open_burst(destinations, len(fields) - at, len(topic) + total, lifetime_ns)
            first, alone = at, False
            while at < len(fields) and not alone:
                data, key, headers, meta, size = fields[at]
                if at > first and not self._takes(1, size):
                    break
                alone = size > _LARGE_BYTES
                builder.add(topic, data, key, headers, meta, self._written_at, at > first)
                at += 1
            self._count(at - first)
            written = self._end_message(lifetime_ns, alone or at < len(fields))
            sent.append((written, at - first))
            if self._local:
                self._carrier.deliver_own(outlet, envelopes[first:at], written)
        return sent

    def _now(self) -> int:
        elapsed = self._monotonic_ns()
        return self._origin_ns + elapsed

    def _is_open_at(self, now: int) -> bool:
        """Return whether the burst is young enough for another write. Extend a dense one."""
        if now <= self._closes_at:
            return True
        is_dense = DENSE_SAMPLES * self._spans <= self._builder.samples < DENSE_SAMPLES_MAX
        if not is_dense or self._spans >= self._spans_max or now > self._closes_at + self._span_ns:
            return False
        self._spans += 1
        self._closes_at += self._span_ns
        self._active = True
        return True

    def _takes(self, samples: int, size: int) -> bool:
        """Whether the open burst has room."""
        return size <= _LARGE_BYTES and self._builder.fits(samples, size)

    def _address(self, destinations: Destinations) -> None:
        """Set the destinations of the next message."""
        if self.audiences is None and self._builder.samples and destinations != self._destinations:
            self.audiences = [self._destinations] * self._builder.samples
        self._destinations, self._fan_out = destinations, destinations.bit_count()
        self._local = self._upcoming is not None and destinations & self._me_bit != 0

    def _count(self, samples: int) -> None:
        self.copies += self._fan_out
        if self.audiences is not None:
            for _ in range(samples):
                self.audiences.append(self._destinations)

    def _ensure_open_burst(
        self, destinations: Destinations, samples: int, size: int, lifetime_ns: int | None
    ) -> None:
        """Leave a burst open that can take a message, and set `_written_at`."""
        builder = self._builder
        if builder.samples:
            now = self._now()
            joins = self.mixes or destinations == self._destinations
            if joins and (others := Destinations(destinations & ~self._members)):
                builder.limit(self._carrier.burst_bytes(others, lifetime_ns))
            if joins and self._takes(samples, size) and self._is_open_at(now):
                self._members = Destinations(self._members | destinations)
                self._address(destinations)
                self._written_at = now
                return
            self._active = True
            self._seal(joins)
            if not joins and now - self._origin_ns > self._flush_at:  # the loop may not turn soon
                self._flush_at = now - self._origin_ns + self._span_ns
                self._channel.flush()
        self._origin_ns = self._clock.origin_ns
        self._written_at = now = self._now()
        self._closes_at = now + self._span_ns
        self._spans = 1
        self._lone = not self._scheduled and (
            self._answering or now - self._origin_ns >= self._lone_at
        )
        self._answering = False
        self._members, self.audiences, self.copies = destinations, None, 0
        self._address(destinations)
        if self._lone and samples == 1:  # the core numbers it, and no size limit is needed
            builder.start(0, 0, 0)
            return
        number, stamp = (0, 0) if self._upcoming is None else self._upcoming(Instant(now))
        builder.start(number, stamp, self._carrier.burst_bytes(destinations, lifetime_ns))

    def _end_message(self, lifetime_ns: int | None, full: bool) -> Written:
        builder = self._builder
        full = full or not builder.fits(0, 0)
        if builder.count == 1 and (self._lone or full or self._upcoming is None):
            sent = self._submit(lifetime_ns, self._lone or full)
            self._lone = False
            self._lone_at = self._monotonic_ns() + LONE_AFTER_NS * self._fan_out
            return Written(sent.number, sent.stamp, self._fan_out)
        if not self._scheduled:
            self._scheduled = True
            self._flush_at = self._closes_at - self._origin_ns
            if self._shared is not None and self._shared.has_guest:
                self._active = False
                self._shared.held.add(self.flush)
                self._loop.call_soon(self._watch_thread)
            else:
                self._loop.call_soon(self._watch_loop, -1)
        stamp: Any = builder.stamp
        return Written(builder.first_number + builder.count - 1, stamp, self._fan_out)

    def _submit(self, lifetime_ns: int | None, at_once: bool) -> Sent:
        builder = self._builder
        messages, samples, data_bytes = builder.count, builder.samples, builder.data_bytes
        parts = builder.finish()
        if self.lone_sender is not None and messages == 1 and at_once and lifetime_ns is None:
            now = self._written_at
            sent = self.lone_sender.send(parts, self._members, samples, data_bytes, now)
            if sent is not None:
                return sent
        counts = messages, samples, data_bytes
        times: Any = self._written_at, builder.stamp
        return self._carrier.submit(parts, self._members, counts, times, lifetime_ns, at_once)

    def _seal(self, at_once: bool) -> None:
        if samples := self._builder.samples:
            try:
                self._submit(None, at_once)
            except Exception as error:
                self._carrier.failed(self._members, samples, error)

    def seal(self) -> None:
        """Submit the open burst, if any."""
        self._seal(False)

    def before_input(self) -> None:
        """Seal, and send the next write at once: it may be a response."""
        self._answering = True
        self._seal(False)

    def flush(self) -> None:
        """Send the open burst now."""
        self._seal(True)

    def _watch_loop(self, seen: int) -> None:
        """Leave the burst open while each event-loop iteration adds to it."""
        if self._builder.samples and seen != self._written_at and self._is_open_at(self._now()):
            self._loop.call_soon(self._watch_loop, self._written_at)
        else:
            self._paused()

    def _watch_thread(self) -> None:
        """Leave the burst to another thread while that thread keeps sealing or extending it."""
        if self._active:
            self._active = False
            self._loop.call_later(self._span_ns / NS_PER_S, self._watch_thread)
        else:
            self._paused()

    def _paused(self) -> None:
        self._scheduled = False
        if self._shared is not None:
            self._shared.held.discard(self.flush)
        self._seal(True)
        self._lone_at = self._monotonic_ns() + LONE_AFTER_NS * self._fan_out

    def held_bytes(self) -> int:
        """Return about what the open burst will add to a send buffer."""
        return self._builder.data_bytes if self._builder.samples else 0

    def count_open(self, counters: Counters) -> None:
        """Add the messages that have not been submitted yet."""
        if self._builder.samples:
            counters.written += self._builder.count
            counters.copies += self.copies
            counters.payload_bytes += self._builder.data_bytes


def count_written(counters: Counters, messages: int, copies: int, data_bytes: int) -> None:
    """Count messages that have `copies` destinations each and `data_bytes` in total."""
    counters.written += messages
    counters.copies += messages * copies
    counters.payload_bytes += data_bytes


def _size(
    topic: bytes,
    data: bytes | memoryview,
    key: bytes | None,
    headers: bytes | None,
    meta: bytes | None,
) -> int:
    size = len(topic) + len(data)
    if key is not None:
        size += len(key)
    if headers is not None:
        size += len(headers)
    if meta is not None:
        size += len(meta)
    return size
