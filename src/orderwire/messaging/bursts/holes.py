"""Notices samples that were sent to this member, but neither reached a reader nor were reported.

Message numbers cannot reveal such a hole, because they also count the messages for other members.
A lane, however, numbers exactly the samples that one incarnation of a writer has sent to this
member in one ordering domain. Each of these must enter a reader, be reported as missing, or have no
reader any more. The check compares those two counts whenever a burst enters the readers.

The counts also differ while samples are in flight: in a gap of the lane, in the rest of a datagram,
or in the ordering core. A difference is therefore a hole only if it remains after the current
input, and none of these holds anything.
"""

from collections.abc import Callable, Mapping

from orderwire.base import ProcessId
from orderwire.messaging.transport.link import Lane

NUMBER_MASK = (1 << 62) - 1
"""Keeps a faulty peer's numbers within the compiled integers."""


class HoleTally:
    """The samples of one member."""

    def __init__(self, lane: Lane) -> None:
        self.lane, self.inbound = lane, lane.inbound
        self.accounted = 0
        """Samples that have entered a reader, have been reported, or have no reader."""
        self.next_number = self.last_stamp = 0
        """Of the newest burst that has entered."""
        self.after_jump = 0
        """A timestamp after the last jump in the message numbers that may be a hole, or 0."""

    def missing(self) -> int:
        """Return how many of the lane's samples are not accounted for."""
        carried: int = (self.inbound.expected + self.inbound.extra_samples) & NUMBER_MASK
        return carried - self.accounted


class HoleCheck:
    """The check of one ordering domain.

    Args:
        lanes: The lanes of the domain's channel, by member.
        call_soon: Runs a function after the current input.
        is_idle: Returns whether no layer above the transport is holding a message.
        report: Takes a member, the size of its hole, and a timestamp after the hole or 0.
    """

    def __init__(
        self,
        lanes: Mapping[ProcessId, Lane],
        call_soon: Callable[[Callable[[], None]], object],
        is_idle: Callable[[], bool],
        report: Callable[[ProcessId, int, int], None],
    ) -> None:
        self.samples = 0
        """The total size of all holes."""
        self._lanes, self._call_soon = lanes, call_soon
        self._is_idle, self._report = is_idle, report
        self._tallies: dict[ProcessId, HoleTally] = {}
        self._suspects: set[ProcessId] = set()

    def enter(
        self, source: ProcessId, samples: int, first: int, messages: int, stamp: int
    ) -> HoleTally:
        """Count the samples of a burst that is about to enter readers.

        `first` is its first message number, `messages` how many numbers it takes.
        """
        tally = self._tally(source)
        tally.accounted += samples
        if tally.missing() <= 0:
            tally.after_jump = 0
        else:
            if first > tally.next_number:
                tally.after_jump = tally.last_stamp + 1
            if not tally.inbound.gaps:
                self._suspect(source)
        if first >= tally.next_number:
            tally.next_number, tally.last_stamp = first + messages, stamp
        return tally

    def account(self, source: ProcessId, samples: int) -> None:
        """Count samples that a layer has reported as missing, or that have no reader."""
        tally, counted = self._tally(source), samples & NUMBER_MASK
        tally.accounted += counted

    def _tally(self, source: ProcessId) -> HoleTally:
        tally = self._tallies.get(source)
        if tally is None:
            tally = self._tallies[source] = HoleTally(self._lanes[source])
        elif tally.inbound is not tally.lane.inbound:
            # A restart. The samples that the former incarnation still has in flight carry over.
            tally.accounted = -tally.missing()
            tally.inbound, tally.next_number = tally.lane.inbound, 0
        return tally

    def _suspect(self, source: ProcessId) -> None:
        if not self._suspects:
            self._call_soon(self._confirm)
        self._suspects.add(source)

    def _confirm(self) -> None:
        """Report the holes that are certain. The next burst raises the other suspicions again."""
        suspects, self._suspects = self._suspects, set()
        for source in suspects:
            tally = self._tally(source)
            missing = tally.missing()
            if missing > 0 and not tally.inbound.gaps and self._is_idle():
                tally.accounted += missing
                self.samples += missing
                stamp, tally.after_jump = tally.after_jump, 0
                self._report(source, missing, stamp)
