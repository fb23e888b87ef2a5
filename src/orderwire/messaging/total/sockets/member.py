"""One member of a totally ordered group, on a 1C channel.  [S003:sec.3.2]

It passes the channel's PDUs to the core, applies the effects in order, and keeps one timer.
Messages written while the window is closed, or in one event-loop iteration, are batched into packs:
one PDU carries many messages to the same destinations.
"""

import asyncio
from collections import Counter, deque
from collections.abc import Callable, Container
from typing import TYPE_CHECKING, assert_never

from orderwire.base import (
    NS_PER_MS,
    NS_PER_US,
    Broadcast,
    BufferFullError,
    ClosedError,
    Destinations,
    Effects,
    Indicate,
    Instant,
    MessageTooLargeError,
    ProcessId,
    RemoteProtocolError,
    Send,
    read_varint,
)
from orderwire.messaging.causal.core.pdu import Delivered, Multicast, Sent
from orderwire.messaging.total.core.pdu import (
    ChangeView,
    Data,
    Excluded,
    Installed,
    Pdu,
    Rtx,
    Suspected,
    Turn,
    is_request,
)
from orderwire.messaging.total.core.st_codec import HeaderLost, TachikawaSTCodec
from orderwire.messaging.total.core.tachikawa_st import TachikawaST
from orderwire.messaging.total.sockets.pack import (
    PACK_MESSAGES_MAX,
    PackLimits,
    encode_pack,
)
from orderwire.messaging.total.sockets.port import ChannelPort
from orderwire.net.clock import GroupClock
from orderwire.net.timer import DeadlineTimer

if TYPE_CHECKING:
    from orderwire.messaging.total.sockets.trace import TotalTrace

_EARLY_NS = 200 * NS_PER_US
"""Deadlines this near are handled right after reading: event loops cannot wait so briefly."""
_REQUEST_GAP_MAX_NS = 250 * NS_PER_MS
"""Of a longer gap between this member's requests, only this much counts as others' silence."""
_POLL_KEY = "poll"
_NEVER = 1 << 62
EVERYBODY = -1
"""Destinations: all members of the view in which a message goes to the channel."""


MemberIndication = Delivered | Installed | Excluded | Suspected


class TotalMemberBase:
    """Runs one core on one port.

    `tell` receives the core's indications. The payload of a `Delivered` is a pack (`unpack`).

    A member is in one of these states:

    - *Detached*, until `attach`: the core runs, but its broadcasts are discarded.
    - *Running*: queued messages are submitted while the window is open, and deadlines are handled.
    - *Stalled*, while its port `is_stalled`: messages and deadlines wait.
    - *Closed*, after `close`, which is final: `write` raises.

    Independently, it becomes `is_full` when the queue reaches either limit, and stays so until the
    queue is within half of both.
    """

    def __init__(
        self,
        core: TachikawaST,
        codec: TachikawaSTCodec,
        clock: GroupClock,
        limits: PackLimits,
        tell: Callable[[MemberIndication], None],
    ) -> None:
        self.core = core
        self.counters: Counter[str] = Counter()
        self.malformed: Counter[ProcessId] = Counter()
        """PDUs dropped as a peer's fault, by source."""
        self.limits = limits
        self.clock = clock
        self.now = clock.now
        self._codec = codec
        self._indicate = tell
        self._port: ChannelPort | None = None
        self.trace: TotalTrace | None = None
        """Records this member's events, if tracing is enabled."""
        self._loop = asyncio.get_running_loop()
        self._timer = DeadlineTimer(core.next_deadline, self.now, self._settle)
        self._queue: deque[tuple[int, bytes, int]] = deque()
        """Destinations, payload and number."""
        self._queue_bytes = 0
        self.next_number = 0
        self._held_from = _NEVER
        """Queued messages from this number on are not submitted; see `hold_from`."""
        self._space_available = asyncio.Event()
        self._space_available.set()
        self._settling = False
        """Whether a call of `_settle` is scheduled."""
        self._turn = False
        """Whether the core has indicated a `Turn` that it has not been given yet."""
        self._closed = False
        self.packs = 0
        """Packs given to the core."""
        self.on_silent: Callable[[int, int], None] | None = None
        """Called with a member that ignores requests, and for how many nanoseconds it has."""
        self._unresponsive_ns: dict[int, int] = {}
        """Member → how long it has ignored requests. Any PDU from it removes the entry."""
        self._requested_at = 0
        """When the relay last returned a request of this member."""

    def attach(self, port: ChannelPort) -> None:
        """Use this port from now on."""
        self._port = port

    def close(self) -> None:
        """Stop running the core, and wake blocked writers."""
        self._closed = True
        self._timer.close()
        self._space_available.set()

    # ------------------------------------------------------------------ the application

    @property
    def waiting(self) -> int:
        """How many messages wait for the window."""
        return len(self._queue)

    @property
    def is_full(self) -> bool:
        """Whether writers must wait for buffer space."""
        return not self._space_available.is_set()

    def full_destinations(self) -> list[int]:
        """Return the members for whose buffers the next queued message waits."""
        if not self._queue or self.core.is_recovering:
            return []
        return self.core.full_among(self._queue[0][0])

    def can_spare(self, size: int) -> bool:
        """Whether a message of this size would leave buffer space for another."""
        limits = self.limits
        return (
            not (self._closed or self.is_full)
            and len(self._queue) + 1 < limits.queue_messages_max
            and self._queue_bytes + size < limits.queue_bytes_max
        )

    async def room(self) -> None:
        """Wait until there is buffer space for another message."""
        await self._space_available.wait()

    def write(
        self, payload: bytes, destinations: int, *, begun: bool = False, numbers: int = 1
    ) -> int:
        """Queue a message to a bit mask of members, or to EVERYBODY; return its number.

        A message whose destinations have all departed gets a number but is not sent. A part of a
        write that has `begun` is accepted even if the queue is full. A payload that holds several
        messages of the layer above takes as many `numbers`. Raises LocalProtocolError.
        """
        if self._closed:
            raise ClosedError("this member has left its group")
        size = len(payload)
        limits = self.limits
        if size > limits.message_bytes_max:
            raise MessageTooLargeError(
                f"payload too large: {size} bytes, at most {limits.message_bytes_max}"
            )
        queue = self._queue
        if not begun and (
            len(queue) >= limits.queue_messages_max or self._queue_bytes >= limits.queue_bytes_max
        ):
            raise BufferFullError(
                f"send buffer full ({len(queue)} messages, {self._queue_bytes} bytes); await "
                "wait_room() and retry"
            )
        number = self.next_number
        self.next_number = number + numbers
        queue.append((destinations, payload, number))
        self._queue_bytes += size
        if len(queue) >= limits.queue_messages_max or self._queue_bytes >= limits.queue_bytes_max:
            self._space_available.clear()
        if not self._settling:
            self._settling = True
            self._loop.call_soon(self._settle_soon)
        return number

    def hold_from(self, number: int | None) -> None:
        """Keep the queued messages from this number on, or with None send them all."""
        self._held_from = _NEVER if number is None else number
        if not self._settling:
            self._settling = True
            self._loop.call_soon(self._settle_soon)

    def withdraw(self, numbers: Container[int]) -> None:
        """Send these queued messages to no member."""
        self._queue = deque(
            [(0 if each[2] in numbers else each[0], each[1], each[2]) for each in self._queue]
        )

    def change_view(self, view: ChangeView) -> None:
        """Pass a new membership view to the core."""
        now = self.now()
        self._apply(self.core.submit(view, now))
        self._settle()

    def unread(self, packs: int) -> None:
        """Set the number of packs that the application has not yet read. They occupy buffers."""
        core = self.core
        core.unread = packs
        if not packs and core.wants_room_told:
            self._apply(core.null(self.now()))
            self._settle()

    # ------------------------------------------------------------------ the channel

    def on_pdu(self, source: ProcessId, data: bytes, csn: int, arrived: Instant) -> None:
        """Handle a PDU from the channel."""
        try:
            pdu = self._codec.decode(source, data)
        except HeaderLost:
            self.counters["header lost"] += 1
            return
        except RemoteProtocolError:
            self.malformed[source] += 1
            return
        if self.trace is not None and self._port is not None and self._port.relay is not None:
            self.trace.received(source, pdu, self._port.relay[1], csn, self.now())
        effects = self.core.receive(source, pdu, arrived)
        if effects:
            self._apply(effects)
        if source != self.core.me:
            self._unresponsive_ns.pop(source, None)
        elif is_request(pdu):
            self._measure_unresponsiveness(arrived)

    def _measure_unresponsiveness(self, now: Instant) -> None:
        """Measure for how long other members have ignored this member's requests.

        Time advances as the relay returns the requests, so a member that is itself stalled or cut
        off from the relay blames no other.
        """
        step_ns = min(now - self._requested_at, _REQUEST_GAP_MAX_NS)
        self._requested_at = now
        self._unresponsive_ns = {
            process: self._unresponsive_ns.get(process, -step_ns) + step_ns
            for process in self.core.unanswered
        }
        if self.on_silent is not None:
            for process, silent_ns in self._unresponsive_ns.items():
                self.on_silent(process, silent_ns)

    def on_drained(self) -> None:
        """Run the core after a batch of received PDUs."""
        self._settle()

    def _settle_soon(self) -> None:
        self._settling = False
        self._settle()

    def _settle(self) -> None:
        """Submit queued messages, handle due deadlines, and flush the port."""
        if self._closed:
            return
        if self._port is not None and self._port.is_stalled:
            self._port.flush()
            return
        core = self.core
        if self._queue:
            self._feed()
        deadline = core.next_deadline()
        if deadline is not None:
            now = self.now()
            if deadline <= now + _EARLY_NS:
                port = self._port
                core.is_poll_in_flight = port is not None and port.is_in_flight(_POLL_KEY)
                self._apply(core.wake(max(deadline, now)))
        if self._turn:
            self._turn = False
            self._apply(core.turn(self.now()))
        if self._port is not None:
            self._port.flush()
        self._timer.rearm()

    def _feed(self) -> None:
        """Submit queued messages as packs while the window is open."""
        core = self.core
        limits = self.limits
        queue = self._queue  # No view is installed while the core takes a message.
        held_from = self._held_from
        while queue and queue[0][2] < held_from and core.may_send_to(queue[0][0]):
            asked, payload, first = queue.popleft()
            size = len(payload)
            pack = [payload]
            while (
                queue
                and queue[0][0] == asked
                and queue[0][2] == first + len(pack) < held_from
                and size + len(queue[0][1]) <= limits.pack_bytes
                and len(pack) < PACK_MESSAGES_MAX
            ):
                payload = queue.popleft()[1]
                size += len(payload)
                pack.append(payload)
            self._queue_bytes -= size
            self.packs += 1
            now = self.now()
            effects: Effects = []
            mask = asked
            if asked == EVERYBODY:
                mask = core.member_mask
            if mask:
                effects = core.submit(Multicast(encode_pack(first, pack), Destinations(mask)), now)
            if self.trace is not None:
                self.trace.sent(first, [*map(len, pack)], mask, now)
            self._apply(effects)
        core.await_window(bool(queue) and queue[0][2] < held_from, self.now())
        if (
            len(queue) * 2 <= limits.queue_messages_max
            and self._queue_bytes * 2 <= limits.queue_bytes_max
        ):
            self._space_available.set()

    def _apply(self, effects: Effects) -> None:
        for effect in effects:
            if isinstance(effect, Broadcast):
                if self._port is not None:
                    self._broadcast(self._port, effect.pdu)
            elif isinstance(effect, Indicate):
                indication = effect.indication
                if type(indication) is Turn:
                    self._turn = True
                elif type(indication) is not Sent:
                    if type(indication) is Installed:
                        self._strip(indication)
                    if self.trace is not None:
                        self.trace.told(indication, self.now())
                    self._indicate(indication)
            elif isinstance(effect, Send):
                raise AssertionError("ST broadcasts only")
            else:
                assert_never(effect)

    def _broadcast(self, port: ChannelPort, pdu: Pdu) -> None:
        data = self._codec.encode(pdu)
        if not isinstance(pdu, (Data, Rtx)):
            port.send(data, key=(type(pdu), pdu.epoch))
        elif not pdu.payload:
            port.send(data, key=_POLL_KEY if is_request(pdu) else None)
        else:
            # The header includes the number of the pack's first message, which traces record.
            header_bytes = len(data) - len(pdu.payload) + read_varint(pdu.payload, 0)[1]
            key = (pdu.epoch, pdu.tseq) if isinstance(pdu, Rtx) else None
            port.send(data, pdu.destinations, header_bytes, key)

    def _strip(self, installed: Installed) -> None:
        """Remove departed members from the queued destinations, because their ids may be reused."""
        departed = sum(1 << process for process in installed.departed)
        if departed:
            self._queue = deque(
                (mask if mask == EVERYBODY else mask & ~departed, payload, number)
                for mask, payload, number in self._queue
            )


class TotalMember(TotalMemberBase):
    """A `TotalMemberBase` with a visible constructor signature, which a compiled class lacks."""

    def __init__(
        self,
        core: TachikawaST,
        codec: TachikawaSTCodec,
        clock: GroupClock,
        limits: PackLimits,
        tell: Callable[[MemberIndication], None],
    ) -> None:
        super().__init__(core, codec, clock, limits, tell)
