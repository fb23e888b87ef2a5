"""Times faults so that they interrupt work instead of hitting an idle cluster.

Each fault waits for the k-th event of one kind after the previous fault, such as a round's message,
a replicated batch or an election. It then hits a broker involved in that event. [S004:5]
"""

from random import Random
from typing import Any

import msgspec

from orderwire.base import NS_PER_MS, NS_PER_US
from orderwire.broker.replication import effects as asked
from orderwire.broker.replication.view import BrokerId
from orderwire_lab.sim.replication.broker import SimBroker
from orderwire_lab.sim.replication.world import ReplicationWorld

PRODUCE, COPY, ROUND, ELECTION, MEMBERSHIP, FETCH, DISK = KINDS = (
    "produce",
    "copy",
    "round",
    "election",
    "membership",
    "fetch",
    "disk",
)
"""The kinds of work that a fault can interrupt."""
WORK: dict[str, str] = {
    # Active-standby.
    "Records": COPY,
    "Stored": ROUND,
    "Lead": ELECTION,
    "LogPosition": ELECTION,
    "Contend": ELECTION,
    "Here": MEMBERSHIP,
    "Follow": MEMBERSHIP,
    # Active-active.
    "RelayAppend": PRODUCE,
    "RelayStored": PRODUCE,
    "Copied": COPY,
    "SyncCopy": COPY,
    "SyncPull": COPY,
    "Pulled": COPY,
    "SyncClose": ROUND,
    "Closed": ROUND,
    "Done": ROUND,
    "Commit": ROUND,
    "Collect": ELECTION,
    "RejoinFetch": MEMBERSHIP,
    "CommittedLog": MEMBERSHIP,
    "InSync": MEMBERSHIP,
    "CaughtUp": MEMBERSHIP,
    "OrphanOffer": MEMBERSHIP,
    "OrphanPlace": MEMBERSHIP,
    # Lanes.
    "LaneForward": PRODUCE,
    "LaneForwarded": PRODUCE,
    "LaneBind": PRODUCE,
    "LaneBound": PRODUCE,
    "LaneData": COPY,
    "LaneRelay": COPY,
    "LaneResend": COPY,
    "LaneCut": ROUND,
    "LaneDone": ROUND,
    "LaneCommit": ROUND,
    "LaneCollect": ELECTION,
    "LaneState": ELECTION,
    "LaneFetch": MEMBERSHIP,
    "LaneLog": MEMBERSHIP,
    "LaneDiverged": MEMBERSHIP,
    # ZooKeeper requests, replica events and disk syncs.
    "Elect": ELECTION,
    "Resign": ELECTION,
    "RecordLoss": ELECTION,
    "ChangeIsr": MEMBERSHIP,
    "Elected": ELECTION,
    "Recovered": ELECTION,
    "RoundOpened": ROUND,
    "Committed": ROUND,
    "MemberRemoved": MEMBERSHIP,
    "MemberJoined": MEMBERSHIP,
    "Truncated": MEMBERSHIP,
    "Orphaned": MEMBERSHIP,
    "Republished": MEMBERSHIP,
    "Fsync": DISK,
}
"""The class name of a message, request or event → its kind of work."""
COUNT_MAX = 12
"""The maximum k: most events of its kind that a fault waits for."""
PATIENCE_NS = 60 * NS_PER_MS
"""Once a fault has waited this long, an event of any kind triggers it."""
DELAY_MAX_NS = 800 * NS_PER_US
"""The maximum delay from trigger to fault, short enough that the work is still in flight."""


class Strike(msgspec.Struct, frozen=True):
    """A triggered fault and the broker (`who`) that it hits."""

    fault: str
    who: int
    other: int
    """The other broker involved in the event, or `who` if there is none."""
    delay_ns: int


class Aim:
    """Triggers a list of faults, one after another."""

    def __init__(self, faults: list[str], kinds: tuple[str, ...], draw: Random, now: int) -> None:
        assert set(kinds) <= set(KINDS), f"{kinds} are not all of {KINDS}"
        self._left = faults
        self._kinds = kinds
        self._draw = draw
        self._kind = PRODUCE
        self._count = 0
        self._since = now
        self._next(now)

    @property
    def left(self) -> list[str]:
        """The faults not yet triggered."""
        return self._left

    def happened(self, kind: str, who: int, other: int, now: int) -> Strike | None:
        """Count an event, and return the fault that it triggers, if any."""
        if not self._left or now < self._since:
            return None
        if kind != self._kind and now < self._since + PATIENCE_NS:
            return None
        self._count -= 1
        if self._count > 0 and now < self._since + PATIENCE_NS:
            return None
        draw = self._draw
        delay = draw.randint(0, DELAY_MAX_NS) if draw.random() < 0.4 else 0
        if draw.random() < 0.5:
            who, other = other, who
        strike = Strike(self._left.pop(0), who, other, delay)
        self._next(now + delay)
        return strike

    def _next(self, now: int) -> None:
        draw = self._draw
        self._kind = draw.choice(self._kinds)
        self._count = draw.randint(1, COUNT_MAX)
        # Some faults hit during recovery from the previous one, and some after it.
        self._since = now + draw.choice((0, 0, 0, 10, 100)) * NS_PER_MS


def kind_of(effect: Any) -> str | None:
    """Return the kind of work that an effect belongs to, or None."""
    if isinstance(effect, asked.Tell):
        effect = effect.message
    elif isinstance(effect, asked.ReportEvent):
        effect = effect.event
    return WORK.get(type(effect).__name__)


def work_at(world: ReplicationWorld, *brokers: int) -> frozenset[str]:
    """Return the kinds of work in progress at these brokers or on their links."""
    found: set[str] = set()
    for who in brokers:
        found |= _work_at(world, world.brokers[who])
    return frozenset(found)


def _work_at(world: ReplicationWorld, broker: SimBroker) -> set[str]:
    who = broker.number
    replica = broker.replica
    found: set[str] = set()
    if replica is None:
        return found
    for producer, connection, at in world.tokens.values():
        if at == who and connection == world.producers[producer].connection:
            found.add(PRODUCE)
    for pair, queue in world.queues.items():
        if who in pair:
            found.update(WORK[name] for each in queue if (name := type(each).__name__) in WORK)
    found.update(WORK[name] for each in broker.operations if (name := type(each).__name__) in WORK)
    if broker.work is not None or ("sync_begin", who, 0) in world.pending:
        found.add(DISK)
    if any(
        consumer.at == who and consumer.position < replica.high_watermark
        for consumer in world.consumers
    ):
        found.add(FETCH)
    if _round_at(world, broker):
        found.add(ROUND)
    if who in world.znodes.isr and not _has_ready_leader(world):
        found.add(ELECTION)
    return found


def _round_at(world: ReplicationWorld, broker: SimBroker) -> bool:
    """Whether the broker is the leader and has an uncommitted round."""
    if world.znodes.original != broker.number or broker.replica is None:
        return False
    status = broker.replica.status()
    return bool(status.get("sync_end", -1) > status.get("sync_start", -1))


def _has_ready_leader(world: ReplicationWorld) -> bool:
    original: BrokerId | None = world.znodes.original
    replica = None if original is None else world.brokers[original].replica
    return replica is not None and replica.takes_produce
