"""Which destinations of a topic depend on live delivery, and how much they were sent.

A link counts its losses without knowing their topics. A member cannot lack more samples than it was
sent for readers without a log, so that number bounds what a flush reports.
"""

from collections import Counter

from orderwire.base import Destinations, ProcessId, members_of
from orderwire.messaging.control import PERSISTENT, VOLATILE


class Audience:
    """The other members that read one outlet. The attributes are bit masks of members."""

    def __init__(self, me: ProcessId, sent: Counter[ProcessId]) -> None:
        """`sent` counts, for the whole ordering domain, the samples addressed to `live` members."""
        self.durable = 0
        """Members with no volatile reader."""
        self.replaying = 0
        """Members with only persistent readers."""
        self.ever_live = 0
        """Members that have been a destination while they were not `replaying`."""
        self._others, self._sent = ~(1 << me), sent
        self._live = self._samples = 0

    def renumber(self, me: ProcessId) -> None:
        """Take another member id, before there is any peer."""
        self.durable = self.replaying = 0
        self._others = ~(1 << me)

    def request(self, member: ProcessId, durability: int) -> None:
        """Record the lowest durability among a member's readers."""
        bit = 1 << member
        self.durable = self.durable & ~bit | bit * (durability != VOLATILE)
        self.replaying = self.replaying & ~bit | bit * (durability == PERSISTENT)

    def update(self, samples: int, destinations: Destinations) -> None:
        """Count the samples written since the last call; later ones go to `destinations`."""
        if new := samples - self._samples:
            self._samples = samples
            for member in members_of(Destinations(self._live)):
                self._sent[member] += new
        self._live = destinations & self._others & ~self.replaying
        self.ever_live |= self._live
