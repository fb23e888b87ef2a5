"""A client's membership of a group with voters. It offers what a domain uses of `TotalGroup`."""

import asyncio
import contextlib
from collections import defaultdict, deque
from collections.abc import AsyncIterator, Callable, Container, Iterable
from typing import TYPE_CHECKING

from orderwire.base import (
    ClosedError,
    Destinations,
    Instant,
    MembershipLostError,
    ProcessId,
    RemoteProtocolError,
)
from orderwire.messaging.total.authorising import Samples
from orderwire.messaging.total.core.pdu import ChangeView, Installed, Member
from orderwire.messaging.total.durable.reports import StreamInfo
from orderwire.messaging.total.holes import MemberTally
from orderwire.messaging.total.hub.attachment import Attachment
from orderwire.messaging.total.hub.links import GroupLinks
from orderwire.messaging.total.hub.messages import (
    ACK_BYTES,
    ITEM_BYTES,
    Departure,
    HubDelivery,
    HubRefusal,
    Item,
    MessagePart,
    Newcomer,
    PartsOrdered,
    PartsTaken,
    Pause,
    SessionGone,
    Welcome,
    decode_item,
    decode_mask,
    encode_mask,
)
from orderwire.messaging.total.sockets.pack import PackLimits, TotalMessage
from orderwire.messaging.tracing import Trace
from orderwire.net.clock import GroupClock
from orderwire.net.identity import Identity

if TYPE_CHECKING:
    from orderwire.messaging.total.tracing import GroupTracing

WINDOW_BYTES = 4 * ACK_BYTES
"""Limit of the parts that are sent, but neither `PartsTaken` nor `PartsOrdered`."""
UNDONE_BYTES_MAX = 4 << 20
"""No further message is sent while the hubs keep this much for the log."""
_LIMITS = PackLimits()
_NO_NUMBER = -1


class Ordered(TotalMessage, frozen=True, gc=False):
    """A message that a hub has delivered."""

    position: int = 0
    causes: bytes | None = None
    """See `HubDelivery`."""


class HubSession:
    """Submits messages and receives those for this member, without a gap or a repeat.

    States and transitions:

    - *Joining*, until the `Welcome` arrives and sets `me`.
    - *Member*: it sends while it is attached to a hub, and no `Pause` names a destination.
    - *Excluded*, after `SessionGone`, `end` or a malformed item. `events` ends after the earlier
      items.
    - *Closed*, after `close` in any state. Unread items are discarded.

    A part moves from `_unsent` to `_in_flight` when it is submitted, and back when the session
    attaches again. `PartsTaken` removes it from both, and `PartsOrdered` also removes it from
    `_undone`.
    """

    def __init__(self, links: GroupLinks, session_ns: int, clock: GroupClock) -> None:
        self.me = ProcessId(-1)
        self.view = ChangeView(0, ())
        self.excluded: str | None = None
        """Why this member was excluded; None unless it was."""
        self.is_final = False
        """See `SessionGone`."""
        self.next_number = 0
        self.done = _NO_NUMBER
        """The number of the last own message that has its position in the order."""
        self.on_refusal: Callable[[HubRefusal], None] = lambda refusal: None
        self._tracing: GroupTracing | None = None
        self._clock = clock
        self._loop = asyncio.get_running_loop()
        self._is_closed = False
        self._members: dict[ProcessId, Newcomer] = {}
        """The members of `view`, by member id. `_mask` is their bit mask."""
        self._mask = 0
        self._tallies: defaultdict[ProcessId, MemberTally] = defaultdict(MemberTally)
        self._inbox: deque[bytes] = deque()
        """The encoded items that `events` has not processed."""
        self._unacknowledged_bytes = 0
        """The size of the items processed since `events` last acknowledged any."""
        self._arrived = asyncio.Event()
        self._progress = asyncio.Event()
        """Set when parts have been sent or confirmed, or the session has stopped."""
        self._unsent: deque[MessagePart] = deque()
        self._in_flight: deque[MessagePart] = deque()
        self._undone: deque[tuple[MessagePart, Samples | None]] = deque()
        """The parts without a position. A persistent message's last part has its samples."""
        self._unsent_bytes = self._in_flight_bytes = self._undone_bytes = 0
        self._taken = _NO_NUMBER
        """The number of the last part that the hubs have confirmed."""
        self._last_whole = _NO_NUMBER
        """The number of the last message whose parts have all been sent."""
        self._described: set[int] = set()
        """The ids of the streams whose `StreamInfo` has been queued."""
        self._hold_from: int | None = None
        """The number of the first part that must not be sent yet; None if all may be."""
        self._paused_by: list[str] = []
        """The names in the last `Pause`."""
        self._is_flushing = False
        self.attachment = Attachment(links, session_ns, self._resend, self._receive, self._gone)

    async def welcomed(self) -> None:
        """Wait until this member is in a view. Raises MembershipLostError."""
        while not self._inbox:
            self._check()
            self._arrived.clear()
            await self._arrived.wait()

    def record(self, trace: Trace, hung_ns: int) -> None:
        """Trace this member. See `GroupTracing`.

        A message is recorded as sent when this member learns its position. Another may have
        delivered it by then, so an audit must not compare the times of two members.
        """
        from orderwire.messaging.total.tracing import GroupTracing  # imports Arrow

        self._tracing = GroupTracing(
            trace, self.me, self._clock, members=None, one_clock=False, hung_ns=hung_ns
        )

    # ------------------------------------------------------------------ writing

    @property
    def waiting(self) -> int:
        """The number of messages in the send buffer."""
        return len(self._unsent)

    @property
    def room(self) -> int:
        """Free message slots in the send buffer."""
        if self._unsent_bytes >= _LIMITS.queue_bytes_max:
            return 0
        return max(0, _LIMITS.queue_messages_max - len(self._unsent))

    def can_spare(self, size: int) -> bool:
        """Return whether a message of this size would leave space in the send buffer."""
        return self.room > 1 and self._unsent_bytes + size < _LIMITS.queue_bytes_max

    def write_parts(
        self,
        parts: Iterable[bytes],
        destinations: Iterable[int] | int | None,
        numbers: int = 1,
        *,
        is_greeting: bool = False,
        samples: Samples | None = None,
    ) -> int:
        """Queue the fragments of one message regardless of buffer space; return its number."""
        self._check()
        if not (destinations is None or isinstance(destinations, int)):
            destinations = sum(1 << each for each in destinations)
        mask = None if destinations is None else encode_mask(destinations)
        now = self._clock.now()
        for payload in parts:
            part = MessagePart(
                self.next_number, numbers, payload, mask, self.view.number, now, True
            )
            self.next_number += numbers
            self._unsent.append(part)
            self._unsent_bytes += _size(part)
            self._undone_bytes += _size(part)
            self._undone.append((part, None))
        part.has_more = False
        part.is_greeting = is_greeting
        if samples is not None:
            self._undone[-1] = part, samples
            self._describe(part, samples)
        self._flush_soon()
        return part.number

    def _describe(self, part: MessagePart, samples: Samples) -> None:
        stream = samples.stream
        part.stream = stream.id
        if stream.id not in self._described:
            self._described.add(stream.id)
            part.info = StreamInfo.of(stream, is_spooled=False)

    def hold_from(self, number: int | None) -> None:
        """See `SendBuffer`."""
        self._hold_from = number
        self._flush_soon()

    def withdraw(self, numbers: Container[int]) -> None:
        """See `SendBuffer`."""
        for part in self._unsent:
            if part.number in numbers:
                part.destinations = b""
                part.stream = 0
                part.info = None

    def _flush_soon(self) -> None:
        if not self._is_flushing and self._unsent:
            self._is_flushing = True
            self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        self._is_flushing = False
        unsent = self._unsent
        end = self.next_number if self._hold_from is None else self._hold_from
        while unsent and self._may_send():
            after = self._in_flight[-1].number if self._in_flight else self._taken
            parts: list[MessagePart] = []
            limit = min(WINDOW_BYTES, self._in_flight_bytes + ACK_BYTES)
            while unsent and unsent[0].number < end and self._in_flight_bytes < limit:
                parts.append(part := unsent.popleft())
                self._unsent_bytes -= _size(part)
                self._in_flight_bytes += _size(part)
                self._last_whole = self._last_whole if part.has_more else part.number
            if not parts:
                break
            self._in_flight.extend(parts)
            self.attachment.is_waiting = True
            self.attachment.submit(after, parts)
            self._progress.set()

    def _may_send(self) -> bool:
        has_space = self._undone_bytes - self._unsent_bytes < UNDONE_BYTES_MAX
        is_free = self.attachment.is_attached and not self._paused_by
        return is_free and (has_space or self._last_whole <= self.done)

    def _resend(self) -> None:
        self._unsent.extendleft(reversed(self._in_flight))
        self._unsent_bytes += self._in_flight_bytes
        self._in_flight.clear()
        self._last_whole = min(self._last_whole, self.done)
        self._in_flight_bytes = 0
        self._flush_soon()

    def _free(self, number: int) -> None:
        """Forget the parts that the hubs have."""
        self._taken = max(self._taken, number)
        while self._in_flight and self._in_flight[0].number <= number:
            self._in_flight_bytes -= _size(self._in_flight.popleft())
        while self._unsent and self._unsent[0].number <= number:  # another hub had them
            self._unsent_bytes -= _size(self._unsent.popleft())
        self.attachment.is_waiting = bool(self._in_flight)
        self._progress.set()
        self._flush_soon()

    def _complete(self, number: int) -> None:
        self.done = number
        self._free(number)
        while self._undone and self._undone[0][0].number <= number:
            part, samples = self._undone.popleft()
            self._undone_bytes -= _size(part)
            if samples is not None and part.stream and not samples.stream.failure:
                samples.stream.logged_elsewhere(len(samples.sequences))
            if self._tracing is not None:
                is_refused = samples is not None and bool(samples.stream.failure)
                self._trace_sent(self._tracing, part, is_refused=is_refused)

    def _trace_sent(self, tracing: "GroupTracing", part: MessagePart, *, is_refused: bool) -> None:
        """Record a message at its position, because it belongs to the view of that moment."""
        mask = 0 if is_refused else self._mask
        if part.destinations is not None:
            known = (process for process, each in self._members.items() if each.view <= part.view)
            mask &= decode_mask(part.destinations) & sum(1 << each for each in known)
        now = self._clock.now()
        tracing.trace.submitted(part.number, len(part.payload), mask, part.stamp, now)

    async def wait_room(self) -> None:
        """Wait for space in the send buffer. Raises MembershipLostError and ClosedError."""
        await self._until(lambda: self.room > 0)

    async def sent(self) -> None:
        """Wait until the voters have ordered all messages written so far."""
        last = self._undone[-1][0].number if self._undone else _NO_NUMBER
        await self._until(lambda: self.done >= last)

    async def _until(self, holds: Callable[[], bool]) -> None:
        while not holds():
            self._check()
            self._progress.clear()
            await self._progress.wait()

    def _check(self) -> None:
        if self.excluded is not None:
            raise MembershipLostError(f"this member has left its group: {self.excluded}")
        if self._is_closed:
            raise ClosedError("this member has left its group")

    # ------------------------------------------------------------------ reading

    def _receive(self, items: list[bytes]) -> None:
        if self.attachment.start is None:
            welcome = decode_item(items[0])
            if not isinstance(welcome, Welcome):
                raise RemoteProtocolError("a session does not begin with a welcome")
            self.attachment.start = welcome.start
            self.me = welcome.me.process
        self._inbox.extend(items)
        self._arrived.set()

    async def events(self) -> AsyncIterator[TotalMessage | Installed]:
        """Iterate over messages and views until this member is closed or excluded."""
        while self._inbox or not (self._is_closed or self.excluded):
            if not self._inbox:
                self._arrived.clear()
                await self._arrived.wait()
                continue
            data = self._inbox.popleft()
            self.attachment.processed += 1
            self._unacknowledged_bytes += len(data) + ITEM_BYTES
            if self._unacknowledged_bytes >= ACK_BYTES:
                self._unacknowledged_bytes = 0
                self.attachment.acknowledge()
            try:
                item = decode_item(data)
            except RemoteProtocolError as error:
                self._inbox.clear()
                self._exclude(str(error))
                return
            for event in self._apply(item):
                yield event

    def _apply(self, item: Item) -> Iterable[TotalMessage | Installed]:
        if isinstance(item, HubDelivery):
            return (self._deliver(item),)
        if isinstance(item, Welcome):
            greetings = [
                Ordered(it.member.process, _NO_NUMBER, Destinations(0), it.greeting, Instant(0))
                for it in item.members
                if it.greeting
            ]
            return self._install(item.start[1], item.members, ()), *greetings
        if isinstance(item, Newcomer):
            return (self._install(item.view, [item], ()),)
        if isinstance(item, Departure):
            return (self._install(item.view, [], (ProcessId(item.process),)),)
        if isinstance(item, PartsOrdered):
            self._complete(item.number)
        elif isinstance(item, PartsTaken):
            self._free(item.number)
        elif isinstance(item, Pause):
            self._paused_by = item.names
            self._flush_soon()
        else:
            self.on_refusal(item)
        return ()

    def _deliver(self, item: HubDelivery) -> Ordered:
        source = ProcessId(item.source)
        if source == self.me:
            self._complete(item.number)
        tally = self._tallies[source]
        tally.add_pack(item.number, item.number, 1)
        tally.next_pack = item.number + item.numbers
        mask = Destinations(decode_mask(item.destinations))
        stamp = Instant(item.stamp)
        message = Ordered(
            source, item.number, mask, item.payload, stamp, item.position, item.causes
        )
        if self._tracing is not None:
            self._tracing.trace.forwarded(message, self._clock.now())
        return message

    def _install(
        self, number: int, newcomers: list[Newcomer], departed: tuple[ProcessId, ...]
    ) -> Installed:
        for process in departed:
            del self._members[process]
            self._tallies.pop(process, None)
            self._mask &= ~(1 << process)
        for each in newcomers:
            self._members[each.member.process] = each
            self._mask |= 1 << each.member.process
        members = tuple([self._members[each].member for each in sorted(self._members)])
        self.view = ChangeView(number, members)
        if self._tracing is not None:
            self._tracing.trace.installed(number, self._mask, self._clock.now())
        return Installed(number, members, tuple(it.member.process for it in newcomers), departed)

    def position_of(self, message: TotalMessage) -> int:
        """See `TotalGroup.position_of`."""
        return self._tallies[message.source].unpacked - 1

    def identity(self, member: Member) -> Identity | None:
        """Return what a member's certificate allows, as its hub has seen it."""
        known = self._members.get(member.process)
        return known.identity if known is not None and known.member == member else None

    def counters(self) -> dict[str, int]:
        """Return nothing: the participant's own connections count rejected input."""
        return {}

    # ------------------------------------------------------------------ leaving

    def _gone(self, gone: SessionGone) -> None:
        self.end(gone.why, is_final=gone.is_final)

    def end(self, why: str, *, is_final: bool) -> None:
        """Stop after the items that have arrived."""
        self.is_final |= is_final
        self._exclude(why)

    def _exclude(self, why: str) -> None:
        if self.excluded is None:
            self.excluded = why
            self._stop()

    def _stop(self) -> None:
        self.attachment.close()
        self._arrived.set()
        self._progress.set()

    async def close(self, *, wait_s: float) -> None:
        """Wait for the own messages, and end the session. Raises TraceError."""
        if self._is_closed:
            return
        if wait_s:
            with contextlib.suppress(TimeoutError, MembershipLostError):
                async with asyncio.timeout(wait_s):
                    await self.sent()
        self._flush()
        self._is_closed = True
        self._inbox.clear()
        self._stop()
        if self._tracing is not None:
            self._tracing.finish(whole=self.excluded is None and not self._undone)
            await self._tracing.close()


def _size(part: MessagePart) -> int:
    return len(part.payload) + ITEM_BYTES
