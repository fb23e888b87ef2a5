"""A participant's estimate of UTC, which follows the wall clock when that is corrected.

The group time cannot do so, because lifetimes and order depend on it. Both times are expressed as
an *origin*: their value when the monotonic clock was zero.
"""

import logging
from collections.abc import Callable, Sequence
from typing import NamedTuple

from orderwire.base import NS_PER_S
from orderwire.base.time import UNSET_BEFORE_NS
from orderwire.net.clock import STEP_MIN_NS, GroupClock

_LOG = logging.getLogger(__name__)

_SKEW_MAX_NS = 60 * NS_PER_S


class PeerWall(NamedTuple):
    """Another member's wall clock, relative to the local one."""

    offset_ns: int
    trusted: bool


def correction_ns(group_origin_ns: int, wall_origin_ns: int) -> int:
    """Return the offset that turns a group time into UTC, or 0 if the difference is small."""
    difference_ns = wall_origin_ns - group_origin_ns
    return difference_ns if abs(difference_ns) > STEP_MIN_NS else 0


class WallTime:
    """Tracks the origins of the group time and of UTC.

    Both origins change only in steps, so that intervals between samples stay exact.
    """

    def __init__(
        self, clock: GroupClock, peers: Callable[[], Sequence[PeerWall]], *, trusted: bool
    ) -> None:
        """`clock` has the group time. `trusted`: no peer has a better wall clock."""
        self.clock = clock
        self.group_origin_ns = self._origin_ns = clock.origin_ns
        self.opened_ns = clock.monotonic_ns()
        self.on_group_step: Callable[[], None] = lambda: None
        self._trusted = trusted
        self._peers = peers
        self._local_ns = clock.wall_origin_ns()
        self._was_set = False
        """Whether the local wall clock has been stepped, presumably to the right time."""
        self._learned_ns: int | None = None
        """The origin of a trusted peer, which stays valid after that peer has left."""
        self._reported_ns = 0

    def use_peers(self, peers: Callable[[], Sequence[PeerWall]], *, trusted: bool) -> None:
        """Replace the constructor's `peers` and `trusted`, for another membership."""
        self._trusted = trusted
        self._peers = peers

    def follow_group(self) -> None:
        """Adopt a step of the group time. Call this after the group time has moved."""
        if abs(self.clock.origin_ns - self.group_origin_ns) > STEP_MIN_NS:
            self.group_origin_ns = self.clock.origin_ns
            self.on_group_step()

    def origin_ns(self) -> int:
        """Return UTC minus the monotonic clock."""
        estimate_ns = self._estimate_ns()
        if estimate_ns is not None and abs(estimate_ns - self._origin_ns) > STEP_MIN_NS:
            self._origin_ns = estimate_ns
        return self._origin_ns

    def correction_ns(self) -> int:
        """Return the offset that turns the present group time into UTC."""
        return correction_ns(self.group_origin_ns, self.origin_ns())

    def is_set(self, origin_ns: int) -> bool:
        """Return whether a clock with this origin can be right at all."""
        return origin_ns + self.clock.monotonic_ns() >= UNSET_BEFORE_NS

    def is_since_opening(self, stamp: int) -> bool:
        """Return whether a group time or a record time is from this participant's lifetime."""
        latest_ns = self.clock.monotonic_ns() + _SKEW_MAX_NS
        origins = self.clock.origin_ns, self.clock.origin_ns + self.correction_ns()
        return any(self.opened_ns <= stamp - origin_ns <= latest_ns for origin_ns in origins)

    def report(self) -> None:
        """Warn when record times begin to differ from the group time, or differ much more."""
        by_ns = correction_ns(self.group_origin_ns, self._origin_ns)
        if by_ns and abs(by_ns - self._reported_ns) > abs(self._reported_ns) // 2:
            self._reported_ns = by_ns
            _LOG.warning(
                "the group time is %.0f s %s the wall clock, because a member's clock is or was "
                "wrong. Records get the wall-clock time; live samples keep the group time",
                abs(by_ns) / NS_PER_S,
                "behind" if by_ns > 0 else "ahead of",
            )

    def _estimate_ns(self) -> int | None:
        """Return the origin of the most credible wall clock, or `None` if none is set."""
        local_ns = self.clock.wall_origin_ns()
        if abs(local_ns - self._local_ns) > STEP_MIN_NS:
            self._was_set = True
            self._learned_ns = None
        self._local_ns = local_ns
        is_set = self.is_set(local_ns)
        if is_set and (self._trusted or self._was_set):
            return local_ns
        origins = []
        for peer in self._peers():
            if self.is_set(origin_ns := local_ns + peer.offset_ns):
                origins.append(origin_ns)
                if peer.trusted:
                    self._learn(origin_ns)
        if self._learned_ns is not None:
            return self._learned_ns
        if is_set:
            return local_ns
        return sorted(origins)[len(origins) // 2] if origins else None

    def _learn(self, origin_ns: int) -> None:
        """Follow a trusted peer's drift, but not a step, which a synchronised clock never makes."""
        if self._learned_ns is None or abs(origin_ns - self._learned_ns) < _SKEW_MAX_NS:
            self._learned_ns = origin_ns
