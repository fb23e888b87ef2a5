"""Reports the drops of links, ordering protocols and readers to the application.

Each drop is counted where it happens. This module polls the counters and reports their increases,
which adds no cost per message. The reports add up to the counters, except for messages that only
durable readers missed. Those readers count what they cannot recover.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Iterable
from typing import TypeAlias
from weakref import WeakKeyDictionary, finalize

import msgspec

from orderwire.messaging.reader import Reader
from orderwire.messaging.samples import ReaderCounters
from orderwire.messaging.topic_domain import TopicDomain

_LOG = logging.getLogger(__name__)

LOOK_PAUSE_S = 0.05
"""The polling interval, and so the longest delay of a report."""

COPIES_DROPPED = ("late", "refused", "lost", "malformed", "unclaimed", "unsent", "unconfirmed")
"""The counters of an ordering domain that count dropped per-destination messages."""
SAMPLES_DROPPED = ("expired", "dropped", "undecodable", "abandoned", "lost")
"""The counters of a reader that count samples that did not reach the application."""


class Dropped(msgspec.Struct, frozen=True, kw_only=True):
    """A report of dropped messages, passed to a participant's `on_drop` callback."""

    reason: str
    """Name of a `Counters` field, or of a `ReaderCounters` field if `pattern` is set."""
    count: int
    """Drops since the previous report for this reason and ordering domain or reader."""
    total: int
    """Cumulative drops for this reason and ordering domain or reader."""
    domain: str
    """The `Order.label` of the ordering domain."""
    pattern: str | None = None
    """Pattern of the reader that dropped the samples; `None` if they reached no reader."""


Tell: TypeAlias = Callable[[Dropped], None]


class DropWatch:
    """Polls the counters of a participant's domains and readers, and reports new drops."""

    def __init__(
        self, tell: Tell, domains: Callable[[], Iterable[TopicDomain]], readers: Iterable[Reader]
    ) -> None:
        self._on_drop = tell
        self._domains = domains
        self._readers = readers
        self._reported: WeakKeyDictionary[object, dict[str, int]] = WeakKeyDictionary()
        self._freed: deque[tuple[dict[str, int], ReaderCounters, str, str]] = deque()
        self._loop = asyncio.get_running_loop()
        self.pause_s = LOOK_PAUSE_S
        self._timer = self._loop.call_later(self.pause_s, self._on_timer)

    def track(self, reader: Reader) -> None:
        """Report this reader's last drops even if it is freed before the next poll."""
        reported = self._reported.setdefault(reader, {})
        finalize(
            reader,
            self._freed.append,
            (reported, reader.counters, reader.label, reader.pattern.text),
        )

    def look(self) -> None:
        """Report the drops since the last call."""
        for domain in self._domains():
            counters, excused = domain.counters, domain.excused()
            reported = self._reported.setdefault(domain, {})
            for reason in COPIES_DROPPED:
                total = getattr(counters, reason) - excused[reason]
                self._compare(reported, reason, total, domain.order.label, None)
        for reader in list(self._readers):
            reader.expire()
            reported = self._reported.setdefault(reader, {})
            self._compare_reader(reported, reader.counters, reader.label, reader.pattern.text)
        while self._freed:
            self._compare_reader(*self._freed.popleft())

    def close(self) -> None:
        """Report the remaining drops and stop polling."""
        self._timer.cancel()
        self.look()

    def _on_timer(self) -> None:
        self._timer = self._loop.call_later(self.pause_s, self._on_timer)
        self.look()

    def _compare_reader(
        self, reported: dict[str, int], counters: ReaderCounters, domain: str, pattern: str
    ) -> None:
        for reason in SAMPLES_DROPPED:
            self._compare(reported, reason, getattr(counters, reason), domain, pattern)

    def _compare(
        self, reported: dict[str, int], reason: str, total: int, domain: str, pattern: str | None
    ) -> None:
        count = total - reported.get(reason, 0)
        if count <= 0:
            return
        reported[reason] = total
        event = Dropped(reason=reason, count=count, total=total, domain=domain, pattern=pattern)
        try:
            self._on_drop(event)
        except Exception:
            _LOG.exception("on_drop(%r) failed", event)
