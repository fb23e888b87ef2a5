"""Detects that a partition has lost records that a reader has seen, as after an unclean election.

Two logs that have a record with the same offset and leader epoch are equal up to that record. A
reader therefore resumes a little before its offset, and steps back until a record matches. The
first record that does not match is where the logs diverge.
"""

from enum import Enum, auto

STEP_BACK = 16
"""Factor by which the search goes further back."""


class EpochVerdict(Enum):
    """What a fetched record shows."""

    CONSISTENT = auto()
    STEP_BACK = auto()
    """Nothing yet: fetch again from `Epochs.resume`."""
    DIVERGED = auto()


class Epochs:
    """The leader epochs of the records that a reader has seen in one partition."""

    def __init__(self) -> None:
        self.ends: dict[int, int] = {}
        """Leader epoch → offset after its last record, in ascending order."""
        self.low = 0
        """The log's first offset, as far as it is known."""
        self.anchored = False
        """Whether the log is known to be unchanged below the records now being fetched."""
        self.horizon = 0
        """`ends` describes all records below this offset; 0 if nothing is known."""
        self._back = 1
        self._at = 0

    def restore(self, ends: dict[int, int], offset: int) -> None:
        """Continue from a committed offset."""
        if ends:
            self.ends, self.horizon = ends, max(offset, *ends.values())

    def resume(self, offset: int) -> int:
        """Return where to start fetching, for a reader that needs the records from `offset`."""
        if not self.horizon:
            self.ends.clear()
        last = min(offset, max(self.ends.values(), default=offset))
        self._at = min(offset, max(self.low, last - self._back))
        self.anchored = False
        return self._at

    def check(self, offset: int, epoch: int, needed: int) -> EpochVerdict:
        """Compare and remember the next record. `needed` is the offset passed to `resume`."""
        ends = self.ends
        if offset >= self.horizon:
            matches = not self.horizon or epoch <= max(ends, default=epoch)
        elif epoch in ends:
            matches = offset < ends[epoch]
        else:
            matches = epoch < min(ends, default=0)
        if not matches and self._step_back():
            return EpochVerdict.STEP_BACK
        self.anchored, self._back = True, 1
        if offset < self.horizon:
            return EpochVerdict.CONSISTENT if matches else EpochVerdict.DIVERGED
        ends[epoch] = offset + 1
        if self.horizon or offset + 1 >= needed:
            self.horizon = offset + 1
        return EpochVerdict.CONSISTENT

    def check_end(self, offset: int) -> EpochVerdict:
        """Accept the end of the log. An early end proves nothing: a new leader may lag."""
        if self._step_back():
            return EpochVerdict.STEP_BACK
        self.anchored, self._back = True, 1
        self.horizon = max(self.horizon, offset)
        return EpochVerdict.CONSISTENT

    def _step_back(self) -> bool:
        if self.anchored or self._at <= self.low:
            return False
        self._back *= STEP_BACK
        return True

    def cut(self, offset: int) -> None:
        """Forget the records from this offset on."""
        kept = {}
        for epoch, end in self.ends.items():
            kept[epoch] = min(end, offset)
            if end >= offset:
                break
        self.ends, self.horizon = kept, min(self.horizon, offset)

    def known(self) -> dict[int, int]:
        """Return a copy of `ends` that a commit can store."""
        return dict(self.ends) if self.horizon else {}
