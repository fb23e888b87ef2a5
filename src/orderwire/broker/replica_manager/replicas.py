"""Drives a broker's replicas: passes them requests, messages and time, and applies their effects.

A standalone broker does not use this module.
"""

import heapq
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from itertools import count
from operator import methodcaller
from typing import Protocol, TypeAlias

import msgspec

from orderwire.base import NS_PER_MS, Instant
from orderwire.base.time import earliest
from orderwire.broker.log import LogAppended, LogConfig, LogDamaged, Refused, StorageFull
from orderwire.broker.metadata.cluster import Cluster, Done, Question
from orderwire.broker.metadata.topic_config import Refusal
from orderwire.broker.metadata.topics import INTERNAL_TOPICS, KafkaTopic, TopicStore
from orderwire.broker.partitions import Partition
from orderwire.broker.ports import (
    Fits,
    ReplicaHost,
)
from orderwire.broker.replica_manager.disk_health import DiskHealth, DiskState
from orderwire.broker.replica_manager.lane_ranks import LaneRanks
from orderwire.broker.replica_manager.leases import Leases
from orderwire.broker.replica_manager.lost_replicas import LostReplicas
from orderwire.broker.replica_manager.maintenance import BrokerUpkeep
from orderwire.broker.replica_manager.metadata_wait import Settling
from orderwire.broker.replica_manager.peer_progress import PeerProgress
from orderwire.broker.replica_manager.peer_queries import Questions
from orderwire.broker.replica_manager.refused_producers import Batch, RefusedProducers
from orderwire.broker.replica_manager.removed_replicas import RemovedReplicas
from orderwire.broker.replica_manager.suspended_replicas import SuspendedReplicas
from orderwire.broker.replica_manager.throttle import Throttle
from orderwire.broker.replication.active.messages import CommittedLog
from orderwire.broker.replication.effects import (
    Advance,
    Answer,
    ChangeIsr,
    Deposed,
    Effect,
    Effects,
    Elect,
    Evict,
    Fsync,
    Recovered,
    ReportEvent,
    Resign,
    Tell,
)
from orderwire.broker.replication.lanes.messages import LaneRelay
from orderwire.broker.replication.lanes.replica import ActiveActiveLanes
from orderwire.broker.replication.replica import MARKER_CONNECTION, BrokerReplica
from orderwire.broker.replication.settings import (
    Coordination,
    Distribution,
    HolePolicy,
    Mode,
    OrphanPolicy,
    ReplicationSettings,
)
from orderwire.broker.replication.view import BrokerId, PartitionView
from orderwire.kafka.error_codes import ErrorCode
from orderwire.kafka.parts import Buffer

_NO_VALUE = 0
ELECTIONS_MAX = 100
"""The most requests that wait for one partition's election."""
_REPAIRING = Refused(
    ErrorCode.NOT_ENOUGH_REPLICAS, "the end of this replica's log is being repaired"
)
_TOO_EARLY = Refused(
    ErrorCode.NOT_ENOUGH_REPLICAS,
    "an earlier batch of this producer was rejected; retry that batch first",
)
_RATIONED_LANE_BYTES = 1 << 20
"""Smaller lanes stay while only the largest topics are refused, because each trim costs a sync."""
_IN_DOUBT = Refused(
    ErrorCode.NOT_LEADER_OR_FOLLOWER, "this broker cannot confirm that it is still the leader"
)


class ReplicaOf(msgspec.Struct, frozen=True, kw_only=True):
    """Which replica to open."""

    topic: KafkaTopic
    index: int
    log: LogConfig
    mode: Mode
    settings: ReplicationSettings
    damage: str | None = None
    """The corruption to repair, which was found while the replica was last open."""


OpenReplica: TypeAlias = Callable[[ReplicaOf], BrokerReplica]
"""Opens or creates this broker's replica of one partition. Raises StorageError."""


CLOSED_MAX = 1_000_000
"""The most offline replicas remembered per broker; further ones time out instead."""
HELD_MAX = 1_000
"""Messages that wait for a replica to be open; more are dropped."""


class _Opening:
    """A replica that is being opened, or waits to be."""

    def __init__(self, topic: KafkaTopic, index: int) -> None:
        self.topic = topic
        self.index = index
        self.begun = False
        self.gone = False
        """The topic was deleted meanwhile."""
        self.held: list[tuple[BrokerId, msgspec.Struct]] = []
        """The messages that have arrived for it, with their senders."""


class Asker(Protocol):
    """A produce request that waits for results from replicas."""

    def answered(self, position: int, result: LogAppended | Refused) -> None:
        """Receive the result of the `Replicas.produce` call that passed this `position`."""
        ...


class Replicas:
    """Every replica at this broker."""

    def __init__(self, broker: ReplicaHost, cluster: Cluster, open_replica: OpenReplica) -> None:
        self.cluster = cluster
        self.me = cluster.me
        self._broker = broker
        self._open = open_replica
        self._pending_produces: dict[int, tuple[Asker, int, Partition, Batch | None]] = {}
        self.refused = broker.refused
        """The producers that must retry a refused batch."""
        self._next_number = count(1).__next__
        self._due: list[tuple[Instant, int, Partition]] = []
        self._touched: dict[Partition, None] = {}
        """The partitions whose next deadline may differ from the scheduled one."""
        self._connected: set[BrokerId] = set()
        self._in_doubt = False
        self._opening: dict[tuple[bytes, int], _Opening] = {}
        self.has_seen_peers = False
        """Whether another broker is known to have joined the cluster."""
        self.creating: set[str] = set()
        """The topics that are being auto-created."""
        self.questions = Questions(broker, self)
        """Inter-broker requests."""
        self.settling: Settling = Settling(broker, self)
        """The requests that wait for a metadata update."""
        self.ranks = LaneRanks(cluster)
        """Which lane each client is sent to."""
        self.upkeep = BrokerUpkeep(broker, self)
        """Background maintenance."""
        self.lost = LostReplicas(broker, self)
        """Replicas whose files are corrupt, until they are open again."""
        self.disks = DiskHealth(broker, self)
        self._suspended = SuspendedReplicas(cluster, self.lost.reopen, self.disks)
        self.leases = Leases(broker, self)
        self._closed_at: dict[BrokerId, set[tuple[bytes, int]]] = {}
        """The replicas that each connected broker has reported offline."""
        self._removed = RemovedReplicas(broker, self)
        self._progress = PeerProgress()
        self._throttle = Throttle(broker, self.me)
        self._creating_partitions = 0
        """The number of partitions in the topics that are being created."""
        self._unready: dict[bytes, list[Callable[[], None]]] = {}
        self._elections: dict[tuple[bytes, int], list[tuple[Fits, Done]]] = {}
        """The callbacks that wait for a leader change, by partition."""
        self._later: list[Callable[[Instant], None]] = []
        self._depth = 0
        self.on_advance: Callable[[Partition, int], None] | None = None
        """Called with a partition and its new high watermark, before that takes effect."""

    # -- requests ---------------------------------------------------------------------------

    def produce(
        self,
        partition: Partition,
        asker: Asker,
        position: int,
        connection: int,
        records: Buffer,
        acks: int,
        now: Instant,
    ) -> int:
        """Pass batches to a replica; returns the number to `forget` them by.

        `asker.answered` may be called before this returns.
        """
        assert partition.replica is not None
        number = self._next_number()
        batch = RefusedProducers.batch_of(records)
        if batch is not None and any(
            self.refused.is_too_early(topic, partition.index, batch, partition.log, now)
            for topic in (partition.of.topic_id, partition.topic)
        ):
            asker.answered(position, _TOO_EARLY)
            return number
        refusal = self._space_refusal(partition, len(records), connection)
        if batch is not None and now < partition.log.holes.writes_wait_until:
            refusal = _REPAIRING
        if self._in_doubt and self.is_original(partition) and not self.leases.holds(partition):
            refusal = _IN_DOUBT
        if refusal is not None:
            self._record_refused(partition, batch)
            asker.answered(position, refusal)
            return number
        self._pending_produces[number] = (asker, position, partition, batch)
        partition.taken_bytes += memoryview(records).nbytes
        try:
            effects = partition.replica.produce(number, connection, records, acks, now)
        except LogDamaged as damage:
            self._broker.damaged(partition, damage)
            return number
        except StorageFull as full:
            self._suspend(partition, str(full), now)
            return number
        self.carry_out(partition, effects, now)
        return number

    def forget(self, partition: Partition, number: int) -> None:
        """Stop waiting for the result of a `produce` call."""
        pending = self._pending_produces.pop(number, None)
        if pending is not None:
            self._record_refused(pending[2], pending[3])
            if partition.replica is not None:
                partition.replica.forget(number)

    def _record_refused(self, partition: Partition, batch: Batch | None) -> None:
        if batch is not None:
            self.refused.refused(partition.of.topic_id, partition.index, batch)

    def wanted(self, partition: Partition, now: Instant) -> None:
        """Notify the replica that a fetch waits at its high watermark."""
        if partition.replica is not None:
            self.have(partition, lambda it: it.wanted(now), now)

    def have(
        self, partition: Partition, act: Callable[[BrokerReplica], Effects], now: Instant
    ) -> None:
        """Call `act` on a replica and apply the effects. Corruption or a full disk closes it."""
        if partition.replica is None or partition.given_up:
            return
        try:
            effects = act(partition.replica)
        except LogDamaged as damage:
            self._broker.damaged(partition, damage)
            return
        except StorageFull as full:
            self._suspend(partition, str(full), now)
            return
        self.carry_out(partition, effects, now)

    def _space_refusal(self, partition: Partition, size: int, connection: int) -> Refused | None:
        space = self._broker.space
        # Consumers need their offsets and transaction markers in order to read from a full disk.
        is_needed = connection == MARKER_CONNECTION or (
            partition.topic in INTERNAL_TOPICS and partition.of.is_internal
        )
        if space is None or (is_needed and not space.exhausted):
            return None
        refusal = self._broker.disk_usage.refusal(size, partition.of)
        if refusal is not None and partition.replica and not partition.replica.takes_produce:
            return None  # the replica redirects the client to the leader
        return refusal

    def _suspend(self, partition: Partition, reason: str, now: Instant) -> None:
        """Take a replica offline. After a failed write only its files can be trusted."""
        message = f"{partition.topic}-{partition.index} is offline on this broker: {reason}"
        self._broker.warnings.add("replica offline", message, now)
        if not self.disks.hung:
            _trim_lane(partition)
        self._suspended.add(partition.of, partition.index, partition.log, partition.high_watermark)
        self._broker.let_go(partition)
        self.announce_offline(partition, reason)
        self.refuse_asked(partition, Refused(ErrorCode.NOT_ENOUGH_REPLICAS_AFTER_APPEND, message))

    def announce_offline(self, partition: Partition, reason: str) -> None:
        """Resign for a replica that has closed, and let the others continue without it at once.

        They ignore it until the next connection, so it must reopen through `lost`.
        """
        topic = partition.of
        index = partition.index
        self._send_offline(topic, index, self._connected)
        view = None if partition.replica is None else partition.replica.view
        if view is not None and view.original == self.me:
            self.cluster.carry_out(topic, index, ReportEvent(Deposed(view.epoch, reason)))
            self.cluster.carry_out(topic, index, Resign(view.epoch))

    def _send_offline(self, topic: KafkaTopic, index: int, brokers: set[BrokerId]) -> None:
        for other in sorted(brokers.intersection(topic.replicas[index])):
            self.cluster.ask(other, Question.OFFLINE, topic, index, _NO_VALUE, lambda _: None)

    def peer_closed(self, topic_id: bytes, index: int, other: BrokerId, now: Instant) -> None:
        """Another broker's replica is offline: continue as if its process had ended."""
        closed = self._closed_at.setdefault(other, set())
        if other not in self._connected or len(closed) >= CLOSED_MAX:
            return
        closed.add((topic_id, index))
        partition = self.found(topic_id, index)
        if partition is not None and other in partition.of.replicas[index]:
            partition.open_at.discard(other)
            self.have(partition, lambda it: it.disconnected(other, now), now)
            self.have(partition, lambda it: it.ended(other, now), now)
            self._check_lanes(partition, now)

    def _check_lanes(self, partition: Partition, now: Instant) -> None:
        """As the leader of a lanes partition, check its in-sync replicas if one is offline or hung.

        Clients write to every in-sync replica, so even an idle leader must remove such a replica.
        """
        replica = partition.replica
        if not isinstance(replica, ActiveActiveLanes) or (leader := replica.leader) is None:
            return
        if any(
            self._is_closed_at(each, partition) or self.disks.states.get(each) == DiskState.HUNG
            for each in replica.isr
            if each != self.me
        ):
            self.have(partition, lambda _: leader.check_members(now), now)

    def _is_closed_at(self, other: BrokerId, partition: Partition) -> bool:
        return (partition.topic_id, partition.index) in self._closed_at.get(other, ())

    def disks_changed(self, states: Mapping[BrokerId, str], now: Instant) -> None:
        """Take the disk state of every registered broker."""
        self.disks.update(states, now)
        self._avoid_bad_disks(now)

    def own_disk_changed(self, state: DiskState, now: Instant) -> None:
        """Take the state of this broker's disk."""
        self.disks.hung = state == DiskState.HUNG
        self._avoid_bad_disks(now)

    def _avoid_bad_disks(self, now: Instant) -> None:
        """Move partitions off our disk if it is bad, and off a leader whose disk hangs.

        That leader cannot resign if a write has blocked its event loop.
        """
        disks = self.disks
        space = self._broker.space
        full = disks.stays_full(now, full=space is not None and space.full is not None)
        if not (full or disks.hung or self._closed_at or DiskState.HUNG in disks.states.values()):
            return
        exhausted = full and not disks.hung and space is not None and space.exhausted
        for partition in self._all():
            replica = partition.replica
            topic = partition.of
            if replica is None or (view := replica.view) is None or partition.given_up:
                continue
            leader = view.original
            refuses = (leader == self.me or replica.takes_produce) and (
                exhausted or (full and not topic.is_internal)
            )
            if disks.hung or refuses:
                if self._may_suspend(topic, partition.index, view):
                    self._suspend(partition, f"the disk is {'hung' if disks.hung else 'full'}", now)
            elif leader == self.me:
                self._check_lanes(partition, now)
            elif (
                leader is not None
                and disks.states.get(leader) == DiskState.HUNG
                and self.me in view.isr
                and not replica.is_blank
                and disks.can_spare(leader, topic, view)
            ):
                self.cluster.carry_out(topic, partition.index, Evict(leader))

    def _may_suspend(self, topic: KafkaTopic, index: int, view: PartitionView) -> bool:
        needed = (topic.topic_id, index) in self._suspended.needed
        return not needed and self.cluster.is_sure() and self.disks.can_spare(self.me, topic, view)

    def check_space(self, now: Instant, *, full: bool) -> None:
        """Take replicas off a bad disk, and retry those that are offline."""
        if self._broker.disk_usage.refuses_records and not self.disks.hung:
            for partition in self._all():
                _trim_lane(partition, 0 if full else _RATIONED_LANE_BYTES)
        self._removed.delete(now)
        self.disks.update(self.disks.states, now)
        self._suspended.check(now, full=full)
        self._avoid_bad_disks(now)
        for topic_id, index in list(self._opening):
            self._begin_opening(topic_id, index, now)

    def refuse_asked(self, partition: Partition, result: Refused) -> None:
        """Fail the produce requests that wait for a closed replica."""
        for number, pending in list(self._pending_produces.items()):
            if pending[2] is partition and self._pending_produces.pop(number, None) is not None:
                self._record_refused(pending[2], pending[3])
                pending[0].answered(pending[1], result)

    def carry_out(self, partition: Partition, effects: Effects, now: Instant) -> None:
        """Apply a replica's effects in order."""
        broker = self._broker
        if (flushes := partition.log.must_flush) or partition in broker.gate.held:
            effects = broker.gate.filter(partition, effects, flushes=flushes)
            if flushes:
                broker.dirty(partition)
        self._depth += 1
        for effect in effects:
            kind = type(effect)
            if kind is Answer:
                pending = self._pending_produces.pop(effect.token, None)  # type: ignore[union-attr]
                if pending is not None:
                    result = effect.result  # type: ignore[union-attr]
                    if type(result) is Refused:
                        self._record_refused(pending[2], pending[3])
                    pending[0].answered(pending[1], result)
            elif kind is Advance:
                if self.on_advance is not None:
                    self.on_advance(partition, effect.high_watermark)  # type: ignore[union-attr]
                broker.advance(partition, effect.high_watermark)  # type: ignore[union-attr]
                if partition.topic in INTERNAL_TOPICS:
                    self.later(partial(broker.groups_advanced, partition))
            elif kind is Fsync:
                broker.dirty(partition)
            elif self._throttle.active and isinstance(effect, Tell):
                self._send_throttled(partition, effect, now)
            elif kind is Tell or self._leases_allow(partition, effect, now):
                self.cluster.carry_out(partition.of, partition.index, effect)
                if kind is ReportEvent and partition.topic in INTERNAL_TOPICS:
                    event = type(effect.event)  # type: ignore[union-attr]
                    if event is Recovered:
                        self.later(partial(broker.groups_recovered, partition))
                    elif event is Deposed:
                        broker.groups_deposed(partition)
        self._depth -= 1
        self._touched[partition] = None
        if partition.log.deferred_start:
            self.later(partial(broker.follow_start, partition))
        if self.settling.misses_any:
            self.later(partial(self.settling.look, partition.topic_id, partition.index))
        while self._later and not self._depth:
            later = self._later
            self._later = []
            for work in later:
                work(now)

    def _leases_allow(self, partition: Partition, effect: Effect, now: Instant) -> bool:
        if isinstance(effect, ChangeIsr):
            self.leases.changing(partition, effect)
        return not (isinstance(effect, Elect) and self.leases.postpones(partition, effect, now))

    def _send_throttled(self, partition: Partition, tell: Tell, now: Instant) -> None:
        def send(_: Instant) -> None:
            self.cluster.carry_out(partition.of, partition.index, tell)

        if not self._throttle.delays(partition, tell.to, tell.message, send, now, outgoing=True):
            send(now)

    def later(self, work: Callable[[Instant], None]) -> None:
        """Defer work until the current effects are applied, so that it cannot overtake them."""
        self._later.append(work)

    # -- time -------------------------------------------------------------------------------

    def _arm(self) -> None:
        """Schedule the deadlines of replicas once per event-loop iteration, not per message."""
        for partition in self._touched:
            if partition.replica is None or not self._broker.has(partition):
                continue
            self._broker.schedule_flush(partition)
            when = partition.replica.next_deadline()
            if when is not None and (partition.armed is None or when < partition.armed):
                partition.armed = when
                heapq.heappush(self._due, (when, self._next_number(), partition))
        self._touched.clear()

    def next_deadline(self) -> Instant | None:
        """When `wake` is next due."""
        if self._touched:
            self._arm()
        return earliest(
            self.questions.next_deadline(),
            self.upkeep.next_deadline(),
            self.settling.next_deadline(),
            self.ranks.next_deadline(),
            self.leases.next_deadline(),
            self._throttle.due,
            self._due[0][0] if self._due else None,
        )

    def wake(self, now: Instant) -> None:
        """Act on every deadline at or before `now`, each once."""
        self.questions.wake(now)
        self.upkeep.wake(now)
        self.settling.wake(now)
        self.ranks.wake(now)
        self.leases.wake(now)
        self._throttle.wake(now)
        self._arm()
        due = []
        while self._due and self._due[0][0] <= now:
            when, _, partition = heapq.heappop(self._due)
            if partition.armed == when:
                partition.armed = None
                due.append(partition)
        for partition in due:
            if partition.replica is not None and self._broker.has(partition):
                view = partition.replica.view
                if view is not None and view.original == self.me:
                    at = self._progress.of(partition, self._connected.intersection(view.isr))
                    if at is not None:
                        self.have(partition, methodcaller("congested", at), now)
                self.have(partition, lambda it: it.wake(now), now)

    # -- cluster events ---------------------------------------------------------------------

    def open(self, topic: KafkaTopic, index: int, now: Instant) -> None:
        """Open this broker's replica of a partition, if it has one, in a worker thread.

        This waits for the partition's view: the replica must know which epochs have ended before it
        receives messages. [R2]
        """
        if self.me not in topic.replicas[index] or self.lost.waits(topic.topic_id, index):
            return
        if (topic.topic_id, index) in self._suspended or (topic.topic_id, index) in self._removed:
            return
        opening = self._opening.setdefault((topic.topic_id, index), _Opening(topic, index))
        if not opening.begun:
            opening.topic = topic
        self._begin_opening(topic.topic_id, index, now)

    def _begin_opening(self, topic_id: bytes, index: int, now: Instant) -> None:
        opening = self._opening.get((topic_id, index))
        if opening is None or opening.begun:
            return
        topic = opening.topic
        view = self.cluster.view(topic, index)
        if view is None:
            return
        if self.disks.hung and view.epoch < 0 and self._may_suspend(topic, index, view):
            del self._opening[topic_id, index]  # or the first election would wait for us
            self._suspended.add(topic, index, None, 0)
            self._send_offline(topic, index, self._connected)
            return
        opening.begun = True
        of = ReplicaOf(
            topic=topic,
            index=index,
            log=self._broker.log_config(topic),
            mode=mode_of(self._broker.topics, topic),
            settings=self._settings(topic, index),
            damage=self.lost.take_reason(topic.topic_id, index),
        )

        def job() -> tuple[BrokerReplica, Effects | LogDamaged] | StorageFull:
            try:
                replica = self._open(of)
                try:
                    return replica, replica.viewed(view, now)
                except LogDamaged as damage:
                    return replica, damage
            except StorageFull as full:
                return full

        def opened(
            result: tuple[BrokerReplica, Effects | LogDamaged] | StorageFull, then: Instant
        ) -> None:
            if not isinstance(result, StorageFull):
                self._opened(opening, of, *result, then)
            elif opening.gone:
                del self._opening[topic_id, index]
                self._broker.remove_logs(topic)
            else:
                opening.begun = False  # `check_space` retries
                message = f"{topic.name}-{index} is offline on this broker: {result}"
                self._broker.warnings.add("replica offline", message, then)

        self._broker.aside(job, opened, now)

    def _opened(
        self,
        opening: "_Opening",
        of: ReplicaOf,
        replica: BrokerReplica,
        effects: Effects | LogDamaged,
        now: Instant,
    ) -> None:
        """Pass a newly opened replica its view, its connections and the queued messages."""
        topic = opening.topic
        index = opening.index
        del self._opening[topic.topic_id, index]
        if opening.gone:
            replica.close()
            self._broker.remove_logs(topic)
            return
        if (topic.topic_id, index) in self._removed:
            return
        partition = Partition(topic, index, replica.log, replica, of.mode)
        partition.log.deferred_start = 0
        self._broker.add(partition)
        if isinstance(effects, LogDamaged):
            self._broker.damaged(partition, effects)
            return
        self.carry_out(partition, effects, now)
        newest = self._broker.topics.by_id(topic.topic_id)
        if newest is not None and (
            newest is not topic
            or (of.log, of.settings)
            != (self._broker.log_config(topic), self._settings(topic, index))
        ):
            self._broker.reconfigure(newest, now)
        view = self.cluster.view(partition.of, index)
        if view is not None:
            self.have(partition, lambda it: it.viewed(view, now), now)
        for broker in sorted(self._connected):
            if broker in partition.of.replicas[index]:
                self._connect(partition, broker, now)
        for source, message in opening.held:
            self._deliver(partition, source, message, now)

    def release(self, topic_id: bytes, index: int) -> bool:
        """Stop trying to open a replica. Returns whether no thread still uses its files."""
        opening = self._opening.get((topic_id, index))
        if (opening is not None and opening.begun) or self.lost.is_syncing(topic_id, index):
            return False
        self._opening.pop((topic_id, index), None)
        self._suspended.forget(topic_id, index)
        self.lost.take_reason(topic_id, index)
        return True

    def will_open(self, topic_id: bytes, index: int) -> bool:
        """Whether a replica is being opened or repaired, and no full or hung disk prevents that."""
        if self.lost.waits(topic_id, index):
            return not self.disks.hung
        opening = self._opening.get((topic_id, index))
        if opening is None or self.disks.hung:
            return False
        return opening.begun or self.cluster.view(opening.topic, index) is None

    def is_opening(self, topic_id: bytes) -> bool:
        """Whether a replica of the topic is being opened, so its files must not be deleted yet."""
        return any(key[0] == topic_id for key in self._opening)

    def _settings(self, topic: KafkaTopic, index: int) -> ReplicationSettings:
        replicas = min(len(topic.assigned(index)), len(topic.target(index)))
        return msgspec.structs.replace(
            replication_settings(self._broker.topics, topic, replicas),
            flush=self._broker.settings.flush,
            throttled=self._throttle.limits(topic),
        )

    def configure(self, partition: Partition, now: Instant) -> None:
        """Apply the current replication settings to a partition's replica."""
        assert partition.replica is not None
        settings = self._settings(partition.of, partition.index)
        self.have(partition, lambda it: it.configure(settings, now), now)

    def topic_changed(self, before: KafkaTopic | None, topic: KafkaTopic, now: Instant) -> None:
        """Handle a new or changed topic, including changes of its replica assignment."""
        self.upkeep.look_soon(now)
        self._throttle.configure(topic)
        self._removed.topic_changed(before, topic, now)
        if before is None:
            return
        for index, members in enumerate(before.replicas):
            partition = self._broker.partition(topic.name, index)
            if partition is None or partition.replica is None or self.me not in members:
                continue
            for other in sorted(self._connected & set(topic.replicas[index]) - set(members)):
                self._closed_at.get(other, set()).discard((topic.topic_id, index))
                self._connect(partition, other, now)
            for other in sorted(self._connected & set(members) - set(topic.replicas[index])):
                self.have(partition, methodcaller("disconnected", other, now), now)

    def _connect(self, partition: Partition, other: BrokerId, now: Instant) -> None:
        event = "ended" if self._is_closed_at(other, partition) else "connected"
        self.have(partition, methodcaller(event, other, now), now)

    def viewed(self, topic_id: bytes, index: int, view: PartitionView, now: Instant) -> None:
        """Apply a partition's view, whether or not it has a replica on this broker."""
        partition = self.found(topic_id, index)
        if partition is not None and partition.replica is not None:
            self.have(partition, lambda it: it.viewed(view, now), now)
            self._lower_high_watermark(partition)
            self.leases.viewed(partition)
        self._begin_opening(topic_id, index, now)
        self._notify_if_ready(topic_id)
        if view.switched:
            self.upkeep.finish_soon(now)
        self.settling.look(topic_id, index, now)
        waiting = self._elections.pop((topic_id, index), [])
        if left := [each for each in waiting if not each[0](view)]:
            self._elections[topic_id, index] = left
        for fits, done in waiting:
            if fits(view):
                done(None)

    def _lower_high_watermark(self, partition: Partition) -> None:
        """Lower the high watermark after a loss of committed records, and retry parked fetches."""
        replica = partition.replica
        if replica is not None and replica.high_watermark < partition.high_watermark:
            partition.high_watermark = replica.high_watermark
            self._broker.parked.look_again(partition.waiting)

    def when(self, topic: KafkaTopic, index: int, fits: Fits, done: Done) -> None:
        """Call `done` when a new view of the partition satisfies `fits`."""
        waiting = self._elections.setdefault((topic.topic_id, index), [])
        if len(waiting) >= ELECTIONS_MAX:
            done(
                Refusal(
                    ErrorCode.POLICY_VIOLATION, "too many requests are waiting for this election"
                )
            )
        else:
            waiting.append((fits, done))

    def session_in_doubt(self, in_doubt: bool) -> None:
        """While another broker may be leader, accept writes only under the followers' lease.

        Writes that were accepted before may still be committed.  [R3, S004:4.6]
        """
        self._in_doubt = in_doubt
        self.leases.in_doubt(in_doubt)

    def is_confirmed(self, partition: Partition) -> bool:
        """Whether ZooKeeper, or else a lease, rules out a leader that this broker does not know."""
        if self.cluster.is_sure():
            return True
        leases = self.leases
        return leases.holds(partition) if self.is_original(partition) else leases.follows(partition)

    def session_lost(self, now: Instant) -> None:
        """Stop leading all partitions at once. [S004:4.6]"""
        for partition in self._all():
            self.have(partition, lambda it: it.session_lost(now), now)

    def connected(self, other: BrokerId, now: Instant) -> None:
        """Handle a new connection to another broker."""
        self._connected.add(other)
        for topic, index in self._suspended:
            self._send_offline(topic, index, {other})
        for partition in self._all():
            if other in partition.of.replicas[partition.index]:
                self.have(partition, lambda it: it.connected(other, now), now)

    def reaches(self, broker: BrokerId) -> bool:
        """Whether `broker` is this broker or is connected to it."""
        return broker == self.me or broker in self._connected

    def disconnected(self, other: BrokerId, now: Instant) -> None:
        """Handle a broken connection, or a broker that has left the cluster."""
        self._connected.discard(other)
        self._closed_at.pop(other, None)
        self.leases.disconnected(other)
        self._throttle.disconnected(other)
        self._broker.gate.disconnected(other)
        for opening in self._opening.values():
            opening.held = [each for each in opening.held if each[0] != other]
        for partition in self._all():
            partition.open_at.discard(other)
            if other in partition.of.replicas[partition.index]:
                self.have(partition, lambda it: it.disconnected(other, now), now)

    def congested(self, other: BrokerId, now: Instant) -> None:
        """A link of another broker is transferring a backlog."""
        for partition in self._all():
            if other in partition.of.replicas[partition.index]:
                self.have(partition, lambda it: it.congested(now), now)

    def saturated(self, other: BrokerId, now: Instant) -> None:
        """The link to another broker has a standing queue."""
        for partition in self._all():
            if isinstance(partition.replica, ActiveActiveLanes) and other in partition.replica.isr:
                partition.replica.sender.saturated(now)

    def process_ended(self, other: BrokerId, now: Instant) -> None:
        """Notify the replicas that a broker's process has exited, so they stop waiting for it."""
        for partition in self._all():
            if other in partition.of.replicas[partition.index]:
                self.have(partition, lambda it: it.ended(other, now), now)

    def locked(self, topic_id: bytes, index: int, now: Instant) -> None:
        """Handle a replica's request for a round, made through the znode `lock/<id>`."""
        partition = self.found(topic_id, index)
        if partition is not None and partition.replica is not None:
            self.have(partition, lambda it: it.locked(now), now)

    def sync_end_seen(
        self, topic_id: bytes, index: int, end: int, epoch: int, round_number: int, now: Instant
    ) -> None:
        """A partition's `syncEnd` was written."""
        partition = self.found(topic_id, index)
        if partition is not None and partition.replica is not None:
            self.have(partition, lambda it: it.sync_end_seen(end, epoch, round_number, now), now)

    def receive(
        self, topic_id: bytes, index: int, source: BrokerId, message: msgspec.Struct, now: Instant
    ) -> None:
        """Handle a message from another broker's replica. Raises RemoteProtocolError.

        The message is queued while the local replica is being opened. It is dropped if the topic is
        unknown or deleted; the sender recovers when the replica opens, on a new connection or by
        its own timeouts.
        """
        partition = self.found(topic_id, index)
        if partition is not None and partition.replica is not None:
            if self._throttle.active:
                deliver = partial(self._deliver, partition, source, message)
                if self._throttle.delays(partition, source, message, deliver, now, outgoing=False):
                    return
            self._deliver(partition, source, message, now)
            return
        opening = self._opening.get((topic_id, index))
        if opening is not None and len(opening.held) < HELD_MAX:
            opening.held.append((source, message))

    def _deliver(
        self, partition: Partition, source: BrokerId, message: msgspec.Struct, now: Instant
    ) -> None:
        if self._closed_at and self._is_closed_at(source, partition):
            return  # it was delayed here
        self._progress.received(partition, source, message, now)
        space = self._broker.space
        part = message.part if type(message) is LaneRelay else message
        records = getattr(part, "records", None) or getattr(part, "data", None)
        if type(message) is CommittedLog and message.offset < partition.log.end_offset:
            records = None  # a rejoining replica compares these with the batches that it has
        if records and space and partition.topic not in INTERNAL_TOPICS and not partition.given_up:
            fits = space.takes_replicated(len(records))
            if space.full is not None and self.is_original(partition):
                # With lanes the sender still accepts writes.
                if partition.mode is Mode.ACTIVE_ACTIVE_LANES and not self._in_doubt:
                    self.have(partition, lambda it: it.hand_over(source, now), now)
            elif not fits:
                self._suspend(partition, "the disk is full", now)
        self.have(partition, lambda it: it.receive(source, message, now), now)

    def make(self, topic: KafkaTopic, done: Done) -> None:
        """Create a topic in the cluster, unless all pending creations would exceed the limit."""
        refusal = self._broker.topics.room_for(self._creating_partitions + topic.partitions)
        if refusal is not None:
            done(refusal)
            return
        self._creating_partitions += topic.partitions

        def on_created(refusal: Refusal | None) -> None:
            self._creating_partitions -= topic.partitions
            done(refusal)

        self.cluster.create(topic, on_created)

    def gone(self, topic_id: bytes) -> None:
        """Drop the state and the callbacks of a deleted topic."""
        self._unready.pop(topic_id, None)
        self._throttle.forget(topic_id)
        self.ranks.forget(topic_id)
        self.leases.topic_gone(topic_id)
        self._suspended.topic_gone(topic_id)
        for key in [each for each in self._elections if each[0] == topic_id]:
            del self._elections[key]
        for key, opening in list(self._opening.items()):
            if key[0] == topic_id:
                opening.gone = True
                if not opening.begun:
                    del self._opening[key]

    def when_ready(self, topic: KafkaTopic, then: Callable[[], None]) -> None:
        """Call back when a new topic is known here and each partition has a leader."""
        self._unready.setdefault(topic.topic_id, []).append(then)
        self._notify_if_ready(topic.topic_id)

    def _notify_if_ready(self, topic_id: bytes) -> None:
        waiting = self._unready.get(topic_id)
        topic = self._broker.topics.by_id(topic_id)
        if not waiting or topic is None:
            return
        for index in range(topic.partitions):
            view = self.cluster.view(topic, index)
            if view is None or view.original is None:
                return
        del self._unready[topic_id]
        for then in waiting:
            then()

    def is_original(self, partition: Partition) -> bool:
        """Whether this broker leads the partition, according to its latest view."""
        replica = partition.replica
        return replica is not None and replica.view is not None and replica.view.original == self.me

    def readers(self, partition: Partition) -> list[BrokerId]:
        """Return the live members of the ISR, ascending."""
        replica = partition.replica
        if replica is None or replica.view is None:
            return []
        alive = {one.broker_id for one in self.cluster.brokers()}
        return [member for member in replica.view.isr if member in alive]

    def found(self, topic_id: bytes, index: int) -> Partition | None:
        """Return a local partition by topic id."""
        topic = self._broker.topics.by_id(topic_id)
        return None if topic is None else self._broker.partition(topic.name, index)

    def _all(self) -> Iterator[Partition]:
        for partition in list(self._broker.all_partitions()):
            if partition.replica is not None:
                yield partition


def _trim_lane(partition: Partition, above_bytes: int = 0) -> None:
    """Free a lane's second copy of committed records, which retention does not reach."""
    if isinstance(partition.replica, ActiveActiveLanes):
        with suppress(StorageFull):
            partition.replica.store.lane.trim(above_bytes)


def mode_of(topics: TopicStore, topic: KafkaTopic) -> Mode:
    """Return a topic's replication mode."""
    return Mode(topics.config(topic, "orderwire.mode"))


def replication_settings(
    topics: TopicStore, topic: KafkaTopic, replicas: int
) -> ReplicationSettings:
    """Derive the replication settings from a topic's configuration."""

    def text(name: str) -> str:
        return topics.config(topic, f"orderwire.{name}")

    return ReplicationSettings(
        min_insync_replicas=min(int(topics.config(topic, "min.insync.replicas")), replicas),
        sync_interval_ns=int(text("sync.interval.ms")) * NS_PER_MS,
        sync_on_fetch=text("sync.on.fetch") == "true",
        eager_copy=text("eager.copy") == "true",
        round_timeout_ns=int(text("round.timeout.ms")) * NS_PER_MS,
        hole_timeout_ns=int(text("hole.timeout.ms")) * NS_PER_MS,
        hole_policy=HolePolicy(text("hole.policy")),
        orphan_policy=OrphanPolicy(text("orphan.policy")),
        distribution=Distribution(text("distribution")),
        coordination=Coordination(text("coordination")),
    )
