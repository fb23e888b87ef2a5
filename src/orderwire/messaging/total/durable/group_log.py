"""Keeps the log equal to what the group has delivered, whichever members fail."""

import asyncio
import logging
import math
from collections.abc import Callable, Collection, Sequence

from orderwire.base import ProcessId
from orderwire.messaging.permissions import allows
from orderwire.messaging.qos import SelectiveTotal
from orderwire.messaging.total.core.pdu import Member
from orderwire.messaging.total.durable.held import HeldStreams
from orderwire.messaging.total.durable.log_access import LogAccess
from orderwire.messaging.total.durable.own import OwnStreams
from orderwire.messaging.total.durable.reports import DurableReport, ReportChannel, StreamInfo
from orderwire.messaging.total.durable.takeovers import Takeovers
from orderwire.messaging.total.payload import WriteEntry
from orderwire.messaging.total.seats import Seat
from orderwire.net.identity import Identity
from orderwire.records.records import Cause

_LOG = logging.getLogger(__name__)

STEP_S = 0.1
"""The interval between checks, while samples wait for the log."""


class GroupLog:
    """A participant's part in logging the group's samples. It outlasts its memberships.

    Args:
        order: The group's order.
        access: The participant's log.
        write: Sends a report to all members, and returns whether that was possible.
        connection: The incarnation of a member's participant, or 0 without a direct connection.
        uses: Whether this participant writes or replays a Kafka topic in this group.
    """

    def __init__(
        self,
        order: SelectiveTotal,
        access: LogAccess,
        write: Callable[[DurableReport], bool],
        connection: Callable[[Seat], int],
        uses: Callable[[str], bool],
    ) -> None:
        is_fixed = order.relay is not None
        lease_ns = math.inf if is_fixed else order.session_ns
        self.access = access
        self._connection = connection
        self._uses = uses
        self.channel = ReportChannel(write)
        self.held = HeldStreams()
        self.own = OwnStreams(self.held, self.channel, access.wall.clock.now, lease_ns)
        self.takeovers = Takeovers(access, self.held, self.channel, connection, is_fixed=is_fixed)
        self._me = -1
        self._is_joining = self._is_member = self._is_closed = False
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None

    def install(self, me: ProcessId, view: Sequence[Member], stayed: Collection[ProcessId]) -> None:
        """Advance to the next view."""
        if not (self._is_joining or self._is_member):
            self._me = me
            self._is_joining = True
            self.channel.reset(is_member=True)
        self.held.keep_writers(view)
        self.takeovers.install(me, stayed, sum(each.process < me for each in view))
        self._wake()

    def joined(self) -> None:
        """Take part in takeovers, now that all delivered samples have their causes."""
        self._is_joining = False
        self._is_member = True
        self._wake()

    def leave(self, why: str) -> bool:
        """End the membership; return whether the fate of any own sample is unknown."""
        self._is_joining = self._is_member = False
        self.channel.reset(is_member=False)
        self.takeovers.leave()
        for stream in self.held.streams.values():
            stream.is_orphan |= stream.is_own
        self._wake()
        return self.own.end(why)

    def receive(self, report: DurableReport, stamp: int, seat: Seat, identity: Identity) -> None:
        """Take the streams and the progress in an identified member's report."""
        is_own = seat.member.process == self._me
        if is_own and report.serial:
            self.channel.returned(report)
            self.own.confirmed_ns = stamp
        for info in report.streams:
            if is_own or self._may_hold(info, seat, identity):
                self.held.describe(info, seat, self._connection(seat), is_own=is_own)
        for progress in report.progress:
            self.held.advance(progress)

    def _may_hold(self, info: StreamInfo, writer: Seat, identity: Identity) -> bool:
        if not (self.access.is_usable and allows(identity.publish, info.topic)):
            return False
        kafka_topic = info.durability.kafka_topic
        if identity.restricted and kafka_topic and not self._uses(kafka_topic):
            _LOG.warning(
                "this member will not append %r if %r fails, because that writer's certificate is "
                "restricted and this member does not use Kafka topic %r",
                *(info.topic, writer.name, kafka_topic),
            )
            return False
        return True

    def deliver(
        self, writer: Seat, last: Cause, entry: WriteEntry, number: int, causes: tuple[Cause, ...]
    ) -> None:
        """Hold a delivered message, and append it if it is this member's."""
        held = self.held.streams.get(last.stream)
        if held is None or held.writer.member != writer.member:
            return
        first = last.sequence - len(entry.envelopes) + 1
        self.held.add(held, first, entry, number, causes)
        if (stream := self.own.current.get(last.stream)) is not None:
            stream.header.process = self._me
            self.own.deliver(stream, first, entry, number, causes)
        self._wake()

    def is_pending(self, stream: int, sequence: int) -> bool:
        """Return whether a running member may still append a sample."""
        if self._is_joining or stream in self.takeovers.claimants:
            return True
        held = self.held.streams.get(stream)
        if held is None or sequence <= held.logged:
            return False
        return not held.is_orphan or bool(held.messages and not held.refusal)

    def _wake(self) -> None:
        if self._timer is None and not self._is_closed:
            self._timer = self._loop.call_later(STEP_S, self._step)

    def _step(self) -> None:
        self._timer = None
        self.own.step()
        self.takeovers.step(may_claim=self._is_member)
        if not self._is_joining:
            self.held.forget_finished()
        if self.held.active or self.own.is_busy or self.takeovers.claimed:
            self._wake()

    async def close(self, timeout_s: float) -> None:
        """Send the last report, and wait for the samples that other writers have left behind."""
        try:
            self.own.step(is_last=True)
            await self.takeovers.finish(timeout_s)
        finally:
            self._is_closed = True
            if self._timer is not None:
                self._timer.cancel()
            await self.takeovers.close()
