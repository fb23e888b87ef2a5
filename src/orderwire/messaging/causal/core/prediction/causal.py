"""The predictor of Δ-causal order. `bounded_jang_codec` defines the tags."""

from typing import Any

from orderwire.base import ProcessId, RemoteProtocolError
from orderwire.messaging.causal.core.bounded_jang import BoundedJang
from orderwire.messaging.causal.core.bounded_jang_codec import _MARKS_LIST, _MARKS_MASK, Listed
from orderwire.messaging.causal.core.causal_node import Wait
from orderwire.messaging.causal.core.jang_delta_codec import Entry
from orderwire.messaging.causal.core.prediction.base import Addressees, Predictor
from orderwire.messaging.causal.core.prediction.entries import Cause, EntryTable
from orderwire.messaging.causal.core.settings import OrderingSettings
from orderwire.messaging.causal.core.wire import decode_set

_ENTRY_BYTES_MAX = 16
"""A sender, an age, one destination and a mark."""


class CausalPredictor(Predictor):
    """Expects a message whose causes have all been delivered, while no other message waits.

    It encodes, parses and merges every tag that has no floors.
    """

    def __init__(self, core: BoundedJang, me: ProcessId, settings: OrderingSettings) -> None:
        Predictor.__init__(self, me, settings)
        self._core: Any = core
        self._known, self._held, self._blocked = core._known, core._held, core._blocked
        self._entries, self._floors = core._known._entries, core._known.floors
        self._table = EntryTable(self._entries, me)
        self._dead_after = min(core._dead_after, 1 << 62)
        self._me_bit = 1 << me

    # Sending.

    def plain_bytes(self, to: Addressees, now: int) -> int:
        """Add the tag. A set of destinations that is new to it needs the general encoder."""
        if self._floors:
            return 0
        size = Predictor.plain_bytes(self, to, now)
        if self._sole_stamp(to) >= 0:
            return size + _ENTRY_BYTES_MAX
        for group in self._entries.values():
            for _, destinations in group:
                size += _ENTRY_BYTES_MAX if destinations else 0
                others: Any = destinations & ~to.remote
                if others:
                    known = self.known_addressees(others)
                    if known is None:
                        return 0
                    size += len(known.encoded)
        return size

    def _sole_stamp(self, to: Addressees) -> int:
        """Return the previous message's timestamp if that is the only cause, and otherwise -1."""
        sole = self._known.sole
        return sole[0] if sole is not None and sole[1] == to.remote else -1

    def send(self, to: Addressees, now: int) -> list[bytes]:
        """Return the header and the tag for each peer."""
        core = self._core
        before, highest = core._now, core._highest
        now = max(now, before)
        self.number, self.stamp = core._number, max(now // self.tick_ns, highest + 1)
        core._now, core._highest, core._number = now, self.stamp, self.number + 1
        if self._floors:
            sends: list[Any] = []
            core._send_copies(sends, self.number, self.stamp, to.destinations, to.remote, b"")
            return [each.pdu.control for each in sends]
        dead = (now + self.tick_ns - 1) // self.tick_ns - self._dead_after
        listed: list[Listed] = []
        previous = self._sole_stamp(to)
        if previous >= max(0, dead):
            causes: list[Cause] = [(self._me, previous, to.remote, 0)]
        else:
            causes = self._table.extract(to.remote, dead, listed)
            self._known._own_is_empty = False
        entry = self.stamp, to.remote
        self._write_header(to)
        self._write_listed(listed)
        if not listed and _are_shared(causes, to.remote):
            self._known.sole, self._entries[self._me] = entry, (entry,)
            self._control.varint(len(causes) << 1)
            self._write_causes(causes)
            return [self._control.take()] * len(to.peers)
        self._known.sole, self._entries[self._me] = None, (entry, *self._entries.get(self._me, ()))
        front = self._control.take()
        controls: list[bytes] = []
        for peer in to.peers:
            self._write_waits(peer, causes, listed)
            control = front + self._control.take()
            # One object for equal copies, which then share a PDU.
            controls.append(controls[-1] if controls and controls[-1] == control else control)
        return controls

    def _write_listed(self, listed: list[Listed]) -> None:
        self._control.varint(len(listed) << 1)
        newer = self.stamp
        destinations: Any
        for stamp, sender, destinations in listed:
            named = self.addressees(destinations)
            is_single = len(named.peers) == 1  # an entry never names this member
            self._control.varint(sender << 1 | is_single)
            self._control.varint(newer - stamp)
            if is_single:
                self._control.varint(named.peers[0])
            else:
                self._control.raw(named.encoded)
            newer = stamp

    def _write_waits(self, peer: ProcessId, causes: list[Cause], listed: list[Listed]) -> None:
        """Write one destination's causes: as marks if they are listed, and otherwise in full."""
        marks, unlisted = [], []
        last_sender = None
        for cause in causes:
            sender, stamp, waiting, others = cause
            waits = waiting >> peer & 1
            if others:
                if waits:
                    marks.append(listed.index((stamp, sender, others)))
                continue
            # A sender waits for none of its own messages, but learns that they are covered.
            if waits or (sender == peer and sender != last_sender):
                unlisted.append(cause)
            last_sender = sender
        self._control.varint(len(unlisted) << 1 | (len(marks) > 0))
        if marks:
            self._write_marks(marks, (len(listed) + 7) >> 3)
        self._write_causes(unlisted)

    def _write_marks(self, marks: list[int], mask_bytes: int) -> None:
        list_bytes = _varint_bytes(len(marks))
        for index in marks:
            list_bytes += _varint_bytes(index)
        if list_bytes < mask_bytes:
            self._control.varint(_MARKS_LIST)
            self._control.varint(len(marks))
            for index in sorted(marks):
                self._control.varint(index)
            return
        self._control.varint(_MARKS_MASK)
        mask = [0] * mask_bytes
        for index in marks:
            mask[index >> 3] |= 1 << (index & 7)
        for byte in mask:
            self._control.fixed(byte, 1)

    def _write_causes(self, causes: list[Cause]) -> None:
        for sender, stamp, _, _ in causes:
            self._control.varint(sender)
            self._control.varint(self.stamp - stamp)

    # Receiving.

    def _accept(self, source: ProcessId, now: int) -> bool:
        core = self._core
        delivered = core._delivered
        if self._held or self.stamp <= delivered[source]:
            return False
        listed = self._read_listed()
        count = self._read_varint()
        if count & 1 and not self._are_settled(self._read_marks(listed), delivered, now):
            return False
        unlisted = self._read_causes(count >> 1)
        if not self._are_settled(unlisted, delivered, now):
            return False
        self._merge(source, listed, unlisted)
        highest = core._highest
        delivered[source] = self.stamp
        core._now, core._highest = now, max(highest, self.stamp)
        blocked = self._blocked[source]
        if blocked:
            blocked.clear()  # nothing waits, so these were released by their deadlines
        return True

    def _read_listed(self) -> list[Listed]:
        count = self._read_varint()
        if count & 1 or count >> 1 > self._members * self._members:
            raise RemoteProtocolError("a loss notice, or too many entries")
        listed = []
        stamp, last_sender = self.stamp, 0
        for _ in range(count >> 1):
            head = self._read_varint()
            age = self._read_varint()
            sender = head >> 1
            if sender >= self._members or age > stamp or not (age or sender < last_sender):
                raise RemoteProtocolError("unexpected entry")
            stamp, last_sender = stamp - age, sender
            listed.append((stamp, sender, self._read_member() if head & 1 else self._read_set()))
        return listed

    def _read_member(self) -> int:
        """Return a set of one."""
        member = self._read_varint()
        if member >= self._members:
            raise RemoteProtocolError("unexpected destination")
        return 1 << member

    def _read_set(self) -> int:
        start = self.control_bytes
        head = self._read_varint()
        if not head & 1 and not head >> 1 >> self._members:
            return head >> 1
        members, self.control_bytes = decode_set(self._front, start, self._members)
        return members

    def _read_byte(self) -> int:
        if self.control_bytes >= len(self._front):
            raise RemoteProtocolError("truncated tag")
        self.control_bytes += 1
        return self._front[self.control_bytes - 1]

    def _read_marks(self, listed: list[Listed]) -> list[Wait]:
        """Return the listed messages that this member must wait for."""
        form = self._read_byte()
        marks = []
        if form == _MARKS_MASK:
            for first in range(0, len(listed), 8):
                byte = self._read_byte()
                for bit in range(8):
                    if byte >> bit & 1:
                        marks.append(first + bit)
        elif form == _MARKS_LIST:
            for _ in range(self._read_varint()):
                marks.append(self._read_varint())
        else:
            raise RemoteProtocolError("a tag with floors")
        waits = []
        for index in marks:
            if index >= len(listed) or len(marks) > len(listed):
                raise RemoteProtocolError("unexpected marks")
            stamp, sender, _ = listed[index]
            waits.append((sender, stamp))
        return waits

    def _read_causes(self, count: int) -> list[Wait]:
        causes = []
        for _ in range(count):
            sender = self._read_varint()
            age = self._read_varint()
            if sender >= self._members or not 0 < age <= self.stamp:
                raise RemoteProtocolError("unexpected cause")
            causes.append((sender, self.stamp - age))
        if count > 1 and len(dict(causes)) < count:
            raise RemoteProtocolError("repeated sender")
        return causes

    def _are_settled(self, causes: list[Wait], delivered: list[int], now: int) -> bool:
        for sender, stamp in causes:
            if stamp > delivered[sender] and not self._has_expired(stamp, now):
                return False
        return True

    def _merge(self, source: ProcessId, listed: list[Listed], unlisted: list[Wait]) -> None:
        """Do the work of `BoundedUndelivered.merge_tag`, or raise before any change."""
        others = self.destinations ^ self._me_bit
        entry = self.stamp, others and others & ~(1 << source)
        mine = self._entries.get(source)
        continues = not listed and len(unlisted) == 1 and unlisted[0][0] == source
        if continues and mine is not None and mine[0][0] < self.stamp:
            self._entries[source] = (entry,)
        else:
            theirs: dict[int, list[Entry]] = {source: [entry]}
            for stamp, sender, destinations in listed:
                theirs.setdefault(sender, []).append((stamp, destinations))
            for sender, stamp in unlisted:
                _insert_covered(theirs.setdefault(sender, []), stamp)
            for sender, group in theirs.items():
                self._table.merge(sender, group)
        known = self._known
        known.sole = None
        if known._own_is_empty:
            known._own_is_empty = False
            self._table.drop_own_empty()


def _are_shared(causes: list[Cause], remote: int) -> bool:
    """Whether there is one cause per sender, and every destination but that sender waits for it."""
    last_sender = None
    for sender, _, waiting, _ in causes:
        if sender == last_sender or (waiting != remote and remote & ~(waiting | 1 << sender)):
            return False
        last_sender = sender
    return True


def _insert_covered(group: list[Entry], stamp: int) -> None:
    at = 0
    while at < len(group) and group[at][0] > stamp:
        at += 1
    if at < len(group) and group[at][0] == stamp:
        raise RemoteProtocolError("a cause is both listed and covered")
    group.insert(at, (stamp, 0))


def _varint_bytes(value: int) -> int:
    return 1 if value < 0x80 else 1 + _varint_bytes(value >> 7)
