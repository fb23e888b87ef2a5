"""An ingest's view of the status records: the open runs, and what it has yet to store.

A run is the time from one start of a writer or bridge to its end. An old fleet has more runs than
an ingest should hold in memory, so past runs are forgotten once their changes are written out. If
the temporary file for them cannot be written, PipelineError is raised and nothing is forgotten.
"""

import struct
import tempfile
from collections.abc import Iterator
from typing import IO

from msgspec import field
from msgspec.structs import replace

from orderwire.pipeline.account.readings import past_runs
from orderwire.pipeline.errors import PipelineError
from orderwire.pipeline.sequences import packing
from orderwire.records.status.fold import StatusFold, TopicStatus
from orderwire.records.status.records import StatusRecord

UNSAVED_RUNS_MAX = 2_000
"""More changed runs wait in a temporary file, as when a new ingest reads years of status."""
_SIZE = struct.Struct("<Q")

Changes = dict[str, TopicStatus]
"""By status topic, with only the runs that have changed."""


class ChangeFold(StatusFold):
    """Forgets each past run once its changes are stored, or wait in the temporary file.

    Changes cannot go to the lake while they are read, because the end offsets that belong to them
    are not known yet.
    """

    unsaved: dict[str, set[int]] = field(default_factory=dict)
    """By status topic, the ids of the runs whose latest changes are only in memory."""
    unsaved_count: int = 0
    """The total number of ids in `unsaved`."""
    spilled: IO[bytes] | None = None
    """The temporary file. Each entry is a size and packed `Changes`, older than those in memory."""
    spilled_bytes: int = 0
    """The end of its last complete entry. The next entry overwrites what a failed write left."""

    def add(self, kafka_topic: str, offset: int, logged_ms: int, value: bytes | None) -> None:
        """Raises PipelineError, without having added the record."""
        if self.unsaved_count >= UNSAVED_RUNS_MAX:
            self._spill()
        self.unsaved.setdefault(kafka_topic, set())
        super().add(kafka_topic, offset, logged_ms, value)

    def add_record(self, kafka_topic: str, record: StatusRecord) -> None:
        """Remember that its run has changed."""
        super().add_record(kafka_topic, record)
        if record.run not in self.unsaved[kafka_topic]:
            self.unsaved[kafka_topic].add(record.run)
            self.unsaved_count += 1

    def earlier_changes(self) -> Iterator[Changes]:
        """Yield the changes in the temporary file, oldest first."""
        position = 0
        while self.spilled is not None and position < self.spilled_bytes:
            self.spilled.seek(position)
            (size,) = _SIZE.unpack(self.spilled.read(_SIZE.size))
            yield packing.unpack(self.spilled.read(size), "a temporary file", Changes)
            position += _SIZE.size + size

    def latest_changes(self) -> Changes:
        """Return the changes that follow those."""
        found = {}
        for name, ids in self.unsaved.items():
            topic = self.topics[name]
            runs = {run_id: run for run_id, run in topic.runs.items() if run_id in ids}
            found[name] = replace(topic, runs=runs)
        return found

    def mark_saved(self) -> None:
        """Call this once all changes are stored."""
        self._forget_changes()
        self.close()

    def close(self) -> None:
        """Delete the temporary file."""
        if self.spilled is not None:
            self.spilled.close()
        self.spilled, self.spilled_bytes = None, 0

    def _spill(self) -> None:
        content = packing.pack(self.latest_changes())
        try:
            if self.spilled is None:
                self.spilled = tempfile.TemporaryFile()  # noqa: SIM115
            self.spilled.seek(self.spilled_bytes)
            self.spilled.write(_SIZE.pack(len(content)) + content)
            self.spilled.flush()
        except OSError as error:
            raise PipelineError(
                f"cannot keep status records in a temporary file: {error}; free some space in "
                f"{tempfile.tempdir or 'TMPDIR'}"
            ) from None
        self.spilled_bytes = self.spilled.tell()
        self._forget_changes()

    def _forget_changes(self) -> None:
        for name in self.unsaved:
            topic = self.topics[name]
            for run_id in past_runs(name, topic):
                del topic.runs[run_id]
        self.unsaved, self.unsaved_count = {}, 0
