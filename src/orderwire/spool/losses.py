"""Reports the samples that a spool cannot upload: to the log file, the caller and the status."""

import logging
from collections.abc import Iterable, Sequence
from pathlib import Path

from orderwire.base import PersistenceError
from orderwire.records.status.records import Drop
from orderwire.spool.backlog import SpoolLoss
from orderwire.spool.status.run import RunStatus
from orderwire.spool.status.streams import holes
from orderwire.spool.stream import Stream
from orderwire.spool.upload.appender import raise_failures

_LOG = logging.getLogger(__name__)


class SpoolLosses:
    """Each loss is raised once."""

    def __init__(self, directory: Path, status: RunStatus) -> None:
        self.count = 0
        self._directory, self._status = directory, status
        self._raised = 0
        """How many of the `count` lost samples have been raised."""
        self._latest = ""
        """Describes the last loss."""
        self._unreadable = ""
        """Describes the unreadable files, until that has been raised."""
        self._warned: set[str] = set()

    def add(self, source: Stream, loss: SpoolLoss) -> None:
        """Count samples that the upload has skipped."""
        self.count += len(loss.sequences)
        self._latest = f"samples of {source.topic!r} " + (
            f"are corrupt in the spool {self._directory}"
            if loss.reason == "spool_corrupt"
            else f"exceed {source.record_bytes_max} bytes, the max.message.bytes of its Kafka topic"
        )
        if self._latest not in self._warned:
            self._warned.add(self._latest)
            _LOG.error("%s; dropping them", self._latest)
        start_ns, end_ns = (
            self._status.monotonic_ns(source.timeline.record_ns(loss.sequences[0], stamp))
            for stamp in (loss.earliest_stamp, loss.latest_stamp)
        )
        self._status.drops.add(holes(source, loss.reason, start_ns, end_ns, loss.sequences))

    def add_unreadable(self, files: Sequence[str]) -> None:
        """Report files whose samples could not be counted."""
        self._unreadable = (
            f"the spool {self._directory} may have lost an unknown number of samples: "
            f"cannot read all of {', '.join(files)}, which is kept with the suffix .corrupt"
        )
        _LOG.error("%s", self._unreadable)
        # Their times are unknown too. The status of their run shows which were announced.
        now_ns = self._status.now_ns()
        self._status.drops.add(Drop("", "spool_unreadable", now_ns, now_ns, None))

    def warn_again(self) -> None:
        """Log the next loss even if it is like an earlier one."""
        self._warned.clear()

    def raise_new(self, streams: Iterable[Stream]) -> None:
        """Raise one `PersistenceError` for the new losses and for the failures of these streams."""
        count, self._raised = self.count - self._raised, self.count
        problems = [f"{count} spooled samples were dropped: {self._latest}"] if count else []
        if self._unreadable:
            problems.append(self._unreadable)
            self._unreadable = ""
        try:
            raise_failures(streams)
        except PersistenceError as error:
            if not problems:
                raise
            problems.append(str(error))
            count += error.unacknowledged
        if problems:
            combined = PersistenceError(". Also, ".join(problems))
            combined.unacknowledged = count
            raise combined
