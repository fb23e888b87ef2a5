"""Distinguishes a broker that is working through a backlog from one that has stalled.  [S004:4.10]

With many busy partitions, one acknowledgement can take longer than the round timeout although the
broker keeps acknowledging others. Removing it from the ISR would only add to its load.
"""

import msgspec

from orderwire.base import Instant
from orderwire.broker.partitions import Partition
from orderwire.broker.replication.active.messages import Done
from orderwire.broker.replication.lanes.messages import LaneDone
from orderwire.broker.replication.standby.messages import Stored
from orderwire.broker.replication.view import BrokerId

_ACKNOWLEDGEMENTS = (Stored, Done, LaneDone)
"""These wait for the sender's disk, so they stop when the disk does."""


class PeerProgress:
    """When each broker last acknowledged records of any partition."""

    def __init__(self) -> None:
        self._acknowledged_at: dict[BrokerId, Instant] = {}

    def received(
        self, partition: Partition, source: BrokerId, message: msgspec.Struct, now: Instant
    ) -> None:
        """Record a replication message."""
        partition.open_at.add(source)
        if type(message) in _ACKNOWLEDGEMENTS:
            self._acknowledged_at[source] = now

    def of(self, partition: Partition, members: set[BrokerId]) -> Instant | None:
        """Return the earliest of these members' last acknowledgements.

        None if one has sent none, or has not opened its replica, which may need a long recovery.
        """
        if not members or not members <= partition.open_at & self._acknowledged_at.keys():
            return None
        return min(self._acknowledged_at[member] for member in members)
