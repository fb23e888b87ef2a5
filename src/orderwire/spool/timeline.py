"""Converts the group times of a stream's samples to UTC when they are uploaded.

A sample's monotonic time is its stamp minus the group's origin at the write. Any process of the
same boot can add the wall clock's present origin to that.
"""

from typing import Self

import msgspec

from orderwire.spool.wall_time import WallTime, correction_ns

_NO_END = 2**63 - 1


class TimelineState(msgspec.Struct, frozen=True):
    """A timeline in a spool. The defaults, for release 0.4.0, leave all stamps unchanged."""

    boot: str = ""
    """Identifies the monotonic clock. Empty if that is unknown."""
    wall_origin_ns: int = 0
    group_origins: tuple[tuple[int, int], ...] = ((1, 0),)
    """Sequence numbers in ascending order, each with the origin from that sample on."""


class Timeline:
    """The clock steps that concern one stream's unacknowledged samples."""

    def __init__(self, state: TimelineState, wall: WallTime | None = None) -> None:
        """Without `wall`, the samples are from an earlier boot, whose last clock applies."""
        self.boot, self.wall = state.boot, wall
        self._wall_origin_ns = state.wall_origin_ns
        self._group_origins = dict(state.group_origins)

    @classmethod
    def begin(cls, wall: WallTime) -> Self:
        """Return the timeline of a new stream."""
        origins = ((1, wall.group_origin_ns),)
        return cls(TimelineState(wall.clock.boot_id, wall.origin_ns(), origins), wall)

    @classmethod
    def resume(cls, state: TimelineState, wall: WallTime) -> Self:
        """Continue the timeline of an earlier process."""
        is_same_boot = bool(state.boot) and state.boot == wall.clock.boot_id
        return cls(state, wall if is_same_boot else None)

    def state(self) -> TimelineState:
        """Return what belongs on disk."""
        self._follow_wall()
        return TimelineState(self.boot, self._wall_origin_ns, tuple(self._group_origins.items()))

    def group_stepped(self, sequence: int, origin_ns: int) -> None:
        """Record the group's origin from this sample on."""
        self._group_origins[sequence] = origin_ns

    def move(self, by_ns: int) -> None:
        """Correct the clock of an earlier boot."""
        self._wall_origin_ns += by_ns

    def correction(self, sequence: int) -> tuple[int, int]:
        """Return what to add to a sample's stamp, and the last sample to which that applies."""
        self._follow_wall()
        origins = iter(self._group_origins.items())
        _, origin_ns = next(origins)
        for first, next_origin_ns in origins:
            if first > sequence:
                return correction_ns(origin_ns, self._wall_origin_ns), first - 1
            origin_ns = next_origin_ns
        return correction_ns(origin_ns, self._wall_origin_ns), _NO_END

    def record_ns(self, sequence: int, stamp: int) -> int:
        """Return a sample's record time."""
        by_ns, _ = self.correction(sequence)
        return stamp + by_ns

    def forget_before(self, sequence: int) -> None:
        """Drop the origins that only earlier samples need."""
        if len(self._group_origins) > 1:
            begun = [first for first in self._group_origins if first <= sequence]
            for first in begun[:-1]:
                del self._group_origins[first]

    def _follow_wall(self) -> None:
        if self.wall is not None and self.wall.is_set(origin_ns := self.wall.origin_ns()):
            self._wall_origin_ns = origin_ns
            self.wall.report()
