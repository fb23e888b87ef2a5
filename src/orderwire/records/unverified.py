"""Checks that the log has the samples which a token or a position counts as consumed."""

from collections.abc import Callable, Mapping

from orderwire.records.entries import ReadState


class Unverified:
    """The consumed samples whose records a resumed reader has yet to find.

    Probes lead through three states. One that fails, or finds a sample still pending, starts again.

    1. *Waiting:* `_overdue_at` is `None`. The first probe without a pending sample sets it.
    2. *Timing:* the first probe after `_overdue_at` sets `_ends`.
    3. *Scanning:* the remaining `marks` are absent once every partition is scanned up to `_ends`.
    """

    def __init__(self, timeout_ns: int) -> None:
        self.marks: dict[int, int] = {}
        """Stream → its last consumed sample."""
        self._timeout_ns = timeout_ns
        self._overdue_at: int | None = None
        self._ends: Mapping[ReadState, int] | None = None
        """The end offsets after no member had been about to append them for the timeout."""

    def probed(
        self, now: int, ends: Mapping[ReadState, int] | None, is_pending: Callable[[int, int], bool]
    ) -> None:
        """See `Merge.probed`."""
        if ends is None or not self.marks or any(is_pending(*each) for each in self.marks.items()):
            self._overdue_at = self._ends = None
        elif self._overdue_at is None:
            self._overdue_at = now + self._timeout_ns
        elif self._ends is None and now >= self._overdue_at:
            self._ends = ends

    @property
    def are_absent(self) -> bool:
        """Whether the scan has passed every offset at which the samples could be."""
        ends = self._ends
        return ends is not None and all(each.scanned >= end for each, end in ends.items())
