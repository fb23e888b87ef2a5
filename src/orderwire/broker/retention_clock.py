"""Measures the age of stored data without the time in which no client could read it.

The runtime reports the wall clock about once a second, and stores `Uptime` across restarts. Two
readings more than `PAUSE_MS` apart enclose a pause: a long shutdown, a suspend, or a clock that was
or has become wrong. Pauses do not add to any age. Shorter stops do, so that a broker that is
stopped every night keeps its records no longer than one that is not.

A restore also limits every age to the time since then. Nothing expires until the broker has run for
`HOLD_MS`, which protects topics with a very short retention.
"""

from collections.abc import Iterable, Iterator

import msgspec
from msgspec.structs import replace

_HOUR_MS = 3_600_000
PAUSE_MS = 36 * _HOUR_MS
HOLD_MS = _HOUR_MS
PAUSES_MAX = 1_000
"""Older pauses are forgotten, and then count."""
SINCE_RESTORE_KEY = "orderwire.since.restore.ms"
"""The read-only broker setting that shows `Uptime.since_restore_ms` to clients."""


class Uptime(msgspec.Struct, frozen=True, kw_only=True):
    """When a broker has run, in milliseconds of its wall clock."""

    seen_ms: int
    """The last reading."""
    latest_ms: int
    """The highest reading. It differs from the last one after the clock was set back."""
    pauses: tuple[tuple[int, int], ...] = ()
    """Their starts and ends, ascending."""
    since_restore_ms: int | None = None
    """The time that has counted since the last restore; a duration survives a wrong clock."""


class RetentionClock:
    """The source of every age that leads to a deletion. Until `start`, all time counts."""

    def __init__(self) -> None:
        self.uptime: Uptime | None = None
        self._started_ms = 0
        self._offset_ms = 0

    @property
    def is_held(self) -> bool:
        """Whether nothing expires, because of a recent restore."""
        since_ms = None if self.uptime is None else self.uptime.since_restore_ms
        return since_ms is not None and since_ms < HOLD_MS

    def start(self, stored: Uptime, wall_ms: int, now_ms: int, *, is_restored: bool) -> int:
        """Continue after a stop. Returns the stop's length if it is a pause, and otherwise 0."""
        self.uptime = replace(stored, since_restore_ms=0) if is_restored else stored
        self._started_ms = now_ms
        return self._advance(wall_ms, now_ms, counts=not self.is_held)

    def limit_ages(self) -> None:
        """Limit every age as if the hold of a restore had just ended."""
        assert self.uptime is not None
        self.uptime = replace(self.uptime, since_restore_ms=HOLD_MS)

    def observe(self, wall_ms: int, now_ms: int) -> int:
        """Take a reading of both clocks. Returns the length of a new pause, or 0."""
        return self._advance(wall_ms, now_ms, counts=True)

    def _advance(self, wall_ms: int, now_ms: int, *, counts: bool) -> int:
        assert self.uptime is not None
        self._offset_ms = wall_ms - now_ms
        pauses = self.uptime.pauses
        latest_ms = self.uptime.latest_ms
        from_ms = self.uptime.seen_ms
        since_ms = self.uptime.since_restore_ms
        if wall_ms - from_ms > PAUSE_MS and latest_ms - wall_ms <= PAUSE_MS:
            from_ms = latest_ms  # the clock may have caught up, as after a boot in 1970
        passed_ms = max(wall_ms - from_ms, 0)
        if passed_ms and from_ms < latest_ms:  # the clock may have been ahead in a pause
            pauses = tuple(_without(pauses, from_ms, wall_ms))
        pause_ms = passed_ms if passed_ms > PAUSE_MS else 0
        if pause_ms:
            pauses = tuple(sorted((*pauses, (from_ms, wall_ms))))
        elif counts and since_ms is not None:
            since_ms += passed_ms
        self.uptime = Uptime(
            seen_ms=wall_ms,
            latest_ms=max(latest_ms, wall_ms),
            pauses=pauses[-PAUSES_MAX:],
            since_restore_ms=since_ms,
        )
        return pause_ms

    def age_ms(self, since_ms: int, wall_ms: int) -> int:
        """Return the time that counts between two wall clock times; negative during a hold."""
        uptime = self.uptime
        if uptime is None:
            return wall_ms - since_ms
        if self.is_held:
            return -1
        if wall_ms - uptime.seen_ms > PAUSE_MS:  # after a suspend, before the next reading
            wall_ms = uptime.seen_ms
        age_ms = wall_ms - since_ms
        for start, end in reversed(uptime.pauses):
            if end <= since_ms:
                break
            age_ms -= max(min(end, wall_ms) - max(start, since_ms), 0)
        return age_ms if uptime.since_restore_ms is None else min(age_ms, uptime.since_restore_ms)

    def elapsed_ms(self, since_ms: int, now_ms: int) -> int:
        """Like `age_ms`, for the broker's own clock, which ignores steps of the wall clock."""
        since_wall_ms = since_ms + self._offset_ms if since_ms >= self._started_ms else since_ms
        return min(self.age_ms(since_wall_ms, now_ms + self._offset_ms), now_ms - since_ms)


def _without(
    pauses: Iterable[tuple[int, int]], from_ms: int, to_ms: int
) -> Iterator[tuple[int, int]]:
    for start, end in pauses:
        if start < from_ms:
            yield start, min(end, from_ms)
        if end > to_ms:
            yield max(start, to_ms), end
