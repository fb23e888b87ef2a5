"""The in-memory copy of the unordered part of a peer's lane. The owner bounds its size by sending
at most `message_bytes_max` beyond the last cut that it knows."""

from collections import deque

from orderwire.broker.replication.lanes.messages import Batches


class LaneCopy:
    """A lane's bytes from the last cut to `end`, without a gap."""

    def __init__(self, ordered: int) -> None:
        self.end = ordered
        """Every byte below this position is ordered or held here."""
        self.fresh = 0
        """The position at which the owner's current stay in the ISR began."""
        self.asked_at = -1
        """The value of `end` at the last `LaneResend`, so that each gap is requested once."""
        self._parts: deque[tuple[int, Batches]] = deque()
        self._early: dict[int, tuple[int, Batches]] = {}
        """Parts that have overtaken others, by the end of their predecessor."""

    @property
    def size_bytes(self) -> int:
        """The bytes held, not counting parts that arrived early."""
        return sum(len(data) for _, data in self._parts)

    def add(self, after: int, start: int, data: Batches) -> bool:
        """Add a part, skipping bytes already held. Return False if it would leave a gap."""
        if after > self.end:
            return False
        self._append(start, data)
        self._take_early()
        return True

    def hold(self, after: int, start: int, data: Batches, bytes_max: int) -> None:
        """Keep a part until the gap before it closes. Beyond the limit it is dropped."""
        if sum(len(held) for _, held in self._early.values()) < 2 * bytes_max:
            self._early[after] = start, data

    def _take_early(self) -> None:
        while self._early and (after := min(self._early)) <= self.end:
            self._append(*self._early.pop(after))

    def _append(self, start: int, data: Batches) -> None:
        end = start + len(data)
        if end > self.end:
            if start < self.end:
                data = data[self.end - start :]
                start = self.end
            self._parts.append((start, data))
            self.end = end

    def parts(self, start: int, end: int) -> list[tuple[int, Batches]]:
        """Return the parts between two positions."""
        found = []
        for first, data in self._parts:
            last = first + len(data)
            if first >= end:
                break
            if last > start:
                whole = start <= first and last <= end
                cut = data if whole else data[max(start - first, 0) : end - first]
                found.append((max(first, start), cut))
        return found

    def ordered(self, end: int) -> None:
        """Drop the bytes below this position, which are now in the log."""
        while self._parts:
            first, data = self._parts[0]
            if first + len(data) > end:
                if first < end:
                    self._parts[0] = (end, data[end - first :])
                break
            self._parts.popleft()
        self.end = max(self.end, end)
        self._take_early()

    def restart(self, ordered: int) -> None:
        """Drop everything and restart at an earlier position, after cuts were undone."""
        self._parts.clear()
        self._early.clear()
        self.end = ordered
        self.asked_at = -1
