"""Takes replicas offline while the disk is full, and reopens them when space is free.

To the other brokers a suspended replica has crashed: its leader removes it from the ISR and
continues. It keeps following the leader's log start offset, so that retention and DeleteRecords
free space here too.
"""

from collections.abc import Callable
from contextlib import suppress
from functools import partial

from orderwire.broker.log import PartitionLog, Refused, StorageError
from orderwire.broker.metadata.cluster import Cluster, Question
from orderwire.broker.metadata.topics import Topic
from orderwire.kernel import NS_PER_MS, Instant

_Key = tuple[bytes, int]


class SuspendedReplicas:
    """The suspended replicas of one broker."""

    def __init__(self, cluster: Cluster, reopen: Callable[[bytes, int], None]) -> None:
        self._cluster = cluster
        self._reopen = reopen
        self._suspended: dict[_Key, tuple[Topic, PartitionLog, int]] = {}

    def __contains__(self, key: _Key) -> bool:
        return key in self._suspended

    def add(self, topic: Topic, index: int, log: PartitionLog, high_watermark: int) -> None:
        """Take over the log of a replica that receives no more calls."""
        self._suspended[topic.topic_id, index] = topic, log, high_watermark

    def forget(self, topic_id: bytes, index: int) -> None:
        """Drop a replica that has moved to other brokers."""
        self._suspended.pop((topic_id, index), None)

    def topic_gone(self, topic_id: bytes) -> None:
        """Close the logs of a deleted topic."""
        for key in [key for key in self._suspended if key[0] == topic_id]:
            with suppress(StorageError):
                self._suspended.pop(key)[1].close()

    def check(self, now: Instant, *, full: bool) -> None:
        """Reopen the replicas that have space or may have to lead, and trim the others."""
        me = self._cluster.me
        for key, (topic, _, _) in list(self._suspended.items()):
            view = self._cluster.view(topic, key[1])
            leader = None if view is None else view.original
            if not full or (view is not None and me in view.isr and leader in (None, me)):
                del self._suspended[key]
                self._reopen(*key)
            elif leader is not None:
                trim = partial(self._trim, key, now // NS_PER_MS)
                self._cluster.ask(leader, Question.START, topic, key[1], 0, trim)

    def _trim(self, key: _Key, now_ms: int, start: int | Refused) -> None:
        if isinstance(start, Refused) or key not in self._suspended:
            return
        _, log, high_watermark = self._suspended[key]
        # Above the high watermark our batches may differ from the leader's: delete all or none.
        before = log.end_offset if start >= log.end_offset else min(start, high_watermark)
        with suppress(StorageError):  # retried at the next check; reopening reports a failed disk
            log.delete_records(before, now_ms)
            log.maintain(now_ms, log.start_offset)
