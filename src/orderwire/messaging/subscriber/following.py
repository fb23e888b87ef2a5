"""Readers without an order, which subscribe in each ordering domain that a matching writer uses.

The application holds one reader. It is advertised for any order and matches nothing itself; an
ordinary reader per ordering domain, called a part, receives for it.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Iterator, Sequence
from threading import get_ident
from typing import Any

from orderwire.base import NS_PER_S, LocalProtocolError, ProcessId
from orderwire.messaging.control import Declare
from orderwire.messaging.flow.gaps import WritingMember
from orderwire.messaging.matching import Matching
from orderwire.messaging.qos import Order, Unordered
from orderwire.messaging.reader import Reader
from orderwire.messaging.samples import ReaderCounters, Sample
from orderwire.messaging.subscriber.callbacks import TURN_S
from orderwire.messaging.subscriptions import ANY_DOMAIN
from orderwire.net.clock import GroupClock

_LOG = logging.getLogger(__name__)

ORDERS_MAX = 256
"""Ordering domains that one reader follows."""
REJOIN_S = 5.0
"""Interval at which a reader tries to return to a total-order group that excluded it."""

ANY_ORDER = Unordered(domain="any order")
"""Stands in where an order is needed. Expiry is left to the parts."""


class FollowingDomain:
    """Takes the place of the ordering domain of a reader without an order, and opens its parts.

    Args:
        open_part: Subscribes in the ordering domain with this key. Raises LocalProtocolError.
    """

    key = ANY_DOMAIN
    order: Order = ANY_ORDER
    causal = tells_changes = False

    def __init__(
        self,
        members: Sequence[str],
        clock: GroupClock,
        matching: Matching,
        open_part: Callable[[Reader, str], None],
    ) -> None:
        self.members, self.clock, self.matching = members, clock, matching
        self._open_part = open_part
        self._loop = asyncio.get_running_loop()
        self.call_soon: Callable[[Callable[[], None]], object] = self._loop.call_soon
        self._keys: set[str] = set()
        self._timer: asyncio.TimerHandle | None = None
        self.token = 0
        self.is_opening = True
        """False once the reader follows all topics that were declared before it."""

    def add_reader(self, reader: Reader) -> None:
        """Advertise the reader, and follow the present and future writers."""
        self._reader = reader
        self.matching.add_reader(reader, reader.durability, asks_start=True)
        self.token = self.matching.table.token_of(reader)
        self.matching.starts.follow(self.token)
        self.matching.table.follow(reader, self._declared)
        self.is_opening = False

    def forget_reader(self, reader: Reader) -> None:
        """Close the parts of the closed reader."""
        if self._timer is not None:
            self._timer.cancel()
        for part in reader._parts:
            part.close()
            part._parent = None
        del self._reader, self.matching.starts.unaware[self.token]

    def incarnation_of(self, member: ProcessId) -> int:
        """Return 0: only the parts receive samples."""
        return 0

    def has_ended(self, incarnation: int) -> bool:
        """Return False: only the parts have gaps."""
        return False

    def _declared(self, member: ProcessId, topic: Declare) -> None:
        reader, keys = self._reader, self._keys
        if (
            topic.domain in keys
            or len(keys) > ORDERS_MAX
            or topic.durability < reader.durability
            or not reader.wants(topic.name, own=member == self.matching.me)
        ):
            return
        keys.add(topic.domain)
        try:
            if len(keys) > ORDERS_MAX:
                raise LocalProtocolError(f"over {ORDERS_MAX} orders; further ones are ignored")
            self._open_part(reader, topic.domain)
        except LocalProtocolError as error:
            _LOG.warning("reader of %r cannot read %r: %s", reader.pattern.text, topic.name, error)
        if self._timer is None and any(part._domain.tells_changes for part in reader._parts):
            self._timer = self._loop.call_later(REJOIN_S, self._rejoin)

    def _rejoin(self) -> None:
        self._timer = self._loop.call_later(REJOIN_S, self._rejoin)
        reader = self._reader
        lost = self._keys & {part.domain_key for part in reader._parts if part.closed}
        lost -= {part.domain_key for part in reader._parts if not part.closed}
        for key in lost:
            _LOG.warning("reader of %r is outside %s and misses samples", reader.pattern.text, key)
        if lost:
            self._keys -= lost
            self.matching.table.follow(reader, self._declared)


class LivePart(Reader):
    """Passes live samples to a persistent reader, which merges them with the log."""

    def put(self, samples: Sequence[Sample]) -> None:
        """Internal: forward the samples."""
        if self._parent is not None:
            self._parent.put(samples)

    def missed(self, source: WritingMember, samples: int, stamp: int, delivered: int) -> None:
        """Internal: gaps are filled from the log."""


class _Queues:
    """A read-only view that combines the queues of a reader's parts."""

    def __init__(self, parts: Sequence[Reader]) -> None:
        self._parts = parts

    def __len__(self) -> int:
        return sum([part.pending for part in self._parts])

    def __iter__(self) -> Iterator[Any]:
        return iter(())  # each part counts what it abandons


class FollowingReader(Reader):
    """Takes samples from the queues of its parts, which keep their own expiry and overflow."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        self._counters = ReaderCounters()
        super().__init__(*arguments, **options)
        queues: Any = _Queues(self._parts)
        self._queue = queues
        self._current: Reader | None = None

    @property
    def counters(self) -> ReaderCounters:
        """The sums over all orders."""
        each = [self._counters, *(part.counters for part in self._parts)]
        names = ReaderCounters.__struct_fields__
        return ReaderCounters(*(sum(getattr(part, name) for part in each) for name in names))

    @counters.setter
    def counters(self, counters: ReaderCounters) -> None:
        self._counters = counters

    @property
    def order(self) -> Order | None:
        """See `Reader.order`."""
        return None if self._current is None else self._current.order

    @property
    def crowded(self) -> bool:
        """Internal: whether a part's queue is more than half full."""
        return any(part.crowded for part in self._parts)

    def close(self) -> None:
        """Unsubscribe. Queued samples can still be read, or are passed to the callback."""
        for part in self._parts:  # first, because a closing part may still queue samples
            part.close()
        super().close()

    async def drain(self) -> None:
        """Wait until every received sample has been consumed, has expired or has been dropped."""
        for part in list(self._parts):
            await super().drain()
            await part.drain()
        await super().drain()

    def expire(self) -> None:
        """Internal: drop and count the parts' expired samples."""
        for part in self._parts:
            part.expire()

    def _discard_all(self) -> None:
        for part in self._parts:
            part.abandon()

    def _count_failure(self) -> None:
        self._counters.failed += 1

    def _has_backlog(self) -> bool:
        return False  # each part pauses the event loop itself

    def _oldest(self) -> Reader | None:
        """Return the part whose next sample was delivered first."""
        oldest, since = None, 0
        for part in self._parts:
            if part._queue:
                with contextlib.suppress(IndexError):  # another thread has just taken it
                    delivered = part._queue[0].delivered
                    if oldest is None or delivered < since:
                        oldest, since = part, delivered
        return oldest

    def _take_from_parts(self, in_thread: bool) -> Any:
        while part := self._parts[0] if len(self._parts) == 1 else self._oldest():
            if sample := part._next_in_thread() if in_thread else part._next():
                self._current = part
                return sample
            if len(self._parts) == 1:
                break
        return None

    def _next(self) -> Any:
        return self._take_from_parts(False)

    def _next_in_time_slice(self) -> Any:
        if self._clock.monotonic_ns() > self._time_slice_ends or get_ident() != self._owner.ident:
            return None
        return self._take_from_parts(False)

    def _next_in_thread(self) -> Any:
        return None if self._owner.ident is None else self._take_from_parts(True)

    def _call_all(
        self, callback: Callable[[Sample], Any], until: int, in_thread: bool
    ) -> tuple[Sample, Any, BaseException | None] | None:
        while (now := self._clock.monotonic_ns()) <= until and (part := self._oldest()):
            self._current = part
            if stop := part._call_all(callback, min(until, now + _SLICE_NS), in_thread):
                return stop
        return None


_SLICE_NS = int(TURN_S * NS_PER_S)
"""How long one part's samples may go to the callback while another part has some."""
