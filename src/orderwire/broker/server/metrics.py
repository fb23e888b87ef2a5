"""A broker's metrics and readiness."""

import asyncio
import shutil
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

from msgspec.structs import asdict

from orderwire.broker.disk_usage import DiskLevel
from orderwire.broker.health import lagging_replicas, offline_partitions
from orderwire.broker.log import Refused
from orderwire.broker.metadata.cluster import Question, live_brokers
from orderwire.broker.partitions import Partition
from orderwire.broker.replica_manager.disk_health import DiskState
from orderwire.broker.response_errors import RESPONSE_ERRORS
from orderwire.broker.server.disk_watch import HUNG_S, SLOW_S
from orderwire.broker.server.server import BrokerServer
from orderwire.kafka.apis import API_BY_KEY, ApiKey
from orderwire.kafka.error_codes import ErrorCode
from orderwire.net.monitoring.families import Family, Labels, by, counter, gauge

LAG_SERIES_MAX = 50_000
_LAG_TIMEOUT_S = 2.0
_SLICE = 250
"""Items between two turns of the event loop, and questions to other brokers in flight."""
_ERROR_NAMES = {code.value: code.name for code in ErrorCode}


def _unstable(partition: Partition) -> int:
    return partition.high_watermark - partition.log.last_stable_offset(partition.high_watermark)


_PER_PARTITION: tuple[tuple[Callable[..., Family], str, str, Callable[[Partition], int]], ...] = (
    (gauge, "size_bytes", "Size of this replica's log.", lambda p: p.log.size_bytes),
    (gauge, "start_offset", "First readable offset.", lambda p: p.log.start_offset),
    (gauge, "high_watermark", "End of the committed records.", lambda p: p.high_watermark),
    (gauge, "unstable_offsets", "Offsets that an open transaction holds back.", _unstable),
    (counter, "appended_bytes", "Bytes written to this replica.", lambda p: p.log.appended_bytes),
    (counter, "fetched_bytes", "Bytes sent to consumers.", lambda p: p.sent_bytes),
)


class BrokerMetrics:
    """Reads the broker's state when it is scraped, a slice per turn of the event loop."""

    def __init__(self, server: BrokerServer, data: Path) -> None:
        self._server = server
        self._broker = server.broker
        self._data = data
        self._caught_up = False
        self._produces = 0
        RESPONSE_ERRORS.enabled = True
        server.loop_lag.start(server.loop)

    def unready(self) -> list[str]:
        """Return the reasons why this broker should get no traffic."""
        broker = self._broker
        reasons = []
        if self._server.disk.state == DiskState.HUNG:
            reasons.append(self._hung())
        if broker.opening:
            reasons.append(f"{len(broker.opening)} logs are still being opened")
        if broker.space is not None and broker.space.full is not None:
            reasons.append(broker.space.full.message)
        if (replicas := broker.replicas) is not None:
            if not replicas.cluster.is_sure():
                reasons.append("no ZooKeeper session")
            elif not self._caught_up:  # only after a start: a slow follower still leads others
                if lagging := lagging_replicas(broker, replicas):
                    reasons.append(f"{lagging} replicas are catching up")
                self._caught_up = not lagging
        return reasons

    def blocked(self) -> tuple[str, list[Family]] | None:
        """Return the reason and the disk's metrics if a hung disk has blocked the event loop.

        Any thread may call this.
        """
        disk = self._server.disk
        if disk.state != DiskState.HUNG or disk.loop_blocked_s < SLOW_S:
            return None
        return f"{self._hung()}; the event loop is blocked", [self._identity(), *self._stalls()]

    def _hung(self) -> str:
        return (
            f"the disk is hung: a file operation in {self._data} took over {HUNG_S:g} s;"
            " check the device and the kernel log"
        )

    def _stalls(self) -> Iterator[Family]:
        disk = self._server.disk
        yield gauge("disk_hung", "Whether file operations block.", disk.state == DiskState.HUNG)
        yield gauge(
            "disk_oldest_sync_seconds", "Age of the oldest unfinished sync.", disk.oldest_sync_s
        )
        yield gauge(
            "disk_oldest_operation_seconds", "The same of any file operation.", disk.oldest_s
        )

    async def metrics(self) -> list[Family]:
        """Return all metrics."""
        families = [*self._requests(), *self._disk(), *self._cluster(), *self._features()]
        partitions = [(_labels(one), one) for one in self._broker.all_partitions()]
        for make, name, help, value_of in _PER_PARTITION:
            await asyncio.sleep(0)
            values = [
                (labels, value_of(one)) for labels, one in partitions if self._broker.has(one)
            ]
            families.append(make(f"partition_{name}", help, values))
        await asyncio.sleep(0)
        return [*families, *self._replication(partitions), *await self._groups()]

    def _requests(self) -> Iterator[Family]:
        server = self._server
        counts = {key: n for key, n in self._broker.requests.items() if key != ApiKey.PRODUCE}
        # The fast paths do not count. A request that closes its connection is not in `served`.
        self._produces = max(self._produces, server.served - sum(counts.values()))
        counts[ApiKey.PRODUCE] = self._produces
        names = {API_BY_KEY[key].name: count for key, count in counts.items()}
        yield counter("requests", "Requests received.", by("api", names))
        errors = [
            ({"api": API_BY_KEY[key].name, "error": _ERROR_NAMES.get(code, str(int(code)))}, count)
            for (key, code), count in RESPONSE_ERRORS.counts.items()
        ]
        yield counter("request_errors", "Error codes in responses.", errors)
        yield server.latency.family()
        yield server.loop_lag.family()
        yield gauge("connections", "Open client connections.", server.connection_count)
        refused = server.refusals.total()
        yield counter("connections_refused", "Closed for a limit or protocol error.", refused)

    def _disk(self) -> Iterator[Family]:
        yield from self._stalls()
        with suppress(OSError):
            usage = shutil.disk_usage(self._data)
            yield gauge("disk_size_bytes", "Size of the data file system.", usage.total)
            yield gauge("disk_free_bytes", "Space available on it.", usage.free)
        scrub = self._broker.scrub
        level = self._broker.disk_usage.level
        full = self._broker.disk_usage.refuses_records
        yield gauge(
            "disk_low", "Whether the disk will soon be full.", full or level >= DiskLevel.LOW
        )
        yield gauge("disk_full", "Whether new records of any topic are refused.", full)
        corrupt = sum(not one.log.is_readable for one in self._broker.all_partitions())
        yield gauge("corrupt_partitions", "Logs with offsets that consumers cannot pass.", corrupt)
        yield counter("scrub_bytes", "Bytes checked for corruption.", scrub.bytes_read)
        yield counter("scrub_corruptions", "Corrupt logs found.", scrub.damaged)

    def _identity(self) -> Family:
        broker = self._broker
        identity = {
            "broker": str(broker.settings.node_id),
            "cluster": broker.cluster_id,
            "rack": broker.settings.rack or "",
        }
        return gauge("broker_info", "Identity of this broker.", [(identity, 1)])

    def _cluster(self) -> Iterator[Family]:
        broker = self._broker
        yield self._identity()
        offline = sum(1 for _ in offline_partitions(broker))
        yield gauge("offline_partitions", "Partitions of the cluster without a leader.", offline)
        if (replicas := broker.replicas) is not None:
            yield gauge("live_brokers", "Live brokers.", len(live_brokers(replicas.cluster)))
            bad = [({"broker": str(n), "state": s}, 1) for n, s in replicas.disks.bad().items()]
            yield gauge("bad_disk", "Brokers of the cluster with a full or hung disk.", bad)
            sure = replicas.cluster.is_sure()
            yield gauge("zookeeper_connected", "Whether the ZooKeeper session is valid.", sure)
        if self._server.host is not None:
            events = by("event", self._server.host.events)
            yield counter("replication_events", "Elections, ISR changes and losses.", events)

    def _features(self) -> Iterator[Family]:
        broker = self._broker
        transactions = broker.transactions
        yield gauge("transactions_open", "Open at this coordinator.", transactions.open_count)
        events = by("event", asdict(transactions.counters))
        yield counter("transaction_events", "Outcomes, fencings and marker retries.", events)
        cleaned = broker.cleaner.status()
        yield counter("compaction_passes", "Compactions of a log.", cleaned["passes"])
        yield counter("compaction_failures", "Compactions that failed.", cleaned["failures"])
        yield counter("compaction_read_bytes", "Bytes compacted.", cleaned["bytes_read"])
        yield counter("compaction_removed_bytes", "Bytes freed.", cleaned["bytes_removed"])
        quotas = broker.quotas
        yield counter("quota_throttles", "Times a connection was throttled.", quotas.throttled)
        yield counter("quota_throttle_seconds", "Time throttled.", quotas.throttled_ms / 1_000)
        moves = sum(len(topic.moves) for topic in broker.topics)
        yield gauge("reassigning_partitions", "Partitions of the cluster that are moving.", moves)

    def _replication(self, partitions: list[tuple[Labels, Partition]]) -> Iterator[Family]:
        """Yield the replication metrics of the partitions that this broker leads.

        Only the leader reports a partition, so that sums over brokers are right.
        """
        broker = self._broker
        replicas = self._broker.replicas
        live = set() if replicas is None else live_brokers(replicas.cluster)
        assigned = []
        in_sync = []
        under_replicated = under_minimum = 0
        for labels, partition in partitions:
            wanted = have = 1
            if replicas is not None:
                view = None if partition.replica is None else partition.replica.view
                if view is None or view.original != replicas.me or not broker.has(partition):
                    continue
                wanted = len(partition.of.assigned(partition.index))
                have = len(live.intersection(view.isr))
                minimum = int(broker.topics.config(partition.of, "min.insync.replicas"))
                under_replicated += have < wanted
                under_minimum += have < min(minimum, wanted)
            assigned.append((labels, wanted))
            in_sync.append((labels, have))
        yield gauge("partition_replicas", "Assigned replicas, reported by the leader.", assigned)
        yield gauge("partition_isr", "Live in-sync replicas, reported by the leader.", in_sync)
        yield gauge("leader_partitions", "Partitions that this broker leads.", len(assigned))
        yield gauge("under_replicated_partitions", "Those short of a replica.", under_replicated)
        yield gauge("under_min_isr_partitions", "Those below min.insync.replicas.", under_minimum)

    async def _groups(self) -> list[Family]:
        states: Counter[str] = Counter()
        committed: list[tuple[str, tuple[str, int], int]] = []
        total = 0
        for groups in [coordinator.groups for coordinator in self._broker.coordinators()]:
            work = 0
            for summary in groups.summaries(ordered=False):
                group = summary.group_id
                states[summary.state] += 1
                offsets = groups.offsets_of(group)
                if (work := work + 4 + len(offsets)) >= 4 * _SLICE:
                    work = 0
                    await asyncio.sleep(0)
                total += len(offsets)
                if total <= LAG_SERIES_MAX:
                    committed += [(group, key, kept.offset) for key, kept in offsets.items()]
        ends = await self._end_offsets(list({key for _, key, _ in committed}))
        lag: list[tuple[Labels, float]] = []
        for number, (group, key, offset) in enumerate(committed):
            if number % (4 * _SLICE) == 0:
                await asyncio.sleep(0)
            if key in ends and offset >= 0:
                labels = {"group": group, "topic": key[0], "partition": str(key[1])}
                lag.append((labels, max(ends[key] - offset, 0)))
        return [
            gauge("consumer_groups", "Groups that this broker coordinates.", by("state", states)),
            gauge("consumer_lag", "End offset minus committed offset.", lag),
            gauge("consumer_lag_missing", "Committed offsets without a lag.", total - len(lag)),
        ]

    async def _end_offsets(self, keys: list[tuple[str, int]]) -> dict[tuple[str, int], int]:
        ends: dict[tuple[str, int], int] = {}
        with suppress(TimeoutError):
            async with asyncio.timeout(_LAG_TIMEOUT_S):
                for first in range(0, len(keys), _SLICE):
                    asked = [self._find_end(key, ends) for key in keys[first : first + _SLICE]]
                    self._server.after_turn()
                    await asyncio.sleep(0)
                    await asyncio.gather(*filter(None, asked))
        return ends

    def _find_end(
        self, key: tuple[str, int], ends: dict[tuple[str, int], int]
    ) -> "asyncio.Future[None] | None":
        """Store a partition's high watermark in `ends`.

        It comes from an in-sync replica here. Otherwise this requests it from the leader, and
        returns a future.
        """
        partition = self._broker.partition(*key)
        replicas = self._broker.replicas
        if partition is not None and (partition.replica is None or partition.replica.serves_fetch):
            ends[key] = partition.high_watermark
            return None
        topic = self._broker.topics.get(key[0])
        if replicas is None or topic is None:
            return None
        view = replicas.cluster.view(topic, key[1])
        if view is None or view.original is None or view.original == replicas.me:
            return None
        answered: asyncio.Future[None] = asyncio.get_running_loop().create_future()

        def done(end: int | Refused) -> None:
            if not answered.done():
                if isinstance(end, int):
                    ends[key] = end
                answered.set_result(None)

        replicas.cluster.ask(view.original, Question.END, topic, key[1], value=0, done=done)
        return answered


def _labels(partition: Partition) -> Labels:
    return {"topic": partition.topic, "partition": str(partition.index)}
