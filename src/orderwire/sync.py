"""Blocking, thread-safe publish/subscribe for scripts, threads and notebooks."""

import asyncio
import contextlib
import copy
import inspect
import logging
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any, Self, cast

from orderwire import participant as aio
from orderwire.base import BufferFullError, ClosedError, ProcessId
from orderwire.messaging.bursts.queue import BlockingIterator
from orderwire.messaging.bursts.writing import BlockingWriter, blocked_by
from orderwire.messaging.discovery.backbone import GatewayState
from orderwire.messaging.discovery.core.maps import EndpointData
from orderwire.messaging.envelopes import HeaderValues, Key
from orderwire.messaging.loop_thread import LoopThread
from orderwire.messaging.participant import LINGER_S
from orderwire.messaging.process.background import Background
from orderwire.messaging.process.dispatcher import Dispatcher
from orderwire.messaging.process.exits import flush_on_terminate
from orderwire.messaging.process.shared_loop import SharedLoop
from orderwire.messaging.process.signals import without_signals
from orderwire.messaging.process.stalls import LoopBlockedError
from orderwire.messaging.qos import Order
from orderwire.messaging.samples import DiscoveryCounters, MemberChange
from orderwire.messaging.services.calls import CallRequest
from orderwire.messaging.services.responder import Handler
from orderwire.participant import (
    Counters,
    Peer,
    PeerClock,
    ReaderCounters,
    Sample,
    Service,
    SpoolStatus,
    Topic,
    WriterEvent,
    Written,
)

__all__ = ["Participant", "Reader", "Responder", "Writer"]


_LOG = logging.getLogger(__name__)


class Participant:
    """An `orderwire.Participant` that runs in a background thread.

    The constructor blocks until it has joined. Use it in a `with` block or call `close`. Any
    thread may use it, its writers and its readers. Methods raise the same exceptions as their
    asyncio counterparts.

    Args:
        me: Name of this participant.
        **options: The keyword arguments of `orderwire.Participant`. `on_member` and `on_drop`
            share a thread of their own, where they may block and write.
    """

    def __init__(self, me: str | int, **options: Any) -> None:
        self._events: Dispatcher | None = None
        reports = [name for name in ("on_member", "on_drop") if options.get(name) is not None]
        for name in reports:
            options[name] = partial(self._report, name, options[name])
        self._inner = aio.Participant(me, **options)
        self.name = self._inner.name
        self._background = Background(f"orderwire-{me}", self._inner.close)
        try:
            without_signals(self._start, bool(reports))
            self._owner.run(self._inner.__aenter__)
        except BaseException:
            self.close(linger_s=0)
            raise
        flush_on_terminate()
        self.id = self._inner.id
        self.http = self._inner.http

    def _start(self, reports: bool) -> None:
        if reports:
            self._events = self._background.dispatcher("events", "on_member and on_drop calls")
        self._owner = self._background.start()

    def _report(self, name: str, handler: Callable[..., object], *arguments: object) -> None:
        def call() -> None:
            try:
                handler(*arguments)
            except Exception:
                _LOG.exception("%s(%s) failed", name, ", ".join(map(repr, arguments)))

        assert self._events is not None
        self._events.submit(call)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self.close()

    def writer(self, topic: Topic) -> "Writer":
        """Create a writer, and wait up to 2 s for the connections to its running readers.

        Call `wait_matched` for readers that may still be starting.
        """
        if self._owner.is_current():
            return Writer(self._owner, self._inner.writer(topic))
        return Writer(self._owner, self._owner.run(lambda: self._inner._connected_writer(topic)))

    def reader(self, pattern: Topic | str, **options: Any) -> "Reader":
        """Create a reader.

        Args:
            pattern: A `Topic`, or a pattern. Without `order=`, it follows its writers' order.
            **options: The keyword arguments of `orderwire.Participant.reader`. A `callback` runs
                in a thread of its own, where it may block and write. `on_deadline` and `on_writer`
                share another such thread.
        """
        callback = options.get("callback")
        if callback is not None and not inspect.iscoroutinefunction(callback):
            options.setdefault("in_thread", True)
        inner = self._owner.call(lambda: self._inner.reader(pattern, **options))
        return Reader(self._owner, inner)

    def responder(self, service: Service | str, handler: Handler, **options: Any) -> "Responder":
        """Answer requests as `orderwire.Participant.responder` does.

        The handler runs in a thread of its own, where it may block, write and make requests. Pass
        `concurrency=N` to run it in N threads.
        """
        if not inspect.iscoroutinefunction(handler):
            options = {"in_thread": True, "concurrency": 1, **options}
        inner = self._owner.call(lambda: self._inner.responder(service, handler, **options))
        return Responder(self._owner, inner)

    def request(self, service: Service | str, data: Any = b"", **options: Any) -> Sample:
        """Return one responder's reply; see `orderwire.Participant.request`."""
        request = CallRequest(service, data, **options, to_all=False)
        return self._inner._request_blocking(self._owner, request).reply()

    def request_all(
        self, service: Service | str, data: Any = b"", **options: Any
    ) -> list[Sample | Exception]:
        """Return every responder's outcome; see `orderwire.Participant.request_all`."""
        request = CallRequest(service, data, **options, to_all=True)
        return self._inner._request_blocking(self._owner, request).outcomes()

    def wait_responders(
        self, service: Service | str, count: int = 1, timeout_s: float | None = None
    ) -> None:
        """Wait until a service has at least `count` responders, or raise `TimeoutError`."""
        self._owner.run(lambda: self._inner.wait_responders(service, count, timeout_s))

    def flush(self, timeout_s: float | None = None, *, strict: bool = False) -> dict[str, int]:
        """Wait as `orderwire.Participant.flush` does; return the samples lost, by member."""
        return self._owner.run(lambda: self._inner.flush(timeout_s, strict=strict))

    def flush_spool(self, timeout_s: float | None = None) -> None:
        """Wait until the spool's disk or the log has all persistent samples written so far."""
        self._owner.run(lambda: self._inner.flush_spool(timeout_s))

    def drain(self, timeout_s: float | None = None) -> None:
        """Flush, then wait until the queues of all open local readers are empty."""
        began = self._owner.loop.time()
        self._owner.run(lambda: self._inner.drain(timeout_s))
        left_s = None if timeout_s is None else timeout_s - (self._owner.loop.time() - began)
        if self._events is not None and not self._events.wait(left_s):
            raise TimeoutError(f"after {timeout_s} s, on_drop or on_member is still running")

    def peers(self) -> list[Peer]:
        """Return the discovered participants."""
        return self._owner.call(self._inner.peers)

    def shared_topics(self, peer: Peer) -> list[str]:
        """Return the topics that this participant writes and a peer reads, or vice versa."""
        return self._owner.call(lambda: self._inner.shared_topics(peer))

    def is_connected(self, peer: ProcessId) -> bool:
        """Return whether a data connection to the member with this id is established."""
        return self._owner.call(lambda: self._inner.is_connected(peer))

    def lost(self) -> None:
        """Wait until this participant loses its membership, then raise `MembershipLostError`."""
        self._owner.run(self._inner.lost)

    def trace_gone(self, member: ProcessId) -> None:
        """Record in the trace that the member with this id was killed."""
        self._owner.call(lambda: self._inner.trace_gone(member))

    def counters_of(self, order: Order) -> Counters:
        """Return the counters of one ordering domain, or zeros if it is unused."""
        return self._owner.call(lambda: self._inner.counters_of(order))

    @property
    def control_bytes(self) -> int:
        """Total bytes of ordering metadata sent."""
        return self.counters.control_bytes

    @property
    def discovery_counters(self) -> DiscoveryCounters:
        """Traffic and error counters of discovery."""
        return self._owner.call(lambda: self._inner.discovery_counters)

    @property
    def endpoints(self) -> tuple[EndpointData, ...]:
        """The writers and readers that this participant advertises."""
        return self._owner.call(lambda: self._inner.endpoints)

    @property
    def gateway(self) -> GatewayState | None:
        """Gateway status, or `None` if this participant is not a gateway candidate."""
        return self._owner.call(lambda: self._inner.gateway)

    @property
    def listens(self) -> str:
        """The advertised discovery address, usable as a seed."""
        return self._owner.call(lambda: self._inner.listens)

    @property
    def members(self) -> tuple[str, ...]:
        """Names of the current members, ordered by id."""
        return self._owner.call(lambda: self._inner.members)

    @property
    def connected(self) -> tuple[str, ...]:
        """Names of the other members that are currently connected."""
        return self._owner.call(lambda: self._inner.connected)

    @property
    def clocks(self) -> dict[str, PeerClock]:
        """Measured clock offset and error bounds of each connected member, by name."""
        return self._owner.call(lambda: self._inner.clocks)

    def now_ns(self) -> int:
        """Return the group time, in which `Sample.stamp` and lifetimes are measured."""
        return self._owner.call(self._inner.now_ns)

    @property
    def counters(self) -> Counters:
        """Counters summed over all ordering domains. They remain available after `close`."""
        try:
            return self._owner.call(lambda: self._inner.counters)
        except ClosedError:
            return self._inner.counters

    @property
    def spool(self) -> SpoolStatus | None:
        """The state of the spool, or `None` without one. It remains available after `close`."""
        try:
            return self._owner.call(lambda: self._inner.spool)
        except ClosedError:
            return self._inner.spool

    def close(self, *, linger_s: float = LINGER_S) -> None:
        """Leave the group and stop the thread. Closing twice has no effect.

        Threads that are waiting for a sample or a match get `ClosedError`. Ctrl-C ends the waits.
        On the participant's event loop, as in a finalizer, it only starts to close.

        Args:
            linger_s: Maximum wait, in seconds, for in-flight messages, and again for callbacks.
        """
        self._background.close(linger_s)


class Writer(BlockingWriter):
    """Publishes to one topic. Create it with `Participant.writer`."""

    def __init__(self, owner: LoopThread, inner: aio.Writer) -> None:
        super().__init__(inner, cast(SharedLoop, owner.loop))
        self._owner = owner
        self._inner = inner
        self.topic = inner.topic

    def write_many(
        self,
        data: Iterable[Any],
        *,
        key: Key = None,
        headers: HeaderValues = None,
        keys: Iterable[Key] | None = None,
        lifetime_ms: float | None = None,
        timeout_s: float | None = None,
    ) -> list[Written]:
        """Send a batch as `orderwire.Writer.write_many` does, waiting like `write`."""
        inner = self._inner
        if self._owner.forked:
            self._owner.require_guest()
        envelopes = inner._batch(data, key, headers, keys)
        try:
            return inner._timed(self._loop.visit, inner._send_batch, envelopes, lifetime_ms)
        except (BufferFullError, LoopBlockedError) as error:
            blocked = blocked_by(error)
        return inner._send_from_thread(envelopes, lifetime_ms, timeout_s, blocked)

    @property
    def matched(self) -> int:
        """Number of matched readers, across all members."""
        return self._inner.matched

    @property
    def closed(self) -> bool:
        """Whether the writer has been closed."""
        return self._inner.closed

    @property
    def evicted(self) -> int:
        """Samples removed from a `TransientLocal` history because of its size limit."""
        try:
            return self._owner.call(lambda: self._inner.evicted)  # counting updates the history
        except ClosedError:
            return self._inner.evicted

    def wait_matched(self, readers: int = 1, timeout_s: float | None = None) -> None:
        """Wait until this many readers are matched, or raise `TimeoutError`."""
        self._owner.run(lambda: self._inner.wait_matched(readers, timeout_s))

    def drain(self) -> None:
        """Wait for space in every destination's send buffer; see `orderwire.Writer.drain`."""
        self._owner.run(self._inner.drain)

    def flush(self, timeout_s: float | None = None, *, strict: bool = False) -> dict[str, int]:
        """Wait as `orderwire.Writer.flush` does: for the readers, or a persistent topic's log."""
        return self._owner.run(lambda: self._inner.flush(timeout_s, strict=strict))

    def close(self) -> None:
        """Close the writer. Messages already written are still sent."""
        if (queued := self._inner._queued).batches:
            with contextlib.suppress(ClosedError, TimeoutError):
                self._owner.run(lambda: asyncio.wait_for(queued.sent(), LINGER_S))
        _close(self._owner, self._inner.close)


class Reader(BlockingIterator):
    """Receives samples through `take`, iteration or a callback. See `Participant.reader`.

    Iteration ends when the reader or its participant is closed. If several threads share a
    reader, each sample goes to one of them.
    """

    def __init__(self, owner: LoopThread, inner: aio.Reader) -> None:
        self._owner = owner
        self._inner = inner
        poll = inner._next_in_thread if inner._callback is None else inner._poll_in_thread
        super().__init__(poll, inner._read_in_thread)
        self.pattern = inner.pattern

    def take(self, timeout_s: float | None = None) -> Sample:
        """Remove the next sample from the queue and return it.

        Args:
            timeout_s: Timeout in seconds: 0 polls, and `None` waits indefinitely.

        Raises:
            TimeoutError: No sample arrived in time.
            ClosedError: The participant is closed, or the reader is closed and its queue is empty.
            ReaderStoppedError: The next sample is missing or cannot be decoded. See `skip`.
        """
        return self._poll() or self._inner._read_in_thread(timeout_s)

    read = take

    def read_nowait(self) -> Sample | None:
        """Return the next sample, or `None` if the queue is empty."""
        return self._inner._poll_in_thread()

    def skip(self) -> None:
        """Continue after the sample at which this reader stopped; see `orderwire.Reader.skip`."""
        self._inner.skip()

    def events(self) -> Iterator[Sample | MemberChange]:
        """Iterate over samples and subsequent membership changes of a `SelectiveTotal` group."""
        self._owner.call(self._inner.events)
        return self

    def drain(self) -> None:
        """Wait until every queued sample has been consumed, has expired or has been dropped."""
        self._owner.run(self._inner.drain)

    def __iter__(self) -> Self:
        return self

    @property
    def closed(self) -> bool:
        """Whether the reader has been closed."""
        return self._inner.closed

    @property
    def pending(self) -> int:
        """Number of queued samples."""
        return self._inner.pending

    @property
    def counters(self) -> ReaderCounters:
        """A copy of this reader's counters."""
        return copy.copy(self._inner.counters)

    @property
    def matched(self) -> int:
        """Number of matched (member, topic) pairs, including this participant's own topics."""
        return self._owner.call(lambda: self._inner.matched)

    @property
    def order(self) -> Order | None:
        """The reader's order. If it follows its writers: the order of the last sample taken."""
        return self._inner.order

    @property
    def writers(self) -> list[WriterEvent]:
        """The matched writers that are alive, ordered by member name and topic."""
        return self._owner.call(lambda: self._inner.writers)

    @property
    def silent_topics(self) -> list[str]:
        """The topics that have missed `deadline_ms` and have had no sample since."""
        return self._owner.call(lambda: self._inner.silent_topics)

    @property
    def incompatible(self) -> list[str]:
        """Descriptions of topics that match the pattern but differ in order or durability."""
        return self._owner.call(lambda: self._inner.incompatible)

    def wait_matched(self, count: int = 1, timeout_s: float | None = None) -> None:
        """Wait until this many published topics are matched, or raise `TimeoutError`."""
        self._owner.run(lambda: self._inner.wait_matched(count, timeout_s))

    def wait_replayed(self, timeout_s: float | None = None) -> None:
        """Wait until a persistent reader has queued all records that preceded it in the log."""
        self._owner.run(lambda: self._inner.wait_replayed(timeout_s))

    def commit(self, timeout_s: float | None = None) -> None:
        """Store this reader's `Position`: after the last sample that was taken."""
        self._owner.run(lambda: self._inner.commit(timeout_s))

    def close(self) -> None:
        """Unsubscribe. Queued samples can still be taken, or are passed to the callback."""
        _close(self._owner, self._inner.close)


class Responder:
    """Answers the requests of a service. Create it with `Participant.responder`."""

    def __init__(self, owner: LoopThread, inner: aio.Responder) -> None:
        self._owner = owner
        self._inner = inner
        self.pattern = inner.pattern

    @property
    def closed(self) -> bool:
        """Whether the responder has been closed."""
        return self._inner.closed

    @property
    def handled(self) -> int:
        """Requests for which the handler returned a reply."""
        return self._inner.handled

    @property
    def expired(self) -> int:
        """Requests that were not started, because their timeout had passed."""
        return self._inner.expired

    @property
    def failed(self) -> int:
        """Requests that ended in a `HandlerError`."""
        return self._inner.failed

    def close(self) -> None:
        """Stop accepting requests. Those already accepted are still answered."""
        _close(self._owner, self._inner.close)


def _close(owner: LoopThread, close: Callable[[], None]) -> None:
    """Close an endpoint now or, if a finalizer has interrupted or blocked the loop, after that."""

    async def call() -> None:
        close()

    try:
        owner.run(call)
    except LoopBlockedError:
        owner.post(close)
    except ClosedError:
        pass
