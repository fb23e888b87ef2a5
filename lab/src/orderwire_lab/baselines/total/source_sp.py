"""SP: FIFO order per source, and no order between sources.

This is the service level below ST [S003:sec.2], with the same PDUs but no failure line, sorting or
pause. A missing message is requested (NAK) and retransmitted (RTX), and blocks only later messages
of its source.
"""

from collections import deque

from orderwire.base import Effects, Indicate, Instant
from orderwire.messaging.total.core.pdu import Record
from orderwire.messaging.total.core.receipt import GapReceipt, Place
from orderwire.messaging.total.core.tachikawa_st import TachikawaST


class SourceSP(TachikawaST):
    """One member.  [S003:sec.2]"""

    NAME = "source-sp"
    RECEIPT = GapReceipt

    def _install_view(self, effects: Effects, record: Record) -> None:
        super()._install_view(effects, record)
        self._receipt.view = 0  # Messages do not wait for those of another view.

    def _indicate_views(self, effects: Effects, next_view: int | None = None) -> None:
        """Indicate views immediately: per-source orders define no position for them."""
        effects.extend(map(Indicate, self._unindicated_views))
        self._unindicated_views.clear()

    def _pre_acknowledge(self, effects: Effects, now: Instant) -> None:
        if not self._confirmed:
            return
        receipt = self._receipt
        stable = self._streams.stable
        blocked, kept = 0, deque[Place]()
        for place in receipt.accepted:
            message = place.message
            if (
                blocked >> place.source & 1
                or message is None
                or message.tseq >= stable[place.source]
            ):
                blocked |= 1 << place.source
                kept.append(place)
            elif self._two_phases:
                place.awaited = self._witnesses(place, message)
                receipt.pre_acknowledged.append(place)
                self._ack_due(now)
            else:
                self._deliver(effects, message, place.source, now)
        receipt.accepted = kept

    def _acknowledge(self, effects: Effects, now: Instant) -> None:
        blocked, kept = 0, deque[Place]()
        for place in self._receipt.pre_acknowledged:
            if blocked >> place.source & 1 or not self._is_known_by_all(place):
                blocked |= 1 << place.source
                kept.append(place)
            else:
                assert place.message is not None
                self._deliver(effects, place.message, place.source, now)
        self._receipt.pre_acknowledged = kept
