"""Slow and unreachable destinations: waiting for them, skipping them and reporting the gaps.

A skipped member is no destination of the message, so no order waits for it there. Decision 0071.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field

from orderwire.base import BufferFullError, Destinations, Instant, ProcessId, members_of
from orderwire.messaging.control import PERSISTENT
from orderwire.messaging.flow.flushing import MemberLosses
from orderwire.messaging.flow.holding import Holding
from orderwire.messaging.flow.pace import Pace, Paces
from orderwire.messaging.lifetimes import TICK_NS
from orderwire.messaging.routing.outlet import Outlet
from orderwire.messaging.transport.channel import Channel

_LOG = logging.getLogger(__name__)

REPORT_PAUSE_S = 0.05
WARNING_PAUSE_S = 60.0
ABSENCE_S = 60.0
"""For this long after a member became unreachable, a flush reports what it has missed."""
_BLOCK_ADVICE = 'To wait for it instead, use Topic(slow_member="block")'
_LOGGED_ADVICE = "They are still logged, and a persistent reader gets them from the log"


@dataclass
class _Skipped:
    """What one incarnation of a member was not sent."""

    session: int
    totals: Counter[Outlet] = field(default_factory=Counter)
    absent_from: dict[Outlet, int] = field(default_factory=dict)
    """`Outlet.samples` when the member became unreachable."""
    flushed: dict[Outlet, int] = field(default_factory=dict)
    """`Outlet.samples` when a flush last reported that absence."""
    left_at: float = 0.0
    """The event loop's time when the member last became unreachable."""
    name: str = ""
    replaced_at: Instant | None = None
    """When a new member of the same name connected. It is a restart unless this one responds."""
    warn_at: float = 0.0


class Backpressure:
    """Chooses the destinations of one ordering domain's writes while its channel is full."""

    def __init__(
        self,
        channel: Channel,
        me: ProcessId,
        names: Sequence[str],
        now: Callable[[], int],
        holding: Holding | None = None,
    ) -> None:
        self.skipped = 0
        """Samples, counted per destination."""
        self.failed = 0
        """The same for bursts that could not be submitted."""
        self._channel = channel
        self._me = me
        self._holding = holding
        self._names = names
        self._now = now
        self._members: dict[ProcessId, _Skipped] = {}
        self._unreported: dict[tuple[ProcessId, Outlet], None] = {}
        self._paces = Paces()
        self._paced_refusals: dict[Outlet, int] = {}
        """`Outlet.samples` when a paced write was refused because every destination lagged."""
        self._unraised: Counter[str] = Counter()
        """By member: samples that the default policy skipped since the last flush."""
        self._missed: Counter[str] = Counter()
        """By member: all samples that were not sent since the last flush."""
        self._link_losses: dict[ProcessId, int] = {}
        """The links' counts at the last flush."""
        self._settled: Counter[ProcessId] = Counter()
        """The part of `sent_live` whose fate a flush has already reported."""
        self._loop = asyncio.get_running_loop()
        channel.enforces_limit = False

    def renumber(self, me: ProcessId) -> None:
        """Take another member id, before there is any peer and after `report`."""
        self._members.pop(self._me, None)
        self._me = me

    def admit(self, outlet: Outlet, size: int, samples: int) -> Destinations:
        """Return the destinations for samples of up to `size` bytes. Raises BufferFullError."""
        channel = self._channel
        destinations = outlet.destinations
        policy = outlet.slow_member
        if channel.lifetime_ns is not None and policy != "block":
            return destinations  # the link drops the oldest messages
        own = self._holding is not None and self._holding.blocks(outlet)
        slow = (channel.slow_for(size) | own << self._me) & destinations
        if policy == "auto" and destinations.bit_count() > 1:
            slow = self._admit_by_pace(outlet, slow, size, samples)
        elif slow and policy != "drop":
            raise self._refusal(outlet, slow)
        for member in members_of(slow):
            if member == self._me or channel.overflows(member, size):
                destinations = Destinations(destinations & ~(1 << member))
                self._skip(member, outlet, samples)
                if member == self._me:
                    self._report(member, outlet)
            elif (member, outlet) in self._unreported:
                self._report(member, outlet)
        return destinations

    def _admit_by_pace(self, outlet: Outlet, slow: int, size: int, samples: int) -> int:
        """Apply the default policy; return the members to skip if their buffers overflow."""
        channel = self._channel
        pace = self._paces.of_write(outlet, samples)
        if slow and self._blocks(outlet, slow, size, pace):
            refusals = self._paced_refusals.items()
            self._paced_refusals = {each: at for each, at in refusals if each.writers}
            if pace.is_paced:
                self._paced_refusals[outlet] = outlet.samples
            self._paces.refused(pace)
            raise self._refusal(outlet, slow)
        if slow and pace.is_paced:  # a member that caught up during the pause gets the whole burst
            slow &= channel.slow_since(pace.paused_at)
        pace.accepted(size * samples)
        return slow

    def _blocks(self, outlet: Outlet, slow: int, size: int, pace: Pace) -> bool:
        """Whether the default policy refuses a write that has these slow destinations."""
        if self._any_holds(slow):
            return True
        if pace.is_paced:
            return slow & self._channel.slow_since(pace.paused_at) == outlet.destinations
        return slow == outlet.destinations or any(
            self._channel.overflows(member, size) for member in members_of(slow)
        )

    def _any_holds(self, slow: int) -> bool:
        return any(each == self._me or self._channel.is_lossless(each) for each in members_of(slow))

    def _refusal(self, outlet: Outlet, slow: int) -> BufferFullError:
        names = tuple(self._names[member] for member in members_of(slow))
        error = BufferFullError(
            f"send buffer full for topic {outlet.name!r}; await writer.drain() and retry. "
            f"Slow members: {', '.join(names)}"
        )
        error.members = names
        return error

    def fail(self, members: Iterable[ProcessId], samples: int) -> None:
        """Count samples that could not be submitted."""
        for member in members:
            self.failed += samples
            self._missed[self._names[member]] += samples

    def take_losses(self, sent_live: Counter[ProcessId] | None = None) -> MemberLosses:
        """Return what each member has missed since the last call.

        `sent_live` counts the samples for readers without a log, if there may have been others.
        """
        for state in self._members.values():
            self._count_recent(state)
        busy = () if sent_live is None else set(self._channel.busy_peers)
        for member in self._channel.peers:
            total = self._channel.counters(member).missed
            new = total - self._link_losses.get(member, 0)
            self._link_losses[member] = total
            if sent_live is not None:
                unsettled = sent_live[member] - self._settled[member]
                new = min(new, unsettled)
                self._settled[member] += new if member in busy else unsettled
            if new:
                away = self._members.get(member)
                self._missed[away.name if away and away.absent_from else self._names[member]] += new
        losses = MemberLosses(+self._missed, self._unraised)
        self._missed = Counter()
        self._unraised = Counter()
        return losses

    def _count_recent(self, state: _Skipped) -> None:
        if state.replaced_at is not None:
            return
        if self._loop.time() < state.left_at + ABSENCE_S:
            for outlet in state.absent_from:
                self._count_absence(state, outlet)

    def _count_absence(self, state: _Skipped, outlet: Outlet) -> None:
        since = max(state.absent_from[outlet], state.flushed.get(outlet, 0))
        self._missed[state.name] += outlet.samples - since
        state.flushed[outlet] = outlet.samples

    def waits(self, outlet: Outlet) -> bool:
        """Whether `Writer.drain` has to wait."""
        slow = self._channel.slow & outlet.destinations
        if not slow or outlet.slow_member == "drop":
            return False
        if self._paced_refusals.get(outlet) == outlet.samples:  # one healthy member is enough
            return slow == outlet.destinations or self._any_holds(slow)
        return True

    def awaits(self, member: ProcessId) -> bool:
        """Whether a disconnected member stays a destination, because it has a holding reader."""
        return self._channel.awaits(member) and self._channel.is_lossless(member)

    def wanted(self, member: ProcessId) -> None:
        """Let a writer's member know of a holding reader before its first write."""
        self._channel.advertise_lossless(member)

    def left(self, member: ProcessId, outlet: Outlet) -> None:
        """Start counting what a reader's member misses while it is unreachable."""
        state = self._of(member)
        if not state.session:  # it never connected, and the id may get another holder
            state.totals.pop(outlet, None)
        state.absent_from.setdefault(outlet, outlet.samples)
        state.left_at = self._loop.time()
        state.name = self._names[member]
        if state.replaced_at is not None and self._channel.has_responded(member, state.replaced_at):
            state.replaced_at = None

    def is_absent(self, member: ProcessId, outlet: Outlet) -> bool:
        """Whether a destination has `left` and has not been matched again."""
        return outlet in self._of(member).absent_from

    def reconnected(self, member: ProcessId, reads: Callable[[Outlet], bool]) -> None:
        """End the absences that no new match will end, because one side has closed."""
        state = self._of(member)
        if not state.name:  # a new incarnation
            state.name = self._names[member]
            self._replace_namesakes(member)
        state.replaced_at = None
        self._count_recent(state)
        for outlet in list(state.absent_from):
            if not reads(outlet):
                del state.absent_from[outlet]
                state.flushed.pop(outlet, None)
            elif not outlet.writers:
                self.matched(member, outlet)
        self._forget_closed(member, state)

    def _replace_namesakes(self, member: ProcessId) -> None:
        """End the absence of a member that has restarted under another id."""
        for other in self._channel.peers:
            known = self._members.get(other)
            name = known.name if known and known.absent_from else self._names[other]
            if other == member or name != self._names[member]:
                continue
            if self.awaits(other) and self._channel.has_exited(other):
                self._channel.abandon(other)
            state = self._of(other)
            self._count_recent(state)
            if state.replaced_at is None or self._channel.has_responded(other, state.replaced_at):
                state.replaced_at = self._channel.probe(other)

    def matched(self, member: ProcessId, outlet: Outlet) -> None:
        """Report what a member missed, before it is sent anything newer."""
        state = self._of(member)
        if outlet in state.absent_from:
            self._count_absence(state, outlet)
            del state.flushed[outlet]
            missed = outlet.samples - state.absent_from.pop(outlet)
            self.skipped += missed
            history_reveals_gap = outlet.history and outlet.audience.durable >> member & 1
            if not history_reveals_gap:
                state.totals[outlet] += missed
                self._report(member, outlet)
        elif outlet in state.totals:  # a report from before its handshake has not reached it
            self._report(member, outlet)

    def report(self) -> None:
        """Report all gaps that are still open."""
        for member, outlet in list(self._unreported):
            self._report(member, outlet)
        for member, state in self._members.items():
            self._forget_closed(member, state)

    def _of(self, member: ProcessId) -> _Skipped:
        session = self._channel.session_of(member)
        state = self._members.get(member)
        if state is not None and not state.session and not state.absent_from:
            state.session = session  # it was skipped while its connection was opening
        if state is None or state.session != session:
            if state is not None:
                self._count_recent(state)
            state = self._members[member] = _Skipped(session)
        return state

    def _skip(self, member: ProcessId, outlet: Outlet, samples: int) -> None:
        state = self._of(member)
        self.skipped += samples
        state.totals[outlet] += samples
        if not outlet.audience.replaying >> member & 1:
            self._missed[self._names[member]] += samples
        if outlet.slow_member == "auto" and outlet.durability != PERSISTENT:  # else it is logged
            self._unraised[self._names[member]] += samples
        if not self._unreported:
            self._loop.call_later(REPORT_PAUSE_S, self.report)
        self._unreported[member, outlet] = None
        if self._loop.time() >= state.warn_at:
            state.warn_at = self._loop.time() + WARNING_PAUSE_S
            _LOG.warning(
                "member %s is too slow for topic %r; dropping messages for it (counted as unsent). "
                "%s",
                self._names[member],
                outlet.name,
                _LOGGED_ADVICE if outlet.durability == PERSISTENT else _BLOCK_ADVICE,
            )

    def _report(self, member: ProcessId, outlet: Outlet) -> None:
        self._unreported.pop((member, outlet), None)
        state = self._of(member)
        if total := state.totals[outlet]:
            stamp = self._now() // TICK_NS * TICK_NS
            report = (
                self._channel.on_skipped if member == self._me else self._channel.report_skipped
            )
            report(member, outlet.number, total, stamp)

    def _forget_closed(self, member: ProcessId, state: _Skipped) -> None:
        for closed in [each for each in state.totals if not each.writers]:
            if closed not in state.absent_from and (member, closed) not in self._unreported:
                del state.totals[closed]
