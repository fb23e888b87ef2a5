"""ST-CSN: ST with channel sequence numbers (CSNs), to measure their benefit. [S003:sec.4.1]

A relay knows the order of the PDUs that it forwards, and can expose it. The next PDU from any
source then reveals a gap and its position, so recovery needs no failure line, pause or sorting
(ordered unreliable multicast with drop detection). A member requests a missed CSN with `Blank`, and
another responds with the header (`NamedMessages`) or the message. PDUs are processed in CSN order.
Stability, acknowledgement and views are as in ST.

- Only messages consume a CSN. NULLs and control PDUs carry the count of earlier messages, so their
  loss needs no repair.
- A message's source responds to requests for its CSN. On retries the other members also respond,
  round-robin, because the source may itself have missed the CSN.
- A CSN that all members report as missed is void. Its message is ordered directly before the
  source's next message that any member received, whose PSEQ reveals it. Until there is one, the
  source sends the message again.
- Requests and responses are built only when the channel is free (`KeepPlace`), from current state.
- No member sends while `future_max` CSNs are not settled at all members, so everything that a
  lagging member may still request is retained.
"""

from bisect import bisect_left
from collections import deque
from typing import Any, ClassVar

import msgspec

from orderwire.base import Broadcast, Effects, Indicate, Instant, ProcessId
from orderwire.messaging.total.core.pdu import (
    Data,
    Epoch,
    Header,
    Numbers,
    Record,
    RstAck,
    Rtx,
    number_at,
)
from orderwire.messaging.total.core.receipt import GapReceipt, Receipt
from orderwire.messaging.total.core.recovery import Collection
from orderwire.messaging.total.core.settings import TotalSettings
from orderwire.messaging.total.core.st_transfer import NAK_MAX, NEVER
from orderwire.messaging.total.core.tachikawa_st import TachikawaST
from orderwire_lab.baselines.total.csn_pdu import (
    Blank,
    KeepPlace,
    NamedMessages,
    NumberedRtx,
    PutAgain,
    header_of,
)


class _InOrder(GapReceipt):
    """Receive state that gets PDUs in channel order without gaps, except during a recovery."""

    def __init__(self, me: ProcessId, size: int) -> None:
        super().__init__(me, size)
        self.ahead = 0
        """The number of messages for this member that wait for an earlier CSN."""
        self.is_stopped = False

    def places(self) -> int:
        return super().places() + self.ahead

    def accept(self, source: int, data: Data) -> bool:
        if self.is_stopped or not data.destinations:
            # A NULL has no CSN, so a missing message that it reveals gets no slot before it.
            return Receipt.accept(self, source, data)
        return super().accept(source, data)

    def accept_name(self, header: Header) -> None:
        """Record the position of a message of which only the header is known."""
        source, pseq = header.source, number_at(header.pseq, self._me)
        if pseq < self.preq[source]:
            return
        self.open_gap(source, pseq + (header.destinations >> self._me & 1))
        self.treq[source] = max(self.treq[source], header.tseq + 1)


class StCsn(TachikawaST):
    """One member.  [S003:sec.4.1]"""

    NAME = "st-csn"
    RECEIPT: ClassVar[type[Receipt]] = _InOrder
    _receipt: _InOrder

    def __init__(self, me: ProcessId, settings: TotalSettings, *, joining: bool = False) -> None:
        super().__init__(me, settings, joining=joining)
        self._arrived = 0
        """The CSN of the PDU that is being received."""
        self._top = 0
        """All CSNs below this are known to be assigned."""
        self._next = 0
        """All CSNs below this are settled at this member."""
        self._base = 0
        """No message of the epoch has a CSN below this."""
        self._floor = 0
        """The epoch's CSNs below this are settled at all members."""
        self._waiting: deque[tuple[int, ProcessId, Data]] = deque()
        """Received PDUs that wait for an earlier CSN, in channel order."""
        self._names: dict[int, tuple[Epoch, Header | None]] = {}
        """CSN → (epoch, header), for the CSNs that a member may still request."""
        self._copies: dict[int, Rtx | None] = {}
        """Missed CSN of a waiting message for this member → its retransmission, if received."""
        self._blank: dict[int, int] = {}
        """CSN → bit mask of the members that have reported missing it."""
        self._attempt = 0
        """The number of retries, which selects the member that responds."""
        self._slot_reserved = self._request_due = self._nak_due = False
        self._responses_due: dict[int, bool] = {}
        """CSN that awaits our response → whether to send our whole message, not just a header."""
        self._skipped_csns: set[int] = set()
        """Requested CSNs that this member has skipped."""
        self._retransmissions_due: set[int] = set()
        """TSEQs of own messages to retransmit for a destination's empty slot."""
        self._requested_below = 0
        """All CSNs below this are settled here or have been requested."""
        self._blank_at = NEVER
        # Retry early: a gap blocks all later messages, and the next responder may have the CSN.
        self._request_retry_ns = min(settings.nak_ns, 2 * settings.guard_ns or settings.nak_ns)
        self._answered: dict[int, tuple[Instant, bool]] = {}
        """CSN → the time of the last response, and whether that had the whole message."""
        self._placed_below = 0
        """Own messages from this TSEQ on have no known CSN."""
        self._put: dict[int, int] = {}
        """TSEQ of a message sent as `PutAgain` → this member's next TSEQ at that time."""
        self._numbered: list[list[tuple[int, int]]] = [[] for _ in self._pseq]
        """For each source, (TSEQ of a PDU, the CSN after it), ascending in both."""
        self._settled = [0] * len(self._pseq)
        """For each member, the CSN below which it has settled everything."""

    # ------------------------------------------------------------------ contract

    def takes_number(self, pdu: object) -> bool:
        """Return whether this PDU consumes a CSN. Only a DATA with destinations does."""
        return isinstance(pdu, Data) and pdu.destinations != 0

    def receive_numbered(self, source: ProcessId, pdu: Any, csn: int, now: Instant) -> Effects:
        """Handle a PDU with its CSN. For a PDU that consumes none, `csn` is the next CSN."""
        effects: Effects = []
        if self._stopped:
            return effects
        self._arrived = csn
        if self.takes_number(pdu):
            self._top = csn + 1
            self._names[csn] = (pdu.epoch, header_of(source, pdu))
        else:
            self._top = max(self._top, csn)
        effects += self.receive(source, pdu, now)
        if max(self._next, self._requested_below) < self._top and not self._is_recovering():
            self._request_send_slot(effects)
        return effects

    def fill_place(self, now: Instant) -> Effects:
        """Send one request or response, if any is still due. See `KeepPlace`."""
        effects: Effects = []
        self._slot_reserved = False
        if not self._is_recovering():
            self._send_next_due(effects, now)
            self._rearm(now)
        return effects

    def wake(self, now: Instant) -> Effects:
        """Act on every deadline at or before `now`."""
        effects: Effects = []
        if self._blank_at <= now:
            self._blank_at = Instant(now + self._request_retry_ns)
            self._request_due = True
            self._response_timeouts.ask(self._streams.ids, now)
            self._request_send_slot(effects)
        return effects + super().wake(now)

    def next_deadline(self) -> Instant | None:
        """When `wake` is next due."""
        earliest = super().next_deadline()
        if self._blank_at == NEVER:
            return earliest
        return self._blank_at if earliest is None else min(earliest, self._blank_at)

    # ------------------------------------------------------------------ requests and responses

    def _request_send_slot(self, effects: Effects) -> None:
        """Request a call of `fill_place`. CSNs that are settled by then need no PDU.

        A PDU that is queued for a busy channel goes stale. Meanwhile requests and responses would
        be repeated, which adds to the load.
        """
        if not self._slot_reserved:
            self._slot_reserved = True
            effects.append(Indicate(KeepPlace()))

    def _send_next_due(self, effects: Effects, now: Instant) -> None:
        """Send one PDU, and request another call of `fill_place` if more are due."""
        for send in (
            self._send_retransmission,
            self._send_named,
            self._request_gaps,
            self._report_skipped_csns,
        ):
            send(effects, now)
            if effects:
                break
        if (
            self._responses_due
            or self._retransmissions_due
            or self._skipped_csns
            or self._has_gaps_to_report()
        ):
            self._request_send_slot(effects)

    def _has_gaps_to_report(self) -> bool:
        return (
            self._request_due or self._nak_due or max(self._next, self._requested_below) < self._top
        )

    def _send_retransmission(self, effects: Effects, now: Instant) -> None:
        """Retransmit one own message: one requested by CSN, or else one requested by NAK."""
        for number in sorted(number for number, whole in self._responses_due.items() if whole):
            _, header = self._names.get(number, (self.epoch, None))
            data = None if header is None else self._sent.get(header.tseq)
            if data is None:  # All its destinations have it by now.
                self._responses_due[number] = False
                continue
            del self._responses_due[number]
            self._answered[number] = now, True
            self._repeated_at[data.tseq] = now
            self._retransmissions_due.discard(data.tseq)
            effects.append(Broadcast(NumberedRtx.of(data, number)))
            return
        while self._retransmissions_due and not effects:
            tseq = min(self._retransmissions_due)
            self._retransmissions_due.discard(tseq)
            if tseq in self._sent:
                super()._repeat(effects, self._sent[tseq], now)

    def _send_named(self, effects: Effects, now: Instant) -> None:
        names = []
        for number in sorted(number for number, whole in self._responses_due.items() if not whole):
            del self._responses_due[number]
            if self._base <= number < self._floor:
                continue
            epoch, header = self._names.get(number, (self.epoch, None))
            names.append((number, header if epoch == self.epoch else None))
            self._answered[number] = now, self._has_recent_response(number, now, whole=True)
        if names:
            effects.append(Broadcast(NamedMessages(self.epoch, tuple(names))))

    def _request_gaps(self, effects: Effects, now: Instant) -> None:
        is_again, self._request_due = self._request_due, False
        self._attempt += is_again
        numbers = self._gaps(0 if is_again else self._requested_below)
        if is_again or self._blank_at == NEVER:
            # New gaps do not postpone the retry for older ones.
            self._blank_at = Instant(now + self._request_retry_ns)
        self._requested_below = self._top
        if numbers:
            self._send_blank(effects, numbers, self._attempt if is_again else 0)
        elif self._nak_due:
            self._nak_due = False
            self._nak_at = Instant(now + self._request_retry_ns)
            effects += super().nak()

    def _report_skipped_csns(self, effects: Effects, now: Instant) -> None:
        passed = sorted(n for n in self._skipped_csns if n not in self._names)
        self._skipped_csns.clear()
        if passed:
            self._send_blank(effects, tuple(passed), -1)

    def nak(self) -> Effects:
        """Request the messages of the empty slots, once the channel is free."""
        effects: Effects = []
        self._nak_due = True
        self._request_send_slot(effects)
        return effects

    def _repeat(self, effects: Effects, data: Data, now: Instant) -> None:
        self._retransmissions_due.add(data.tseq)
        self._request_send_slot(effects)

    def _gaps(self, low: int = 0) -> Numbers:
        """Return the lowest CSNs from `low` on that are neither settled nor identified."""
        gaps = []
        for number in range(max(low, self._next), self._top):
            if number not in self._names:
                gaps.append(number)
                if len(gaps) == NAK_MAX:
                    break
        return tuple(gaps)

    def _receive_other(self, effects: Effects, source: ProcessId, pdu: Any, now: Instant) -> None:
        if isinstance(pdu, Blank | NamedMessages | NumberedRtx):
            if pdu.epoch != self.epoch or self._is_recovering():
                return
            self._receive_numbers(effects, source, pdu, now)
            if not isinstance(pdu, NumberedRtx):
                return
        super()._receive_other(effects, source, pdu, now)

    def _receive_numbers(
        self,
        effects: Effects,
        source: ProcessId,
        pdu: Blank | NamedMessages | NumberedRtx,
        now: Instant,
    ) -> None:
        if not self._streams.members >> source & 1:
            return
        if isinstance(pdu, Blank):
            self._respond(effects, source, pdu, now)
        elif isinstance(pdu, NamedMessages):
            for number, header in pdu.names:
                self._name(number, header, now)
        else:
            self._name(pdu.csn, header_of(source, pdu), now, whole=True)
            if self._copies.get(pdu.csn, pdu) is None:
                self._copies[pdu.csn] = pdu
                self._receipt.ahead += 1
        self._advance(effects, now)

    def _name(
        self, number: int, header: Header | None, now: Instant, *, whole: bool = False
    ) -> None:
        self._answered[number] = now, whole or self._has_recent_response(number, now, whole=True)
        if not self._responses_due.get(number, True):
            del self._responses_due[number]
        if self._next <= number < self._top and number not in self._names:
            self._names[number] = (self.epoch, header)
            if header is not None and header.destinations >> self.me & 1:
                self._copies[number] = None

    def _respond(self, effects: Effects, asker: ProcessId, pdu: Blank, now: Instant) -> None:
        for number in pdu.numbers:
            if self._base <= number < self._floor:
                continue
            if number >= self._base and number not in self._names:
                self._record_blank(number, asker)
                if number < self._next and pdu.attempt >= 0:
                    self._skipped_csns.add(number)
            elif pdu.attempt >= 0 and asker != self.me:
                self._schedule_response(number, asker, pdu.attempt, now)
        if self._responses_due or self._skipped_csns:
            self._request_send_slot(effects)

    def _schedule_response(self, number: int, asker: ProcessId, attempt: int, now: Instant) -> None:
        """Schedule a response for this CSN, if this member is responsible for it."""
        _, header = self._names.get(number, (self.epoch, None))
        is_mine = header is not None and header.source == self.me
        whole = is_mine and header is not None and bool(header.destinations >> asker & 1)
        if not is_mine:
            if attempt == 0 and header is not None and header.source != asker:
                return
            others = [k for k in self._streams.ids if k != asker]
            if not others or others[(number + attempt) % len(others)] != self.me:
                return
        if not self._has_recent_response(number, now, whole=whole):
            self._responses_due[number] = whole or self._responses_due.get(number, False)

    def _has_recent_response(self, number: int, now: Instant, *, whole: bool) -> bool:
        """Whether this CSN had a response within T_guard; if `whole`, one with the message."""
        last, was_whole = self._answered.get(number, (-NEVER, False))
        return now - last < self._settings.guard_ns and (was_whole or not whole)

    def _record_blank(self, number: int, member: ProcessId) -> None:
        """Record that a member missed this CSN. If all members did, the CSN is void.

        A member that detects this before it has sent its own `Blank` announces the result.
        """
        mask = self._blank.get(number, 0) | 1 << member
        self._blank[number] = mask
        if not self._streams.members & ~(mask | 1 << self.me):
            self._names[number] = (self.epoch, None)
            if not mask >> self.me & 1:
                self._responses_due[number] = False

    def _send_blank(self, effects: Effects, numbers: Numbers, attempt: int) -> None:
        for number in numbers:
            self._blank[number] = self._blank.get(number, 0) | 1 << self.me
        effects.append(Broadcast(Blank(self.epoch, numbers, attempt)))

    def may_send(self) -> bool:
        """Whether the window is open, and no member lags by `future_max` CSNs or more."""
        return super().may_send() and self._top - self._floor < self._settings.future_max

    def _forget_below(self, number: int) -> None:
        """Drop the state for responses about the CSNs below `number`."""
        self._floor = number
        self._names = {n: name for n, name in self._names.items() if n >= number}
        self._answered = {n: at for n, at in self._answered.items() if n >= number}
        self._blank = {n: mask for n, mask in self._blank.items() if n >= number}
        for numbered in self._numbered:
            del numbered[: bisect_left(numbered, number, key=lambda entry: entry[1])]

    # ------------------------------------------------------------------ processing in order

    def _receive_data(self, effects: Effects, source: ProcessId, pdu: Data, now: Instant) -> None:
        recovering = self._is_recovering()
        if pdu.epoch == self.epoch and recovering:
            super()._receive_data(effects, source, pdu, now)
        elif pdu.epoch == self.epoch or (pdu.epoch > self.epoch and recovering):
            if len(self._waiting) < self._settings.future_max:
                self._waiting.append((self._arrived, source, pdu))
                self._receipt.ahead += self._is_mine(pdu)
            else:
                self._names.pop(self._arrived, None)
        if not recovering:
            self._advance(effects, now)

    def _is_mine(self, pdu: Data) -> bool:
        return pdu.epoch == self.epoch and bool(pdu.destinations >> self.me & 1)

    def _advance(self, effects: Effects, now: Instant) -> None:
        """Process PDUs up to the first unsettled CSN.

        An empty slot blocks all later messages, so its message is requested immediately.
        """
        waiting = self._waiting
        empty = sum(map(len, self._receipt.holes))
        while True:
            if waiting and waiting[0][0] <= self._next:
                csn, source, pdu = waiting.popleft()
                if pdu.destinations:
                    self._receipt.ahead -= self._is_mine(pdu)
                    self._next = max(self._next, csn + 1)
                super()._receive_data(effects, source, pdu, now)
                self._record_processed(effects, source, pdu)
            elif self._next < self._top and self._next in self._names:
                epoch, header = self._names[self._next]
                self._blank.pop(self._next, None)
                self._next += 1
                if header is not None and epoch == self.epoch:
                    self._process_header(effects, self._next - 1, header, now)
            elif not self._pass_over():
                break
        if sum(map(len, self._receipt.holes)) > empty:
            self._nak_at = now

    def _pass_over(self) -> bool:
        """Skip a gap if later PDUs from all members show that it has no message for this one."""
        evidence: dict[int, int] = {}
        for _, source, pdu in self._waiting:
            if type(pdu) is not Data:
                continue
            evidence.setdefault(source, number_at(pdu.pseq, self.me))
            if source == self.me and self._unplaced(pdu.tseq):
                return False  # The gap may contain an own message, whose CSN we must learn.
        preq = self._receipt.preq
        if not self._waiting or any(evidence.get(k) != preq[k] for k in self._streams.ids):
            return False
        for number in range(self._next, self._waiting[0][0]):
            self._blank.pop(number, None)
        self._next = self._waiting[0][0]
        return True

    def _process_header(self, effects: Effects, number: int, header: Header, now: Instant) -> None:
        """Process a missed message by its header, and fill its slot if a copy is available."""
        source = header.source
        copy: Data | Rtx | None = self._copies.pop(number, None)
        if copy is not None:
            self._receipt.ahead -= 1
        elif source == self.me:
            copy = self._sent.get(header.tseq)
        if header.tseq >= self._streams.stable[source]:
            self._streams.header[source][header.tseq] = header.destinations
        self._receipt.accept_name(header)
        self._suspected &= ~(1 << source)
        if header.destinations >> self.me & 1:
            if copy is not None:
                self._receipt.fill(source, copy)
            self._ack_due(now)
        if source == self.me:
            self._record_own_csn(header.tseq)
        self._progress(effects, 1 << source, now)

    def _record_processed(self, effects: Effects, source: ProcessId, pdu: Data) -> None:
        """Update what is known of a sender's progress, after its PDU is processed in order."""
        numbered = self._numbered[source]
        if type(pdu) is Data and (not numbered or numbered[-1][1] < self._next):
            numbered.append((pdu.tseq, self._next))
        settled = self._settled[source]
        for numbered, level in zip(self._numbered, pdu.ack, strict=False):
            # Acknowledging a PDU implies that all CSNs before it are settled at that member.
            at = bisect_left(numbered, (level, 0))
            if at:
                settled = max(settled, numbered[at - 1][1])
        if settled > self._settled[source]:
            self._settled[source] = settled
            low = min([self._next, *(self._settled[k] for k in self._streams.ids)])
            if low > self._floor:
                self._forget_below(low)
        if source == self.me:
            if pdu.destinations:
                self._record_own_csn(pdu.tseq)
            else:
                self._resend_unnumbered(effects, pdu.tseq)

    def _record_own_csn(self, tseq: int) -> None:
        """Record that an own message has a CSN, which also orders all earlier own messages."""
        self._placed_below = max(self._placed_below, tseq + 1)
        self._put = {t: put for t, put in self._put.items() if t > tseq}

    def _unplaced(self, end: int) -> list[int]:
        """Return the TSEQs below `end` of unacknowledged own messages that have no CSN."""
        return [tseq for tseq in self._sent if self._placed_below <= tseq < end]

    def _resend_unnumbered(self, effects: Effects, null: int) -> None:
        """Resend own messages that precede this NULL but have no CSN: no member received them."""
        for tseq in self._unplaced(null):
            if self._put.get(tseq, tseq) < null:
                self._put[tseq] = self._tseq
                again = msgspec.structs.astuple(self._sent[tseq])
                effects.append(Broadcast(PutAgain(*again)))

    def _repeat_null(self, effects: Effects, now: Instant) -> None:
        """Mark a repeated NULL as `PutAgain`, because its CSN is not its original position."""
        repeated: Effects = []
        super()._repeat_null(repeated, now)
        for effect in repeated:
            assert isinstance(effect, Broadcast)
            effects.append(Broadcast(PutAgain(*msgspec.structs.astuple(effect.pdu))))

    # ------------------------------------------------------------------ what recovery changes

    def _is_unsettled(self) -> bool:
        return self._next < self._top or super()._is_unsettled()

    def _rearm(self, now: Instant) -> None:
        super()._rearm(now)
        if self._is_recovering() or self._next == self._top:
            self._blank_at = NEVER
        elif self._blank_at == NEVER:
            self._blank_at = Instant(now + self._request_retry_ns)

    def _lost(self, effects: Effects, now: Instant) -> None:
        """Do nothing: missing messages are requested by CSN."""

    def _enter(
        self, effects: Effects, epoch: Epoch, members: int, joined: frozenset[int], now: Instant
    ) -> None:
        """Start a recovery, and pass the PDUs that wait for an earlier CSN to plain ST."""
        receipt = self._receipt
        receipt.is_stopped = True
        receipt.ahead = 0
        self._copies.clear()
        self._responses_due.clear()
        self._retransmissions_due.clear()
        self._skipped_csns.clear()
        self._request_due = self._nak_due = False
        waiting, self._waiting = self._waiting, deque()
        for entry in waiting:
            _, source, pdu = entry
            if pdu.epoch == self.epoch:
                super()._receive_data(effects, source, pdu, now)
            else:
                self._waiting.append(entry)
        super()._enter(effects, epoch, members, joined, now)
        self._base = self._top

    def _final(self, collection: Collection) -> RstAck:
        """Also record that the new epoch's CSNs are higher than all seen so far."""
        self._base = self._top
        return super()._final(collection)

    def _install_view(self, effects: Effects, record: Record) -> None:
        super()._install_view(effects, record)
        more = len(self._pseq) - len(self._settled)
        self._settled += [0] * more
        self._numbered += [[] for _ in range(more)]

    def _replay_future(self, effects: Effects, now: Instant) -> None:
        super()._replay_future(effects, now)
        due = [entry for entry in self._waiting if entry[2].epoch == self.epoch]
        if self._is_recovering():  # This epoch was adopted from others during the next recovery.
            self._waiting = deque(entry for entry in self._waiting if entry[2].epoch > self.epoch)
            for _, source, pdu in due:
                super()._receive_data(effects, source, pdu, now)
            return
        self._receipt.is_stopped = False
        self._waiting = deque(due)
        self._receipt.ahead = sum(self._is_mine(pdu) for _, _, pdu in due)
        self._next = self._floor = self._base
        self._names = {n: name for n, name in self._names.items() if n >= self._base}
        self._settled = [self._base] * len(self._settled)
        self._blank.clear()
        self._answered.clear()
        self._put.clear()
        self._placed_below = self._tseq
        for numbered in self._numbered:
            numbered.clear()
        self._advance(effects, now)
