"""Active-active with one rule taken away each: what the runs and the search have to notice.

[S004:5.3]
"""

from typing import NamedTuple

import msgspec
from broker_harness.replication_cores import LOG
from broker_harness.replication_shapes import aimed_run
from mutants.replication_catching import DRAWS, Caught, Draws, caught_in

from orderwire.base import NS_PER_MS, Instant
from orderwire.broker.log import LogAppended
from orderwire.broker.replication.active.assigned import Assigned
from orderwire.broker.replication.active.leader import ActiveLeader
from orderwire.broker.replication.active.member import ActiveMember
from orderwire.broker.replication.active.replica import ActiveActiveReplica
from orderwire.broker.replication.active.rounds import Rounds
from orderwire.broker.replication.settings import (
    Coordination,
    HolePolicy,
    Mode,
    OrphanPolicy,
    ReplicationSettings,
)
from orderwire.broker.replication.view import BrokerId
from orderwire_lab.sim.faulty_storage import FaultyStorage
from orderwire_lab.sim.replication.cluster import MakeReplica
from orderwire_lab.sim.replication.run import ReplicationRunSettings, run_replication


class Unfenced(ActiveActiveReplica):
    """R2: takes what an epoch says that is over."""

    def is_over(self, epoch: int) -> bool:
        return False


class _PromiseIgnoringMember(ActiveMember):
    def promised(self, base: int) -> bool:
        return False


class _HurriedRounds(Rounds):
    def _drained(self) -> bool:
        return True


class Undrained(ActiveActiveReplica):
    """A watch may overtake what the original has sent: only the promise keeps it out.  No rule is
    broken."""

    def make_rounds(self, original: ActiveLeader, now: Instant) -> Rounds:
        return _HurriedRounds(original, now)


class IgnoresPromises(Undrained):
    """R3: stores what a round has closed."""

    def make_member(self) -> ActiveMember:
        return _PromiseIgnoringMember(
            self.files, self.leadership, self.links, self.settings, self.out
        )


class ReadsAhead(ActiveActiveReplica):
    """R6: serves what is in its log, committed or not."""

    @property
    def high_watermark(self) -> int:
        return self.log.end_offset


class _EarlyLeader(ActiveLeader):
    def _stored(self, entry: Assigned) -> None:
        super()._stored(entry)
        self._respond(entry, (1, -1), LogAppended(entry.base, entry.end - 1))


class Early(ActiveActiveReplica):
    """Ack levels: acks=all is answered as soon as one replica has it."""

    def make_original(self, epoch: int) -> ActiveLeader:
        return _EarlyLeader(epoch, self.member)


class _LeaderOnlyRounds(Rounds):
    def closers(self) -> tuple[BrokerId, ...]:
        return self.leadership.isr if self.leader.active else (self.leadership.me,)


class RecoversFromOwnLog(ActiveActiveReplica):
    """R7: recovers from what it has itself."""

    def make_rounds(self, original: ActiveLeader, now: Instant) -> Rounds:
        return _LeaderOnlyRounds(original, now)


class _HastyMember(ActiveMember):
    def durable(self, end: int) -> bool:
        return True


class NotSynced(ActiveActiveReplica):
    """R5: is done before it is on disk."""

    def make_member(self) -> ActiveMember:
        return _HastyMember(self.files, self.leadership, self.links, self.settings, self.out)


class Wasteful(ActiveActiveReplica):
    """R8: throws away what the others committed without."""

    def __init__(
        self,
        me: BrokerId,
        storage: FaultyStorage,
        settings: ReplicationSettings,
        now: Instant,
    ) -> None:
        settings = msgspec.structs.replace(settings, orphan_policy=OrphanPolicy.DROP)
        super().__init__(me, storage, LOG, settings, now)


class Mutant(NamedTuple):
    """A protocol without one rule."""

    rule: str
    make_replica: MakeReplica
    breaks: frozenset[str]
    """Invariants of which at least one is broken."""
    draws: Draws
    coordination: Coordination = Coordination.RPC


def replica_factory(kind: type[ActiveActiveReplica]) -> MakeReplica:
    def make(
        me: BrokerId, storage: FaultyStorage, settings: ReplicationSettings, now: Instant
    ) -> ActiveActiveReplica:
        return kind(me, storage, LOG, settings, now)

    return make


MUTANTS = {
    "fencing": Mutant(
        "R2",
        replica_factory(Unfenced),
        frozenset({"I1", "I2", "I3", "I5", "I7"}),
        Draws({"expiries": 3, "pauses": 3}),
    ),
    "promise": Mutant(
        "R3",
        replica_factory(IgnoresPromises),
        frozenset({"I1", "I2", "I3", "I4", "I5", "I8"}),
        Draws({"expiries": 1, "slow_spans": 6}, ("produce", "round"), 20),
        Coordination.ZOOKEEPER,
    ),
    "high watermark": Mutant(
        "R6", replica_factory(ReadsAhead), frozenset({"I3"}), Draws({"crashes": 2})
    ),
    "answer at commit": Mutant("4.4", replica_factory(Early), frozenset({"I1"}), Draws({})),
    "collect": Mutant(
        "R7",
        replica_factory(RecoversFromOwnLog),
        frozenset({"I1", "I2", "I3"}),
        Draws({"crashes": 3, "expiries": 2}),
    ),
    "orphans": Mutant(
        "R8",
        Wasteful,
        frozenset({"I4", "I8"}),
        Draws({"crashes": 4, "pauses": 4, "partings": 4}),
    ),
    "disk": Mutant(
        "R5", replica_factory(NotSynced), frozenset({"I1", "I2"}), Draws({"power_failures": 4})
    ),
}


def mutant_run(seed: int, mutant: Mutant) -> ReplicationRunSettings:
    """A drawn partition of three, with what brings a mutant to light."""
    drawn = aimed_run(seed, Mode.ACTIVE_ACTIVE, replicas=(3,))
    replication = msgspec.structs.replace(
        drawn.replication,
        orphan_policy=OrphanPolicy.REPUBLISH,
        hole_policy=HolePolicy.SEAL,
        coordination=mutant.coordination,
        eager_copy=False,
        sync_on_fetch=False,
        sync_interval_ns=200 * NS_PER_MS,
        round_timeout_ns=300 * NS_PER_MS,
    )
    return msgspec.structs.replace(
        mutant.draws.of(drawn),
        replication=replication,
        acks_one_lost=False,
        acks_one_committed=True,
    )


def caught(mutant: Mutant, draws: int = DRAWS, enough: int | None = None) -> Caught:
    """In how many of these draws it is found out that the rule is missing."""
    return caught_in(
        lambda seed: run_replication(mutant.make_replica, mutant_run(seed, mutant), seed),
        mutant.breaks,
        range(draws),
        enough=enough,
    )
