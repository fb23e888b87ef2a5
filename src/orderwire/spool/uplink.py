"""Shares a link of unknown speed among the uploads of a spool.

A request delays those after it on its connection, so each size class of records has connections of
its own. A class has about as much in flight as the log has recently acknowledged. On a fast link
that doubles with each round trip; on a slow one, a new record waits for only a short queue.

Background streams carry the requested windows of kept topics. They have a further class, which
yields while an ordinary one waits for the link. With `limit`, each class also needs credit from
`cap`.

librdkafka ends every request after `REQUEST_MAX_S`. A record that the link cannot carry in that
time is reported by `too_slow`, and stays in the spool. Only Linux reveals a socket's progress, so
other systems neither pace connections nor detect stalled ones here.
"""

import math
from bisect import bisect_left
from collections import deque
from collections.abc import Iterator, Mapping
from itertools import accumulate, islice
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from orderwire.records.durability import SMALL_RECORD_BYTES_MAX
from orderwire.spool.cap import BACKGROUND_SHARE, Cap, TokenBucket
from orderwire.spool.compression import LARGE_RECORDS, SMALL_RECORDS, expected_ratio
from orderwire.spool.sockets import (
    IS_LINUX,
    MARKER_PROPERTY,
    Socket,
    SocketMeter,
    Usage,
    marked_sockets,
    new_marker,
)
from orderwire.spool.stream import STEP_RECORDS_MAX, Stream

CLASS_BYTES_MAX = SMALL_RECORD_BYTES_MAX, 256 << 10
"""The largest records of the first two size classes. The third has all others."""
QUEUE_S = 1.5
"""A class has in flight what was acknowledged in this time, plus `FLIGHT_BYTES_MIN`."""
FLIGHT_BYTES_MIN = 8 << 10
BATCH_FLIGHT_BYTES_MIN = 48 << 10
"""The same for batches, which take a fraction of that on the link."""
REQUEST_MAX_S = 300.0
"""librdkafka ends a request after this long at the latest, even if it is progressing."""
ESTIMATE_S = 20.0
"""How long a large record is in flight before its arrival is predicted."""
WATCH_S = 0.25
REGULATE_S = 0.04
"""The least interval at which the rates are adjusted, under a cap or for background streams."""
CONNECT_S = 0.25
"""Under a cap, a new producer of large records waits until it opens no connection for this long."""
_SLOW_BYTES_PER_S = 500_000
"""Below this rate, the buffer of a modem or router can hold many seconds of data."""
_SOCKET_BYTES_MIN = 12 << 10
_SOCKET_QUEUE_S = 0.3
"""A limited socket holds the data of two round trips and this time."""
_UNSENT_BYTES_MAX = 16 << 10
"""For large records on any link, because a later limit cannot hold back what a socket has taken."""
_PROGRESS_BYTES = 1_000
"""More than a metadata request."""
_BACKGROUND_QUEUE_S = 0.05
"""Replaces `_SOCKET_QUEUE_S` for the background, because ordinary records wait in that queue."""
_SEGMENT_MAX_S = 10.0
_YIELDING_SEGMENT_MAX_S = 2.0
"""The longest pauses between paced segments. The kernel does not shorten one that has begun."""
_BROKER_STALL_S = 3 * QUEUE_S
"""The background does not yield to records that have made no progress for this long."""
_CAPPED_WAIT_S = 1.0
"""Under a cap, the buckets divide the rate. A longer wait may be for a link that is slower."""
_COMPRESSION_MAX = 100
_BATCH_LINGER_MS = 20
"""Time for the appender to pass a whole batch to a producer."""


class _Flight(NamedTuple):
    """Records of one stream that were given to a producer together."""

    last: int
    size: int
    began: float


class _RecentBytes:
    """The sum of the byte counts that were added in the last `span_s` seconds."""

    def __init__(self, span_s: float) -> None:
        self._span_s = span_s
        self._terms: deque[tuple[float, int]] = deque()
        self._total = 0

    def add(self, size: int, now: float) -> None:
        self.total(now)
        self._terms.append((now, size))
        self._total += size

    def total(self, now: float) -> int:
        while self._terms and self._terms[0][0] < now - self._span_s:
            self._total -= self._terms.popleft()[1]
        return self._total

    def per_s(self, now: float) -> float:
        return self.total(now) / self._span_s


class SizeClass:
    """The class of small records, in which every stream gets a share at any time."""

    def __init__(self, batch_s: float = 0.0) -> None:
        """Create the class of records that are produced every `batch_s`, or at once if that is 0.

        Its recent byte counts cover a time that is longer by `batch_s`.
        """
        self.batch_s = batch_s
        self.marker = new_marker()
        """Identifies the sockets of its producers, which librdkafka does not expose."""
        self.config: dict[str, Any] = {MARKER_PROPERTY: self.marker}
        """Properties of its producers."""
        self.flights: dict[Stream, deque[_Flight]] = {}
        """The unacknowledged records of each stream, oldest first. `_flight_bytes` is their
        size."""
        self.progress_at = 0.0
        """When it last made progress. Waiting for the cap counts as progress."""
        self._flight_bytes = 0
        self._acknowledged = _RecentBytes(QUEUE_S + batch_s)
        self.bucket: TokenBucket | None = None
        """Its part of the cap, if there is one."""
        self.usage = Usage(sent_bytes=0, connections=[], has_new=False)
        self.transmitted = _RecentBytes(QUEUE_S + batch_s)
        self.wire_ratio = 1.0
        """The recent bytes sent per byte of the records' sizes, which are upper bounds. It is
        computed at each reading of the sockets, when both numbers cover the same time."""
        self._deferred_at = -math.inf
        """When a stream last had more records than it was allowed to send."""

    def defer(self, stream: Stream, now: float) -> None:
        """Note that a stream has more records than it may add, unless its broker has stalled."""
        flights = self.flights.get(stream)
        if not flights or now < flights[0].began + _BROKER_STALL_S:
            self._deferred_at = now

    def is_busy(self, now: float) -> bool:
        """Return whether the class has records in flight, or has recently deferred some."""
        return bool(self.flights) or now < self._deferred_at + WATCH_S

    def measure(self, usage: Usage, now: float) -> None:
        """Account for the bytes that the class's connections have sent."""
        self.usage = usage
        self.transmitted.add(usage.sent_bytes, now)
        sent = self.transmitted.total(now)
        acknowledged = self._acknowledged.total(now)
        is_compressed = 0 < sent < acknowledged
        self.wire_ratio = max(sent / acknowledged, 1 / _COMPRESSION_MAX) if is_compressed else 1
        if self.bucket is not None:
            self.bucket.pay(usage.sent_bytes if IS_LINUX else self.bucket.reserved, now)

    def pace(self) -> float:
        """Return the bytes per second for each of the class's connections.

        The credit normally limits small records. Pacing also limits those that have piled up in a
        producer whose thread was not running.
        """
        return math.inf if self.bucket is None else self.bucket.pace_max

    def waits_for_link(self, since: float, now: float) -> bool:
        """Return whether a faster link would help the class. It would not if its broker stalls."""
        if now > self.progress_at + _BROKER_STALL_S and not self.transmitted.total(now):
            return False
        return self._deferred_at >= since or self._is_queued(now)

    def _is_queued(self, now: float) -> bool:
        return any(each.unsent_bytes for each in self.usage.connections)

    def allowance(self, stream: Stream, size: int, now: float) -> int:
        """Return how many bytes a stream may add, if its next record has this size."""
        least = BATCH_FLIGHT_BYTES_MIN if self.batch_s else FLIGHT_BYTES_MIN
        budget = least + self._acknowledged.total(now)
        own = sum(each.size for each in self.flights.get(stream, ()))
        share = budget // (len(self.flights) + 1)
        return max(budget - self._flight_bytes, share - own, 0 if own else size)

    def sent(self, stream: Stream, size: int, now: float) -> None:
        """Account for the records that a stream has just produced."""
        self.flights.setdefault(stream, deque()).append(_Flight(stream.produced, size, now))
        self._flight_bytes += size

    def collect(self, now: float) -> None:
        """Forget the records that are acknowledged or have failed."""
        for stream, flights in list(self.flights.items()):
            is_over = bool(stream.failure) or not stream.in_flight
            while flights and (is_over or flights[0].last <= stream.acknowledged):
                flight = flights.popleft()
                self._flight_bytes -= flight.size
                if flight.last <= stream.acknowledged:
                    self._arrived(flight, now)
            if not flights:
                del self.flights[stream]

    def disconnect(self) -> None:
        """Interrupt the requests in flight."""
        for _, connection in marked_sockets([self.marker]):
            connection.disconnect()

    def _arrived(self, flight: _Flight, now: float) -> None:
        self._acknowledged.add(flight.size, now)
        self.progress_at = now


class LargeClass(SizeClass):
    """A class of large records.

    Streams take turns, because a request's time limit includes its wait for earlier ones.

    These requests have the longest timeout, so a dead connection is detected by its socket.
    """

    _socket_queue_s = _SOCKET_QUEUE_S

    def __init__(self, silence_s: float) -> None:
        """`silence_s`: how long a connection with requests in flight may make no progress."""
        super().__init__()
        self.config["socket.timeout.ms"] = int(1_000 * REQUEST_MAX_S)
        self._turns: dict[Stream, float] = {}
        """The streams that wait, in order, and when each has last asked."""
        self._first_stall_timeout_s = self._stall_timeout_s = silence_s
        self._active_at = self._sending_at = self._idle_at = self._measured_from = 0.0
        self._measured_bytes = 0
        self._delivered = _RecentBytes(QUEUE_S)
        self._counters: dict[int, int] = {}
        self._previous_counters: dict[int, int] = {}
        self._round_trip_s = 0.0
        self._is_limited = False
        self._connected_at = 0.0
        self._unpaced_since: WeakKeyDictionary[Any, float | None] = WeakKeyDictionary()
        """By producer, when it was first used, or `None` once its connections are paced."""

    def measure(self, usage: Usage, now: float) -> None:
        """See `SizeClass.measure`."""
        super().measure(usage, now)
        if self.bucket is not None:
            self.bucket.may_catch_up = self._is_queued(now)
        if not usage.connections:
            self._unpaced_since.clear()
        if usage.has_new:
            self._connected_at = now
        for producer, since in list(self._unpaced_since.items()):
            if since is not None and now >= max(since, self._connected_at) + CONNECT_S:
                self._unpaced_since[producer] = None

    def _is_queued(self, now: float) -> bool:
        """Return whether records wait for the link, in a socket or in a producer.

        With a limited socket, the rest of a record waits in the producer.
        """
        oldest = min((flights[0].began for flights in self.flights.values()), default=now)
        return super()._is_queued(now) or any(
            each.is_sending and now > oldest + 2 * each.round_trip_s + _SOCKET_QUEUE_S
            for each in self.usage.connections
        )

    def _awaits_pacing(self, producer: Any, now: float) -> bool:
        """Return whether a producer's records must wait until its connections are paced.

        On a connection that is opened for it, a record would leave at the link's speed.
        """
        if self.bucket is None or not IS_LINUX:
            return False
        return self._unpaced_since.setdefault(producer, now) is not None

    def pace(self) -> float:
        """Return each connection's part of the rate at which the bucket fills."""
        return math.inf if self.bucket is None else self._divide(self.bucket.pace, _SEGMENT_MAX_S)

    def _divide(self, bytes_per_s: float, segment_max_s: float) -> float:
        connections = self.usage.connections
        busy = sum(each.unsent_bytes > 0 for each in connections)
        segment_bytes = max([_PROGRESS_BYTES, *(each.segment_bytes for each in connections)])
        return max(bytes_per_s / max(busy, 1), segment_bytes / segment_max_s)

    def allowance(self, stream: Stream, size: int, now: float) -> int:
        """See `SizeClass.allowance`."""
        if self._awaits_pacing(stream.producer, now):
            return 0
        self._turns[stream] = now
        if stream not in self.flights and self._idle_at > self._sending_at + 2 * WATCH_S:
            return size  # the others wait for their brokers, not for the link
        while self._turns[first := next(iter(self._turns))] < now - QUEUE_S:
            del self._turns[first]
        free = self._acknowledged.total(now) - self._flight_bytes
        if free >= size * len(self._turns):
            return free // len(self._turns)
        return size if stream is first and (free >= size or not self.flights) else 0

    def sent(self, stream: Stream, size: int, now: float) -> None:
        """See `SizeClass.sent`."""
        if not self.flights:
            self._restart_measurement(now)
        super().sent(stream, size, now)
        self._sending_at = now
        del self._turns[stream]

    def _arrived(self, flight: _Flight, now: float) -> None:
        recent_share = QUEUE_S / max(now - flight.began, QUEUE_S)
        super()._arrived(flight._replace(size=int(flight.size * recent_share)), now)
        self._stall_timeout_s = self._first_stall_timeout_s
        self._restart_measurement(now)

    def _restart_measurement(self, now: float) -> None:
        self._active_at = self._measured_from = now
        self._measured_bytes = 0

    def observe(self, connection: Socket, now: float) -> None:
        """Read the counters of one of the class's sockets. Call `adjust` after the last socket."""
        if (traffic := connection.traffic()) is None:
            return
        self._counters[connection.identity] = traffic.delivered_bytes
        moved = traffic.delivered_bytes - self._previous_counters.get(connection.identity, 0)
        self._delivered.add(moved, now)
        self._measured_bytes += moved
        if moved >= _PROGRESS_BYTES:
            self._active_at = self.progress_at = now
            self._round_trip_s = traffic.round_trip_s
        if traffic.is_sending and now < self._active_at + 4 * QUEUE_S:
            self._sending_at = now

    def adjust(self, now: float) -> None:
        """Keep the queues of a slow link short, and end connections that have stalled."""
        self._previous_counters = self._counters
        self._counters = {}
        if self._sending_at < now:
            self._idle_at = now
        if not (self.flights and self._previous_counters):
            self._restart_measurement(now)
        elif now > self._active_at + self._stall_timeout_s:
            # A proxy may have taken the request, and still be passing it on.
            self._stall_timeout_s *= 2
            self.disconnect()
            self._restart_measurement(now)
        else:
            self._limit_sockets(now)

    def _limit_sockets(self, now: float) -> None:
        rate = self._delivered.per_s(now)
        is_slow = rate < _SLOW_BYTES_PER_S
        size = max(int(rate * (2 * self._round_trip_s + self._socket_queue_s)), _SOCKET_BYTES_MIN)
        if self._is_limited or (is_slow and self._may_fill_queue(now)):
            self._is_limited = is_slow
            for _, connection in marked_sockets([self.marker]):
                connection.limit_sending(size if is_slow else None)

    def _may_fill_queue(self, now: float) -> bool:
        return now >= self._measured_from + WATCH_S and self._sending_at == now

    def too_slow(self, now: float) -> Iterator[tuple[Stream, str]]:
        """Yield the streams whose record in flight cannot arrive at the present rate, and why."""
        elapsed_s = now - self._measured_from
        if elapsed_s < ESTIMATE_S or self._idle_at == now:
            return
        rate = self._measured_bytes / elapsed_s
        for stream in self.flights:
            size = int(stream.sizes[0] * stream.compression_ratio) if stream.sizes else 0
            if size > rate * REQUEST_MAX_S:
                problem = (
                    f"a sample of {stream.topic!r} with {size} bytes cannot arrive at the present "
                    f"{rate / 125:.0f} kbit/s, because a request may take at most "
                    f"{REQUEST_MAX_S:g} s; it and the topic's later samples stay in the spool "
                    f"until the uplink has {size / REQUEST_MAX_S / 125:.0f} kbit/s for it"
                )
                yield stream, problem

    def is_overdue(self, now: float) -> bool:
        """Return whether a request that was being transmitted has used up its time."""
        is_moving = now < self._sending_at + ESTIMATE_S
        deadline = self._measured_from + REQUEST_MAX_S - 3 * WATCH_S  # ahead of librdkafka's
        return bool(self.flights) and is_moving and now >= deadline


class BackgroundClass(LargeClass):
    """Records of any size, which get the part of the link that the other classes leave."""

    _socket_queue_s = _BACKGROUND_QUEUE_S

    def __init__(self, silence_s: float) -> None:
        """See `LargeClass`."""
        super().__init__(silence_s)
        self._is_yielding = False
        self._yielded_at = self._free_at = -math.inf
        self._yielding_per_s = math.inf

    def yield_to_others(self, link_bytes_per_s: float, now: float, *, others_wait: bool) -> None:
        """Start no record while ordinary classes wait, and slow down the records in flight."""
        self._is_yielding = others_wait
        if others_wait:
            self._yielded_at = now
        else:
            self._free_at = now
        has_waited = now > self._free_at + _CAPPED_WAIT_S
        is_link_full = others_wait and (self.bucket is None or has_waited)
        self._yielding_per_s = BACKGROUND_SHARE * link_bytes_per_s if is_link_full else math.inf

    def allowance(self, stream: Stream, size: int, now: float) -> int:
        """See `SizeClass.allowance`."""
        return 0 if self._is_yielding else super().allowance(stream, size, now)

    def pace(self) -> float:
        """See `LargeClass.pace`."""
        return min(super().pace(), self._divide(self._yielding_per_s, _YIELDING_SEGMENT_MAX_S))

    def _may_fill_queue(self, now: float) -> bool:
        return self._sending_at == now

    def too_slow(self, now: float) -> Iterator[tuple[Stream, str]]:
        """Like `LargeClass.too_slow`, but tolerate a record that has yielded.

        It may catch up, so it is reported only near its time limit.
        """
        has_yielded = self._yielded_at >= self._measured_from
        if not has_yielded or now >= self._measured_from + REQUEST_MAX_S - ESTIMATE_S:
            yield from super().too_slow(now)


class Uplink:
    """Decides which records go to which producers, and when."""

    def __init__(self, silence_s: float, batch_s: float = 0.0, *, compresses: bool = False) -> None:
        """See `LargeClass` and `SizeClass`."""
        self._compresses = compresses
        small = SizeClass(batch_s)
        if compresses:
            small.config |= SMALL_RECORDS
        if batch_s:
            small.config["linger.ms"] = _BATCH_LINGER_MS
        large = [LargeClass(silence_s) for _ in CLASS_BYTES_MAX]
        self._ordinary = [small, *large]
        self._background = BackgroundClass(silence_s)
        self.large = [*large, self._background]
        self.classes = [*self._ordinary, self._background]
        self._meter = SocketMeter([each.marker for each in self.classes])
        self._cap: Cap | None = None
        self._regulated_at = 0.0

    def limit(self, bytes_per_s: float) -> None:
        """Cap the bytes that the process sends to the brokers. Call it before the first upload."""
        self._cap = Cap(bytes_per_s, len(self._ordinary))
        self._background.bucket = self._cap.background
        for size_class, bucket in zip(self._ordinary, self._cap.ordinary, strict=True):
            size_class.bucket = bucket
            bucket.batch_s = size_class.batch_s
        for large in self.large:
            large.config["enable.sparse.connections"] = False  # connect before the first record

    @property
    def progress_at(self) -> float:
        """When a record was last acknowledged, or a part of a large one delivered."""
        return max(each.progress_at for each in self.classes)

    def collect(self, now: float) -> None:
        """Account for acknowledgements."""
        is_busy = any(each.is_busy(now) for each in self.classes)
        for size_class in self.classes:
            size_class.collect(now)
        # Between batches, `watch` reads the sockets often enough.
        if (self._cap is not None and is_busy) or self._background.flights:
            self._regulate(now)

    def class_for(self, stream: Stream) -> SizeClass:
        """Return the size class for a stream's next records.

        A stream stays in its class while it has records in flight.
        """
        if stream.is_background:
            return self._background
        for size_class in self.classes:
            if stream in size_class.flights:
                return size_class
        largest = max(islice(stream.sizes, STEP_RECORDS_MAX))
        return self.classes[bisect_left(CLASS_BYTES_MAX, largest)]

    def config_for(self, stream: Stream, size_class: SizeClass) -> Mapping[str, Any]:
        """Return the properties of the producer for a stream's next records.

        As with its class, a stream keeps its producer while it has records in flight.
        """
        if not (self._compresses and isinstance(size_class, LargeClass)):
            return size_class.config
        if stream not in size_class.flights and stream.estimated_at != stream.produced:
            stream.estimated_at = stream.produced
            stream.compression_ratio = expected_ratio(stream.largest_payload())
        if stream.compression_ratio < 1:
            return size_class.config | LARGE_RECORDS
        return size_class.config

    def produce(self, stream: Stream, size_class: SizeClass, now: float) -> bool:
        """As `Stream.produce`, within the allowance of the stream's class."""
        before = stream.produced
        start = before - stream.acknowledged
        sizes = list(islice(stream.sizes, start, start + STEP_RECORDS_MAX))
        if not sizes or bisect_left(CLASS_BYTES_MAX, max(sizes)) > self.classes.index(size_class):
            return False
        if stream.is_background:
            self._regulate(now)
        totals = list(accumulate(sizes))
        allowance = self._allowance(stream, size_class, sizes[0], now)
        if allowance < totals[-1]:
            size_class.defer(stream, now)
        if allowance < sizes[0]:
            return False
        try:
            return stream.produce(bisect_left(totals, allowance + 1))
        finally:
            count = stream.produced - before
            size = totals[count - 1] if count else 0
            if count:
                size_class.sent(stream, size, now)
            if size_class.bucket is not None:
                size_class.bucket.reserve(stream, size * size_class.wire_ratio)
                if count in (0, len(sizes)):
                    size_class.bucket.withdraw(stream)

    def _allowance(self, stream: Stream, size_class: SizeClass, size: int, now: float) -> int:
        allowance = size_class.allowance(stream, size, now)
        if size_class.bucket is None:
            return allowance
        if allowance < size:
            size_class.bucket.withdraw(stream)
            return 0
        if credit := size_class.bucket.allowance(stream, now):
            return min(allowance, max(size, int(credit / size_class.wire_ratio)))
        if not size_class.flights:
            size_class.progress_at = now  # waiting for the cap is no stall
        return 0

    def _regulate(self, now: float) -> None:
        """Measure what was sent, and set the rates until the next call."""
        since = self._regulated_at
        if now < since + REGULATE_S:
            return
        self._regulated_at = now
        usages = self._meter.read()
        for size_class in self.classes:
            size_class.measure(usages[size_class.marker], now)
        if self._cap is not None:
            overhead = usages[None].sent_bytes
            has_request = bool(self._background.flights)
            self._cap.refill(now - since, overhead, has_background_request=has_request)
        others_wait = any(each.waits_for_link(since, now) for each in self._ordinary)
        rate = sum(each.transmitted.per_s(now) for each in self.classes)
        self._background.yield_to_others(rate, now, others_wait=others_wait)
        paces = {each.marker: each.pace() for each in self.classes}
        for marker, connection in marked_sockets(paces):
            connection.pace(paces[marker])

    def watch(self, now: float) -> None:
        """Read and adjust the producers' sockets. Call it every `WATCH_S`."""
        classes = {each.marker: each for each in self.classes}
        for marker, connection in marked_sockets(classes):
            connection.reset_on_close()
            if isinstance(size_class := classes[marker], LargeClass):
                connection.limit_unsent(_UNSENT_BYTES_MAX)
                size_class.observe(connection, now)
        for large in self.large:
            large.adjust(now)
        if self._cap is not None:
            self._regulate(now)
