"""Whose wall clock dates the records of a participant without NTP."""

import pytest

from orderwire.net.clock import GroupClock
from orderwire.spool.wall_time import PeerWall, WallTime

NOW, DAY = 1_800_000_000 * 10**9, 86_400 * 10**9


class Member:
    """`peers` holds each peer's time and whether it has NTP."""

    def __init__(self, wall_ns, peers):
        self.wall_ns, self.peers = wall_ns, peers
        clock = GroupClock(wall_ns=lambda: self.wall_ns, monotonic_ns=lambda: 0)
        self.time_ns = WallTime(clock, self._measure, trusted=False).origin_ns

    def _measure(self):
        return [PeerWall(time_ns - self.wall_ns, trusted) for time_ns, trusted in self.peers]


@pytest.mark.parametrize(
    ("own", "peers"),
    [
        (NOW, [(NOW + DAY, False)]),
        (NOW, [(NOW - DAY, False)] * 2),
        (NOW - DAY, [(NOW, True)]),
        (0, [(0, False), (NOW - DAY, False), (NOW, False), (NOW + DAY, False)]),
    ],
)
def test_the_most_credible_clock_applies_also_after_the_peers_leave(own, peers):
    member = Member(own, peers)
    assert member.time_ns() == NOW
    member.peers = []
    assert member.time_ns() == NOW


def test_only_a_local_step_changes_the_time():
    member = Member(NOW, [(NOW, True)])
    assert member.time_ns() == NOW
    member.peers = [(NOW + DAY, True)]
    assert member.time_ns() == NOW
    member.wall_ns = NOW - DAY
    assert member.time_ns() == NOW - DAY
    member.wall_ns = 0
    member.peers = []
    assert member.time_ns() == NOW - DAY
