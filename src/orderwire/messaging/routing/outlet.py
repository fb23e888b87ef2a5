"""A topic that a participant writes, and the members that its samples go to."""

import asyncio
from collections import Counter
from collections.abc import Callable

from orderwire.base import Destinations, MembershipLostError, ProcessId
from orderwire.base.wire import encode_varint
from orderwire.messaging.bursts.sending import OutletState
from orderwire.messaging.control import VOLATILE
from orderwire.messaging.flow.audience import Audience
from orderwire.messaging.routing.skips import Skips
from orderwire.messaging.subscriptions import HAS_SCHEMA, name_prefix
from orderwire.records.schemas import Schema


class Outlet(OutletState):
    """A topic that this participant writes to, with its number and its destinations."""

    def __init__(
        self,
        number: int,
        name: str,
        domain: str,
        *,
        me: ProcessId,
        held: bool = False,
        seated: frozenset[ProcessId] | None = None,
        durability: int = VOLATILE,
        history: int = 0,
        schema: Schema | None = None,
        sent_live: Counter[ProcessId] | None = None,
        skips: Skips | None = None,
    ) -> None:
        super().__init__()
        self.audience = Audience(me, Counter() if sent_live is None else sent_live)
        self.schema = schema
        self.number = number
        self.durability = durability
        self.history = history
        self.on_change: Callable[[], None] | None = None
        """Called when the destinations or their readers may have changed."""
        self.expected: set[ProcessId] = set()
        """Members that advertise a matching reader and have not answered the declaration yet."""
        self.written = False
        self.unseated = False
        """Whether a member with a reader is not known to be in the total-order group."""
        self.name = name
        self.domain = domain
        self.slow_member = "auto"
        self.threaded = False
        """Whether it has been written from another thread."""
        self.writers = 0
        """How many writers of this participant share it."""
        self.held = held
        """Whether remote readers are ignored, during the wait after a restart."""
        self._me = me
        self._view_members = seated
        """With total order: the participants in the group. Only their readers count."""
        self.matched = 0
        """Number of matched readers at all members."""
        self.prefix = encode_varint(number << 1)
        """The bytes that identify this topic at the start of a message."""
        self._readers: dict[ProcessId, int] = {}
        """By member; 0 if it is only expected."""
        self._waiters: list[tuple[int, asyncio.Future[None]]] = []
        self._skips = skips
        self._recorded = 0, 0
        """`samples` and `destinations` at the last `record_skips`."""

    def renumber(self, me: ProcessId) -> None:
        """Take another member id, while no reader is matched."""
        self._me = me
        self.audience.renumber(me)

    def record_skips(self) -> None:
        """Record the destinations of the samples that were written since the last call."""
        samples, destinations = self._recorded
        self._recorded = self.samples, self.destinations
        if self._skips is not None and samples != self.samples:
            self._skips.record(self.name, destinations)

    def set_readers(self, member: ProcessId, readers: int) -> None:
        """Record a member's confirmed number of readers."""
        self.expected.discard(member)
        self._set(member, readers or None)

    def expect(self, member: ProcessId, reads: bool = True) -> None:
        """Record whether a member advertises a matching reader."""
        if self._readers.get(member):
            self._changed()
            return
        (self.expected.add if reads else self.expected.discard)(member)
        self._set(member, 0 if reads else None)

    def is_read_by(self, member: ProcessId) -> bool:
        """Whether a member has or advertises a matching reader."""
        return member in self._readers

    def _set(self, member: ProcessId, readers: int | None) -> None:
        before = self._readers.pop(member, 0)
        if readers is not None:
            self._readers[member] = readers
        if self._counts(member):
            self.matched += (readers or 0) - before
            others = self.destinations & ~(1 << member)
            self.destinations = Destinations(others | (readers is not None) << member)
        self._changed()

    def release(self) -> None:
        """Let the readers of all members count."""
        self.held = False
        self._count()

    def seat(self, members: frozenset[ProcessId]) -> None:
        """Count only the readers of these members, which are in the total-order group."""
        self._view_members = members
        self._count()

    def _counts(self, member: ProcessId) -> bool:
        seated = self._view_members
        return (member == self._me or not self.held) and (seated is None or member in seated)

    def _count(self) -> None:
        counted = {m: n for m, n in self._readers.items() if self._counts(m)}
        self.destinations = Destinations(sum(1 << member for member in counted))
        self.matched = sum(counted.values())
        self._changed()

    def _changed(self) -> None:
        self.record_skips()
        self.audience.update(self.samples, self.destinations)
        self.unseated = self.destinations.bit_count() < len(self._readers)
        flags = self.durability | (0 if self.schema is None else HAS_SCHEMA)
        named = name_prefix(self.name, flags) if self.expected else b""
        self.prefix = named + encode_varint(self.number << 1)
        if self.on_change is not None:
            self.on_change()
        for count, waiter in self._waiters:
            if self.matched >= count and not waiter.done():
                waiter.set_result(None)
        self._waiters = [entry for entry in self._waiters if not entry[1].done()]

    def fail(self, why: str) -> None:
        """Make pending `wait` calls raise MembershipLostError."""
        for _, waiter in self._waiters:
            if not waiter.done():
                waiter.set_exception(MembershipLostError(why))
        self._waiters.clear()

    async def wait(self, count: int) -> None:
        """Return once at least `count` readers match."""
        if self.matched < count:
            waiter = asyncio.get_running_loop().create_future()
            self._waiters.append((count, waiter))
            await waiter
