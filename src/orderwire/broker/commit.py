"""The disk writes of one group commit, which run in a worker thread."""

from concurrent.futures import ThreadPoolExecutor

from orderwire.broker.log import (
    StorageError,
    SyncJob,
)
from orderwire.broker.partitions import Partition
from orderwire.broker.replication.replica import SyncWork

_JOBS_PER_THREAD = 16
_THREADS_MAX = 32
"""Concurrent syncs share the file system's journal commits. One by one, those of 1,000 partitions
would outlast the replication timeout."""


def _sync(jobs: list[tuple[Partition, SyncJob | SyncWork]]) -> None:
    for partition, job in jobs:
        try:
            job.run()
        except StorageError:
            if not partition.log.is_closed:  # its topic was deleted meanwhile
                raise


class GroupCommit:
    """The sync jobs of one group commit."""

    def __init__(self, logs: list[tuple[Partition, int, SyncJob | SyncWork | None]]) -> None:
        self.logs = logs

    def run(self) -> None:
        """Sync the logs; called in the worker thread.  A StorageError must end the broker."""
        jobs = [(partition, job) for partition, _, job in self.logs if job is not None]
        threads = min(len(jobs) // _JOBS_PER_THREAD, _THREADS_MAX)
        if threads > 1:
            with ThreadPoolExecutor(threads, thread_name_prefix="orderwire-sync") as pool:
                list(pool.map(_sync, [jobs[first::threads] for first in range(threads)]))
        else:
            _sync(jobs)
