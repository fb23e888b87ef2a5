"""Recognises the samples that a starting ROS 2 node publishes before it has found the bridge.

No subscriber can receive those, so they are listed without counting as a failure. That excuse needs
evidence: the writer was created with a node, and it was not out of reach for long.

Cyclone DDS starts at the first heartbeat that it receives, so it can also skip the samples that a
volatile Fast DDS writer sends just after its match.

A command can end before any of its writers is discovered. Only its participant is seen then, so it
may have published on any topic.
"""

from collections import OrderedDict

from orderwire.base import NS_PER_S
from orderwire.base.caches import remember
from orderwire.recorder.dds.endpoints import DdsEndpoint
from orderwire.records.node_graph import participant_of

CREATED_BY_EVERY_NODE = ("rt/parameter_events", "rt/rosout")
CONFIGURE_NS = 30 * NS_PER_S
"""How long a node may take to create its publishers, as a lifecycle node does when configured."""
DISCOVERY_S = 10.0
"""How long discovery may take on a robot that starts all its nodes at once."""
PARTICIPANTS_MAX = 4_096


class NodeStarts:
    """Remembers when each process last created a node, by that process's own clock."""

    def __init__(self) -> None:
        self._started_ns: OrderedDict[str, int] = OrderedDict()
        """By the participant's prefix. The one that has started a node longest ago is first."""
        self._arrived_s: dict[str, float] = {}
        """When each present process was discovered, by its participant's prefix."""

    def arrive(self, participant: str, now_s: float) -> None:
        """Record that a ROS 2 process has been discovered."""
        self._arrived_s.setdefault(participant, now_s)

    def leave(self, participant: str, seen_s: float) -> float | None:
        """Return a departed process's arrival, if it has ended before its nodes were discovered."""
        arrived_s = self._arrived_s.pop(participant, None)
        if arrived_s is None or participant in self._started_ns:
            return None
        return arrived_s if seen_s <= arrived_s + DISCOVERY_S else None

    def notice(self, writer: DdsEndpoint) -> None:
        """Record the start of a node, if a new writer is one that every node creates."""
        if writer.profile.topic in CREATED_BY_EVERY_NODE:
            participant = participant_of(writer.guid)
            started_ns = max(self._started_ns.get(participant, 0), writer.created_ns)
            remember(self._started_ns, participant, started_ns, PARTICIPANTS_MAX)

    def includes(self, writer: DdsEndpoint) -> bool:
        """Return whether a writer that has just appeared was created by a starting node."""
        if writer.profile.topic in CREATED_BY_EVERY_NODE:
            return True
        started_ns = self._started_ns.get(participant_of(writer.guid))
        return started_ns is not None and abs(writer.created_ns - started_ns) <= CONFIGURE_NS


def is_discovery_delay(dds_topic: str, missed: int, found_s: float, received_s: float) -> bool:
    """Return whether ordinary discovery explains why a writer's first samples are missing.

    `found_s` and `received_s` are the writer's age at its discovery and at its first received
    sample. A slow topic's second sample, or a node's next parameter event, can come much later.
    """
    if missed == 1 or dds_topic in CREATED_BY_EVERY_NODE:
        return found_s <= DISCOVERY_S
    return received_s <= DISCOVERY_S
