"""Decides from the log's end offsets when a `Merge` may stop waiting for an absent record."""

from collections.abc import Iterable, Mapping
from math import inf

from orderwire.records.entries import ReadState
from orderwire.records.spread import SpreadStream


def _has_scanned(ends: Mapping[ReadState, int]) -> bool:
    return all(partition.scanned >= end for partition, end in ends.items())


class Probes:
    """The end offsets that the runtime requests while records wait.

    The cause timeout goes through these states:

    1. *Stopped*, at first and after `stop_timeout`.
    2. *Running*, from the next probe. An outage stops it.
    3. *Expired*, at the first probe after `timeout_ns`, which also starts the next timeout. Once
       the scan has reached that probe's end offsets, `mark_overdue` ends this state.

    A spread stream needs no timeout for the samples that its records report as appended. They are
    settled once the scan has reached end offsets that were requested after that report.
    """

    def __init__(self, timeout_ns: int) -> None:
        self._timeout_ns = timeout_ns
        self.latest_at = -inf
        """The time of the last probe, even if it has failed."""
        self._claims: dict[SpreadStream, int] = {}
        """Unsettled stream → its `acknowledged` at the last probe."""
        self._settling: tuple[dict[SpreadStream, int], Mapping[ReadState, int]] | None = None
        """The same, with the end offsets of the next probe."""
        self._running: tuple[int, Mapping[ReadState, int]] | None = None
        """Time and end offsets at which the cause timeout started."""
        self._expired: tuple[Mapping[ReadState, int], Mapping[ReadState, int]] | None = None
        """End offsets at its start and expiry. Scanning to the latter makes the former overdue."""

    def add(
        self, now: int, ends: Mapping[ReadState, int] | None, spread: Iterable[SpreadStream]
    ) -> None:
        """Accept end offsets requested at `now`. `None` stops a running timeout."""
        self.latest_at = now
        if ends is None:
            self._running = None
            return
        for partition, end in ends.items():
            partition.end = end
        if self._claims and self._settling is None:
            self._settling = self._claims, ends
        self._claims = {
            state: state.acknowledged
            for state in spread
            if state.acknowledged > state.settled or state.awaits_former
        }
        if self._running is None:
            self._running = now, ends
        elif self._expired is None and now >= self._running[0] + self._timeout_ns:
            self._expired = self._running[1], ends
            self._running = now, ends

    def settle_streams(self) -> None:
        """Settle the spread streams, if the scan has gone far enough."""
        if self._settling and _has_scanned(self._settling[1]):
            for state, acknowledged in self._settling[0].items():
                state.settle(acknowledged, self._settling[1])
            self._settling = None

    def cancel_settling(self) -> None:
        """Wait for another probe before settling, because the log is being read again."""
        self._settling = None

    def mark_overdue(self) -> bool:
        """Set `ReadState.overdue` if the scan has passed an expiry; return whether it has."""
        if not (self._expired and _has_scanned(self._expired[1])):
            return False
        for partition, end in self._expired[0].items():
            partition.overdue = end
        self._expired = None
        return True

    def stop_timeout(self) -> None:
        """Forget a running and an expired timeout."""
        self._running = self._expired = None
