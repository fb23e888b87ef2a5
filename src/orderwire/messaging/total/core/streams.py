"""A member's record of which members have accepted which PDUs of each source. [S003:sec.3.1]"""

from orderwire.base import members_of
from orderwire.messaging.total.core.pdu import Numbers
from orderwire.messaging.total.core.settings import Stability

_TRIM = 64
"""The length above which one pair's list of witnesses is pruned."""


class StreamsBase:
    """A member's acknowledgement state: the tables AL, HDR, ST and WIT.

    `al[j][k]` is the TSEQ of j that k expects next, as last reported; `header[j]` the destinations
    of the PDUs of j that were received, also of those for others; `stable[j]` the level below which
    every PDU of j has been accepted by all its destinations.
    """

    def __init__(self, size: int, stability: Stability, *, witnesses: bool) -> None:
        self.size = 0
        self.members = 0
        self.ids: tuple[int, ...] = ()
        self.al: list[list[int]] = []
        self.header: list[dict[int, int]] = []
        self.stable: list[int] = []
        self._wit: list[list[list[tuple[int, int]]]] = []
        """`[j][k]`: (a value of AL[j][k], the TSEQ after k's first PDU that reported it)."""
        self._to_all = stability is Stability.ALL
        self._witnesses = witnesses
        self._groups: dict[int, tuple[int, ...]] = {}
        self.voters: tuple[int, ...] = ()
        self._quorum = 0
        self._required: dict[int, tuple[int, ...]] = {}
        self.grow(size)

    def grow(self, size: int) -> None:
        """Extend the state to all process ids below `size`."""
        more = size - self.size
        if more <= 0:
            return
        for row in self.al:
            row += [0] * more
        for lists in self._wit:
            lists += [[] for _ in range(more)]
        self.al += [[0] * size for _ in range(more)]
        self._wit += [[[] for _ in range(size)] for _ in range(more)]
        self.header += [{} for _ in range(more)]
        self.stable += [0] * more
        self.size = size

    def set_members(self, members: int, voters: tuple[int, ...] = (), quorum: int = 0) -> None:
        """Set the members. Only they count as destinations and as sources of acknowledgements."""
        self.members = members
        self.ids = tuple(members_of(members))
        self.voters = voters
        self._quorum = quorum
        self._groups.clear()
        self._required.clear()

    def forget(self, process: int) -> None:
        """Drop everything of and from a process that has departed."""
        self.al[process] = [0] * self.size
        self._wit[process] = [[] for _ in range(self.size)]
        self.header[process] = {}
        self.stable[process] = 0
        for row, lists in zip(self.al, self._wit, strict=True):
            row[process] = 0
            lists[process] = []
        others = ~(1 << process)
        for headers in self.header:
            for tseq, mask in headers.items():
                headers[tseq] = mask & others

    def group(self, mask: int) -> tuple[int, ...]:
        """Return which of these destinations are members, ascending."""
        ids = self._groups.get(mask)
        if ids is None:
            if len(self._groups) > 4096:
                self._groups.clear()
            ids = self._groups[mask] = tuple(members_of(mask & self.members))
        return ids

    def required(self, mask: int) -> tuple[int, ...]:
        """Return the members that must acknowledge a PDU.

        These are its destinations, and the voters that a quorum lacks. Those voters receive only
        its header.
        """
        ids = self._required.get(mask)
        if ids is None:
            if len(self._required) > 4096:
                self._required.clear()
            ids = self.group(mask)
            others = [k for k in self.voters if k not in ids]
            lacking = self._quorum - (len(self.voters) - len(others))
            if ids and lacking > 0:
                ids += tuple(others[:lacking])
            self._required[mask] = ids
        return ids

    def raise_levels(self, informant: int, ack: Numbers, told_at: int) -> int:
        """Apply the ACK vector of `informant`'s PDU with TSEQ `told_at`.

        Return a bit mask of the sources whose acknowledgement level rose.
        """
        raised = 0
        for source, level in enumerate(ack[: self.size]):
            row = self.al[source]
            if level > row[informant]:
                row[informant] = level
                raised |= 1 << source
                if self._witnesses:
                    self._wit[source][informant].append((level, told_at + 1))
        return raised

    def advance(self, source: int) -> bool:
        """Advance a source's stable level as far as possible; return whether it moved."""
        row = self.al[source]
        headers = self.header[source]
        start = at = self.stable[source]
        low = row[self.ids[0]] if self.ids else 0
        for k in self.ids:
            low = min(low, row[k])
        while at < low:
            headers.pop(at, None)
            at += 1
        if not self._to_all:
            # Below `low` all have it; above, only a PDU whose destinations are known can be stable.
            while (mask := headers.get(at)) is not None:
                for k in self.required(mask):
                    if row[k] <= at:
                        break
                else:
                    del headers[at]
                    at += 1
                    continue
                break
        self.stable[source] = at
        return at > start

    def settle(self, source: int, line: int) -> None:
        """Mark all PDUs of `source` below `line` as stable."""
        if line > self.stable[source]:
            headers = self.header[source]
            for tseq in range(self.stable[source], line):
                headers.pop(tseq, None)
            self.stable[source] = line

    def rewind(self, source: int, line: int) -> None:
        """Forget the acknowledgements of `source`'s PDUs from `line` on, which will be resent."""
        self.al[source] = [min(level, line) for level in self.al[source]]
        self._wit[source] = [[] for _ in range(self.size)]
        for tseq in [tseq for tseq in self.header[source] if tseq >= line]:
            del self.header[source][tseq]

    def witness(self, source: int, process: int, tseq: int) -> int:
        """Return w, the TSEQ after the PDU in which `process` acknowledged `source`'s `tseq`."""
        told = self._wit[source][process]
        for index, (level, heard) in enumerate(told):
            if level > tseq:
                if index > _TRIM:
                    del told[:index]
                return heard
        raise AssertionError(f"process {process} never acknowledged PDU {tseq} of {source}")

    def trim(self, source: int, needed: int) -> None:
        """Prune the witnesses that no message from TSEQ `needed` on requires."""
        for told in self._wit[source]:
            if len(told) > _TRIM:
                kept = next((i for i, (level, _) in enumerate(told) if level > needed), len(told))
                del told[:kept]


class Streams(StreamsBase):
    """A `StreamsBase` with a visible constructor signature, which a compiled class lacks."""

    def __init__(self, size: int, stability: Stability, *, witnesses: bool) -> None:
        super().__init__(size, stability, witnesses=witnesses)
