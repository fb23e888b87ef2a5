"""Reports a reader's writers as they appear and are lost, and topics that miss their deadline."""

import asyncio
import inspect
import logging
from collections import OrderedDict, deque
from collections.abc import Awaitable, Callable, Iterable, Sequence
from operator import attrgetter
from typing import Any, Literal

import msgspec

from orderwire.base import LocalProtocolError
from orderwire.base.caches import trim
from orderwire.messaging.process.threads import DaemonExecutor
from orderwire.messaging.qos import Order, whole_ticks
from orderwire.messaging.samples import Sample

_LOG = logging.getLogger(__name__)

EVENTS_MAX = 65_536
"""Events that wait for a reader's slow handler. Beyond that the oldest are dropped."""
IDLE_TOPICS_MAX = 65_536
"""Silent topics that a reader remembers, in order to report that they resume."""
WARNINGS_MAX = 1_024
"""Topics whose first missed deadline is logged, if a reader has no `on_deadline`."""

_topic_of = attrgetter("topic")


class WriterEvent(msgspec.Struct, frozen=True, kw_only=True):
    """A matching writer has appeared or is lost. Writers of one member and topic count as one."""

    source: str
    """Name of the writer's member, as in `Sample.source`."""
    topic: str
    """Topic name."""
    reason: Literal["matched", "closed", "disconnected"]
    """`"disconnected"` if its member crashed, is cut off, or is out of the total-order group."""
    order: Order
    """The writer's order."""
    durability: str
    """`"Volatile"`, `"TransientLocal"` or `"Persistent"`."""

    @property
    def alive(self) -> bool:
        """Whether the writer has appeared, as opposed to being lost."""
        return self.reason == "matched"


class DeadlineEvent(msgspec.Struct, frozen=True, kw_only=True):
    """A topic has had no sample for a reader's `deadline_ms`, or has one again."""

    topic: str
    """Topic name."""
    silent: bool
    """`True` if the deadline was missed; `False` if the topic has resumed."""
    elapsed_ms: float
    """Time since the topic's previous sample, or since the reader began to expect one."""


WriterHandler = Callable[[WriterEvent], Awaitable[None] | None]
DeadlineHandler = Callable[[DeadlineEvent], Awaitable[None] | None]


def check_events(
    deadline_ms: float | None, on_deadline: DeadlineHandler | None, on_writer: WriterHandler | None
) -> None:
    """Raise LocalProtocolError if these options of a reader are invalid."""
    if deadline_ms is not None:
        whole_ticks("deadline_ms", deadline_ms)
    elif on_deadline is not None:
        raise LocalProtocolError("on_deadline= has no effect without deadline_ms=")
    for name, handler in (("on_deadline", on_deadline), ("on_writer", on_writer)):
        if handler is not None and not callable(handler):
            raise LocalProtocolError(f"{name}={handler!r} must be a function of one event")


class ReaderStatus:
    """Watches one reader, and calls its handlers one at a time in the order of the events.

    One timer serves all topics: they are kept in the order of their last arrival.
    """

    def __init__(
        self,
        pattern: str,
        deadline_ms: float | None,
        on_deadline: DeadlineHandler | None,
        on_writer: WriterHandler | None,
        *,
        in_thread: bool,
    ) -> None:
        self.deadline_s = None if deadline_ms is None else deadline_ms / 1_000
        self.missed = self.writers_lost = 0
        self.silent: OrderedDict[str, float] = OrderedDict()
        self._active: OrderedDict[str, float] = OrderedDict()
        """Both hold each topic's last arrival, on the event loop's clock."""
        self._pattern = pattern
        self._only = () if "*" in pattern else (pattern,)
        self._on_deadline = on_deadline
        self._on_writer = on_writer
        self._writers: dict[object, WriterEvent] = {}
        self._warned: set[str] = set()
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        self._events: deque[tuple[Callable[[Any], Any], object]] = deque(maxlen=EVENTS_MAX)
        self._overflowed = self._closed = False
        self._task: asyncio.Task[None] | None = None
        self._thread = DaemonExecutor(1, "orderwire-events") if in_thread else None
        self._expect(self._only)

    def close(self) -> None:
        """Report nothing further. A handler that is running is not interrupted."""
        self._closed = True
        self._events.clear()
        self.silent.clear()
        if self._timer is not None:
            self._timer.cancel()
        if self._thread is not None:
            self._thread.shutdown()

    def writer_changed(self, key: object, event: WriterEvent) -> None:
        """Report a writer's state, unless it was reported already."""
        if event.alive and key not in self._writers:
            self._writers[key] = event
            self._expect((event.topic,))
        elif not event.alive and (known := self._writers.pop(key, None)) is not None:
            self.writers_lost += event.reason != "closed"
            event = msgspec.structs.replace(known, reason=event.reason)  # its id may be reassigned
        else:
            return
        if self._on_writer is not None:
            self._post(self._on_writer, event)

    def arrived(self, samples: Sequence[Sample]) -> None:
        """Restart the deadline of the topics in a burst."""
        if not samples:
            return
        now = self._loop.time()
        active = self._active
        for topic in self._only or set(map(_topic_of, samples)):
            active[topic] = now
            active.move_to_end(topic)
            if (since := self.silent.pop(topic, None)) is not None:
                self._report(topic, silent=False, elapsed_s=now - since)
        if self._timer is None:
            self._arm()

    def _expect(self, topics: Iterable[str]) -> None:
        if self.deadline_s is not None:
            for topic in topics:
                if topic not in self.silent:
                    self._active.setdefault(topic, self._loop.time())
            self._arm()

    def _arm(self) -> None:
        if self._timer is None and self._active and not self._closed:
            assert self.deadline_s is not None
            due = next(iter(self._active.values())) + self.deadline_s
            self._timer = self._loop.call_at(due, self._check)

    def _check(self) -> None:
        assert self.deadline_s is not None
        self._timer = None
        now = self._loop.time()
        while self._active and next(iter(self._active.values())) + self.deadline_s <= now:
            topic, since = self._active.popitem(last=False)
            self.silent[topic] = since
            trim(self.silent, IDLE_TOPICS_MAX)
            self.missed += 1
            self._report(topic, silent=True, elapsed_s=now - since)
        self._arm()

    def _report(self, topic: str, silent: bool, elapsed_s: float) -> None:
        if self._on_deadline is not None:
            elapsed_ms = round(elapsed_s * 1_000, 3)  # uvloop's 30 ms can be 29.999999998
            event = DeadlineEvent(topic=topic, silent=silent, elapsed_ms=elapsed_ms)
            self._post(self._on_deadline, event)
        elif silent and topic not in self._warned and len(self._warned) < WARNINGS_MAX:
            self._warned.add(topic)
            _LOG.warning(
                "deadline missed: no sample on %r for %.0f ms; pass on_deadline= to get every miss",
                topic,
                elapsed_s * 1_000,
            )

    def _post(self, handler: Callable[[Any], Any], event: object) -> None:
        if self._closed:
            return
        if len(self._events) == EVENTS_MAX and not self._overflowed:
            self._overflowed = True
            _LOG.warning("reader of %r drops events: its handler is too slow", self._pattern)
        self._events.append((handler, event))
        if self._task is None:
            self._task = self._loop.create_task(self._dispatch())

    async def _dispatch(self) -> None:
        try:
            while self._events:
                handler, event = self._events.popleft()
                try:
                    if self._thread is None or inspect.iscoroutinefunction(handler):
                        result = handler(event)
                    else:
                        result = await self._loop.run_in_executor(self._thread, handler, event)
                    if inspect.isawaitable(result):
                        await result
                except Exception:
                    _LOG.exception("handler of the reader of %r failed on %r", self._pattern, event)
        finally:
            self._task = None
