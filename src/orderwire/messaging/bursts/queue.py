"""A reader's queue. Callbacks, iteration and blocking calls all take their samples from it."""

import asyncio
import contextlib
import logging
import time
from collections import deque
from collections.abc import Callable, Sequence
from threading import RLock, get_ident
from types import CoroutineType
from typing import Any

from msgspec.structs import replace

from orderwire._compiled import why_interpreted
from orderwire.base import NS_PER_US, ClosedError, ReaderStoppedError
from orderwire.messaging.flow.gaps import ReaderGaps
from orderwire.messaging.loop_thread import LoopThread
from orderwire.messaging.process.guest_input import Sleeper
from orderwire.messaging.process.shared_loop import SharedLoop
from orderwire.messaging.samples import ReaderCounters, Sample
from orderwire.messaging.serialization import direct
from orderwire.net.clock import GroupClock

_LOG = logging.getLogger("orderwire.messaging.reader")

_COMPILED = why_interpreted() is None

RUN_SAMPLES_MAX = 16
"""Samples between two readings of the clock, while callbacks return quickly."""
RUN_NS = 50 * NS_PER_US
BACKLOG_SAMPLES = 1_024
BACKLOG_BYTES = 16 << 20
"""Input never pauses for a queue below both sizes, whose owner wants only the latest samples."""


class ReaderBase:
    """The per-message part of `Reader`. The event loop fills the queue; any thread may take."""

    __slots__ = ("__dict__", "counters")  # as when compiled, the class itself has `counters`

    _persistent = False
    _stops_at_failure = False
    """Whether a sample that cannot be processed stops the reader, instead of being dropped."""
    closed = False

    def __init__(
        self,
        clock: GroupClock,
        lifetime_ns: int | None,
        decode: Callable[[bytes], Any] | None,
        samples_max: int,
        bytes_max: int,
    ) -> None:
        self.counters = ReaderCounters()
        self._queue: deque[Any] = deque()
        """Samples, and between them membership changes and the errors of missing samples."""
        self._stop: ReaderStoppedError | None = None
        """While it is set, nothing is taken from the queue."""
        self._errors: deque[Exception] = deque()
        """Errors without a sample, which `on_error` gets after the queued samples."""
        self._pop = self._queue.popleft
        self._clock = clock
        self._monotonic_ns = clock.monotonic_ns
        self._lifetime_ns = lifetime_ns
        self._decode = direct(decode)
        self._limit = samples_max
        self._bytes_max = bytes_max
        self._bytes_in = self._bytes_out = 0
        """Updated by the loop and by the consumer. The difference is what is queued."""
        self._watches_space = False
        """Whether writers wait for `_space_freed`."""
        self._gaps = ReaderGaps()
        self._has_gaps = False
        """Whether the next sample may have to report missing ones."""
        self._gaps_reported = 0
        self._taking: Any = RLock()
        """Held by a thread other than the loop's while it takes a sample, and by `expire`."""
        self._takers = 0
        """Compiled: the threads that are using `_taking`."""
        self._acquire = self._taking.acquire
        self._release_lock = self._taking.release
        self._owner = LoopThread()
        loop = self._owner.loop
        self._shared = loop if isinstance(loop, SharedLoop) else None
        self._needs_sweep = lifetime_ns is not None
        self._sleepers: deque[Sleeper] = deque()
        """Each blocks a thread that waits for a sample."""
        self._idle: asyncio.Future[None] | None = None
        self._time_slice_ends = 0
        """When a task that reads without waiting must yield, on the monotonic clock."""

    def _put_with_overflow(self, samples: Sequence[Sample]) -> None:
        """Apply the overflow policy to samples that exceed a limit."""
        raise NotImplementedError

    def _notify(self) -> None:
        """Wake the consumer."""
        raise NotImplementedError

    def _space_freed(self) -> None:
        """Release the writers. Any thread may call this."""
        raise NotImplementedError

    def _notify_idle(self) -> None:
        """Complete `_idle` if all samples have been consumed."""
        raise NotImplementedError

    def _stop_with(self, stop: ReaderStoppedError) -> None:
        """Set `_stop`. Any thread may call this."""
        raise NotImplementedError

    def _stop_at(self, sample: Sample, what: str, error: BaseException) -> None:
        """Stop at a sample on which the decoder or the callback has raised."""
        raise NotImplementedError

    def _is_large(self) -> bool:
        return self._exceeds_backlog()

    def _exceeds_backlog(self) -> bool:
        queued_bytes = self._bytes_in - self._bytes_out
        return len(self._queue) > BACKLOG_SAMPLES or queued_bytes > BACKLOG_BYTES

    def _is_crowded(self) -> bool:
        queued_bytes = self._bytes_in - self._bytes_out
        return 2 * len(self._queue) > self._limit or 2 * queued_bytes > self._bytes_max

    @property
    def crowded(self) -> bool:
        """Internal: whether the queue is more than half full."""
        return self._is_crowded()

    def _outlived(self, sample: Sample) -> Sample | None:
        """Return what the application gets in place of a sample that expired in the queue."""
        raise NotImplementedError

    def put(self, samples: Sequence[Sample]) -> None:
        """Internal: queue samples that the ordering protocol has delivered."""
        self.counters.delivered += len(samples)
        self._enqueue(samples)

    def _enqueue(self, samples: Sequence[Sample]) -> None:
        bytes_in = self._bytes_in
        for sample in samples:
            bytes_in += len(sample.data)
        if (
            len(self._queue) + len(samples) <= self._limit
            and bytes_in - self._bytes_out <= self._bytes_max
        ):
            self._bytes_in = bytes_in
            self._queue.extend(samples)
        else:
            self._put_with_overflow(samples)
        if len(self._sleepers) and not self._needs_sweep and not self._exceeds_backlog():
            self._wake_sleepers()  # `_notify` would do no more for a consumer that sleeps
        else:
            self._notify()

    def _wake_threads(self) -> None:
        self._wake_sleepers()

    def _wake_sleepers(self) -> None:
        for _ in range(len(self._sleepers)):  # a woken thread may sleep again before this ends
            try:
                self._sleepers.popleft().wake()
            except IndexError:  # its thread has just timed out
                break

    def _sleep(self, deadline: float | None) -> bool:
        """Block this thread until the queue may have changed; return False at the deadline."""
        if self._shared is not None and self._shared.held:
            self._shared.send_held()
        if self._idle is not None:
            self._owner.post(self._notify_idle)
        sleeper = Sleeper(self._shared)
        self._sleepers.append(sleeper)
        if (len(self._queue) and self._stop is None) or self.closed or len(self._errors):
            return True
        if sleeper.wait(deadline):
            return True
        with contextlib.suppress(ValueError):
            self._sleepers.remove(sleeper)
        return deadline is not None and time.monotonic() < deadline

    def _has_expired(self, sample: Sample) -> bool:
        return self._is_expired(sample, self._monotonic_ns())

    def _next(self) -> Any:
        """Take the next sample that has not expired and can be decoded, or return None."""
        return self._take(0)

    def _next_in_time_slice(self) -> Any:
        """`_next`, unless the caller is in another thread or must yield to the event loop."""
        elapsed = self._monotonic_ns()
        if elapsed > self._time_slice_ends or get_ident() != self._owner.ident:
            return None
        return self._take(elapsed)

    def _next_in_thread(self) -> Any:
        """`_next` for another thread than the loop's. None in a forked child."""
        return None if self._owner.ident is None else self._take_locked()

    def _take_locked(self) -> Any:
        if not _COMPILED:  # Ctrl-C could strike between `acquire` and `try`
            with self._taking:
                return self._take(0)
        if not len(self._queue) or self._stop is not None:
            return None
        sample = self._take_atomically()
        if sample is not None and self._decode is not None:
            sample = self._decoded(sample)
        if sample is not None:
            self.counters.handed_over += 1
            return sample
        self._acquire()
        self._takers += 1
        try:
            return self._take(0)
        finally:
            self._takers -= 1
            self._release_lock()

    def _take_atomically(self) -> Any:
        """Take a sample that needs no Python code. No other thread can run meanwhile."""
        elapsed = 0 if self._lifetime_ns is None else self._monotonic_ns()
        if self._takers or self._has_gaps or self._watches_space or not len(self._queue):
            return None
        sample = self._pop()
        if type(sample) is not Sample or self._is_expired(sample, elapsed):
            self._queue.appendleft(sample)
            return None
        self._bytes_out += len(sample.data)
        return sample

    def _is_expired(self, sample: Sample, elapsed: int) -> bool:
        """Whether a sample's lifetime has passed.

        `elapsed` is the monotonic clock, or 0 if it has not been read.
        """
        if self._lifetime_ns is None:
            return False
        own_ns = sample.lifetime_ns
        lifetime_ns = self._lifetime_ns if own_ns is None else own_ns
        stamp = sample.stamp
        origin = self._clock.origin_ns
        if not elapsed:
            elapsed = self._monotonic_ns()
        return stamp < origin + elapsed - lifetime_ns and not sample.replayed

    def _take(self, elapsed: int) -> Any:
        while len(self._queue) and self._stop is None:
            try:
                sample = self._pop()
            except IndexError:  # the loop has dropped it to make room
                continue
            if type(sample) is not Sample:
                if not isinstance(sample, ReaderStoppedError):
                    return sample
                self._stop_with(sample)
                break
            size = len(sample.data)
            self._bytes_out += size
            if self._watches_space and not self._is_crowded():
                self._watches_space = False
                self._space_freed()
            expired = self._is_expired(sample, elapsed)
            elapsed = 0
            if expired and (sample := self._outlived(sample)) is None:
                continue
            if self._decode is not None and (sample := self._decoded(sample)) is None:
                continue
            self.counters.handed_over += 1
            return self._with_gaps(sample) if self._has_gaps else sample
        return None

    def _decoded(self, sample: Sample) -> Sample | None:
        decode: Any = self._decode
        try:
            if sample.meta is not None and sample.tombstone:
                return replace(sample, data=None)
            return replace(sample, data=self._unlocked(decode, sample.data))
        except BaseException as error:
            self._count_undecodable()
            if self._stops_at_failure:
                self._stop_at(sample, "decoder", error)
            if isinstance(error, KeyboardInterrupt | SystemExit):
                raise
            if not self._stops_at_failure:
                self._unlocked(_log_undecodable, sample)
            return None

    def _unlocked(self, function: Any, argument: Any) -> Any:
        """Call application code without `_taking`: it may wait for a thread that is reading."""
        if not self._taking._is_owned():
            return function(argument)
        try:
            self._release_lock()
            return function(argument)
        finally:
            self._acquire()

    def _count_undecodable(self) -> None:
        self.counters.undecodable += 1
        self._has_gaps = True

    def _with_gaps(self, sample: Sample) -> Sample:
        self._has_gaps = False  # first, because the loop may be adding a gap
        counters = self.counters
        if self._gaps.pending:
            self._gaps_reported -= self._gaps.take(sample)
            if self._gaps.pending:
                self._has_gaps = True
        missing = counters.dropped + counters.expired + counters.undecodable - self._gaps_reported
        if not missing:
            return sample
        self._gaps_reported += missing
        lost = sample.dropped_before if self._persistent else 0
        return replace(sample, dropped_before=lost + missing)

    def _call_all(
        self, callback: Callable[[Sample], Any], until: int, in_thread: bool
    ) -> tuple[Sample, Any, BaseException | None] | None:
        """Pass samples to `callback` until none is left or the monotonic clock passes `until`.

        Stops at a call that raises or returns a coroutine; returns its sample, result and error.
        """
        return self._call_until(callback, until, in_thread)

    def _call_until(
        self, callback: Callable[[Sample], Any], until: int, in_thread: bool
    ) -> tuple[Sample, Any, BaseException | None] | None:
        looked = 0 if in_thread else self._monotonic_ns()  # a thread does not block the loop
        run = 1
        while looked <= until:
            for _ in range(run):
                sample = self._take_locked() if in_thread else self._take(0)
                if sample is None:
                    return None
                try:
                    result = callback(sample)
                except BaseException as error:
                    return sample, None, error
                if result is not None and isinstance(result, CoroutineType):
                    return sample, result, None
            if not len(self._queue):
                break
            now = self._monotonic_ns()
            run = min(2 * run, RUN_SAMPLES_MAX) if now - looked < RUN_NS else 1
            looked = now
        return None


class BlockingIterator:
    """The per-message part of `sync.Reader`."""

    def __init__(self, poll: Callable[[], Sample | None], wait: Callable[[None], Sample]) -> None:
        self._poll = poll
        self._wait = wait

    def __next__(self) -> Sample:
        try:
            sample = self._poll()
            return self._wait(None) if sample is None else sample
        except ClosedError:
            raise StopIteration from None


def _log_undecodable(sample: Sample) -> None:
    _LOG.exception("cannot decode %d bytes of topic %r", len(sample.data), sample.topic)
