"""What the ordering domains of all `SelectiveTotal` topics share. [S003]

The participant joins a total-order group. It learns of readers from control messages, as with any
order, and from announcements in the group. A message goes to the readers' participants that are
identified members (see `seats`), and the group delivers it in total order.

After an exclusion, the participant joins again as a new member. Persistent readers stay open,
because the log has what they miss. So do persistent writers whose samples were all delivered.
"""

import asyncio
import logging
from abc import abstractmethod
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

import msgspec

from orderwire.base import (
    LocalProtocolError,
    MembershipLostError,
    OrderwireError,
    ProcessId,
)
from orderwire.base.backoff import Backoff
from orderwire.base.errors import SettingsProblem
from orderwire.messaging.control import PERSISTENT
from orderwire.messaging.matching import Matching
from orderwire.messaging.persistent.writer import PersistentWriter
from orderwire.messaging.qos import SelectiveTotal
from orderwire.messaging.samples import Counters, add_rejected
from orderwire.messaging.subscriber.callbacks import TURN_S
from orderwire.messaging.total.durable.log_access import LogAccess
from orderwire.messaging.total.groups import Group
from orderwire.messaging.total.joining import TotalPlace, check_place
from orderwire.messaging.total.membership import EXCLUSION_ADVICE
from orderwire.messaging.total.receiving import Receiving
from orderwire.messaging.total.sending import Sending
from orderwire.messaging.total.sockets.pack import TotalMessage
from orderwire.messaging.tracing import Trace
from orderwire.net.clock import GroupClock
from orderwire.spool.stream import Stream
from orderwire.spool.upload.appender import Appender
from orderwire.spool.upload.brokers import Brokers
from orderwire.spool.wall_time import WallTime
from orderwire.trace.errors import TraceError

if TYPE_CHECKING:
    from orderwire.trace.sinks import Sink

_LOG = logging.getLogger(__name__)

HOLD_PAUSE_S = 0.002
"""Interval between checks whether a full reader has space again."""
REJOIN_MIN_S = 0.05
REJOIN_MAX_S = 2.0
"""Limits of the pause before an attempt to rejoin."""
STABLE_S = 10.0
"""A membership that lasts this long resets that pause."""


class GroupDomain(Sending, Receiving):
    """The topics of one total-order group.

    States and transitions:

    - *Joining* (`_group` is None): writes wait in the term's backlog. After a failed attempt, it
      tries again as long as it `_is_needed`, and is otherwise idle.
    - *Member*, once `_enter` has returned. In its first view it sends its greeting and the backlog.
      An exclusion or `renumber` ends the term; it then joins again or is idle, by the same rule.
    - *Idle* (`_running` is done), until `reopen` makes it join.
    - *Closed* (`_leaving`), after `close` in any state.
    """

    log_id = b""
    """With voters: what identifies the group in its records."""

    def __init__(
        self,
        order: SelectiveTotal,
        me: ProcessId,
        members: Sequence[str],
        clock: GroupClock,
        matching: Matching,
        place: TotalPlace,
        out: Callable[[str], None],
        log: LogAccess | None = None,
    ) -> None:
        """Join the group in the background. `out(why)` reports lost writers, readers or writes.

        Raises LocalProtocolError if the settings provide no way to join.
        """
        check_place(order, place)
        self._log_access = log or LogAccess(
            Brokers(servers=None, config=None), WallTime(clock, tuple, trusted=True)
        )
        super().__init__(order, me, members, clock, matching, place)
        self._out = out
        self._was_member = False
        self._running = self._loop.create_task(self._run())
        self._set_up(order, place)

    @abstractmethod
    def _set_up(self, order: SelectiveTotal, place: TotalPlace) -> None:
        """Create the state that outlasts a membership."""

    def reopen(self) -> None:
        """Prepare for a new writer or reader, with which the application accepts a loss."""
        self.lost = ""
        if self._running.done():
            self._running = self._loop.create_task(self._run())

    @abstractmethod
    def is_pending(self, stream: int, sequence: int) -> bool:
        """Return whether a running member may still append a sample that the log lacks."""

    @abstractmethod
    def add_stream(self, stream: Stream, appender: Appender) -> None:
        """Register a persistent writer's stream. It ends with this membership."""

    @abstractmethod
    def doubts_reported(self) -> None:
        """Keep later flushes from raising again for the last exclusion."""

    def unready(self) -> str:
        """See `TopicDomain`."""
        if self._group is None and not self._running.done():
            return f"{self._place.name!r} is not in group {self.order.group!r}"
        return ""

    @property
    def counters(self) -> Counters:
        """The counts so far, including rejected datagrams."""
        counters = msgspec.structs.replace(self._counters)
        if self._group is not None:
            add_rejected(counters, self._group.counters())
        return counters

    # Joining.

    async def _run(self) -> None:
        """Be a member for as long as this participant needs the group."""
        backoff = Backoff(REJOIN_MIN_S, REJOIN_MAX_S)
        while True:
            if (group := await self._join()) is not None:
                joined_at = self._loop.time()
                await self._serve(group)
                if self._loop.time() > joined_at + STABLE_S:
                    backoff.reset()
            await asyncio.sleep(backoff.next())
            if self._leaving or not self._is_needed():
                return

    def _is_needed(self) -> bool:
        has_writers = any(not each._lost for each in self.writers)
        return has_writers or bool(self.readers or self._term.backlog)

    async def _join(self) -> Group | None:
        try:
            try:
                return await self._enter()
            except MembershipLostError as error:  # a group that has ended can be started afresh
                _LOG.warning("%s retries joining once: %s", self._place.name, error)
                return await self._enter()
        except (TimeoutError, OSError, OrderwireError) as error:
            why = f"{self._place.name!r} could not join group {self.order.group!r}: {error}"
            keeps_readers = bool(self.order.voters) and isinstance(error, TimeoutError)
            if type(error) is LocalProtocolError:
                self._end_term(SettingsProblem(why), recovers=False)
            elif self._was_member and self.order.relay is None and self._has_persistent_users():
                is_loss = self._lose_endpoints(why, spares=True, keeps_readers=keeps_readers)
                self._close_lost_writers()
                self._report(why, is_loss=is_loss)
            else:
                self._end_term(why, recovers=False, keeps_readers=keeps_readers)
            return None

    def _has_persistent_users(self) -> bool:
        has_writers = any(isinstance(each, PersistentWriter) for each in self.writers)
        return has_writers or any(each.durability == PERSISTENT for each in self.readers)

    @abstractmethod
    async def _enter(self) -> Group:
        """Join as a new member. Raises the errors of `TotalGroup.enter`."""

    async def _serve(self, group: Group) -> None:
        """Deliver messages until this member leaves or is excluded."""
        if self._was_member:
            _LOG.warning("%r has rejoined group %r", self._place.name, self.order.group)
        self._group = group
        self._was_member = True
        try:
            await self._read(group)
            if self._group is group and not self._leaving:
                self._end_term(self._exclusion(group), recovers=self._recovers(group))
        except asyncio.CancelledError:  # as when `asyncio.run` ends
            if not self._leaving:
                self._cancelled()
            raise
        finally:
            try:
                await group.close(wait_s=0.0)
            except TraceError as error:
                _LOG.error("%s", error)

    @abstractmethod
    def _recovers(self, group: Group) -> bool:
        """Return whether persistent writers and readers can continue after this exclusion."""

    def _cancelled(self) -> None:
        """Handle the end of the task that reads the group."""

    def _after_event(self) -> None:
        """Act on a delivered message or view."""

    async def _read(self, group: Group) -> None:
        if self.order.relay is not None:  # A fixed group has one view, and no event for it.
            self._install(group, group.view.members)
        turn_ends = self._loop.time() + TURN_S
        async for event in group.events():
            if self._group is not group:
                return
            if isinstance(event, TotalMessage):
                self._take(group, event, group.position_of(event))
            else:
                self._position = event.number, 0
                self._install(group, event.members)
            self._after_event()
            while self._full.must_pause and group.excluded is None:
                await asyncio.sleep(HOLD_PAUSE_S)
            if self._loop.time() > turn_ends:
                await asyncio.sleep(0)
                turn_ends = self._loop.time() + TURN_S

    # Losing the membership.

    def renumber(self, me: ProcessId) -> None:
        """Take another member id. A group that knows this participant by the old one is left."""
        self._me = me
        if (group := self._group) is not None:
            why = (
                f"{self._place.name!r} has left group {self.order.group!r}, because its discovery "
                "domain gave it another id; create new writers and readers"
            )
            group._exclude(why)
            self._end_term(why, recovers=False)

    @abstractmethod
    def _end_streams(self, why: str) -> bool:
        """End the own streams; return whether the fate of any of their samples is unknown."""

    def _end_term(self, why: str, *, recovers: bool, keeps_readers: bool = False) -> None:
        """End a membership and prepare for the next.

        Without `recovers`, all writers are lost, and all readers unless it `keeps_readers`.
        """
        term = self._term
        group = self._group
        is_unsent = group is not None and not self._has_sent_samples(group)
        self._seal()
        self._drop_backlog(why)
        self.flush_trace()
        self._counters = self.counters
        self._group = None
        for task in self._tasks:
            task.cancel()
        if self._end_streams(why) or is_unsent:
            term.failure = why
        self.streams.clear()  # each membership has its own trace
        is_loss = self._lose_endpoints(why, spares=recovers, keeps_readers=keeps_readers)
        self._keep_members(())
        self._begin_term()
        for writer in list(self.writers):
            if isinstance(writer, PersistentWriter) and not writer._lost:
                writer.renew_stream()
        self._close_lost_writers()
        term.ended.set()
        self._report(why, is_loss=is_loss or bool(term.failure) or not self._is_needed())

    def _lose_endpoints(self, why: str, *, spares: bool, keeps_readers: bool) -> bool:
        """Return whether any writer or reader was lost. `spares`: except those that can recover."""
        writers = [
            each
            for each in self.writers
            if not (spares and isinstance(each, PersistentWriter) and each.can_continue)
        ]
        readers = [
            each
            for each in self.readers
            if not (keeps_readers or (spares and each.durability == PERSISTENT))
        ]
        for writer in writers:
            writer.exclude(why)
        for reader in readers:
            reader.lose(why)
        return bool(writers or readers)

    def _close_lost_writers(self) -> None:
        """Close the writers that were lost with a membership.

        This may send the queued writes of the other writers, which must have their new streams.
        """
        for writer in [each for each in self.writers if each._lost]:
            writer.close()

    def _report(self, why: str, *, is_loss: bool) -> None:
        if is_loss:
            _LOG.error("%s", why)
            self.lost = why
            self._out(why)
        else:
            _LOG.warning("%s; rejoining", why.removesuffix(EXCLUSION_ADVICE))

    # Tracing and closing.

    def trace(
        self, run: str, sink: "Sink", *, one_clock: bool, timer_slack_ns: int, found: bool
    ) -> None:
        """Trace this member as the run `run/domain`. Call it before joining starts."""
        self._trace = Trace(run=f"{run}/{self.order.label}", sink=sink)

    def trace_gone(self, member: ProcessId) -> None:
        """Do nothing: the traced views already show which members have left."""

    def flush_trace(self) -> None:
        """Record the log's progress. The group flushes its trace by itself."""
        if self._group is not None and (tracing := self._group._tracing) is not None:
            for progress in self._log_progress():
                tracing.trace.log_progress(progress)

    async def _before_leaving(self, linger_s: float) -> None:
        """Finish the work that needs the membership."""

    async def close(self, linger_s: float) -> None:
        """Wait up to `linger_s` for messages in flight, then leave the group."""
        self._seal()
        if self._term.backlog:
            self.lost = f"{self._place.name!r} closed before it joined group {self.order.group!r}"
            self._running.cancel()
            self._drop_backlog(self.lost)
        try:
            await self._before_leaving(linger_s)
            self._leaving = True
            if self._group is not None:
                self.flush_trace()
                await self._group.close(wait_s=linger_s)
        finally:
            self._leaving = True
            self._term.ended.set()
            for task in (self._running, *self._tasks):
                task.cancel()
            await asyncio.gather(self._running, *self._tasks, return_exceptions=True)
