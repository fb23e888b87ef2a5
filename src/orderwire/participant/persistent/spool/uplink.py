"""Shares a link of unknown speed among the uploads of a spool.

A request delays those after it on its connection, so each size class of records has connections of
its own. A class has about as much in flight as the log has recently acknowledged. On a fast link
that doubles with each round trip; on a slow one, a new record waits for only a short queue.
"""

from bisect import bisect_left
from collections import deque
from collections.abc import Iterator
from itertools import accumulate, islice
from typing import Any, NamedTuple

from orderwire.participant.durability import SMALL_RECORD_BYTES_MAX
from orderwire.participant.persistent.spool.sockets import (
    MARKER_PROPERTY,
    Socket,
    marked_sockets,
    new_marker,
)
from orderwire.participant.persistent.stream import STEP_RECORDS_MAX, Stream

CLASS_BYTES_MAX = SMALL_RECORD_BYTES_MAX, 256 << 10
"""The largest records of the first two size classes. The third has all others."""
QUEUE_S = 1.5
"""A class has in flight what was acknowledged in this time, plus `FLIGHT_BYTES_MIN`."""
FLIGHT_BYTES_MIN = 8 << 10
REQUEST_MAX_S = 300.0
"""librdkafka ends a request after this long at the latest, even if it is progressing."""
ESTIMATE_S = 20.0
"""How long a large record is in flight before its arrival is predicted."""
WATCH_S = 0.25
_SLOW_BYTES_PER_S = 500_000
"""Below this rate, the buffer of a modem or router can hold many seconds of data."""
_SOCKET_BYTES_MIN = 12 << 10
_SOCKET_QUEUE_S = 0.3
"""A limited socket holds the data of two round trips and this time."""
_PROGRESS_BYTES = 1_000
"""More than a metadata request."""


class _Flight(NamedTuple):
    """Records of one stream that were given to a producer together."""

    last: int
    size: int
    began: float


class _RecentBytes:
    """A sum over the last `QUEUE_S`."""

    def __init__(self) -> None:
        self._terms: deque[tuple[float, int]] = deque()
        self._total = 0

    def add(self, size: int, now: float) -> None:
        self.total(now)
        self._terms.append((now, size))
        self._total += size

    def total(self, now: float) -> int:
        while self._terms and self._terms[0][0] < now - QUEUE_S:
            self._total -= self._terms.popleft()[1]
        return self._total


class SizeClass:
    """The class of small records, in which every stream gets a share at any time."""

    def __init__(self) -> None:
        self.marker = new_marker()
        self.config: dict[str, Any] = {MARKER_PROPERTY: self.marker}
        """Properties of its producers."""
        self.flights: dict[Stream, deque[_Flight]] = {}
        self.progress_at = 0.0
        self._flight_bytes = 0
        self._acknowledged = _RecentBytes()

    def allowance(self, stream: Stream, size: int, now: float) -> int:
        """Return how many bytes a stream may add, if its next record has this size."""
        budget = FLIGHT_BYTES_MIN + self._acknowledged.total(now)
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
    """Streams take turns, because a request's time limit includes its wait for earlier ones.

    These requests have the longest timeout, so a dead connection is detected by its socket.
    """

    def __init__(self, silence_s: float) -> None:
        """`silence_s`: how long a connection with requests in flight may make no progress."""
        super().__init__()
        self.config["socket.timeout.ms"] = int(1_000 * REQUEST_MAX_S)
        self._turns: dict[Stream, float] = {}
        """The streams that wait, in order, and when each has last asked."""
        self._first_silence_s = self._silence_s = silence_s
        self._active_at = self._sending_at = self._idle_at = self._measured_from = 0.0
        self._measured_bytes = 0
        self._delivered = _RecentBytes()
        self._counters: dict[int, int] = {}
        self._previous_counters: dict[int, int] = {}
        self._round_trip_s = 0.0
        self._is_limited = False

    def allowance(self, stream: Stream, size: int, now: float) -> int:
        """See `SizeClass.allowance`."""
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
        self._silence_s = self._first_silence_s
        self._restart_measurement(now)

    def _restart_measurement(self, now: float) -> None:
        self._active_at = self._measured_from = now
        self._measured_bytes = 0

    def observe(self, connection: Socket, now: float) -> None:
        """Read the counters of one of its sockets. `adjust` follows the last."""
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
        self._previous_counters, self._counters = self._counters, {}
        if self._sending_at < now:
            self._idle_at = now
        if not (self.flights and self._previous_counters):
            self._restart_measurement(now)
        elif now > self._active_at + self._silence_s:
            self._silence_s *= 2  # a proxy may have taken the request, and still be passing it on
            self.disconnect()
            self._restart_measurement(now)
        else:
            self._limit_sockets(now)

    def _limit_sockets(self, now: float) -> None:
        rate = self._delivered.total(now) / QUEUE_S
        is_slow = rate < _SLOW_BYTES_PER_S
        size = max(int(rate * (2 * self._round_trip_s + _SOCKET_QUEUE_S)), _SOCKET_BYTES_MIN)
        is_waiting = now >= self._measured_from + WATCH_S and self._sending_at == now
        if self._is_limited or (is_slow and is_waiting):
            self._is_limited = is_slow
            for _, connection in marked_sockets([self.marker]):
                connection.limit_sending(size if is_slow else None)

    def too_slow(self, now: float) -> Iterator[tuple[Stream, str]]:
        """Yield the streams whose record in flight cannot arrive at the present rate, and why."""
        elapsed_s = now - self._measured_from
        if elapsed_s < ESTIMATE_S or self._idle_at == now:
            return
        rate = self._measured_bytes / elapsed_s
        for stream in self.flights:
            if stream.sizes and (size := stream.sizes[0]) > rate * REQUEST_MAX_S:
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


class Uplink:
    """Decides which records go to which producers, and when."""

    def __init__(self, silence_s: float) -> None:
        """See `LargeClass`."""
        self.large = [LargeClass(silence_s) for _ in CLASS_BYTES_MAX]
        self.classes = [SizeClass(), *self.large]
        self._bytes_per_s: float | None = None

    def limit(self, bytes_per_s: float) -> None:
        """Cap the bytes that the participant sends to the brokers."""
        self._bytes_per_s = bytes_per_s

    @property
    def progress_at(self) -> float:
        """When a record was last acknowledged, or a part of a large one delivered."""
        return max(each.progress_at for each in self.classes)

    def collect(self, now: float) -> None:
        """Account for acknowledgements."""
        for size_class in self.classes:
            size_class.collect(now)

    def class_for(self, stream: Stream) -> SizeClass:
        """Return the class that a stream needs next. It keeps one while records are in flight."""
        for size_class in self.classes:
            if stream in size_class.flights:
                return size_class
        largest = max(islice(stream.sizes, STEP_RECORDS_MAX))
        return self.classes[bisect_left(CLASS_BYTES_MAX, largest)]

    def produce(self, stream: Stream, size_class: SizeClass, now: float) -> bool:
        """As `Stream.produce`, within the allowance of the stream's class."""
        before = stream.produced
        start = before - stream.acknowledged
        sizes = list(islice(stream.sizes, start, start + STEP_RECORDS_MAX))
        if not sizes or bisect_left(CLASS_BYTES_MAX, max(sizes)) > self.classes.index(size_class):
            return False
        totals = list(accumulate(sizes))
        allowance = size_class.allowance(stream, sizes[0], now)
        try:
            return stream.produce(bisect_left(totals, allowance + 1))
        finally:
            if count := stream.produced - before:
                size_class.sent(stream, totals[count - 1], now)

    def watch(self, now: float) -> None:
        """Attend to the producers' sockets. Call it every `WATCH_S`."""
        classes = {each.marker: each for each in self.classes}
        for marker, connection in marked_sockets(classes):
            connection.reset_on_close()
            if isinstance(size_class := classes[marker], LargeClass):
                size_class.observe(connection, now)
        for large in self.large:
            large.adjust(now)
