"""The predictors of the three common orders. Each works directly on the state of its core."""

from typing import Any

from orderwire.kernel import ProcessId
from orderwire.ordering.bounded_jang import BoundedJang
from orderwire.ordering.bounded_jang_codec import NO_FLOOR, BoundedJangCodec
from orderwire.ordering.causal_node import Wait
from orderwire.ordering.fifo import Fifo, incarnation_of
from orderwire.ordering.prediction.base import Addressees, Predictor
from orderwire.ordering.settings import OrderingSettings
from orderwire.ordering.stamps import StampClock
from orderwire.ordering.unordered import Unordered

_CAUSE_BYTES_MAX = 12


def predictor_for(core: object, me: ProcessId, settings: OrderingSettings) -> Predictor | None:
    """Return the predictor of a core, if there is one for its algorithm and settings."""
    if settings.quiet_until_ns:
        return None
    if type(core) is Unordered:
        return UnorderedPredictor(core, me, settings)
    if type(core) is Fifo:
        return FifoPredictor(core, me, settings)
    if type(core) is BoundedJang and settings.tag_bytes_max is None and settings.floor_cap is None:
        return CausalPredictor(core, me, settings)
    return None


class ClockedPredictor(Predictor):
    """For a core that keeps its time in a `StampClock`."""

    def __init__(self, clock: StampClock, me: ProcessId, settings: OrderingSettings) -> None:
        Predictor.__init__(self, me, settings)
        self._clock: Any = clock

    def _stamp_send(self, now: int) -> None:
        clock = self._clock
        before, highest = clock.now, clock._highest
        now = max(now, before)
        self.number, self.stamp = clock.next_number, max(now // self.tick_ns, highest + 1)
        clock.now, clock._highest, clock.next_number = now, self.stamp, self.number + 1

    def _stamp_delivery(self, now: int) -> None:
        clock = self._clock
        highest = clock._highest
        clock.now, clock._highest = now, max(highest, self.stamp)


class UnorderedPredictor(ClockedPredictor):
    """Expects any message that is not a duplicate."""

    def __init__(self, core: Unordered, me: ProcessId, settings: OrderingSettings) -> None:
        ClockedPredictor.__init__(self, core._clock, me, settings)
        self._is_duplicate = core._is_duplicate

    def send(self, to: Addressees, now: int) -> list[bytes]:
        """Return the header for each peer."""
        self._stamp_send(now)
        self._write_header(to)
        return [self._control.take()] * len(to.peers)

    def _accept(self, source: ProcessId, now: int) -> bool:
        if self._is_duplicate(source, self.stamp):
            return False
        self._stamp_delivery(now)
        return True


class FifoPredictor(ClockedPredictor):
    """Expects the next sequence number of a source that has no gap."""

    def __init__(self, core: Fifo, me: ProcessId, settings: OrderingSettings) -> None:
        ClockedPredictor.__init__(self, core._clock, me, settings)
        self._core = core

    def plain_bytes(self, to: Addressees, now: int) -> int:
        """The first message is not plain, because it determines the incarnation."""
        return 0 if self._core._incarnation < 0 else Predictor.plain_bytes(self, to, now)

    def send(self, to: Addressees, now: int) -> list[bytes]:
        """Give each peer its next sequence number."""
        core = self._core
        self._stamp_send(now)
        if core._incarnation < 0:
            core._incarnation = incarnation_of(self.stamp)
        sent, previous = core._sent, core._previous
        controls = []
        for peer in to.peers:
            before = previous[peer]
            self._write_header(to)
            self._control.varint(sent[peer])
            self._control.varint(0 if before is None else self.stamp - before)
            self._control.varint(core._incarnation)
            controls.append(self._control.take())
            sent[peer] += 1
            previous[peer] = self.stamp
        return controls

    def _accept(self, source: ProcessId, now: int) -> bool:
        sequence = self._read_varint()
        age = self._read_varint()
        incarnation = self._read_varint()
        incoming = self._core._incoming[source]
        if not (sequence and 0 < age <= self.stamp) or incoming.waiting or incoming.lost:
            return False
        if sequence != incoming.next or incarnation != incoming.incarnation:
            return False
        incoming.next = sequence + 1
        incoming.newest_stamp = max(incoming.newest_stamp, self.stamp)
        self._stamp_delivery(now)
        return True


class CausalPredictor(Predictor):
    """Expects a message whose causes have all been delivered, while no other message waits.

    It encodes and parses *plain* tags, which only name causes that every destination waits for:
    the sender's previous message, and messages that it has read since. The core makes and merges
    the other tags.
    """

    def __init__(self, core: BoundedJang, me: ProcessId, settings: OrderingSettings) -> None:
        Predictor.__init__(self, me, settings)
        self._core: Any = core
        self._known, self._held, self._blocked = core._known, core._held, core._blocked
        self._entries, self._floors = core._known._entries, core._known.floors
        self._dead_after = min(core._dead_after, 1 << 62)
        self._decode = BoundedJangCodec(me, settings).decode
        self._me_bit = 1 << me

    def plain_bytes(self, to: Addressees, now: int) -> int:
        """Add the causes of a plain tag."""
        before = self._core._now
        causes = self._plain_causes(to.remote, max(now, before))
        if causes is None:
            return 0
        return Predictor.plain_bytes(self, to, now) + _CAUSE_BYTES_MAX * len(causes)

    def send(self, to: Addressees, now: int) -> list[bytes]:
        """Return the header and the tag for each peer."""
        core = self._core
        before, highest = core._now, core._highest
        now = max(now, before)
        self.number, self.stamp = core._number, max(now // self.tick_ns, highest + 1)
        core._now, core._highest, core._number = now, self.stamp, self.number + 1
        causes = self._plain_causes(to.remote, now)
        if causes is None:
            sends: list[Any] = []
            core._send_copies(sends, self.number, self.stamp, to.destinations, to.remote, b"")
            return [each.pdu.control for each in sends]
        self._write_header(to)
        self._control.varint(0)
        self._control.varint(len(causes) << 1)
        for sender, stamp in causes:
            self._control.varint(sender)
            self._control.varint(self.stamp - stamp)
            if sender != self._me:
                self._entries[sender] = ((stamp, 0),)  # this message covers it
        if self._known.sole is None:
            self._entries.pop(self._me, None)  # as in the core, the new entry comes last
        self._known.sole = sole = self.stamp, to.remote
        self._entries[self._me] = (sole,)
        return [self._control.take()] * len(to.peers)

    def _plain_causes(self, remote: int, now: int) -> list[Wait] | None:
        """Return the causes of the next message, if its tag is plain."""
        dead = (now + self.tick_ns - 1) // self.tick_ns - self._dead_after
        sole = self._known.sole
        if sole is not None and sole[1] == remote and sole[0] >= dead:
            return [(self._me, sole[0])]
        if self._floors or self._known._own_is_empty:
            return None
        causes = []
        for sender, group in self._entries.items():
            stamp, undelivered = group[0]
            if len(group) > 1 or stamp < dead:
                return None
            if undelivered:
                if undelivered != remote and undelivered != remote & ~(1 << sender):
                    return None
                causes.append((sender, stamp))
        return causes

    def _accept(self, source: ProcessId, now: int) -> bool:
        core = self._core
        delivered = core._delivered
        if self._held or self.stamp <= delivered[source]:
            return False
        causes = self._read_plain_causes()
        if causes is not None:
            if not self._are_settled(causes, delivered, now):
                return False
            self._merge_plain(source, causes)
        else:
            pdu = self._decode(self._front)
            if pdu.is_notice or pdu.floor != NO_FLOOR:
                return False
            if not self._are_settled(list(core._waits(pdu)), delivered, now):
                return False
            self.control_bytes = len(pdu.control)
            self._known.merge_tag(source, pdu)
        highest = core._highest
        delivered[source] = self.stamp
        core._now, core._highest = now, max(highest, self.stamp)
        blocked = self._blocked[source]
        if blocked:
            blocked.clear()  # nothing waits, so these were released by their deadlines
        return True

    def _read_plain_causes(self) -> list[Wait] | None:
        if self._read_varint():
            return None
        count = self._read_varint()
        if count & 1:
            return None
        causes = []
        for _ in range(count >> 1):
            sender = self._read_varint()
            age = self._read_varint()
            if sender >= self._members or not 0 < age <= self.stamp:
                return None
            causes.append((sender, self.stamp - age))
        repeats = len(causes) > 1 and len(dict(causes)) < len(causes)
        return None if repeats else causes

    def _are_settled(self, causes: list[Wait], delivered: list[int], now: int) -> bool:
        for sender, stamp in causes:
            if stamp > delivered[sender] and not self._has_expired(stamp, now):
                return False
        return True

    def _merge_plain(self, source: ProcessId, causes: list[Wait]) -> None:
        known = self._known
        known.sole = None
        mine = self._entries.get(source)
        continues = len(causes) == 1 and causes[0][0] == source and not known._own_is_empty
        if continues and mine is not None and mine[0][0] < self.stamp:
            others = self.destinations ^ self._me_bit
            self._entries[source] = ((self.stamp, others and others & ~(1 << source)),)
        else:
            covered = {sender: ((stamp, 0),) for sender, stamp in causes}
            known.merge(source, self.stamp, self.destinations, covered)
