"""Runs a cluster and its clients through rounds of seeded faults, then collects the evidence.

`ChaosRun(settings, folder).run()` returns the history of every partition and how long clients had
to wait for new leaders. The code calls a leader the `original`, as the paper does.
"""

import asyncio
import contextlib
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path

import msgspec
from confluent_kafka import KafkaException
from confluent_kafka.admin import NewTopic  # type: ignore[attr-defined]

from orderwire.audit.replicated.history import PartitionEvents, by_partition, parts_from
from orderwire.audit.replicated.visibility import ALL_PARTITIONS, Visibility
from orderwire.base import OrderwireError, stream
from orderwire.broker.coordination.layout import BROKERS
from orderwire.broker.replication.settings import Mode
from orderwire.broker.server.history_options import HISTORY_TOPIC
from orderwire.demo.evidence import folder_name, partition_folder, segments
from orderwire.demo.history import BrokerLife, histories
from orderwire.net.zookeeper.client import ZookeeperClient
from orderwire.net.zookeeper.server import managed_zookeeper
from orderwire.pipeline.analysis.audit.replication_source import read_histories
from orderwire.trace.errors import TraceError
from orderwire.trace.replication_events import CommitEvent, Event, StoredEvent
from orderwire_lab.chaos.clients import Consuming, Producing
from orderwire_lab.chaos.cluster_process import ClusterProcess
from orderwire_lab.chaos.disks.deployment import DiskCluster
from orderwire_lab.chaos.disks.rounds import DiskViolation
from orderwire_lab.chaos.errors import ChaosFailed
from orderwire_lab.chaos.evidence import stored_records
from orderwire_lab.chaos.faults import DISKS, FAULTS, MOVES, TOPIC, Target, obstacle
from orderwire_lab.chaos.ports import free_address
from orderwire_lab.chaos.rounds import WorkloadRun, weighted
from orderwire_lab.chaos.status import ClusterStatus, is_quiescent
from orderwire_lab.chaos.waiting import attempts, block_until
from orderwire_lab.chaos.wires import ZOOKEEPER, Wires, wire
from orderwire_lab.chaos.workloads import (
    COMPACTED,
    CONFIGS,
    ENDINGS,
    PARTITIONS,
    TRANSACTIONAL,
    Workloads,
)

REPLICAS = 3
WRITTEN_SECONDS_MAX = 60.0
"""How long brokers may take to write their last events to the history topic."""
_QUIET_S = 0.3
"""The minimum time from full ISRs to the next fault."""
_EXERCISED_AFTER_ROUNDS = 10
"""A run this long must have removed a value by compaction, and committed a transaction."""
_WATCH_S = 0.5
_GoneAt = dict[int, list[float]]
"""By broker, the times at which its znode disappeared."""


class FaultRound(msgspec.Struct, frozen=True):
    """One fault and its outcome."""

    fault: str
    healed_s: float
    """The time from the end of the fault until every partition had a full ISR."""
    gaps_s: list[float]
    """For each partition that lost its leader, the longest time without an acknowledgement. If the
    leader's ZooKeeper session ended during that time, only the remainder counts."""
    waits_s: list[float]
    """The same intervals in full, including the wait for the session to end."""


class ChaosResult(msgspec.Struct, frozen=True, kw_only=True):
    """The outcome of a run."""

    rounds: list[FaultRound]
    histories: Mapping[int, list[Event]]
    """By partition, from the brokers' logs and files; I11–I14 under `ALL_PARTITIONS`."""
    written: Mapping[int, list[Event]] | None
    """The same histories, with the brokers' events taken from their history topic instead."""
    sent: int
    acknowledged: int
    consumed: int
    odd: list[str]
    """Anomalies outside the histories: brokers that did not start, tracebacks, consumer errors."""
    exercised: Mapping[str, Mapping[str, int]] = {}
    """Counts by feature: `compaction`, `transactions`, `reassignment` and `disks`."""
    violations: Sequence[DiskViolation] = ()
    """Violations of the disk faults' rules. The histories do not show these."""


class ChaosRun(WorkloadRun[FaultRound]):
    """One run."""

    def run(self) -> ChaosResult:
        """Start the cluster and run all rounds. Raises ChaosFailed, OSError, BrokerDidNotStart."""
        settings = self.settings
        weights = {kind: FAULTS[kind][1] for kind in self.available(obstacle)}
        topics = [COMPACTED] * settings.compaction
        if settings.transactions and settings.mode is Mode.ACTIVE_STANDBY:
            topics.append(TRANSACTIONAL)
        with contextlib.ExitStack() as stack:
            server = stack.enter_context(managed_zookeeper(self.folder / "zookeeper"))
            wires = stack.enter_context(contextlib.closing(Wires()))
            processes = self._start(server.address, wires)
            cluster = DiskCluster(
                processes, ClusterStatus(processes, wires, TOPIC, self.odd.append)
            )
            stack.callback(cluster.halt, range(len(cluster.brokers)), "killed")
            gone_at = stack.enter_context(_watching(server.address))
            self._create_topics(cluster, topics)
            target = Target(cluster, server, wires, settings)
            return self._with_clients(target, topics, weights, gone_at)

    @property
    def _has_moves(self) -> bool:
        return any(each in MOVES for each in self.settings.faults)

    def _start(self, zookeeper: str, wires: Wires) -> ClusterProcess:
        """Start brokers that reach each other and ZooKeeper only through the wires."""
        each: list[list[str]] = []
        for broker in range(REPLICAS + self._has_moves):
            inside = free_address()
            each.append(
                [
                    f"--internal-listen={inside}",
                    f"--internal-advertise={wires.to_broker(broker, inside)}",
                    f"--zookeeper={wires.forward(wire(broker, ZOOKEEPER), zookeeper)}",
                ]
            )
        return ClusterProcess.start(
            self.folder,
            *([f"--history-topic={HISTORY_TOPIC}"] if self.settings.history else []),
            "--cleaner-interval-ms=1000",
            "--cleaner-keys=50",  # so that some runs of the cleaner need several passes
            replicas=len(each),
            mode=self.settings.mode,
            zookeeper=zookeeper,
            session_ms=self.settings.session_ms,
            each=each,
        )

    # -- rounds -----------------------------------------------------------------------------

    def _with_clients(
        self, target: Target, topics: list[str], weights: dict[str, int], gone_at: _GoneAt
    ) -> ChaosResult:
        settings, deployment = self.settings, target.cluster
        cluster, status = deployment.processes, deployment.status
        moves, disks = target.moves, target.disks
        topic_ids = {each: folder_name(deployment.describe(each).topic_id) for each in topics}
        workloads = Workloads(cluster.bootstrap, topics, settings.seed)
        producers = [
            Producing(
                f"p{number}",
                cluster.bootstrap,
                TOPIC,
                settings.partitions,
                stream(settings.seed, f"chaos/producer/{number}"),
                acks=acks,
                idempotent=idempotent,
                pause_s=settings.pause_ms / 1_000,
            )
            for number, (acks, idempotent) in enumerate(
                [(-1, True), (-1, True), (-1, False), (1, False)]
            )
        ]
        consumers = [
            Consuming(f"c{number}", cluster.bootstrap, TOPIC, settings.partitions)
            for number in range(2)
        ]
        status.wait()
        for client in [*producers, *consumers]:
            client.start()
        workloads.start()
        try:
            for number in settings.numbers:
                self._round(number, weighted(target.draw, weights), target, producers, gone_at)
                if self.is_late:
                    break
        except (OrderwireError, KafkaException) as error:
            self.odd.append(str(error))
            self.progress(str(error))
        for producer in producers:
            producer.stop()
        workloads.finish()
        self.odd += workloads.errors
        for producer in producers:
            producer.join(70)
        partitions = range(settings.partitions)
        with contextlib.suppress(ChaosFailed):
            status.wait(is_quiescent)
        ends = {each: _end_of_records(producers, each) for each in partitions}
        block_until(
            lambda: all(one.positions[each] >= ends[each] for one in consumers for each in ends), 20
        )
        for consumer in consumers:
            consumer.stop()
            consumer.join(30)
            self.odd += [f"{consumer.name}: {error}" for error in dict.fromkeys(consumer.errors)]
        # Wait again: replicas also look equal while the last messages' replication round is in
        # flight.
        try:
            status.wait(is_quiescent)
        except ChaosFailed as error:
            self.odd.append(str(error))
        newest = {each: status.newest((TOPIC, each)) for each in partitions}
        high: dict[int, dict[int, int]] = {broker: {} for broker in target.brokers}
        for each in partitions:
            for broker, one in status.partitions[TOPIC, each].items():
                high[broker][each] = one["high_watermark"]
        written = self._written(cluster, high) if settings.history else None
        deployment.halt(target.brokers, "stopped")
        self.odd += deployment.tracebacks()
        lives = [
            BrokerLife(broker, cluster.data(broker), process.log, high[broker])
            for broker, process in enumerate(cluster.brokers)
        ]
        sent = [one for producer in producers for one in producer.sent]
        moved = [one for consumer in consumers for one in consumer.moved]
        read = {name for one in moved for _, name in one.records}
        for each_sent in sent:
            lost = each_sent.offset >= 0 and each_sent.name not in read
            if lost and moves.may_have_dropped(TOPIC, each_sent):
                each_sent.answered_s = 0.0
                moves.counts["acks_one_lost"] += 1
        found = partial(
            histories,
            TOPIC,
            target.topic_id,
            settings.partitions,
            lives,
            {each: tuple(sorted(one["isr"])) for each, one in newest.items()},
            sent,
            moved,
            status.samples,
            acks_one_lost=settings.mode is Mode.ACTIVE_STANDBY,
            replicas={each: one["replicas"] or list(high) for each, one in newest.items()},
        )
        history = [*workloads.history, *_stored(deployment, topic_ids)]
        across: dict[int, list[Event]] = {ALL_PARTITIONS: [*history]} if topics else {}
        exercised: dict[str, Mapping[str, int]] = {}
        if settings.compaction:
            removed = Visibility(history).removed
            exercised["compaction"] = {
                f"{of}_removed": removed[of] for of in ("values", "tombstones")
            }
        if TRANSACTIONAL in topics:
            exercised["transactions"] = {
                each: workloads.endings[each] for each in (*ENDINGS, "failed")
            }
        if len(self.rounds) >= _EXERCISED_AFTER_ROUNDS:
            idle = [name for name, counts in exercised.items() if not next(iter(counts.values()))]
            self.odd += [f"the run did not exercise {name}" for name in idle]
        if self._has_moves:
            exercised["reassignment"] = moves.counts
        if any(each.fault in DISKS for each in self.rounds):
            exercised["disks"] = dict(disks.counts)
        return ChaosResult(
            rounds=self.rounds,
            histories=found() | across,
            written=None if written is None else found(written=written) | across,
            sent=len(sent),
            acknowledged=sum(one.offset >= 0 for one in sent),
            consumed=sum(len(one.records) for one in moved),
            odd=self.odd,
            exercised=exercised,
            violations=disks.violations,
        )

    def _create_topics(self, cluster: DiskCluster, more: Sequence[str]) -> None:
        admin = cluster.admin()
        block_until(lambda: len(admin.list_topics(timeout=10).brokers) == len(cluster.brokers), 30)
        topics = [NewTopic(TOPIC, self.settings.partitions, REPLICAS)]
        topics += [NewTopic(each, PARTITIONS, REPLICAS, config={**CONFIGS[each]}) for each in more]
        for topic in topics:
            cluster.create(topic)

    def _written(
        self, cluster: ClusterProcess, high: Mapping[int, Mapping[int, int]]
    ) -> dict[int, PartitionEvents]:
        """Read the history topic, waiting until it includes the final high watermarks."""
        parts: dict[int, PartitionEvents] = {}
        for _ in attempts(WRITTEN_SECONDS_MAX):
            with contextlib.suppress(TraceError):
                table = read_histories(f"{HISTORY_TOPIC}@{cluster.bootstrap}")
                parts = {
                    partition: parts_from(rows)
                    for (_, topic, partition), rows in by_partition(table)
                    if topic == TOPIC
                }
            told = {
                (event.broker, partition, event.high_watermark)
                for partition, each in parts.items()
                for noted in each.written.values()
                for event in (one.event for one in noted)
                if isinstance(event, CommitEvent)
            }
            if all(
                mark == 0 or (broker, partition, mark) in told
                for broker, marks in high.items()
                for partition, mark in marks.items()
            ):
                return parts
        self.odd.append(f"brokers did not write all of their history in {WRITTEN_SECONDS_MAX:g} s")
        return parts

    def _round(
        self, number: int, name: str, target: Target, producers: list[Producing], gone_at: _GoneAt
    ) -> None:
        status, disks = target.cluster.status, target.disks
        time.sleep(_QUIET_S)
        target.survey()
        status.exit_expected = name in ("full-disk", "no-space")
        disks.begin(number, name)
        began = time.monotonic()
        inject, _ = FAULTS[name]
        gone = inject(target)
        ended = time.monotonic()
        status.wait()
        healed = time.monotonic()
        lost = {at: original for at, original in target.originals.items() if original in gone}
        gaps, waits = _gaps(began, lost, producers, gone_at)
        self.rounds.append(FaultRound(name, healed - ended, gaps, waits))
        slow = f", gap {max(gaps):.2f} s" if gaps else ""
        broken = "".join(
            f", violates {one.rule}" for one in disks.violations if one.round == number
        )
        self.progress(
            f"{number}: {name} {list(gone)} {ended - began:.1f} s, recovered after "
            f"{healed - ended:.1f} s{slow}{broken}"
        )


def _stored(cluster: DiskCluster, topic_ids: Mapping[str, str]) -> Iterator[StoredEvent]:
    """Read these topics from the files of every replica. The brokers must be stopped."""
    for (topic, partition), replicas in cluster.status.partitions.items():
        for broker, one in replicas.items() if topic in topic_ids else ():
            data = cluster.processes.data(broker)
            files = segments(partition_folder(data, topic_ids[topic], partition))
            end = one["high_watermark"]
            records = stored_records(map(Path.read_bytes, files), end)
            yield StoredEvent(broker, f"{topic}-{partition}", end, records)


def _gaps(
    began: float, originals: Mapping[int, int], producers: list[Producing], gone_at: _GoneAt
) -> tuple[list[float], list[float]]:
    """Return a round's `gaps_s` and `waits_s` for the partitions that lost these leaders."""
    gaps: list[float] = []
    waits: list[float] = []
    now = time.monotonic()
    for partition, original in originals.items():
        times = sorted(
            one.answered_s
            for producer in producers
            for one in producer.sent[-5_000:]
            if one.partition == partition and not one.error and began <= one.answered_s <= now
        )
        if not times:
            continue
        start, end = max(
            zip([began, *times], times, strict=False), key=lambda pair: pair[1] - pair[0]
        )
        waits.append(end - start)
        ended = [at for at in gone_at.get(original, []) if start <= at <= end]
        gaps.append(end - ended[0] if ended else end - start)
    return gaps, waits


@contextlib.contextmanager
def _watching(zookeeper: str) -> Iterator[_GoneAt]:
    """Record when each broker's ZooKeeper session ends."""
    gone_at: _GoneAt = {}
    stopping = threading.Event()

    async def watch() -> None:
        async with ZookeeperClient(zookeeper) as client:
            there: set[int] = set()
            changed = asyncio.Event()
            while not stopping.is_set():
                changed.clear()
                with contextlib.suppress(OSError, OrderwireError):
                    now = {int(name) for name in await client.children(BROKERS, changed.set)}
                    for broker in there - now:
                        gone_at.setdefault(broker, []).append(time.monotonic())
                    there = now
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(changed.wait(), _WATCH_S)

    thread = threading.Thread(target=lambda: asyncio.run(watch()), daemon=True)
    thread.start()
    try:
        yield gone_at
    finally:
        stopping.set()
        thread.join(10)


def _end_of_records(producers: list[Producing], partition: int) -> int:
    return max(
        (one.offset + 1 for each in producers for one in each.sent if one.partition == partition),
        default=0,
    )
