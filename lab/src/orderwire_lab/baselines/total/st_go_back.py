"""ST with go-back-n recovery: every source resends its messages after the failure line.

This is the paper's baseline for selective retransmission. Members agree on the line as in ST, and
drop all messages after it. Each source resends them in the new epoch, from TSEQ = V on. They take
the new channel order, so nothing is sorted. NULLs are not resent, so the TSEQs after the line are
reassigned.
"""

import msgspec

from orderwire.base import Effects, Instant, ProcessId
from orderwire.messaging.causal.core.pdu import Multicast
from orderwire.messaging.total.core.pdu import Data, Record, RstAck, number_at
from orderwire.messaging.total.core.receipt import Place, Receipt
from orderwire.messaging.total.core.recovery import Collection
from orderwire.messaging.total.core.settings import TotalSettings
from orderwire.messaging.total.core.tachikawa_st import TachikawaST


class _Rewinding(Receipt):
    """Receive state that drops the messages after the failure line."""

    def cut(self, record: Record) -> list[Place]:
        lines = dict(record.departed) | dict(record.lines)
        before = [
            place
            for queue in (self.pre_acknowledged, self.accepted)
            for place in queue
            if place.message is not None
            and place.message.tseq < lines.get(ProcessId(place.source), 0)
        ]
        self.pre_acknowledged.clear()
        self.accepted.clear()
        self.holes = [{} for _ in self.treq]
        self.held = [{} for _ in self.treq]
        for source, sent, pseq in record.sent:
            self.treq[source] = self.hack[source] = sent
            self.preq[source] = number_at(pseq, self._me)
        return before


class StGoBack(TachikawaST):
    """One member."""

    NAME = "st-go-back"
    RECEIPT = _Rewinding

    def __init__(self, me: ProcessId, settings: TotalSettings, *, joining: bool = False) -> None:
        super().__init__(me, settings, joining=joining)
        self._acked_by_all: dict[int, Data] = {}
        """Messages that left SL but may still fall after a line, if an earlier one is missing."""

    def _count_ack(self, tseq: int) -> bool:
        data = self._sent[tseq]
        if not super()._count_ack(tseq):
            return False
        stable = self._streams.stable[self.me]
        if any(old < stable for old in self._acked_by_all):
            self._acked_by_all = {t: d for t, d in self._acked_by_all.items() if t >= stable}
        self._acked_by_all[tseq] = data
        return True

    def _final(self, collection: Collection) -> RstAck:
        """Report N and D as they were at the failure line, where sending will resume."""
        final = super()._final(collection)
        first = self._sent.get(final.line)
        pseq = tuple(self._pseq) if first is None else first.pseq
        pseq += tuple(self._pseq[len(pseq) :])
        known = msgspec.structs.replace(final.known, tseq=final.line, pseq=pseq)
        return msgspec.structs.replace(final, known=known)

    def _agreed(self, collection: Collection) -> Record:
        """Use each source's own line, so even messages that no member lacks may be resent."""
        record = collection.record()
        lines = tuple((source, sent) for source, sent, _ in record.sent)
        return msgspec.structs.replace(record, lines=lines)

    def _to_repeat(self, collection: Collection) -> list[Data]:
        return []

    def _apply_ack_vectors(self, collection: Collection) -> None:
        """Ignore the acknowledgements, which are void for messages that will be resent."""

    def _install(self, effects: Effects, record: Record, now: Instant) -> None:
        self._rewind(record)
        super()._install(effects, record, now)
        for source, sent, _ in record.sent:
            self._streams.rewind(source, sent)

    def _rewind(self, record: Record) -> None:
        """Move own messages after the failure line to the front of the send queue."""
        for source, sent, pseq in record.sent:
            if source != self.me:
                continue
            gone = self._sent | self._acked_by_all
            self._acked_by_all.clear()
            for tseq in sorted((tseq for tseq in gone if tseq >= sent), reverse=True):
                data = gone[tseq]
                self._sent.pop(tseq, None)
                self._awaited.pop(tseq, None)
                command = Multicast(data.payload, data.destinations)
                self._pending.appendleft((command, data.number, data.stamp))
            for queue in self._to:
                while queue and queue[-1] >= sent:
                    queue.pop()
            self._tseq = sent
            self._pseq[: len(pseq)] = pseq
