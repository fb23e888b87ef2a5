"""Sender order: messages of one sender are delivered in the order they were sent.

Each per-destination copy carries a sequence number for its sender and destination, and the previous
copy's timestamp. An out-of-order copy waits until one of these holds:

- The previous copy is delivered.
- The link reports the missing copies as `Lost`.
- With a lifetime Δ, the previous copy has expired by the local clock. A sender's timestamps
  increase, so all missing copies have expired, and the waiting copy still meets its own deadline.
- Without a lifetime, the first copy after the gap has waited for `gap_patience_ns`.

So no message waits indefinitely, whatever the network and the link do. A skipped copy that arrives
afterwards is discarded as late.

A restarted sender counts from 0 again. Every copy identifies its sender's incarnation, and the
incarnation with the larger timestamps is the later one. Copies to a `Restarted` receiver also count
from 0 again, because no earlier message is for it.

Cost: control information O(1).
"""

import heapq
from collections import deque

from orderwire.base import (
    Destinations,
    Effects,
    Indicate,
    Instant,
    LocalProtocolError,
    ProcessId,
    RemoteProtocolError,
    Send,
    members_of,
    probe,
    read_varint,
)
from orderwire.base.wire import encode_varint
from orderwire.messaging.causal.core.pdu import (
    Burst,
    CausalPdu,
    ClockStepped,
    Delivered,
    DiscardReason,
    Lost,
    Multicast,
    OrderingCommand,
    Restarted,
    Sent,
)
from orderwire.messaging.causal.core.settings import OrderingSettings
from orderwire.messaging.causal.core.stamps import StampClock
from orderwire.messaging.causal.core.wire import HeadedCodec, decode_head, encode_head, payload_of

GAPS_REMEMBERED = 1_024
"""Per sender: ranges of copies that were skipped, and ranges that the link has reported lost."""


INCARNATIONS = 1 << 21
"""The number of distinct incarnation tags, which fit a three-byte varint."""


def incarnation_of(first_stamp: int) -> int:
    """Return the tag of the incarnation of a sender whose first message has this timestamp."""
    return (first_stamp * 0x9E3779B97F4A7C15 >> 32) % INCARNATIONS


class FifoPdu(CausalPdu, frozen=True, gc=False):
    """One copy of a message."""

    sequence: int
    """How many copies its sender had sent to this destination before."""
    previous: int | None
    """Timestamp of the copy before it, in ticks; None for the first."""
    incarnation: int
    """Tag of its sender's incarnation."""


class FifoCodec(HeadedCodec[FifoPdu]):
    """Header, sequence number, age of the previous copy (0: none), incarnation, payload."""

    def _parse(self, front: bytes, data: bytes | memoryview) -> FifoPdu:
        stamp, number, destinations, at = decode_head(front, self._members)
        sequence, at = read_varint(front, at)
        age, at = read_varint(front, at)
        incarnation, at = read_varint(front, at)
        if incarnation >= INCARNATIONS:
            raise RemoteProtocolError(f"incarnation {incarnation} is not below {INCARNATIONS}")
        if age > stamp or (age == 0) != (sequence == 0):
            raise RemoteProtocolError(
                f"message {sequence} with timestamp {stamp} has an invalid predecessor age of "
                f"{age} ticks"
            )
        previous = stamp - age if age else None
        payload = payload_of(front, data, at)
        return FifoPdu(
            number, stamp, destinations, front[:at], payload, sequence, previous, incarnation
        )


class _Incoming:
    """The receive state for one sender."""

    def __init__(self) -> None:
        self.incarnation = -1
        """Tag of the sender's incarnation; −1 before its first copy."""
        self.newest_stamp = -1
        """Largest timestamp that has arrived."""
        self.next = 0
        """Sequence number of the next copy to deliver."""
        self.waiting: dict[int, tuple[FifoPdu, Instant]] = {}
        self._order: list[int] = []
        """Heap of the waiting sequence numbers."""
        self.skipped: deque[tuple[int, int]] = deque(maxlen=GAPS_REMEMBERED)
        self.lost: deque[tuple[int, int]] = deque(maxlen=GAPS_REMEMBERED)

    def hold(self, pdu: FifoPdu, arrived: Instant) -> None:
        """Let a copy wait."""
        self.waiting[pdu.sequence] = (pdu, arrived)
        heapq.heappush(self._order, pdu.sequence)

    def first_waiting(self) -> int:
        """Return the smallest waiting sequence number. At least one copy must be waiting."""
        return self._order[0]

    def take_next(self) -> tuple[FifoPdu, Instant] | None:
        """Remove the next copy, if it has arrived."""
        while self._order and self._order[0] <= self.next:
            heapq.heappop(self._order)
        return self.waiting.pop(self.next, None)

    def skip_to(self, sequence: int) -> None:
        """Skip all copies before this sequence number."""
        if sequence > self.next:
            self.skipped.append((self.next, sequence - 1))
            self.next = sequence

    def skip_lost(self) -> bool:
        """Skip the next copies if the link has reported them lost; return whether it has."""
        for first, last in self.lost:
            if first <= self.next <= last:
                self.skip_to(min(self.first_waiting(), last + 1) if self.waiting else last + 1)
                return True
        return False

    def is_skipped(self, sequence: int) -> bool:
        """Whether this copy was skipped."""
        return any(first <= sequence <= last for first, last in self.skipped)


class FifoCore:
    """Deliver the messages of each sender in the order it sent them, skipping what is lost."""

    def __init__(self, me: ProcessId, settings: OrderingSettings) -> None:
        self._me = me
        self._settings = settings
        self._clock = StampClock(me, settings)
        self.upcoming = self._clock.upcoming
        self._incarnation = -1
        """Tag of this member's incarnation; −1 before the first message."""
        self._sent: list[int] = [0] * settings.members
        """Copies sent to each process."""
        self._previous: list[int | None] = [None] * settings.members
        """Timestamp of the last copy sent to each process."""
        self._incoming = [_Incoming() for _ in range(settings.members)]
        self._waiting_senders: dict[ProcessId, None] = {}
        self._waiting_count = 0

    def submit(self, command: OrderingCommand, now: Instant) -> Effects:
        """Send a message, or handle a loss, restart or clock step. Raises LocalProtocolError."""
        match command:
            case Multicast(payload, destinations, lifetime_ns):
                self._settings.require_common_lifetime("fifo", lifetime_ns)
                return self._multicast(payload, destinations, now)
            case Burst(payload, destinations, count, stamp):
                self._clock.skip_to(stamp)
                effects = self._multicast(payload, destinations, now)
                self._clock.next_number += count - 1
                return effects
            case Lost(source, first, last):
                return self._lost(source, first, last, now)
            case Restarted(process):
                return self._restarted(process, now)
            case ClockStepped(by_ns):
                for incoming in self._incoming:
                    for sequence, (pdu, arrived) in incoming.waiting.items():
                        incoming.waiting[sequence] = pdu, Instant(min(now, arrived + by_ns))
                return []
        raise LocalProtocolError(f"fifo does not support command {command!r}")

    def _multicast(self, payload: bytes, destinations: Destinations, now: Instant) -> Effects:
        clock = self._clock
        number, stamp = clock.stamp_send(destinations, now)
        if self._incarnation < 0:
            self._incarnation = incarnation_of(stamp)
        incarnation = encode_varint(self._incarnation)
        head = encode_head(stamp, number, destinations)
        effects: Effects = []
        control_bytes = 0
        for process in members_of(destinations):
            if process == self._me:
                continue
            sequence = self._sent[process]
            previous = self._previous[process]
            age = 0 if previous is None else stamp - previous
            control = head + encode_varint(sequence) + encode_varint(age) + incarnation
            control_bytes += len(control)
            self._sent[process] = sequence + 1
            self._previous[process] = stamp
            pdu = FifoPdu(
                number, stamp, destinations, control, payload, sequence, previous, self._incarnation
            )
            effects.append(Send(process, pdu))
        instant = clock.instant(stamp)
        effects.append(Indicate(Sent(number, instant, destinations, control_bytes)))
        if destinations >> self._me & 1:
            local = Delivered(self._me, number, instant, clock.now, payload, destinations, 0)
            effects.append(Indicate(local))
        return effects

    def receive(self, source: ProcessId, pdu: FifoPdu, now: Instant) -> Effects:
        """Deliver the copy and those that waited for it, or let it wait, or discard it."""
        clock = self._clock
        arrived = clock.advance(now)
        is_peer = 0 <= source < self._settings.members and source != self._me
        if not is_peer or not pdu.destinations >> self._me & 1:
            raise pdu.refusal(source, self._me)
        incoming = self._incoming[source]
        reason = self._refuse(incoming, pdu)
        if reason is not None:
            return [Indicate(pdu.discarded(source, self._settings.tick_ns, arrived, reason))]
        effects: Effects = []
        if pdu.incarnation != incoming.incarnation:
            if incoming.incarnation >= 0:
                probe("fifo: sender restarted")
                self._release(source, incoming, effects, give_up=True)
                incoming = self._incoming[source] = _Incoming()
            incoming.incarnation = pdu.incarnation
        incoming.newest_stamp = max(incoming.newest_stamp, pdu.stamp)
        incoming.hold(pdu, arrived)
        self._waiting_senders[source] = None
        self._waiting_count += 1
        self._release(source, incoming, effects)
        return effects

    def _refuse(self, incoming: _Incoming, pdu: FifoPdu) -> DiscardReason | None:
        """Return the reason to discard this copy, or None."""
        if self._clock.is_late(pdu.stamp):
            return DiscardReason.LATE
        if self._clock.is_future(pdu.stamp):
            return DiscardReason.FUTURE
        if incoming.incarnation not in (-1, pdu.incarnation):
            return DiscardReason.LATE if pdu.stamp <= incoming.newest_stamp else None
        if pdu.sequence in incoming.waiting:
            return DiscardReason.DUPLICATE
        if pdu.sequence < incoming.next:
            skipped = incoming.is_skipped(pdu.sequence)
            return DiscardReason.LATE if skipped else DiscardReason.DUPLICATE
        if (
            pdu.sequence > incoming.next
            and self._waiting_count >= self._settings.waiting_messages_max
        ):
            return DiscardReason.FULL
        return None

    def _lost(self, source: ProcessId, first: int, last: int, now: Instant) -> Effects:
        """Skip copies that the link has reported lost."""
        self._clock.advance(now)
        if not 0 <= source < self._settings.members or not 0 <= first <= last:
            raise LocalProtocolError(
                f"invalid loss report: messages {first} to {last} of process {source}"
            )
        effects: Effects = []
        incoming = self._incoming[source]
        if incoming.incarnation < 0 and self._settings.lifetime_ns is not None:
            return []  # The report may concern an earlier incarnation, so rely on deadlines.
        if last >= incoming.next:
            incoming.lost.append((first, last))
            self._release(source, incoming, effects)
        return effects

    def _restarted(self, process: ProcessId, now: Instant) -> Effects:
        """Restart the sequence to this process. Its own copies identify its new incarnation."""
        self._clock.advance(now)
        if not 0 <= process < self._settings.members or process == self._me:
            raise LocalProtocolError(f"restart reported for process {process}, which is not a peer")
        self._sent[process] = 0
        self._previous[process] = None
        return []

    def _release(
        self, source: ProcessId, incoming: _Incoming, effects: Effects, *, give_up: bool = False
    ) -> None:
        """Deliver a sender's ready copies. With `give_up`, skip all gaps."""
        while True:
            found = incoming.take_next()
            if found is not None:
                pdu, arrived = found
                incoming.next += 1
                self._waiting_count -= 1
                self._clock.delivered(pdu.stamp)
                effects.append(Indicate(pdu.delivered(source, self._settings.tick_ns, arrived)))
            elif incoming.lost and incoming.skip_lost():
                probe("fifo: skipped what the link reported lost")
            elif incoming.waiting and (give_up or self._gap_is_over(incoming)):
                probe("fifo: gave up on a gap")
                incoming.skip_to(incoming.first_waiting())
            else:
                break
        while incoming.lost and incoming.lost[0][1] < incoming.next:
            incoming.lost.popleft()
        if not incoming.waiting:
            self._waiting_senders.pop(source, None)

    def _gap_is_over(self, incoming: _Incoming) -> bool:
        """Whether the first waiting copy need not wait for the missing ones any more."""
        return self._gap_deadline(incoming) <= self._clock.now

    def _gap_deadline(self, incoming: _Incoming) -> Instant:
        """Return the first instant at which the gap before the waiting copies is skipped."""
        pdu, arrived = incoming.waiting[incoming.first_waiting()]
        lifetime_ns = self._settings.lifetime_ns
        if lifetime_ns is None or pdu.previous is None:
            # A waiting copy without a predecessor is a peer's error, and times out too.
            return Instant(arrived + self._settings.gap_patience_ns)
        return Instant(self._clock.instant(pdu.previous) + lifetime_ns + 1)

    def wake(self, now: Instant) -> Effects:
        """Skip the gaps that have timed out, in the order of the senders' ids."""
        self._clock.advance(now)
        effects: Effects = []
        for source in sorted(self._waiting_senders):
            self._release(source, self._incoming[source], effects)
        return effects

    def next_deadline(self) -> Instant | None:
        """Return when the next gap is skipped."""
        if not self._waiting_senders:
            return None
        return min(self._gap_deadline(self._incoming[p]) for p in self._waiting_senders)
