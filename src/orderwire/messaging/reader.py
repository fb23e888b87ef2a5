"""Readers: a bounded queue with an overflow policy, consumed by iteration or by a callback."""

import asyncio
import contextlib
import logging
import time
import weakref
from collections.abc import AsyncIterator, Callable, Sequence
from enum import Enum
from functools import partial
from threading import get_ident
from typing import Protocol, Self

from msgspec.structs import replace

from orderwire.base import (
    NS_PER_S,
    ClosedError,
    LocalProtocolError,
    MembershipLostError,
    ProcessId,
    ReaderStoppedError,
)
from orderwire.base.patterns import Pattern
from orderwire.messaging.control import DURABILITIES, VOLATILE, Declare
from orderwire.messaging.flow.gaps import WritingMember
from orderwire.messaging.matching import Matching
from orderwire.messaging.qos import Order
from orderwire.messaging.routing.gate import Gate
from orderwire.messaging.routing.order_keys import order_name
from orderwire.messaging.routing.route_table import WriterState
from orderwire.messaging.samples import MemberChange, Sample
from orderwire.messaging.subscriber.callbacks import (
    FULL_TURN_S,
    TURN_S,
    Callback,
    CallbackRunner,
    ErrorHandler,
)
from orderwire.messaging.subscriber.status import ReaderStatus, WriterEvent
from orderwire.messaging.subscriptions import ANY_DOMAIN
from orderwire.messaging.topics import Decode
from orderwire.net.clock import GroupClock

_LOG = logging.getLogger(__name__)

QUEUE_SAMPLES_MAX = 65_536
"""Default limit of a reader's queue."""
QUEUE_BYTES_MAX = 256 << 20
"""Default limit of the payload bytes in a reader's queue."""

PROGRESS_S = 0.002
"""A blocking participant waits for a thread with such a queue if it takes a sample this often."""

EXPIRY_PAUSE_S = 0.05
"""Interval at which `drain` checks the queue for expired samples."""
SWEEP_INTERVAL_S = 0.25
"""How often expired samples are freed from a queue that is not being read."""
STOPPED_HOLD_S = 0.5
"""A reader that has been stopped for this long is closed if its full queue blocks the group."""


class Overflow(Enum):
    """Policy for a sample that arrives at a full reader queue. Drops are counted and reported."""

    DROP_OLDEST = "drop-oldest"
    """Drop the oldest queued sample."""
    DROP_NEWEST = "drop-newest"
    """Drop the arriving sample."""
    HOLD = "hold"
    """Drop nothing: make the writers wait, which also slows other readers. The order must have no
    lifetime."""


class ReaderDomain(Protocol):
    """The part of an ordering domain that a reader uses."""

    key: str
    order: Order
    clock: GroupClock
    members: Sequence[str]
    matching: Matching
    causal: bool
    tells_changes: bool
    call_soon: Callable[[Callable[[], None]], object]

    def forget_reader(self, reader: "Reader") -> None:
        """Remove a closed reader."""

    def incarnation_of(self, member: ProcessId) -> int:
        """Return the `Sample.incarnation` of a member's next samples, or 0 if it is unknown."""

    def has_ended(self, incarnation: int) -> bool:
        """Return whether the member with this `Sample.incarnation` has left or restarted."""


class Reader(CallbackRunner):
    """Receives the topics that match a pattern. Create it with `Participant.reader`.

    Consume samples with `async for sample in reader`, `read` or a callback. They arrive in the
    order of the ordering domain. A sample whose lifetime ends in the queue is dropped and counted
    as expired.

    Each reader has its own queue, so one reader may run ahead of another in the same process. To
    observe the order across several topics, use one reader with a pattern.

    A `SelectiveTotal` reader, or one with a `Position`, stops at a sample that it cannot decode or
    on which its callback raises. See `skip`.

    Attributes:
        pattern (Pattern): The topic pattern; `pattern.text` is its string form.
        counters (ReaderCounters): This reader's counters.
        closed (bool): Whether the reader has been closed.
    """

    durability = VOLATILE
    """Internal: rank of the requested durability."""

    _takes_views = False
    """Whether large payloads may be queued as views of a receive buffer."""

    _lost_error: type[Exception] = MembershipLostError

    def __init__(
        self,
        domain: ReaderDomain,
        pattern: Pattern,
        *,
        decode: Decode | None,
        callback: Callback | None,
        on_error: ErrorHandler | None,
        in_thread: bool,
        own: bool,
        queue_samples_max: int,
        overflow: Overflow,
        queue_bytes_max: int = QUEUE_BYTES_MAX,
    ) -> None:
        super().__init__(
            domain.clock, domain.order.lifetime_ns, decode, queue_samples_max, queue_bytes_max
        )
        self.pattern = pattern
        self.closed = False
        self._lost = ""
        self._domain = domain
        self._gaps.has_ended = domain.has_ended
        self._set_callbacks(callback, on_error, in_thread)
        self._own = own
        self._overflow = overflow
        self._watches_stop = False
        self._wants_changes = False
        self._next_drop_warning = self._next_expiry_warning = 1
        self._waiter: asyncio.Future[None] | None = None
        self._matched: list[tuple[int, asyncio.Future[None]]] = []
        self._progress = 0
        """`handed_over` when the loop last waited for the consumer."""
        self._parts: list[Reader] = []
        """The readers that receive for a reader without an order, one per order."""
        self._parent: Reader | None = None
        """The reader of which this one is a part."""
        self._status: ReaderStatus | None = None
        """Present with `deadline_ms` or `on_writer`."""
        self._release_writers: Callable[[], None] | None = None
        self._on_arrival: Callable[[Sequence[Sample]], None] | None = None
        self._opened_ns = domain.clock.monotonic_ns()
        self._gate: Gate | None = None
        """Present while samples from before this reader's sequence may arrive."""

    def __del__(self) -> None:
        self.counters.abandoned += sum(isinstance(each, Sample) for each in self._queue)

    # For the application.

    @property
    def pending(self) -> int:
        """Number of queued samples."""
        return len(self._queue)

    @property
    def matched(self) -> int:
        """Number of matched (member, topic) pairs, including this participant's own topics."""
        return sum(map(self._domain.matching.table.count_matches, (self, *self._parts)))

    @property
    def order(self) -> Order | None:
        """The reader's order. If it follows its writers: the order of the last sample taken.

        `None` before a following reader's first sample, and always if it reads the log.
        """
        return None if self._domain.key == ANY_DOMAIN else self._domain.order

    @property
    def writers(self) -> list[WriterEvent]:
        """The matched writers that are alive, ordered by member name and topic."""
        found = [
            part._writer_event(member, declared, "matched")
            for part in (self, *self._parts)
            for member, declared in self._domain.matching.table.live_writers(part)
        ]
        return sorted(found, key=lambda each: (each.source, each.topic))

    @property
    def silent_topics(self) -> list[str]:
        """The topics that have missed `deadline_ms` and have had no sample since."""
        return [] if self._status is None else sorted(self._status.silent)

    @property
    def incompatible(self) -> list[str]:
        """Descriptions of topics that match the pattern but differ in order or durability."""
        return [
            f"{self._domain.members[member]} writes {name!r} as {order_name(domain)}, but this "
            f"reader requests {order_name(self.domain_key)}"
            for member, name, domain in self._domain.matching.incompatible_with(self)
        ] + self._domain.matching.table.weaker_writers(self)

    @property
    def obstacles(self) -> list[str]:
        """Internal: known reasons why no sample arrives, for timeout messages."""
        return self.incompatible

    async def wait_matched(self, count: int = 1, timeout_s: float | None = None) -> None:
        """Wait until enough published topics are matched.

        Args:
            count: Minimum value of `matched`.
            timeout_s: Timeout in seconds, or `None` to wait indefinitely.

        Raises:
            TimeoutError: The timeout expired. The message lists incompatible writers.
            ClosedError: The reader is closed.
            MembershipLostError: The participant lost its membership during the wait.
        """
        self._owner.check()
        if self.matched >= count:
            return
        if self.closed:
            raise self._lost_error(self._lost) if self._lost else self._unmatched()
        waiter = self._loop.create_future()
        self._matched.append((count, waiter))
        try:
            async with asyncio.timeout(timeout_s):
                await waiter
        except TimeoutError:
            causes = self.incompatible + self._domain.matching.connection_failures()
            raise TimeoutError(
                f"{self.pattern!r} matches {self.matched} topics after {timeout_s} s, waited for"
                f" {count}. {'; '.join(causes)}".rstrip()
            ) from None

    def _unmatched(self) -> ClosedError:
        return ClosedError(f"the reader of {self.pattern.text!r} is closed and matches no writers")

    def __aiter__(self) -> Self:
        self._refuse_mixed_use()
        return self

    async def __anext__(self) -> Sample:
        """Return the next sample. Iteration ends when the reader is closed and its queue is empty.

        Raises:
            MembershipLostError: The participant lost its membership and the queue is empty.
            ReaderStoppedError: The next sample is missing or cannot be decoded. See `skip`.
        """
        sample: Sample = self._next_in_time_slice() or await self._next_later()
        return sample

    async def _next_later(self) -> Sample:
        if get_ident() != self._owner.ident:
            self._owner.check()
        if self._queue:
            await asyncio.sleep(0)
            self._begin_time_slice(self._time_slice_s())
        while True:
            sample: Sample | None = self._next()
            if sample is not None:
                return sample
            self._notify_idle()
            self._raise_failure()
            if self.closed:
                raise StopAsyncIteration
            await self._wait()
            self._begin_time_slice(TURN_S)

    def _raise_failure(self) -> None:
        """Raise the reason why no sample can be taken, if there is one."""
        if (stop := self._stop) is not None:
            raise stop.with_traceback(None)
        if self._lost and self.closed and not self._queue:
            raise self._lost_error(self._lost)

    def _begin_time_slice(self, seconds: float) -> None:
        self._time_slice_ends = self._clock.monotonic_ns() + int(seconds * NS_PER_S)

    def events(self) -> AsyncIterator[Sample | MemberChange]:
        """Iterate over samples and subsequent membership changes of a `SelectiveTotal` group.

        All members see a change at the same position in the order. After calling this method,
        consume the reader only through the returned iterator.

        Returns:
            An asynchronous iterator of `Sample` and `MemberChange` objects.

        Raises:
            LocalProtocolError: The order is not `SelectiveTotal`, or the reader has a callback.
        """
        self._refuse_mixed_use()
        if not self._domain.tells_changes:
            raise LocalProtocolError(
                f"the reader of {self.pattern.text!r} has no membership events: events() requires "
                "SelectiveTotal()"
            )
        self._wants_changes = True
        return self._events()

    async def _events(self) -> AsyncIterator[Sample | MemberChange]:
        with contextlib.suppress(StopAsyncIteration):
            while True:
                yield await self.__anext__()

    async def read(self, timeout_s: float | None = None) -> Sample:
        """Wait for the next sample and return it.

        Args:
            timeout_s: Timeout in seconds, or `None` to wait indefinitely.

        Raises:
            TimeoutError: The timeout expired.
            ClosedError: The reader is closed and its queue is empty.
            MembershipLostError: The participant lost its membership and the queue is empty.
            ReaderStoppedError: The next sample is missing or cannot be decoded. See `skip`.
            LocalProtocolError: The reader has a callback, or another task is waiting on it.
        """
        self._refuse_mixed_use()
        sample: Sample | None = self._next_in_time_slice()
        if sample is not None:
            return sample
        try:
            if timeout_s is None:
                return await self._next_later()
            async with asyncio.timeout(timeout_s):
                return await self._next_later()
        except TimeoutError:
            raise self._timed_out(timeout_s) from None
        except StopAsyncIteration:
            raise self._exhausted() from None

    def read_nowait(self) -> Sample | None:
        """Return the next sample, or `None` if the queue is empty.

        Raises:
            MembershipLostError: The participant lost its membership and the queue is empty.
            ReaderStoppedError: The next sample is missing or cannot be decoded. See `skip`.
            LocalProtocolError: The reader has a callback.
        """
        self._refuse_mixed_use()
        sample: Sample | None = self._next()
        if not self._queue:
            self._notify_idle()
        if sample is None:
            self._raise_failure()
        return sample

    def skip(self) -> None:
        """Continue after the sample, or the missing samples, at which this reader has stopped.

        A `SelectiveTotal` reader, or one with a `Position`, stops if its decoder or callback
        raises. A persistent `SelectiveTotal` reader also stops where the log lacks samples. It
        then calls `on_error`, or its reads raise `ReaderStoppedError`, and `commit` stores the
        position before that sample. Any thread may call this method, also from `on_error`. It has
        no effect on a reader that has not stopped.
        """
        if self._stop is not None:
            self._stop = None
            self._owner.post(self._notify)

    def _poll_in_thread(self) -> Sample | None:
        """`read_nowait` for any thread."""
        if self._callback is not None or self._owner.ident is None:
            self._owner.call(self._refuse_mixed_use)
        sample: Sample | None = self._next_in_thread()
        if sample is None and (self._stop is not None or self._lost):
            self._raise_failure()
        return sample

    def _read_in_thread(self, timeout_s: float | None) -> Sample:
        """`read` for any thread but the event loop's. It blocks that thread."""
        deadline = None if timeout_s is None else time.monotonic() + timeout_s
        while True:
            closed = self.closed  # read first: samples may be queued until it is set
            if (sample := self._poll_in_thread()) is not None:
                return sample
            if closed:
                raise self._exhausted()
            self._owner.require_guest()
            if not self._sleep(deadline):
                timed_out = partial(self._timed_out, timeout_s)
                raise self._shared.visit(timed_out) if self._shared else self._owner.call(timed_out)

    def _timed_out(self, timeout_s: float | None) -> TimeoutError:
        problem = f"no sample on {self.pattern.text!r} within {timeout_s} s"
        return TimeoutError("; ".join([problem, *self.obstacles]))

    def _exhausted(self) -> ClosedError:
        return ClosedError(f"the reader of {self.pattern.text!r} is closed and its queue is empty")

    async def wait_replayed(self, timeout_s: float | None = None) -> None:
        """Wait until a persistent reader has queued all records that preceded it in the log.

        A history that is larger than the queue must be consumed meanwhile.

        Args:
            timeout_s: Timeout in seconds, or `None` to wait indefinitely.

        Raises:
            TimeoutError: The timeout expired.
            PersistenceError: The log cannot be read, or lacks records after the start token.
            ReaderStoppedError: The callback has stopped, and the reader has no `on_error` or a
                full queue. See `skip`.
            LocalProtocolError: The reader is closed or not persistent.
        """
        raise LocalProtocolError(
            f"the reader of {self.pattern.text!r} has no log to replay; use Persistent() and start="
        )

    async def commit(self, timeout_s: float | None = None) -> None:
        """Store this reader's `Position`: after the last sample passed to the application.

        Args:
            timeout_s: Timeout in seconds, or `None` to wait indefinitely.

        Raises:
            TimeoutError: The timeout expired. The commit may still take effect.
            PersistenceError: The broker refused the commit.
            LocalProtocolError: The reader is closed or was not started from a `Position`.
        """
        raise LocalProtocolError(
            f"the reader of {self.pattern.text!r} has no position to commit; create it with "
            "start=Position('name')"
        )

    async def drain(self) -> None:
        """Wait until every queued sample has been consumed, has expired or has been dropped.

        Raises:
            ReaderStoppedError: The callback has stopped. See `skip`.
        """
        self._owner.check()
        while True:
            if not (self._pumping or self._errors):
                self._raise_unhandled_stop()
            if self._idle is None:  # before the test, so that a thread cannot finish unnoticed
                self._idle = self._loop.create_future()
            idle = self._idle
            self.expire()
            self._notify_idle()
            if not idle.done():
                await asyncio.wait([idle], timeout=EXPIRY_PAUSE_S)
            if idle.done() and not (self._queue or self._pumping):
                self._raise_unhandled_stop()
                return

    def close(self) -> None:
        """Unsubscribe. Queued samples can still be read, or are passed to the callback."""
        if not self.closed:
            self._owner.check()
            if self._gate is not None:
                self._gate.close()
                self._remove_gate()
            self.closed = True
            self._domain.matching.starts.withdrawn_ns[self.domain_key] = self._clock.monotonic_ns()
            self._domain.matching.remove_reader(self)
            self._domain.forget_reader(self)
            if self._status is not None:
                self._status.close()
            vars(self).pop("put", None)
            self._wake()
            for _, waiter in self._matched:
                if not waiter.done():
                    waiter.set_exception(self._unmatched())

    def lose(self, why: str) -> None:
        """Internal: close the reader. Waiting calls or `on_error` get `MembershipLostError`."""
        self._lost = why
        if not self.closed:
            self._report_error(self._lost_error(why))
        for _, waiter in self._matched:
            if not waiter.done():
                waiter.set_exception(self._lost_error(why))
        self.close()

    def _report_error(self, error: Exception) -> None:
        if self._on_error is not None:
            self._errors.append(error)
            self._notify()
        elif self._parent is not None and not self._parent._persistent:  # that one has the log
            self._parent._report_error(error)

    def abandon(self) -> None:
        """Stop the callback and discard queued samples, counting them as abandoned."""
        self._owner.check()
        self._abandoned = True
        if self._status is not None:
            self._status.close()
        self._discard_all()
        if self._task is not None:
            self._task.cancel()

    def _discard_all(self) -> None:
        with contextlib.suppress(IndexError):
            while True:  # one by one: a thread may be taking them, too
                self._discard_oldest()
                self.counters.abandoned += 1

    async def stopped(self) -> None:
        """Wait until the callback of a closed reader has processed its last sample."""
        if self._callback is not None:
            with contextlib.suppress(ReaderStoppedError):
                await self.drain()

    # For the domain.

    @property
    def label(self) -> str:
        """The `Order.label` of this reader's order."""
        return self._domain.order.label

    @property
    def holds(self) -> bool:
        """Whether the queue is full and is applying backpressure (`Overflow.HOLD`)."""
        return self._overflow is Overflow.HOLD and self._is_full(1)

    @property
    def finished(self) -> bool:
        """Whether the reader is closed and all its samples have been consumed."""
        return self.closed and not self._queue and not self._pumping

    @property
    def domain_key(self) -> str:
        """The `Order.key` of this reader's ordering domain."""
        return self._domain.key

    def wants(self, name: str, *, own: bool) -> bool:
        """Internal: whether topic `name` matches; `own` marks a local writer."""
        return (self._own or not own) and self.pattern.matches(name)

    def report_to(self, status: ReaderStatus) -> None:
        """Internal: report writers and arrivals. Without a deadline, `put` is not wrapped."""

        def writer_changed(member: ProcessId, declared: Declare, state: WriterState) -> None:
            status.writer_changed((member, declared), self._writer_event(member, declared, state))

        self._domain.matching.table.watchers[self] = writer_changed
        if status.deadline_s is not None:
            self._on_arrival = status.arrived
            vars(self)["put"] = self._put_checked

    @property
    def asks_start(self) -> bool:
        """Internal: whether the writers must report where this reader's sequence begins."""
        return self._gate is not None

    def _add_gate(self, withdrawn_ns: int) -> Gate:
        """Add a gate that checks arriving samples.

        Writers may have skipped this member since `withdrawn_ns`.
        """
        opened_ns = (self._parent or self)._opened_ns
        estimate_ns = min(opened_ns, (withdrawn_ns + opened_ns) // 2)
        self._gate = Gate(self, self._domain.order, self._clock, estimate_ns)
        vars(self)["put"] = self._put_checked
        return self._gate

    def _remove_gate(self) -> None:
        if self._gate is not None:
            self._gate = None
            matching = self._domain.matching
            del matching.starts.gates[self.domain_key][matching.table.token_of(self)]
            if self._on_arrival is None and vars(self).get("put") == self._put_checked:
                del vars(self)["put"]

    def _put_checked(self, samples: Sequence[Sample]) -> None:
        """Queue samples in place of `put`, while the reader has a gate or a deadline."""
        if self._gate is None:
            self._pass(samples)
        else:
            self._gate.put(samples)

    def _pass(self, samples: Sequence[Sample]) -> None:
        if self._on_arrival is not None:
            self._on_arrival(samples)
        type(self).put(self, samples)

    def _drop_unconfirmed(self, samples: int) -> None:
        if not self.counters.dropped:
            _LOG.warning(
                "new reader of %r dropped %d samples because their writer has not confirmed it",
                self.pattern.text,
                samples,
            )
        self.counters.delivered += samples
        self.counters.dropped += samples
        self._next_drop_warning = max(self._next_drop_warning, self.counters.dropped + 1)
        self._has_gaps = True

    def _writer_event(self, member: ProcessId, topic: Declare, state: WriterState) -> WriterEvent:
        return WriterEvent(
            source=self._domain.members[member],
            topic=topic.name,
            reason=state,
            order=self._domain.order,
            durability=DURABILITIES[topic.durability],
        )

    def matches_changed(self) -> None:
        """Internal: wake `wait_matched` after the set of matched writers has changed."""
        if self._parent is not None:
            self._parent.matches_changed()
        if self._matched:
            matched = self.matched
            for count, waiter in self._matched:
                if matched >= count and not waiter.done():
                    waiter.set_result(None)
            self._matched = [entry for entry in self._matched if not entry[1].done()]

    def hold_writers(self, release: Callable[[], None]) -> bool:
        """Internal: return whether writers wait for this reader. If so, it will call `release`."""
        if self._overflow is Overflow.HOLD and not self._persistent:  # that one has the log
            self._release_writers = release
        return self._release_writers is not None

    def watch_space(self) -> bool:
        """Internal: return whether writers may continue. If not, a later read releases them."""
        self._watches_space = True  # first, because a thread may be taking samples
        return not (self.crowded or self.holds)

    def _space_freed(self) -> None:
        if self._release_writers is not None:
            self._owner.post(self._release_writers)

    def _notify(self) -> None:
        if self._needs_sweep:
            self._schedule_sweep()
        if self._parent is not None:
            self._parent._notify()
        if self._callback is not None and not self._in_thread:
            if not self._pumping:
                self._pumping = True
                in_guest = self._shared is not None and self._shared.has_guest
                (self._loop if in_guest else self._domain).call_soon(self._pump)
            return
        if self._in_thread and self._thread is None:
            self._start_thread()
        self._wake()
        if self._shared is not None and self._has_backlog() and not self._persistent:
            self._shared.pause_with(self._wait_for_consumer)

    def missed(self, source: WritingMember, samples: int, stamp: int, delivered: int) -> None:
        """Internal: report a gap with the source's first sample that has at least these times."""
        self._gaps.add(source, samples, stamp, delivered)
        self._has_gaps = True

    def tell_change(self, change: MemberChange) -> None:
        """Internal: queue a membership change if `events` is in use."""
        if self._wants_changes:
            self._queue.append(change)
            self._wake()

    def _put_with_overflow(self, samples: Sequence[Sample]) -> None:
        for sample in samples:
            if self._overflow is Overflow.HOLD or self._make_space(len(sample.data)):
                self._bytes_in += len(sample.data)
                self._queue.append(sample)

    def _make_space(self, size: int) -> bool:
        """Drop the oldest samples, or count the new one as dropped and return False."""
        while self._is_full(size):
            by_count = len(self._queue) >= self._limit
            if self._overflow is Overflow.DROP_NEWEST:
                self._drop(by_count)
                return False
            try:
                self._discard_oldest()
            except IndexError:
                pass  # a thread has just taken the only one
            else:
                self._drop(by_count)
        return True

    def _is_full(self, more_bytes: int) -> bool:
        return bool(self._queue) and (
            len(self._queue) >= self._limit
            or self._bytes_in - self._bytes_out + more_bytes > self._bytes_max
        )

    def _discard_oldest(self) -> None:
        oldest = self._queue.popleft()
        if isinstance(oldest, Sample):
            self._bytes_in -= len(oldest.data)

    def expire(self) -> None:
        """Internal: drop and count expired samples at the front of the queue."""
        queue = self._queue
        if self._lifetime_ns is not None and self._taking.acquire(blocking=False):
            self._takers += 1
            try:
                while queue and self._has_expired(queue[0]):
                    self._discard_oldest()
                    self._expire()
            finally:
                self._takers -= 1
                self._taking.release()
            if not queue:
                self._notify_idle()

    def _schedule_sweep(self) -> None:
        self._needs_sweep = False
        delivered = self.counters.delivered
        self._loop.call_later(SWEEP_INTERVAL_S, self._sweep, weakref.ref(self), delivered)

    @staticmethod
    def _sweep(reference: "weakref.ref[Reader]", delivered: int) -> None:
        """Drop a reader's expired samples, and schedule the next sweep.

        Sweeps continue while samples arrive, so that no sample has to arm the timer.
        """
        if (reader := reference()) is not None:
            reader.expire()
            reader._needs_sweep = True
            if reader._queue or reader.counters.delivered != delivered:
                reader._schedule_sweep()

    def _drop(self, by_count: bool) -> None:
        counters = self.counters
        counters.dropped += 1
        self._has_gaps = True
        if counters.dropped == self._next_drop_warning:
            self._next_drop_warning *= 4
            _LOG.warning(
                "reader of %r is too slow: its queue of %s is full, %d dropped so far (%s)",
                self.pattern.text,
                f"{self._limit} samples" if by_count else f"{self._bytes_max} bytes",
                counters.dropped,
                self._overflow.value,
            )

    def _expire(self) -> None:
        counters = self.counters
        counters.expired += 1
        self._has_gaps = True
        if counters.expired == self._next_expiry_warning:
            self._next_expiry_warning *= 4
            _LOG.warning(
                "reader of %r is too slow: samples expired in its queue, %d so far",
                self.pattern.text,
                counters.expired,
            )

    # Stopping.

    def _stop_at(self, sample: Sample, what: str, error: BaseException) -> None:
        stop = ReaderStoppedError(
            f"the reader of {self.pattern.text!r} has stopped at a sample of {sample.source!r} on "
            f"{sample.topic!r}, because its {what} raised {error!r}; correct the program and "
            "restart it, or call reader.skip() to continue without that sample"
        )
        stop.sample = sample
        stop.__cause__ = error
        if self._ends_program(error):  # it propagates instead of being reported
            self._unhandled_stop = stop
        self._stop_with(stop)

    def _stop_with(self, stop: ReaderStoppedError) -> None:
        if self._stop is None:
            self._stop = stop
        else:  # another thread has failed at the same time
            self._queue.appendleft(stop)
        self._wake_threads()
        if not (self._watches_stop or self._persistent):
            self._watches_stop = True
            self._owner.post(partial(self._watch_stop, None))

    def _watch_stop(self, before: ReaderStoppedError | None) -> None:
        self._watches_stop = False  # first, because a thread may be stopping again
        if (stop := self._stop) is None or self.closed:
            return
        if stop is before and self.holds and not self._pumping:
            self._lost_error = ReaderStoppedError
            self.lose(
                f"the reader of {self.pattern.text!r} was closed, because it had stopped and its "
                "full queue blocked the group; create a new reader"
            )
            _LOG.error("%s", self._lost)
        else:
            self._watches_stop = True
            self._loop.call_later(STOPPED_HOLD_S, self._watch_stop, stop)

    # Consuming.

    def _outlived(self, sample: Sample) -> Sample | None:
        if self._persistent:
            return replace(sample, replayed=True)
        self._expire()
        return None

    async def _wait(self) -> None:
        if self._waiter is not None:
            raise LocalProtocolError(
                f"the reader of {self.pattern.text!r} is already being read by another task; "
                "create one reader per task"
            )
        self._waiter = self._loop.create_future()
        try:
            await self._waiter
        finally:
            self._waiter = None

    def _wake(self) -> None:
        self._wake_threads()
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    def _has_backlog(self) -> bool:
        large = self._is_large()
        drops = self._release_writers is None
        return large and drops and self.crowded and self._progress != self.counters.handed_over

    def _wait_for_consumer(self) -> None:
        """Leave input in the socket, where it slows writers down, while a thread catches up."""
        until = time.monotonic() + FULL_TURN_S
        while self._has_backlog() and time.monotonic() < until:
            self._progress = self.counters.handed_over
            time.sleep(PROGRESS_S)

    def _notify_idle(self) -> None:
        if self._idle is not None and not (self._queue or self._errors or self._pumping):
            self._idle.set_result(None)
            self._idle = None

    def _refuse_mixed_use(self) -> None:
        if get_ident() != self._owner.ident:
            self._owner.check()
        if self._callback is not None:
            raise LocalProtocolError(
                f"the reader of {self.pattern.text!r} has a callback; omit callback= to read or "
                "iterate"
            )
