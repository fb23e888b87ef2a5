"""ST's data transfer: sending, accepting, stability, acknowledgement, delivery.

[S003:sec.3.2] [S003:sec.3.3]

Every PDU carries its sender's acknowledgements (ACK). A message is pre-acknowledged when it and
every earlier PDU of its source is accepted by all its destinations (the stable prefix), and
acknowledged when all its destinations know that of each other. `tachikawa_st` adds recovery.
"""

from collections import deque
from collections.abc import Iterable
from typing import ClassVar

import msgspec

from orderwire.base import (
    Broadcast,
    Destinations,
    Effects,
    Indicate,
    Instant,
    LocalProtocolError,
    ProcessId,
    members_of,
)
from orderwire.messaging.causal.core.pdu import Delivered, Multicast, Sent
from orderwire.messaging.total.core.asked import AwaitedResponses
from orderwire.messaging.total.core.pdu import (
    ChangeView,
    Data,
    Epoch,
    Installed,
    Member,
    Nak,
    Pdu,
    Rtx,
    Turn,
    number_at,
)
from orderwire.messaging.total.core.receipt import Place, Receipt
from orderwire.messaging.total.core.recovery import Collection
from orderwire.messaging.total.core.settings import Delivery, Stability, TotalSettings
from orderwire.messaging.total.core.streams import Streams

NEVER = Instant(1 << 62)
NAK_MAX = 256
"""Most PSEQs per source in one NAK."""
_NO_PAYLOAD = None
_NO_DESTINATIONS = 0
_NO_CONTROL_BYTES = 0


class DataTransferBase:
    """One member's data transfer, without recovery. [S003:sec.3.2]"""

    RECEIPT: ClassVar[type[Receipt]] = Receipt

    def __init__(self, me: ProcessId, settings: TotalSettings, *, joining: bool = False) -> None:
        """Start in view 0, which has all ids below `settings.members`, or in none if `joining`."""
        self.me = me
        self._settings = settings
        self._two_phases = settings.delivery is Delivery.ACK
        self._acknowledges_all = settings.stability is Stability.ALL
        size = max(settings.members, me + 1)
        self._streams = Streams(size, settings.stability, witnesses=self._two_phases)
        self._receipt = self.RECEIPT(me, size)
        self._tseq = 0
        self._number = 0
        self._pseq = [0] * size
        self._sent: dict[int, Data] = {}
        """SL, the send log: own messages that are not yet acknowledged, by TSEQ."""
        self._awaited: dict[int, int] = {}
        """TSEQ in SL → the number of destinations that have not yet acknowledged it."""
        self._to: list[deque[int]] = [deque() for _ in range(size)]
        """TSEQs of SL by destination, ascending."""
        self._buffers = [settings.buffers] * size
        self._pending: deque[tuple[Multicast, int, Instant]] = deque()
        self._considered = -1
        """The mask of the members whose buffers `may_send` checks. It is no parameter, because
        released subclasses override that method without one."""
        self._advertised_ack: tuple[int, ...] = ()
        """The ACK vector of this member's last PDU."""
        self.unread = 0
        """Delivered messages that the application has not yet read. They occupy buffers."""
        self._advertised_unread = 0
        """`unread` when this member last advertised its free buffers."""
        self._suspected = 0
        """Sources of PDUs that others have acknowledged but this member lacks: condition (2)."""
        self.epoch: Epoch = (0, 0)
        self._confirmed = not joining
        """Whether enough members have completed the epoch, so that its order cannot be lost."""
        self._completed_by = 0
        """Bit mask of the members that are known to have completed it."""
        self._stopped = False
        self._joining = joining
        if joining:
            self._view = ChangeView(-1, ())
            self.epoch = (-1, 0)
        else:
            self._view = ChangeView(0, tuple([Member(k) for k in map(ProcessId, range(size))]))
            self._streams.set_members((1 << settings.members) - 1)
        # Deadlines.
        self._ack_at = self._hb_at = self._nak_at = NEVER
        self._hb_ns = settings.heartbeat_ns
        self._turn_wanted = self._poll_due = False
        self.is_poll_in_flight = False
        """Set by a runtime whose channel has yet to return the last poll. Another poll would only
        lengthen the queue that delays the responses."""
        self._repeated_at: dict[int, Instant] = {}
        self._response_timeouts = AwaitedResponses(me, settings.fail_ns)
        self._last_null: Data | None = None
        """This member's last PDU, if that is a NULL."""
        self._null_repeated_at = Instant(-NEVER)
        # The state of `tachikawa_st` that every PDU depends on.
        self._collection: Collection | None = None
        """The recovery in progress (phase R), if any."""
        self._unindicated_views: deque[Installed] = deque()
        """Installed views that are not yet indicated, because earlier messages are undelivered."""
        self._is_awaited = False
        """Whether the runtime has queued messages that wait for the window."""
        self._ctl_at = NEVER

    # ------------------------------------------------------------------ contract

    def submit(self, command: Multicast | ChangeView, now: Instant) -> Effects:
        """Send a message, or change the view."""
        effects: Effects = []
        if isinstance(command, Multicast):
            self._multicast(effects, command, now)
        else:
            self._change_view(effects, command, now)
        self._rearm(now)
        return effects

    def receive(self, source: ProcessId, pdu: Pdu, now: Instant) -> Effects:
        """Handle a PDU from the channel, which also returns this member's own broadcasts."""
        effects: Effects = []
        if self._stopped:
            return effects
        self._response_timeouts.heard(source)
        if isinstance(pdu, Data):
            self._receive_data(effects, source, pdu, now)
        else:
            self._receive_other(effects, source, pdu, now)
        if self._pending:  # The PDU may have opened the window.
            self._send_pending(effects, now)
        self._rearm(now)
        return effects

    def turn(self, now: Instant) -> Effects:
        """Send a NULL, if one is still due now that the channel is free. See `Turn`."""
        effects: Effects = []
        if self._turn_wanted:
            self._turn_wanted = False
            if not self._is_recovering():
                self._build(effects, _NO_PAYLOAD, _NO_DESTINATIONS, now)
                self._rearm(now)
        return effects

    def wake(self, now: Instant) -> Effects:
        """Act on every deadline at or before `now`."""
        effects: Effects = []
        if self._ctl_at <= now:
            effects += self.repeat_control(now)
        if self._stopped:
            return effects
        if self._nak_at <= now:
            self._nak_at = Instant(now + self._settings.nak_ns)
            effects += self.nak()
        if self._hb_at <= now:
            self._hb_ns = min(self._hb_ns * 3 // 2, self._settings.heartbeat_max_ns)
            self._hb_at = Instant(now + self._hb_ns)
            if not self._is_unsettled():
                self._inquire(effects, now)
            elif not self.is_poll_in_flight:
                self._poll_due = True
                self._want_turn(effects)
                self._response_timeouts.ask(self._streams.ids, now)
        if self._ack_at <= now:
            self._ack_at = NEVER
            self._want_turn(effects)
        self._response_timeouts.suspect(effects, now)
        self._rearm(now)
        return effects

    def next_deadline(self) -> Instant | None:
        """When `wake` is next due."""
        silent_at = self._response_timeouts.due_at()
        earliest = min(self._ack_at, self._hb_at, self._nak_at, self._ctl_at, silent_at or NEVER)
        return None if earliest >= NEVER else earliest

    def queued(self) -> list[Place]:
        """Return the undelivered slots, in order."""
        return [*self._receipt.pre_acknowledged, *self._receipt.accepted]

    def waiting(self) -> Iterable[tuple[int, int]]:
        """Yield (source, number) of each received message that is not yet delivered."""
        for place in self.queued():
            if place.message is not None:
                yield place.source, place.message.number

    @property
    def member_mask(self) -> int:
        """Internal: the members of the installed view, as a bit mask."""
        mask = 0
        for member in self._view.members:
            mask |= 1 << member.process
        return mask

    @property
    def pending(self) -> int:
        """How many messages of the application wait for the window."""
        return len(self._pending)

    @property
    def wants_room_told(self) -> bool:
        """Whether reads have freed at least half the buffers since the last advertisement."""
        return (
            2 * (self._advertised_unread - self.unread) >= self._settings.buffers
            and not self._is_recovering()
        )

    @property
    def has_sent_all(self) -> bool:
        """Whether all that was sent has been accepted by all its destinations."""
        return not (self._sent or self._pending)

    @property
    def is_at_rest(self) -> bool:
        """Whether this member is idle: nothing is queued, missing or unacknowledged."""
        if self._suspected or self._ack_at != NEVER:
            return False
        return not (self._is_unsettled() or self._is_recovering())

    @property
    def buffers_used(self) -> int:
        """The number of message buffers in use."""
        return self._receipt.places()

    @property
    def suspected(self) -> Destinations:
        """Sources of PDUs that others have acknowledged but this member lacks: condition (2)."""
        return Destinations(self._suspected)

    @property
    def unanswered(self) -> list[int]:
        """The members that were asked for a PDU and have sent none since."""
        return self._response_timeouts.owing()

    # ------------------------------------------------------------------ sending  [S003:sec.3.2]

    def _multicast(self, effects: Effects, command: Multicast, now: Instant) -> None:
        if self._stopped:
            raise LocalProtocolError(f"process {self.me} has been excluded from the group")
        if not command.destinations:
            raise LocalProtocolError("a multicast needs at least one destination, got none")
        if command.destinations < 0 or command.destinations.bit_length() > len(self._pseq):
            raise LocalProtocolError(
                f"destinations {command.destinations:#x} name a process that was never a member"
            )
        if len(self._pending) >= self._settings.pending_max:
            raise LocalProtocolError(
                f"send queue full: {len(self._pending)} messages are waiting for the window"
            )
        number = self._number
        self._number += 1
        effects.append(Indicate(Sent(number, now, command.destinations, _NO_CONTROL_BYTES)))
        self._pending.append((command, number, now))
        self._send_pending(effects, now)

    def _send_pending(self, effects: Effects, now: Instant) -> None:
        while self._pending and self.may_send_to(self._pending[0][0].destinations):
            command, number, stamp = self._pending.popleft()
            mask, payload = self._on_the_wire(command)
            if mask:  # Else all its destinations have departed.
                self._build(effects, payload, mask, now, number, stamp)

    def _on_the_wire(self, command: Multicast) -> tuple[int, bytes]:
        """Return the destinations and the payload that a message has on the channel."""
        return command.destinations & self._streams.members, command.payload

    def may_send(self) -> bool:
        """Whether the window is open. Subclasses add their conditions here."""
        if self._is_recovering() or len(self._sent) >= self._settings.window:
            return False
        return not self.full_among(self._considered)

    def may_send_to(self, destinations: int) -> bool:
        """Internal: `may_send`, ignoring the buffers of all other members."""
        self._considered = destinations
        is_open = self.may_send()
        self._considered = -1
        return is_open

    def full_among(self, destinations: int) -> list[int]:
        """Internal: return the destinations that have no buffer left for this member."""
        streams = self._streams
        shares = self._settings.headroom * len(streams.ids)
        group = streams.group(destinations)
        return [k for k in group if len(self._to[k]) >= self._buffers[k] // shares]

    def _build(
        self,
        effects: Effects,
        payload: bytes | None,
        mask: int,
        now: Instant,
        number: int = 0,
        stamp: Instant | None = None,
    ) -> None:
        """Send a DATA, or a NULL if there is no payload, with the due acknowledgements and poll."""
        tseq = self._tseq
        pseq = tuple(self._pseq)
        ack = self._receipt.levels()
        free = max(0, self._settings.buffers - self._receipt.places() - self.unread)
        self._advertised_unread = self.unread
        data = Data(
            self.epoch,
            tseq,
            Destinations(mask),
            pseq,
            ack,
            free,
            self._poll_due,
            number,
            now if stamp is None else stamp,
            b"" if payload is None else payload,
        )
        self._tseq = tseq + 1
        streams = self._streams
        streams.header[self.me][tseq] = mask
        if mask:
            self._sent[tseq] = data
            group = streams.group(mask)
            self._awaited[tseq] = len(group)
            for k in group:
                self._pseq[k] += 1
                self._to[k].append(tseq)
        self._advertised_ack = ack
        self._last_null = None if mask else data
        self._ack_at = NEVER
        self._poll_due = self._turn_wanted = False
        effects.append(Broadcast(data))
        raised = streams.raise_levels(self.me, ack, tseq)
        if raised:
            self._progress(effects, raised, now)

    def null(self, now: Instant, *, poll: bool = False) -> Effects:
        """Send a NULL at once."""
        effects: Effects = []
        if not self._is_recovering():
            self._poll_due = self._poll_due or poll
            self._build(effects, _NO_PAYLOAD, _NO_DESTINATIONS, now)
            self._rearm(now)
        return effects

    def _want_turn(self, effects: Effects) -> None:
        if not self._turn_wanted and not self._is_recovering():
            self._turn_wanted = True
            effects.append(Indicate(Turn()))

    # ------------------------------------------------------------------ receiving  [S003:sec.3.2]

    def _receive_data(self, effects: Effects, source: ProcessId, pdu: Data, now: Instant) -> None:
        if pdu.epoch != self.epoch:
            self._keep_future(source, pdu)
            return
        streams = self._streams
        if not streams.members >> source & 1:
            return
        receipt = self._receipt
        if pdu.tseq < receipt.treq[source]:
            return
        me = self.me
        raised = streams.raise_levels(source, pdu.ack, pdu.tseq) | 1 << source
        if not self._confirmed:
            self._confirm(effects, source, now)
        was_suspected = self._suspected
        self._buffers[source] = pdu.buffers
        streams.header[source][pdu.tseq] = pdu.destinations
        mine = pdu.destinations >> me & 1
        if receipt.accept(source, pdu):
            self._lost(effects, now)
        else:
            self._suspected &= ~(1 << source)
        here = receipt.treq
        for k, level in enumerate(pdu.ack[: len(here)]):
            if level > here[k] and k != source:
                self._suspected |= 1 << k
        if (
            mine
            or (
                pdu.poll
                and (
                    self._advertised_ack != receipt.levels()
                    or number_at(pdu.ack, me) < self._tseq
                    or self._advertised_unread > self.unread
                )
            )
            or (self._acknowledges_all and pdu.destinations)
            or (streams.voters and me in streams.required(pdu.destinations))
        ):
            self._ack_due(now)
        if was_suspected and not self._suspected and self._settings.unanimous:
            self._pre_acknowledge(effects, now)
        self._progress(effects, raised, now)

    def _ack_due(self, now: Instant) -> None:
        if self._ack_at == NEVER and not self._is_recovering():
            self._ack_at = Instant(now + self._settings.ack_delay_ns)

    def _receive_rtx(self, effects: Effects, source: ProcessId, pdu: Rtx, now: Instant) -> None:
        if pdu.epoch != self.epoch:
            self._keep_future(source, pdu)
            return
        if not self._streams.members >> source & 1:
            return
        if not self._confirmed:
            self._confirm(effects, source, now)
        receipt = self._receipt
        if pdu.destinations >> self.me & 1:
            if receipt.fill(source, pdu):
                self._ack_due(now)
            elif self._is_recovering():
                receipt.hold(source, pdu)
        if pdu.tseq >= self._streams.stable[source]:
            self._streams.header[source][pdu.tseq] = pdu.destinations
        self._progress(effects, 1 << source, now)

    # ------------------------------------------------------------------ repeating  [S003:sec.3.3]

    def nak(self) -> Effects:
        """Request the messages of the empty slots."""
        missing = tuple(
            (ProcessId(source), tuple(sorted(holes)[:NAK_MAX]))
            for source, holes in enumerate(self._receipt.holes)
            if holes
        )
        return [Broadcast(Nak(self.epoch, missing))] if missing else []

    def _receive_nak(self, effects: Effects, source: ProcessId, pdu: Nak, now: Instant) -> None:
        if pdu.epoch != self.epoch or self._is_recovering() or source >= len(self._to):
            return
        for asked, numbers in pdu.missing:
            if asked == self.me and not numbers:
                self._repeat_null(effects, now)
            elif asked == self.me:
                wanted = set(numbers)
                for tseq in self._to[source]:
                    data = self._sent[tseq]
                    if data.pseq[source] in wanted:
                        self._repeat(effects, data, now)

    def _repeat(self, effects: Effects, data: Data, now: Instant) -> None:
        """Send a message again, not sooner than T_guard after the last time."""
        last = self._repeated_at.get(data.tseq)
        if last is None or now - last >= self._settings.guard_ns:
            self._repeated_at[data.tseq] = now
            again = (data.tseq, data.destinations, data.pseq, data.number, data.stamp, data.payload)
            effects.append(Broadcast(Rtx(self.epoch, *again)))

    def _is_unsettled(self) -> bool:
        """Whether any message waits for other members' responses. RRL includes the empty slots."""
        receipt = self._receipt
        return self._is_awaited or bool(
            self._sent or self._pending or receipt.accepted or receipt.pre_acknowledged
        )

    def _inquire(self, effects: Effects, now: Instant) -> None:
        """Request the latest PDU of the suspected sources only.

        No message waits here, so this uses a NAK, which consumes no TSEQ. A NULL could in turn be
        missed by another member.
        """
        suspected = tuple(members_of(self._suspected))
        self._response_timeouts.excuse_all_but(suspected)
        self._response_timeouts.ask(suspected, now)
        others = tuple([(source, ()) for source in suspected if source != self.me])
        if others:
            effects.append(Broadcast(Nak(self.epoch, others)))
        if self._suspected >> self.me & 1:
            self._repeat_null(effects, now)

    def _repeat_null(self, effects: Effects, now: Instant) -> None:
        """Repeat the last PDU with the same TSEQ if it is a NULL; otherwise schedule a new NULL."""
        last = self._last_null
        if last is None or last.epoch != self.epoch:
            self._ack_due(now)
        elif (
            self._ack_at == NEVER
            and not self._turn_wanted
            and now - self._null_repeated_at >= self._settings.guard_ns
        ):
            self._null_repeated_at = now
            effects.append(Broadcast(msgspec.structs.replace(last, poll=False)))

    def _rearm(self, now: Instant) -> None:
        """Start the timers that the state requires, and stop the others."""
        if self._is_recovering():
            self._ack_at = self._hb_at = self._nak_at = NEVER
            return
        if self._is_awaited or self._pending:
            self._hb_at = min(self._hb_at, Instant(now + self._hb_ns))
        elif self._suspected or self._is_unsettled():
            if self._hb_at == NEVER:
                self._hb_at = Instant(now + max(self._hb_ns, self._settings.first_poll_ns))
        else:
            self._hb_at = NEVER
            self._hb_ns = self._settings.heartbeat_ns
            self._response_timeouts.clear()
        if not self._receipt.has_holes():
            self._nak_at = NEVER
        elif self._nak_at == NEVER:
            self._nak_at = Instant(now + self._settings.nak_ns)

    # ------------------------------------------------------------------ progress  [S003:sec.3.3]

    def _progress(self, effects: Effects, raised: int, now: Instant) -> None:
        """Advance SL, stability and delivery for the sources in the mask `raised`."""
        streams = self._streams
        moved = self._purge_sent() if raised >> self.me & 1 else False
        advanced = False
        for source in range(raised.bit_length()):
            if raised >> source & 1:
                advanced |= streams.advance(source)
        if advanced and self._receipt.accepted:
            self._pre_acknowledge(effects, now)
        if self._receipt.pre_acknowledged:
            self._acknowledge(effects, now)
        if self._unindicated_views:
            self._indicate_views(effects)
        if moved or advanced:
            self._hb_ns = self._settings.heartbeat_ns
            self._hb_at = NEVER

    def _purge_sent(self) -> bool:
        """Drop the fully acknowledged messages from SL; return whether there were any."""
        levels = self._streams.al[self.me]
        dropped = False
        for k in self._streams.ids:
            queue = self._to[k]
            level = levels[k]
            while queue and queue[0] < level:
                dropped |= self._count_ack(queue.popleft())
        return dropped

    def _count_ack(self, tseq: int) -> bool:
        left = self._awaited[tseq] - 1
        self._awaited[tseq] = left
        if left:
            return False
        del self._awaited[tseq], self._sent[tseq]
        self._repeated_at.pop(tseq, None)
        return True

    def _confirm(self, effects: Effects, source: ProcessId, now: Instant) -> None:
        """Record that `source` has completed the epoch. Resume delivery once enough have."""
        self._completed_by |= 1 << source | 1 << self.me
        size = len(self._streams.ids)
        needed = size if self._settings.unanimous else size // 2 + 1
        if (self._completed_by & self._streams.members).bit_count() >= needed:
            self._confirmed = True
            self._pre_acknowledge(effects, now)

    def _pre_acknowledge(self, effects: Effects, now: Instant) -> None:
        if not self._confirmed:
            return
        if self._settings.unanimous and (self._suspected or self._collection is not None):
            return  # An earlier message for this member may be missing.
        receipt = self._receipt
        accepted = receipt.accepted
        stable = self._streams.stable
        while accepted:
            place = accepted[0]
            message = place.message
            if message is None:
                return
            if not place.is_settled and message.tseq >= stable[place.source]:
                return
            accepted.popleft()
            if self._two_phases:
                place.awaited = [] if place.is_settled else self._witnesses(place, message)
                receipt.pre_acknowledged.append(place)
                self._ack_due(now)
            else:
                if self._unindicated_views:
                    self._indicate_views(effects, place.view)
                self._deliver(effects, message, place.source, now)

    def _witnesses(self, place: Place, message: Data | Rtx) -> list[tuple[int, int, int]]:
        """Return the acknowledgements that show that all destinations know of each other's."""
        streams = self._streams
        group = streams.group(message.destinations)
        awaited = []
        for k in group:
            heard = streams.witness(place.source, k, message.tseq)
            awaited += [(k, other, heard) for other in group if other not in (k, self.me)]
        if not self._receipt.holes[place.source]:
            streams.trim(place.source, message.tseq)
        return awaited

    def _is_known_by_all(self, place: Place) -> bool:
        """Whether every destination of a message knows that every other has accepted it."""
        al = self._streams.al
        members = self._streams.members
        awaited = place.awaited
        while awaited:
            k, other, heard = awaited[-1]
            if al[k][other] < heard and members >> k & members >> other & 1:
                return False
            awaited.pop()
        return True

    def _acknowledge(self, effects: Effects, now: Instant) -> None:
        queue = self._receipt.pre_acknowledged
        while queue and self._is_known_by_all(queue[0]):
            place = queue.popleft()
            assert place.message is not None
            self._indicate_views(effects, place.view)
            self._deliver(effects, place.message, place.source, now)

    def _deliver(self, effects: Effects, message: Data | Rtx, source: int, now: Instant) -> None:
        effects.append(
            Indicate(
                Delivered(
                    source=ProcessId(source),
                    number=message.number,
                    stamp=message.stamp,
                    arrived=now,
                    payload=message.payload,
                    destinations=message.destinations,
                    control_bytes=message.control_bytes,
                )
            )
        )

    # ------------------------------------------------------------------ what recovery adds

    def _is_recovering(self) -> bool:
        """Whether nothing may be sent now."""
        return self._collection is not None or self._joining or self._stopped

    def repeat_control(self, now: Instant) -> Effects:
        """Send this member's control PDU again."""
        raise NotImplementedError

    def _lost(self, effects: Effects, now: Instant) -> None:
        """Handle the certain loss of a message for this member: condition (1)."""
        raise NotImplementedError

    def _indicate_views(self, effects: Effects, next_view: int | None = None) -> None:
        """Indicate the views whose position in the delivery order has been reached."""
        raise NotImplementedError

    def _keep_future(self, source: ProcessId, pdu: Data | Rtx) -> None:
        """Buffer a PDU of another epoch, if this member is about to enter that epoch."""
        raise NotImplementedError

    def _receive_other(self, effects: Effects, source: ProcessId, pdu: Pdu, now: Instant) -> None:
        raise NotImplementedError

    def _change_view(self, effects: Effects, view: ChangeView, now: Instant) -> None:
        raise NotImplementedError


class DataTransfer(DataTransferBase):
    """A `DataTransferBase` with a visible constructor signature, which a compiled class lacks."""

    def __init__(self, me: ProcessId, settings: TotalSettings, *, joining: bool = False) -> None:
        super().__init__(me, settings, joining=joining)
