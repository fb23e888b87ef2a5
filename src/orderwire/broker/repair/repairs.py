"""Schedules the repair of one broker's corrupt logs, and reports what they have lost.

A corrupt log is closed, and a worker thread rewrites it with placeholders for the unreadable
batches. It keeps its end and its epochs, so elections and replication work as before in all modes.
The replica then requests those ranges from its peers, and reopens with what they send. A range is
lost only once every replica has responded that it lacks it. Decision 0146.

Each of the two reopenings reconnects the broker's links, and may move the partition's leadership.
"""

from contextlib import suppress
from functools import partial
from typing import Protocol

from orderwire.base import NS_PER_MS, NS_PER_S, Instant
from orderwire.broker.log import LogDamaged, Refused, StorageFull
from orderwire.broker.log.holes import Hole, clipped
from orderwire.broker.metadata.topics import KafkaTopic
from orderwire.broker.partitions import Partition
from orderwire.broker.ports import PartitionOwner
from orderwire.broker.repair.opening import SETTLE
from orderwire.broker.repair.quarantine import RESTORE
from orderwire.broker.repair.ranges import NOT_NOW, RangeFetch, read_range
from orderwire.broker.replica_manager.replicas import Replicas
from orderwire.broker.replica_manager.unclean_election import has_later_quarantined_log
from orderwire.broker.standalone_logs import StandaloneLogs

_FIRST_RETRY_NS = 50 * NS_PER_MS
_RETRY_NS = NS_PER_S
_LOST_RETRY_NS = 10 * NS_PER_S
"""Lost ranges are still requested: an operator may restore them or accept their loss elsewhere."""
_USELESS_RETRY_NS = 600 * NS_PER_S
"""After a reopening in which no fetched batch fitted."""
_WRITES_WAIT_NS = 5 * NS_PER_S
"""The longest wait of producers for batches without which a retry cannot be recognised."""


class RepairHost(PartitionOwner, Protocol):
    """What repairs need of the broker."""

    opening: StandaloneLogs

    @property
    def replicas(self) -> Replicas | None:
        """None on a standalone broker."""

    def groups_advanced(self, partition: Partition, now: Instant) -> None:
        """Let a coordinator continue."""


class _Watch:
    """A replica with holes, or with a quarantined log."""

    def __init__(self) -> None:
        self.due: Instant | None = Instant(1)
        """None while a fetch is in flight."""
        self.retry_ns = _FIRST_RETRY_NS
        self.finished: RangeFetch | None = None
        self.is_new = True
        self.leaderless_since: Instant | None = None


class Repairs:
    """The logs of one broker that need repair."""

    def __init__(self, broker: RepairHost) -> None:
        self._broker = broker
        self._watched: dict[Partition, _Watch] = {}
        self._corrupt: dict[Partition, None] = {}
        """Standalone logs that must be reopened."""
        self._filling: dict[tuple[bytes, int], tuple[list[Hole], Instant]] = {}
        """The holes of the replicas that are reopening with fetched batches, and since when."""
        self.reports: list[tuple[KafkaTopic, int, str]] = []
        """Messages about partitions, which the runtime removes and logs with the directory."""

    def _report(self, partition: Partition, message: str) -> None:
        self.reports.append((partition.of, partition.index, message))

    def opened(self, partition: Partition) -> None:
        """Report what opening a log has found, and start to fetch what it lacks."""
        log = partition.log
        for hole in log.damaged_ranges:
            if log.repaired is not None or not hole.skipped:
                self._report(partition, _describe(hole, partition.of))
        if log.repaired is not None and not log.damaged_ranges:
            self._report(partition, f"repaired without loss: {log.repaired}")
        if partition.replica is not None:
            log.holes.on_copied = partial(self._watch, partition)
            if log.damaged_ranges or has_later_quarantined_log(partition):
                self._watch(partition)
            before, since = self._filling.pop((partition.topic_id, partition.index), (None, 0))
            if before == log.damaged_ranges:
                self._watched[partition].due = Instant(since + _USELESS_RETRY_NS)

    def _watch(self, partition: Partition) -> None:
        watch = self._watched.setdefault(partition, _Watch())
        watch.retry_ns = _FIRST_RETRY_NS
        if watch.due is not None:
            watch.due = Instant(1)

    def reopen(self, partition: Partition) -> None:
        """Repair a standalone broker's log."""
        self._corrupt[partition] = None

    def answer(self, partition: Partition | None, offset: int) -> bytes | Refused:
        """Respond to another replica's request for a range."""
        if partition is None:
            return NOT_NOW
        try:
            return read_range(partition, offset)
        except LogDamaged as damage:
            self._broker.damaged(partition, damage)
            return NOT_NOW

    def next_deadline(self) -> Instant | None:
        """When `wake` is next due."""
        if not self._corrupt and not self._watched:
            return None
        if any(not each.log.is_syncing for each in self._corrupt):
            return Instant(1)
        return min((each.due for each in self._watched.values() if each.due), default=None)

    def wake(self, now: Instant) -> None:
        """Act on every deadline at or before `now`."""
        self.reopen_idle(now)
        replicas = self._broker.replicas
        for partition, watch in list(self._watched.items()):
            if not self._broker.has(partition):
                del self._watched[partition]
            elif replicas is not None and watch.due is not None and watch.due <= now:
                watch.due = Instant(now + watch.retry_ns)
                with suppress(StorageFull):
                    self._check_partition(replicas, partition, watch, now)

    def reopen_idle(self, now: Instant) -> None:
        """Reopen the corrupt standalone logs whose files no sync is using."""
        broker = self._broker
        for partition in list(self._corrupt):
            if not broker.has(partition):
                del self._corrupt[partition]
            elif not partition.log.is_syncing:
                del self._corrupt[partition]
                partition.close()
                broker.opening.add(partition.of, partition.index)
                broker.opening.prefer(partition.of, partition.index)
                broker.let_go(partition)
                broker.opening.start(now)

    def _check_partition(
        self, replicas: Replicas, partition: Partition, watch: _Watch, now: Instant
    ) -> None:
        log, (fetch, watch.finished) = partition.log, (watch.finished, None)
        if fetch is not None:
            self._take(replicas, fetch, watch, now)
        elif self._should_restore(partition, watch, now):
            self._report(partition, f"{RESTORE}, because the partition has no leader")
            replicas.lost.repair(partition, RESTORE)
        elif log.damaged_ranges:
            if watch.is_new and _lacks_producer_state(partition):
                log.holes.writes_wait_until = now + _WRITES_WAIT_NS
            watch.is_new, watch.due = False, None
            RangeFetch(replicas.cluster, partition, partial(_finished, watch)).step()
        elif has_later_quarantined_log(partition):
            watch.retry_ns = _RETRY_NS
        else:
            del self._watched[partition]

    def _should_restore(self, partition: Partition, watch: _Watch, now: Instant) -> bool:
        view = None if partition.replica is None else partition.replica.view
        if view is None or view.original is not None or not has_later_quarantined_log(partition):
            watch.leaderless_since = None
            return False
        watch.leaderless_since = watch.leaderless_since or now
        return now - watch.leaderless_since >= _RETRY_NS  # longer than an ordinary election

    def _take(self, replicas: Replicas, fetch: RangeFetch, watch: _Watch, now: Instant) -> None:
        partition, log = fetch.partition, fetch.partition.log
        if fetch.cuts != log.cuts:
            return
        if fetch.fetched:
            if holes := log.damaged_ranges:
                self._filling[partition.topic_id, partition.index] = holes, now
            sources = (f"offsets {a} to {b - 1} from broker {peer}" for a, b, peer in fetch.fetched)
            replicas.lost.repair(partition, f"fetched {', '.join(sources)}")
            return
        if fetch.copy_whole is not None:
            replicas.lost.repair(partition, fetch.copy_whole)
            return
        was_due = log.holes.needs_settling
        for start, end, accepted, settled in fetch.lost:
            before = clipped(log.holes.all, start, end)
            # Consumers wait for each abort marker that this replica lists, whatever a peer needs.
            lists_abort = any(it.marker_offset < end for it in log.aborted_transactions(start, end))
            log.holes.lose(start, end, accepted=accepted, settled=settled and not lists_abort)
            if clipped(log.holes.all, start, end) != before:
                for hole in log.damaged_ranges:
                    if hole.start < end and start < hole.end:
                        self._report(partition, _describe(hole, partition.of))
                self._broker.groups_advanced(partition, now)
        if log.holes.needs_settling and not was_due:
            replicas.lost.repair(partition, SETTLE)
            return
        all_lost = all(hole.lost for hole in log.damaged_ranges)
        if log.holes.writes_wait_until and (all_lost or log.holes.writes_wait_until <= now):
            log.holes.writes_wait_until = 0
            log.producers.may_lack()
        slow = all_lost and not has_later_quarantined_log(partition)
        watch.retry_ns = min(2 * watch.retry_ns, _LOST_RETRY_NS if slow else _RETRY_NS)


def _finished(watch: _Watch, fetch: RangeFetch) -> None:
    watch.finished, watch.due = fetch, Instant(1)


def _lacks_producer_state(partition: Partition) -> bool:
    return any(hole.unreplayed for hole in partition.log.damaged_ranges)


def _describe(hole: Hole, topic: KafkaTopic) -> str:
    if not hole.lost:
        return f"{hole.offsets} are missing, and requested from the other replicas: {hole.reason}"
    loss = f"{hole.offsets} are lost: {hole.reason}"
    if hole.skipped:
        return f"{loss}. They are skipped"
    if topic.is_internal:  # its coordinator reports the consequences
        return loss
    if not hole.settled:
        loss += f". They may include the marker of a transaction from offset {hole.unsettled_from}"
    return f"{loss}. Consumers stop there until you restore a backup or run `orderwire log repair`"
