"""Counts the messages that lie after failure lines, by observing the channel. [S003:eq.3]

A recovery's RST_ACKs carry V, N and every member's ACK vector. An observer of the channel can
therefore compute each source's failure line, and the messages after it.
"""

from orderwire.base import ProcessId
from orderwire.messaging.total.core.pdu import Data, Epoch, RstAck, number_at


class BehindLines:
    """Counts the messages after failure lines, from the PDUs on the channel.

    View changes are not counted, since they also put a departed member's messages after the line.
    """

    def __init__(self) -> None:
        self._put: dict[ProcessId, dict[int, tuple[int, int]]] = {}
        """Source → TSEQ → (number of the message, how many destinations it has)."""
        self._acks: dict[Epoch, dict[ProcessId, RstAck]] = {}
        self._behind: dict[tuple[ProcessId, int], int] = {}

    @property
    def receipts(self) -> int:
        """The number of messages that were ever after a line, counted once per destination."""
        return sum(self._behind.values())

    def data(self, source: ProcessId, pdu: Data) -> None:
        """Record a message. NULLs also have sequence numbers, but are not counted."""
        if pdu.destinations:
            told = (pdu.number, pdu.destinations.bit_count())
            self._put.setdefault(source, {})[pdu.tseq] = told

    def ack(self, source: ProcessId, pdu: RstAck, members: int) -> None:
        """Record a RST_ACK, and compute the lines once all `members` have sent one."""
        acks = self._acks.setdefault(pdu.epoch, {})
        if source in acks or not pdu.epoch[1]:
            return
        acks[source] = pdu
        if len(acks) < members:
            return
        for j, ack in acks.items():
            known_by_all = min(number_at(other.known.ack, j) for other in acks.values())
            # Go-back reports its line as N, since it renumbers the messages after the line.
            line = min(ack.known.tseq, max(ack.line, known_by_all))
            put = self._put.get(j, {})
            for tseq in [tseq for tseq in put if tseq >= line]:
                number, destinations = put[tseq]
                self._behind[j, number] = destinations
                if tseq >= ack.known.tseq:
                    del put[tseq]
