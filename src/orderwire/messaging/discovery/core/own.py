"""The local participant's entry: its MAP, delta history and counters."""

from collections import deque

from orderwire.base import LocalProtocolError
from orderwire.messaging.discovery.core.commands import MapForm
from orderwire.messaging.discovery.core.effects import Address
from orderwire.messaging.discovery.core.messages import Carried, MapRecord, Row, Status
from orderwire.messaging.discovery.core.roster import Roster
from orderwire.messaging.discovery.core.settings import DELTAS_MAX, MAP_BYTES_MAX


class Own:
    """The local entry. Only its owner advances the version and the heartbeat counter."""

    def __init__(self, address: Address, roster: Roster, form: MapForm) -> None:
        self.address = address
        self.form = form
        self._roster = roster
        self.map = MapRecord(0, b"")
        """The current MAP; version 0 before `Start`. At most one version ahead of `told`."""
        self.told = self.map
        """The last announced MAP. It is the same object as `map` unless an update is pending."""
        self.history: deque[bytes] = deque(maxlen=DELTAS_MAX)
        """Recent deltas for serving pulls, one per version; the last produces `told`."""
        self.left = False
        """LEAVE was sent. Later headers must report LEFT, which is final. [FDP/1 R11.4 R17]"""
        self._hb = 0
        self._seq = 0

    def announce_snapshot(self) -> None:
        """Mark the current MAP as announced in full. Older deltas no longer lead to it."""
        if self.map is not self.told:
            self.told = self.map
            self.history.clear()

    def announce_delta(self) -> tuple[int, bytes] | None:
        """Mark the current MAP as announced; return the previous version and the delta from it.

        Return None if the delta is too large to send; peers then pull the MAP. [FDP/1 R12]
        """
        base = self.told
        try:
            delta = self.form.difference(base.full, self.map.full)
        except LocalProtocolError:
            delta = None
        self.told = self.map
        if delta is None or len(delta) > MAP_BYTES_MAX:
            self.history.clear()
            return None
        self.history.append(delta)
        while sum(map(len, self.history)) > MAP_BYTES_MAX:
            self.history.popleft()
        return base.ver, delta

    def folded(self, record: MapRecord) -> MapRecord:
        """Compact a record if it has too many deltas, or they are larger than its snapshot."""
        if not record.deltas:
            return record
        changes = sum(map(len, record.deltas))
        if len(record.deltas) <= DELTAS_MAX and changes <= len(record.full):
            return record
        return self.form.shortened(record)

    def beat(self) -> None:
        """Increment the heartbeat counter."""
        self._hb += 1

    def next_seq(self) -> int:
        """Allocate a broadcast sequence number."""
        self._seq += 1
        return self._seq

    def row(self) -> Row:
        """Return the local header."""
        roster = self._roster
        assert roster.me is not None, "a participant without an id has no header"
        status = Status.LEFT if self.left else Status.LIVE
        has_map = not self.left
        return Row(roster.me, roster.inc, self.told.ver, self._hb, 0, self.address, status, has_map)

    def next_row(self) -> Row:
        """Increment the heartbeat counter and return the local header."""
        self.beat()
        return self.row()

    def carried(self) -> Carried:
        """Return the announced MAP with its header. After LEAVE, the MAP is empty."""
        return Carried(self.row(), MapRecord(0, b"") if self.left else self.told)
