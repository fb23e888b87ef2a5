"""Recovery: collecting the members' states, and computing the common record from them.

[S003:sec.4.1] [S003:sec.4.3] [S003:dec.1]
"""

from collections.abc import Iterable, Mapping

from orderwire.base import ProcessId, members_of
from orderwire.messaging.total.core.pdu import (
    Control,
    Data,
    Epoch,
    Has,
    Header,
    Known,
    Numbers,
    Record,
    RstAck,
    number_at,
)

_NOTHING = Has(0)


def has_of(known: Known, source: int) -> Has:
    """Return what the member that reported `known` has received from a source."""
    return known.has[source] if source < len(known.has) else _NOTHING


class Collection:
    """The RST_PAK and RST_ACK of the epoch that is being started."""

    def __init__(self, me: ProcessId, epoch: Epoch, mask: int, joined: frozenset[int]) -> None:
        self._me = me
        self.epoch = epoch
        self.mask = mask
        self.members = tuple(members_of(mask))
        self.joined = joined
        """The members that are not in the installed view. A joining member cannot identify the
        others that join."""
        self.paks: dict[int, Known] = {}
        self.acks: dict[int, RstAck] = {}
        self.order: list[ProcessId] = []
        """ORDR."""

    @property
    def changes_view(self) -> bool:
        """Whether this epoch begins a view."""
        return self.epoch[1] == 0

    def store(self, source: ProcessId, pdu: Control) -> None:
        """Store a control PDU. A RST_ACK also counts as its sender's RST_PAK."""
        if source not in self.paks:
            self.order.append(source)
        if source not in self.acks:
            self.paks[source] = pdu.known
        if isinstance(pdu, RstAck):
            self.acks.setdefault(source, pdu)

    def need(self, *, acks: bool) -> int:
        """Return the members whose PDU of this phase is missing, as a bit mask."""
        here: Mapping[int, object] = self.acks if acks else self.paks
        return sum(1 << member for member in self.members if member not in here)

    def agrees(self, own: Record | None) -> bool:
        """Whether all RST_PAK are here, from members that have completed the same epochs."""
        if len(self.paks) < len(self.members):
            return False
        if not self.changes_view:
            return True
        if own is None:
            epochs = [
                known.record.epoch for known in self.paks.values() if known.record is not None
            ]
            return len(set(epochs)) <= 1
        return all(
            member in self.joined
            if (record := self.paks[member].record) is None
            else record.epoch == own.epoch
            for member in self.members
        )

    def missing(self, known: Mapping[int, Known], pseq: Numbers) -> dict[int, frozenset[int]]:
        """Return, for each member, the PSEQs that it lacks of this member's messages."""
        return {
            k: frozenset(has_of(state, self._me).missing(number_at(pseq, k)))
            for k, state in known.items()
        }

    def line(self, sent: Iterable[Data], pseq: Numbers, tseq: int) -> int:
        """V: the first own TSEQ that a destination lacks according to the RST_PAKs, or else N."""
        missing = self.missing(self.paks, pseq)
        return min((data.tseq for data in sent if _is_missed(data, missing)), default=tseq)

    def to_repeat(self, sent: Iterable[Data], pseq: Numbers) -> list[Data]:
        """Return this member's messages that a destination lacks according to the RST_ACKs."""
        missing = self.missing({k: ack.known for k, ack in self.acks.items()}, pseq)
        return [data for data in sent if _is_missed(data, missing)]

    def record(self) -> Record:
        """Compute the record. All members have the same RST_ACKs, and so get the same result."""
        states = {k: self.acks[k].known for k in self.members}
        old = [k for k in self.members if not self.changes_view or states[k].record is not None]
        lines = tuple(
            (j, max(self.acks[j].line, min((number_at(states[k].ack, j) for k in old), default=0)))
            for j in self.members
        )
        sent = tuple((j, states[j].tseq, states[j].pseq) for j in self.members)
        headers = [header for k in self.members for header in states[k].headers]
        departed = tuple(
            (source, _departed_line(source, headers, {k: states[k] for k in old}))
            for source in sorted({header.source for header in headers})
        )
        return Record(self.epoch, lines, departed, sent, self.acks[self.members[0]].order)


def _is_missed(data: Data, missing: Mapping[int, frozenset[int]]) -> bool:
    return any(
        data.destinations >> k & 1 and data.pseq[k] in numbers for k, numbers in missing.items()
    )


def _departed_line(source: ProcessId, headers: list[Header], states: Mapping[int, Known]) -> int:
    """Return the first TSEQ of a departed source whose header shows that a member lacks a message.

    A header's PSEQ for k, plus one if k is a destination, is the number of messages that k should
    have.
    """
    has = {k: has_of(known, source).first_missing() for k, known in states.items()}
    own = sorted((h for h in headers if h.source == source), key=lambda header: header.tseq)
    for header in own:
        for k, first_missing in has.items():
            if number_at(header.pseq, k) + (header.destinations >> k & 1) > first_missing:
                return header.tseq
    return own[-1].tseq + 1
