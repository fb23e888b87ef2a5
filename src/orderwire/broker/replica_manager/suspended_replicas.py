"""Takes replicas offline while the disk is full or hung, and reopens them when it has recovered.

To the other brokers a suspended replica has crashed: its leader removes it from the ISR and
continues. It keeps following the leader's log start offset, so that retention and DeleteRecords
free space here too.
"""

from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial

from orderwire.base import NS_PER_MS, NS_PER_S, Instant
from orderwire.broker.log import PartitionLog, Refused, StorageError
from orderwire.broker.metadata.cluster import Cluster, Question
from orderwire.broker.metadata.topics import KafkaTopic
from orderwire.broker.replica_manager.disk_health import DiskHealth
from orderwire.broker.replication.effects import Resign
from orderwire.broker.replication.view import PartitionView

LEADERLESS_NS = 5 * NS_PER_S
"""An in-sync replica reopens if the others have elected no leader in this time."""
_Key = tuple[bytes, int]


class SuspendedReplicas:
    """The suspended replicas of one broker."""

    def __init__(
        self, cluster: Cluster, reopen: Callable[[bytes, int], None], disks: DiskHealth
    ) -> None:
        self._disks = disks
        self._cluster = cluster
        self._reopen = reopen
        self._suspended: dict[_Key, tuple[KafkaTopic, PartitionLog | None, int]] = {}
        self._leaderless_since: dict[_Key, Instant] = {}
        self.needed: set[_Key] = set()
        """Partitions whose other replicas elected no leader. They stay until the disk recovers."""

    def __contains__(self, key: _Key) -> bool:
        return key in self._suspended

    def __iter__(self) -> Iterator[tuple[KafkaTopic, int]]:
        return iter([(topic, key[1]) for key, (topic, _, _) in self._suspended.items()])

    def add(
        self, topic: KafkaTopic, index: int, log: PartitionLog | None, high_watermark: int
    ) -> None:
        """Take over the log of a replica that receives no more calls; None if it never opened."""
        self._suspended[topic.topic_id, index] = topic, log, high_watermark

    def forget(self, topic_id: bytes, index: int) -> None:
        """Drop a replica that has moved to other brokers."""
        self._suspended.pop((topic_id, index), None)

    def topic_gone(self, topic_id: bytes) -> None:
        """Close the logs of a deleted topic."""
        for key in [key for key in self._suspended if key[0] == topic_id]:
            log = self._suspended.pop(key)[1]
            if log is not None:
                with suppress(StorageError):
                    log.abandon()

    def check(self, now: Instant, *, full: bool) -> None:
        """Reopen the replicas that have a good disk or are needed, and trim the others."""
        hung = self._disks.hung
        if not (full or hung):
            self.needed.clear()
        before, self._leaderless_since = self._leaderless_since, {}
        for key, (topic, _, _) in list(self._suspended.items()):
            view = self._cluster.view(topic, key[1])
            leader = None if view is None else view.original
            if view is not None and leader is None and self._cluster.me in view.isr:
                since = self._leaderless_since[key] = before.get(key, now)
                if now >= since + LEADERLESS_NS:
                    self.needed.add(key)
            if not (full or hung) or key in self.needed or self._must_serve(topic, view):
                del self._suspended[key]
                self._reopen(*key)
            elif view is not None and leader == self._cluster.me:  # the last request was lost
                self._cluster.carry_out(topic, key[1], Resign(view.epoch))
            elif leader is not None and not hung:
                trim = partial(self._trim, key, now // NS_PER_MS)
                self._cluster.ask(leader, Question.START, topic, key[1], 0, trim)

    def _must_serve(self, topic: KafkaTopic, view: PartitionView | None) -> bool:
        me, disks = self._cluster.me, self._disks
        if view is None or disks.can_spare(me, topic, view):
            return False
        # A very slow disk can still follow a leader; a full one cannot.
        return disks.hung or (me in view.isr and view.original in (None, me))

    def _trim(self, key: _Key, now_ms: int, start: int | Refused) -> None:
        if isinstance(start, Refused) or key not in self._suspended:
            return
        _, log, high_watermark = self._suspended[key]
        if log is None:
            return
        # Above the high watermark our batches may differ from the leader's: delete all or none.
        before = log.end_offset if start >= log.end_offset else min(start, high_watermark)
        with suppress(StorageError):  # retried at the next check; reopening reports a failed disk
            log.delete_records(before, now_ms)
            log.maintain(now_ms, log.start_offset)
