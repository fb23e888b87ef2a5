"""Runs a cluster and its clients through rounds of seeded faults, then collects the evidence.

`ChaosRun(settings, folder).run()` returns the history of every partition and how long clients had
to wait for new leaders. The code calls a leader the `original`, as the paper does.
"""

import asyncio
import contextlib
import random
import socket
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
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
from orderwire.demo.history import BrokerLife, ProducedMessage, histories
from orderwire.net.zookeeper.client import ZookeeperClient
from orderwire.net.zookeeper.server import (
    ManagedZookeeper,
    ZookeeperServerSettings,
    managed_zookeeper,
)
from orderwire.pipeline.analysis.audit.replication_source import read_histories
from orderwire.trace.errors import TraceError
from orderwire.trace.replication_events import CommitEvent, Event, StoredEvent
from orderwire_lab.chaos.clients import Consuming, Producing
from orderwire_lab.chaos.cluster_process import ClusterProcess
from orderwire_lab.chaos.disks.deployment import DiskCluster
from orderwire_lab.chaos.disks.rounds import DiskRounds, DiskViolation
from orderwire_lab.chaos.evidence import stored_records
from orderwire_lab.chaos.faults import (
    DISKS,
    FAULTS,
    MOVES,
    Target,
    drawn,
    obstacle,
)
from orderwire_lab.chaos.moves import Moves
from orderwire_lab.chaos.rounds import available
from orderwire_lab.chaos.status import ClusterStatus, is_quiescent
from orderwire_lab.chaos.waiting import ChaosFailed, block_until
from orderwire_lab.chaos.wires import ZOOKEEPER, Wires, wire
from orderwire_lab.chaos.workloads import (
    COMPACTED,
    CONFIGS,
    ENDINGS,
    PARTITIONS,
    TRANSACTIONAL,
    Workloads,
)

TOPIC = "chaos"
REPLICAS = 3
WRITTEN_SECONDS_MAX = 60.0
"""How long brokers may take to write their last events to the history topic."""
_LOOK_S = 0.1
_COORDINATED = ("__consumer_offsets", "__transaction_state")
_EXERCISED_AFTER_ROUNDS = 10
"""A run this long must have removed a value by compaction, and committed a transaction."""
_WATCH_S = 0.5
_PORTS = (20_000, 30_000)


class ChaosSettings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The cluster, workload and faults of a run."""

    mode: Mode = Mode.ACTIVE_ACTIVE
    seed: int = 1
    rounds: int = 20
    faults: tuple[str, ...] = tuple(FAULTS)
    partitions: int = 3
    session_ms: int = 1_500
    pause_ms: int = 30
    """The mean pause between two bursts of a producer."""
    quiet_ms: int = 300
    """The minimum time from full ISRs to the next fault."""
    history: bool = False
    """Whether brokers write their history to a topic, which is checked as well as their files."""
    seconds_max: float = 3_600.0
    """No round begins after this many seconds."""
    compaction: bool = True
    """Also write to a compacted topic."""
    transactions: bool = True
    """Also run transactions, if the mode is active-standby."""
    first_round: int = 1
    """The number of the first round, which selects the damage of a disk fault."""


class FaultRound(msgspec.Struct, frozen=True):
    """One fault and its outcome."""

    number: int
    fault: str
    gone: tuple[int, ...]
    began_s: float
    lasted_s: float
    healed_s: float
    """The time from the end of the fault until every partition had a full ISR."""
    gaps_s: tuple[float, ...]
    """For each partition that lost its leader, the longest time without an acknowledgement. If the
    leader's ZooKeeper session ended during that time, only the remainder counts."""
    waits_s: tuple[float, ...]
    """The same intervals in full, including the wait for the session to end."""


class ChaosResult(msgspec.Struct, frozen=True, kw_only=True):
    """The outcome of a run."""

    rounds: list[FaultRound]
    histories: Mapping[int, list[Event]]
    """By partition, from the brokers' logs and files; I11–I14 under `ALL_PARTITIONS`."""
    written: Mapping[int, list[Event]] | None
    """The same histories, with the brokers' events taken from their history topic instead."""
    messages: list[ProducedMessage]
    sent: int
    acknowledged: int
    consumed: int
    odd: list[str]
    """Anomalies outside the histories: brokers that did not start, tracebacks, consumer errors."""
    exercised: Mapping[str, Mapping[str, int]] = {}
    """Counts by feature: `compaction`, `transactions`, `reassignment` and `disks`."""
    violations: Sequence[DiskViolation] = ()
    """Violations of the disk faults' rules. The histories do not show these."""


class ChaosRun:
    """One run."""

    def __init__(
        self, settings: ChaosSettings, folder: Path, tell: Callable[[str], None] = print
    ) -> None:
        self.settings = settings
        self.folder = folder
        self.odd: list[str] = []
        self.rounds: list[FaultRound] = []
        self._report_progress = tell
        self._draw = stream(settings.seed, "chaos/faults")
        self._gone_at: dict[int, list[float]] = {}
        """By broker, the times at which its znode disappeared."""
        self._faults: list[str] = []
        """The selected faults that this machine can inject."""
        self._topic_ids: dict[str, str] = {}
        self._has_moves = any(each in MOVES for each in settings.faults)
        self._brokers = REPLICAS + self._has_moves

    def run(self) -> ChaosResult:
        """Start the cluster and run all rounds. Raises ChaosFailed, OSError, BrokerDidNotStart."""
        settings = self.settings
        self._faults, _ = available(settings.faults, obstacle, self._report_progress)
        self.folder.mkdir(parents=True, exist_ok=True)
        server = managed_zookeeper(self.folder / "zookeeper", ZookeeperServerSettings())
        wires = Wires()
        server.start()
        try:
            each: list[list[str]] = []
            for broker in range(self._brokers):
                inside = f"127.0.0.1:{_free_port()}"
                each.append(
                    [
                        f"--internal-listen={inside}",
                        f"--internal-advertise={wires.to_broker(broker, inside)}",
                        f"--zookeeper={wires.forward(wire(broker, ZOOKEEPER), server.address)}",
                    ]
                )
            cluster = ClusterProcess.start(
                self.folder,
                *([f"--history-topic={HISTORY_TOPIC}"] if settings.history else []),
                "--cleaner-interval-ms=1000",
                "--cleaner-keys=50",  # so that some runs of the cleaner need several passes
                replicas=self._brokers,
                mode=settings.mode,
                zookeeper=server.address,
                session_ms=settings.session_ms,
                each=each,
            )
            try:
                with self._watching(server.address):
                    return self._with_clients(cluster, server, wires)
            finally:
                for process in cluster.brokers:
                    process.kill()
        finally:
            wires.close()
            server.stop()

    # -- rounds -----------------------------------------------------------------------------

    def _with_clients(
        self, cluster: ClusterProcess, zookeeper: ManagedZookeeper, wires: Wires
    ) -> ChaosResult:
        settings = self.settings
        topics = [COMPACTED] * settings.compaction
        if settings.transactions and settings.mode is Mode.ACTIVE_STANDBY:
            topics.append(TRANSACTIONAL)
        status = ClusterStatus(cluster, wires, TOPIC, self.odd.append)
        deployment = DiskCluster(self.folder, cluster, status)
        self._create_topics(deployment, topics)
        moves = Moves(cluster, status, self._draw)
        disks = DiskRounds(deployment, settings.seed)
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
        began = time.monotonic()
        try:
            for number in range(settings.first_round, settings.first_round + settings.rounds):
                if time.monotonic() - began > settings.seconds_max:
                    break
                self._round(number, deployment, zookeeper, wires, producers, moves, disks)
        except (OrderwireError, KafkaException) as error:
            self.odd.append(str(error))
            self._report_progress(str(error))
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
        high: dict[int, dict[int, int]] = {broker: {} for broker in range(self._brokers)}
        for each in partitions:
            for broker, one in status.partitions[TOPIC, each].items():
                high[broker][each] = one["high_watermark"]
        written = self._written(cluster, high) if settings.history else None
        deployment.halt(range(self._brokers), "stopped")
        self.odd += deployment.tracebacks()
        lives = [
            BrokerLife(broker, deployment.data(broker), process.log, high[broker])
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
            self._topic_ids[TOPIC],
            settings.partitions,
            lives,
            {each: tuple(sorted(one["isr"])) for each, one in newest.items()},
            sent,
            moved,
            status.samples,
            acks_one_lost=settings.mode is Mode.ACTIVE_STANDBY,
            replicas={each: one["replicas"] or list(high) for each, one in newest.items()},
        )
        history = [*workloads.history, *self._stored(status, topics)]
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
            messages=sent,
            sent=len(sent),
            acknowledged=sum(one.offset >= 0 for one in sent),
            consumed=sum(len(one.records) for one in moved),
            odd=self.odd,
            exercised=exercised,
            violations=disks.violations,
        )

    def _create_topics(self, cluster: DiskCluster, more: Sequence[str]) -> None:
        admin = cluster.admin()
        block_until(lambda: len(admin.list_topics(timeout=10).brokers) == self._brokers, 30)
        topics = [NewTopic(TOPIC, self.settings.partitions, REPLICAS)]
        topics += [NewTopic(each, PARTITIONS, REPLICAS, config={**CONFIGS[each]}) for each in more]
        for topic in topics:
            cluster.create(topic)
            self._topic_ids[topic.topic] = folder_name(cluster.describe(topic.topic).topic_id)

    def _stored(self, status: ClusterStatus, topics: Sequence[str]) -> Iterator[StoredEvent]:
        """Read these topics from the files of every replica. The brokers must be stopped."""
        for (topic, partition), replicas in status.partitions.items():
            for broker, one in replicas.items() if topic in topics else ():
                data = self.folder / f"broker-{broker}"
                files = segments(partition_folder(data, self._topic_ids[topic], partition))
                end = one["high_watermark"]
                records = stored_records(map(Path.read_bytes, files), end)
                yield StoredEvent(broker, f"{topic}-{partition}", end, records)

    def _written(
        self, cluster: ClusterProcess, high: Mapping[int, Mapping[int, int]]
    ) -> dict[int, PartitionEvents]:
        """Read the history topic, waiting until it includes the final high watermarks."""
        parts: dict[int, PartitionEvents] = {}
        end = time.monotonic() + WRITTEN_SECONDS_MAX
        while time.monotonic() < end:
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
            time.sleep(_LOOK_S)
        self.odd.append(f"brokers did not write all of their history in {WRITTEN_SECONDS_MAX:g} s")
        return parts

    def _round(
        self,
        number: int,
        cluster: DiskCluster,
        zookeeper: ManagedZookeeper,
        wires: Wires,
        producers: list[Producing],
        moves: Moves,
        disks: DiskRounds,
    ) -> None:
        status = cluster.status
        time.sleep(self.settings.quiet_ms / 1_000)
        status.wait()
        partitions = range(self.settings.partitions)
        originals = {each: status.newest((TOPIC, each))["original"] for each in partitions}
        target = Target(
            cluster,
            zookeeper,
            wires,
            self._topic_ids[TOPIC],
            originals,
            {
                each: min(one["high_watermark"] for one in status.partitions[TOPIC, each].values())
                for each in partitions
            },
            self.settings.session_ms / 1_000,
            self._draw,
            moves,
            [
                one["original"]
                for one in map(status.newest, sorted(status.partitions))
                if one["topic"] in _COORDINATED and one["high_watermark"]
            ],
            disks,
        )
        name = drawn(self._draw, self._faults)
        status.exit_expected = name in ("full-disk", "no-space")
        disks.begin(number, name)
        began = time.monotonic()
        inject, _ = FAULTS[name]
        gone = inject(target)
        ended = time.monotonic()
        status.wait()
        healed = time.monotonic()
        gaps, waits = self._gaps(began, gone, originals, producers)
        told = FaultRound(
            number,
            name,
            tuple(gone),
            began,
            ended - began,
            healed - ended,
            tuple(gaps),
            tuple(waits),
        )
        self.rounds.append(told)
        slow = f", gap {max(gaps):.2f} s" if gaps else ""
        broken = "".join(
            f", violates {one.rule}" for one in disks.violations if one.round == number
        )
        self._report_progress(
            f"{number}: {name} {list(gone)} {told.lasted_s:.1f} s, recovered after "
            f"{told.healed_s:.1f} s{slow}{broken}"
        )

    def _gaps(
        self,
        began: float,
        gone: list[int],
        originals: Mapping[int, int],
        producers: list[Producing],
    ) -> tuple[list[float], list[float]]:
        """Return a round's `gaps_s` and `waits_s` for the partitions that lost their leader."""
        gaps: list[float] = []
        waits: list[float] = []
        now = time.monotonic()
        for partition, original in originals.items():
            if original not in gone:
                continue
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
            ended = [at for at in self._gone_at.get(original, []) if start <= at <= end]
            gaps.append(end - ended[0] if ended else end - start)
        return gaps, waits

    @contextlib.contextmanager
    def _watching(self, zookeeper: str) -> Iterator[None]:
        """Record when each broker's ZooKeeper session ends."""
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
                            self._gone_at.setdefault(broker, []).append(time.monotonic())
                        there = now
                    with contextlib.suppress(TimeoutError):
                        await asyncio.wait_for(changed.wait(), _WATCH_S)

        thread = threading.Thread(target=lambda: asyncio.run(watch()), daemon=True)
        thread.start()
        try:
            yield
        finally:
            stopping.set()
            thread.join(10)


def _free_port() -> int:
    """Return an unused port outside the kernel's ephemeral range."""
    while True:
        port = random.randrange(*_PORTS)
        with socket.socket() as probe, contextlib.suppress(OSError):
            probe.bind(("127.0.0.1", port))
            return port


def _end_of_records(producers: list[Producing], partition: int) -> int:
    return max(
        (one.offset + 1 for each in producers for one in each.sent if one.partition == partition),
        default=0,
    )
