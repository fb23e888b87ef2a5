"""Runs each disk fault against a new topic, and checks what the brokers serve and report.

These faults may destroy records, which the invariants of the main topic do not allow.
"""

import time
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple, cast

from orderwire.base import stream
from orderwire.broker.metadata.cluster import GROUPS_TOPIC
from orderwire.broker.transactions.model import ID_CHARACTERS_MAX, TRANSACTIONS_TOPIC
from orderwire.kafka.apis import ApiKey
from orderwire.kafka.generated.init_producer_id import InitProducerIdRequest
from orderwire.server.broker import BrokerDidNotStart
from orderwire_lab.chaos.disks import files, operator
from orderwire_lab.chaos.disks.checker import spans
from orderwire_lab.chaos.disks.coordinator import CoordinatorProbe
from orderwire_lab.chaos.disks.deployment import (
    PAUSE_S,
    WAIT_SECONDS_MAX,
    DiskCluster,
    DiskDeployment,
    State,
)
from orderwire_lab.chaos.disks.groups import CommittingGroups
from orderwire_lab.chaos.disks.syscalls import FAILED_WRITES, HUNG_SYNCS, NO_FREE_BLOCKS, tampering
from orderwire_lab.chaos.disks.topic import RECORDS, SMALL_SEGMENT_BYTES, DiskTopic
from orderwire_lab.chaos.errors import ChaosFailed
from orderwire_lab.chaos.status import HEAL_SECONDS_MAX
from orderwire_lab.chaos.waiting import attempts

Subject = Literal[
    "plain", "compacted", "groups", "transactions", "compacted-transactions", "transaction-state"
]
"""What the damaged partition holds. `groups` and `transaction-state` are the internal topics."""
TRANSACTIONAL: tuple[Subject, ...] = ("transactions", "compacted-transactions", "transaction-state")
TRACED = ("no-space", "hung-sync", "lag-no-space")
"""The faults that tamper with system calls. The others damage files."""
_STATES: tuple[State, ...] = ("running", "stopped", "killed")
_HOLD_S = 2.0
"""A full or hung disk stays so until a write sent this much later is acknowledged."""
_WRITES = 6
_LAG_VALUE_BYTES = 20_000
"""A full follower still accepts about 1 MiB, which a few writes must exceed."""
_LARGE_SEGMENT_BYTES = 1 << 20
"""Without a new segment, a log has no producer snapshot."""
_LONG_ID = "\N{FLOPPY DISK}" * (ID_CHARACTERS_MAX - 4) + "{}"
"""With four bytes per character, it fills `__transaction_state` in the fewest requests."""


class DiskViolation(NamedTuple):
    """A broken rule."""

    round: int
    fault: str
    rule: str
    text: str


@dataclass
class _Scene:
    """What a round has written, and what its fault has hit."""

    topic: DiskTopic
    groups: CommittingGroups | None = None
    coordinator: CoordinatorProbe | None = None
    """Set if the fault hits its internal topic."""
    victims: Sequence[int] = ()
    destroyed: frozenset[int] = frozenset()

    @property
    def damaged_topic(self) -> str:
        return self.coordinator.topic if self.coordinator else self.topic.name


class DiskRounds:
    """The disk faults of one run. A round's choices depend only on the seed and its number."""

    def __init__(self, deployment: DiskDeployment, seed: int) -> None:
        self.violations: list[DiskViolation] = []
        self.counts = Counter(
            files_damaged=0, records_destroyed=0, records_lost=0, longest_stall_ms=0
        )
        self._deployment = deployment
        self._seed = seed
        self.begin(0, "")

    def begin(self, number: int, fault: str) -> None:
        """Start a round."""
        self._number, self._fault = number, fault
        self._name = f"chaos-disk-{number}"
        self._rng = stream(self._seed, f"chaos/disks/{number}")
        self._done: list[str] = []
        """What the round has done, for its violations."""

    def inject(self, subject: Subject | None = None) -> None:
        """Run the round's fault. Damage to a `subject` is checked again after `log repair`."""
        if self._fault == "no-space":
            self._stall([NO_FREE_BLOCKS], [NO_FREE_BLOCKS, FAILED_WRITES])
        elif self._fault == "hung-sync":
            self._stall([HUNG_SYNCS])
        elif self._fault == "lag-no-space":
            self._lag()
        else:
            kind, scope = cast(tuple[files.Kind, files.Scope], self._fault.split("-"))
            self._damage_and_repair(kind, scope, subject)

    def _damage_and_repair(
        self, kind: files.Kind, scope: files.Scope, subject: Subject | None
    ) -> None:
        """Damage a partition while its brokers run, are stopped or have been killed."""
        with self._scene(subject or "plain", kind, scope) as scene:
            state = self._damage(scene, kind, scope)
            if subject is None:
                self._resume(scene, is_repaired=False)
                return
            # An operator can decide only transactions that have ended.
            may_repair_first = state != "running" and not scene.topic.transactions.open
            if not (may_repair_first and self._with_probability(0.4)):
                self._resume(scene, is_repaired=False)
                # Later rounds use the internal topics too, so those must keep no hidden damage.
                if not (scene.destroyed or scene.coordinator):
                    return
            if self._repair(scene):
                self._resume(scene, is_repaired=True)

    def _stall(self, *choices: Sequence[str]) -> None:
        """Tamper with the system calls of a broker that leads one partition and follows another."""
        cluster = self._cluster
        victim, a, b = self._rng.sample(range(len(cluster.brokers)), 3)
        injections = self._rng.choice(choices)
        self._done.append(f"broker {victim}: {[each.partition(':')[0] for each in injections]}")
        with (
            cluster.status.reopening(victim),
            self._topic([[victim, a, b], [a, victim, b]]) as topic,
        ):
            topic.fill(1)
            with tampering(cluster.brokers[victim].pid, *injections):
                began = sent = time.monotonic()
                while self._write(topic, 1):
                    waited_ms = round((time.monotonic() - sent) * 1_000)
                    self.counts["longest_stall_ms"] = max(
                        self.counts["longest_stall_ms"], waited_ms
                    )
                    if sent - began >= _HOLD_S:
                        break
                    time.sleep(PAUSE_S)
                    sent = time.monotonic()
            self._report(topic.check((), is_repaired=False))

    def _lag(self) -> None:
        """Let a replica fall behind on a full disk, and meanwhile restart those that are ahead."""
        cluster, rng = self._cluster, self._rng
        replicas = rng.sample(range(len(cluster.brokers)), 3)
        victim = rng.choice(replicas[:2])
        others = [each for each in replicas if each != victim][: rng.choice((1, 2))]
        state = rng.choice(_STATES[1:])
        self._done.append(f"replicas {replicas}, broker {victim} full, brokers {others} {state}")
        with self._topic([replicas], segment_bytes=_LARGE_SEGMENT_BYTES) as topic:
            topic.fill(1)
            topic.clients.value_bytes = _LAG_VALUE_BYTES
            folder = cluster.folders(topic.name)[victim]
            with tampering(cluster.brokers[victim].pid, NO_FREE_BLOCKS):
                for _ in attempts(HEAL_SECONDS_MAX):
                    is_behind = len(topic.absent_from(folder)) > RECORDS
                    if is_behind or not self._write(topic, RECORDS):
                        break
                if not is_behind:
                    raise ChaosFailed(f"the others did not continue without broker {victim}")
                cluster.halt(others, state)
                cluster.restart(others)
                if self._write(topic, RECORDS):
                    self._report(topic.check((), is_repaired=False))
            cluster.settle(topic.name)
            if absent := topic.absent_from(folder):
                self._violated("recovery", f"the ISR has a replica without offsets {spans(absent)}")

    @property
    def _cluster(self) -> DiskCluster:
        assert isinstance(self._deployment, DiskCluster)
        return self._deployment

    def _with_probability(self, share: float) -> bool:
        return self._rng.random() < share

    @contextmanager
    def _topic(self, assignment: list[list[int]], **options: Any) -> Iterator[DiskTopic]:
        """Create the round's topic. At the end its ISR must be full again."""
        deployment, violations = self._deployment, len(self.violations)
        with closing(DiskTopic(deployment, self._name, assignment, self._rng, **options)) as topic:
            try:
                yield topic
                if len(self.violations) == violations:
                    deployment.settle()
            except (BrokerDidNotStart, ChaosFailed) as error:
                self._violated("recovery", str(error))
                raise
        self.counts["records_lost"] += topic.lost_records
        if len(self.violations) == violations:
            deployment.delete(topic.name)
        elif isinstance(deployment, DiskCluster):  # Its files are evidence.
            deployment.status.ignore(topic.name)

    @contextmanager
    def _scene(self, subject: Subject, kind: files.Kind, scope: files.Scope) -> Iterator[_Scene]:
        """Write what precedes the fault."""
        deployment, rng = self._deployment, self._rng
        brokers = range(len(deployment.brokers))
        copies = rng.choice((1, 3)) if scope == "one" else 3
        replicas = rng.sample(brokers, min(copies, len(brokers)))
        ids = []
        if subject in TRANSACTIONAL:
            ids = CoordinatorProbe(deployment, TRANSACTIONS_TOPIC).ids(f"<{self._name}.{{}}>", 2)
        is_one_segment = (
            subject == "transactions" and kind == "corrupt" and self._with_probability(0.6)
        )
        with self._topic(
            [replicas],
            is_compacted=subject.startswith("compacted"),
            transactional_ids=ids,
            segment_bytes=_LARGE_SEGMENT_BYTES if is_one_segment else SMALL_SEGMENT_BYTES,
        ) as topic:
            topic.fill(_WRITES)
            scene = _Scene(topic)
            if subject == "groups":
                self._add_groups(scene)
            elif subject == "transaction-state":
                self._add_transaction_state(scene)
            yield scene
            if ids:
                self.counts["reads_refused"] += topic.refusals
            if scene.groups:
                self.counts["groups_refused"] += scene.groups.refusals

    def _add_groups(self, scene: _Scene) -> None:
        scene.coordinator = CoordinatorProbe(self._deployment, GROUPS_TOPIC)
        transactions = CoordinatorProbe(self._deployment, TRANSACTIONS_TOPIC)
        scene.groups = CommittingGroups(scene.coordinator, transactions, self._name, self._rng)
        scene.groups.commit_some()
        if self._with_probability(0.6):
            scene.groups.trim()
            self._record_trim()
        scene.groups.commit_some()

    def _add_transaction_state(self, scene: _Scene) -> None:
        scene.coordinator = coordinator = CoordinatorProbe(self._deployment, TRANSACTIONS_TOPIC)
        if self._with_probability(0.4):
            requests = [InitProducerIdRequest(coordinator.ids(_LONG_ID, 1)[0], 1_000)] * 50
            coordinator.trim(lambda: coordinator.ask_all(ApiKey.INIT_PRODUCER_ID, 1, requests))
            self._record_trim()
            scene.topic.fill(1)

    def _record_trim(self) -> None:
        self._done.append("trimmed")
        self.counts["trims"] += 1

    def _damage(self, scene: _Scene, kind: files.Kind, scope: files.Scope) -> State:
        """Choose the victims, bring them into a state, and damage their files."""
        deployment, rng = self._deployment, self._rng
        selection, states = files.BatchSelection(), _STATES
        if scene.coordinator:
            deployment.settle(scene.damaged_topic)
            selection = files.BatchSelection(scene.coordinator.start_offset(), f"{self._name}.")
            if kind == "shorten":  # It may have only one segment, whose end must survive a kill.
                states = _STATES[:2]
        folders = deployment.folders(scene.damaged_topic)
        replicas = list(folders)
        scene.victims = [rng.choice(replicas[:2])] if scope == "one" else replicas
        state = rng.choice(states)
        self._done.append(f"{scene.damaged_topic} on {replicas}, brokers {scene.victims} {state}")
        deployment.halt(scene.victims, state)
        with deployment.frozen():
            damage = files.damage(
                folders,
                scene.victims,
                kind,
                rng,
                same=scope == "same",
                crashed=state == "killed",
                selection=selection,
            )
        scene.destroyed = damage.destroyed
        if scene.groups:
            scene.groups.damaged(damage)
        self._done += damage.changes
        self.counts["files_damaged"] += len(damage.changes)
        self.counts["records_destroyed"] += len(damage.destroyed)
        return state

    def _repair(self, scene: _Scene) -> bool:
        """Run `log repair` on one victim, or on all."""
        deployment, brokers = self._deployment, scene.victims
        data = deployment.processes.folder
        if len(brokers) == 1 or not (scene.coordinator or self._with_probability(0.3)):
            brokers = [self._rng.choice(brokers)]
            data = deployment.processes.data(brokers[0])
        deployment.halt(brokers, "stopped")
        decisions, failure = operator.repair(data, scene.damaged_topic, scene.topic.was_committed)
        self._done.append(" ".join([f"log repair on {brokers}", *decisions]))
        self.counts.update(repairs=1, transactions_decided=len(decisions))
        if failure is not None:
            self._violated("recovery", f"`log repair` failed: {failure}")
        return failure is None

    def _resume(self, scene: _Scene, *, is_repaired: bool) -> None:
        """Start the victims, write again, and check the topic and the groups."""
        topic = scene.topic
        self._deployment.restart(scene.victims)
        if self._with_probability(0.5):  # Otherwise the first to meet the damage is a producer.
            self._report(topic.glance())
        if is_repaired:
            self._deployment.settle(scene.damaged_topic)
        if scene.groups:
            self._report(scene.groups.check(is_repaired=is_repaired))
            scene.groups.commit_some()
        if self._with_probability(0.3):
            topic.transactions.close()
        topic.transactions.finish()
        if self._write(topic, RECORDS):
            destroyed = () if scene.coordinator else scene.destroyed
            self._report(topic.check(destroyed, is_repaired=is_repaired))

    def _write(self, topic: DiskTopic, count: int) -> bool:
        if stalled := topic.clients.write(count):
            text = f"partitions {stalled} did not acknowledge a write in {WAIT_SECONDS_MAX:g} s"
            self._violated("write-stall", text)
        return not stalled

    def _report(self, violations: Iterable[tuple[str, str]]) -> None:
        for rule, text in violations:
            self._violated(rule, text)

    def _violated(self, rule: str, text: str) -> None:
        described = f"{text} ({'; '.join(self._done)})"
        self.violations.append(DiskViolation(self._number, self._fault, rule, described))
