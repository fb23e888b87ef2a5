"""The executors' tasks for maintenance: merging files, and separating old rows from newer ones.

A task reads committed files and writes new ones under unique names. The driver commits only those
that a finished task reports, so Spark may repeat a task. A vacuum deletes what a failed one leaves.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa

from orderwire.base.tabular.locations import Location, locate
from orderwire.pipeline.errors import PipelineError
from orderwire.pipeline.log.arrays import where
from orderwire.pipeline.sequences.spans import EARLIEST_MS
from orderwire.pipeline.storage.concurrency import FILES_AT_ONCE, concurrently
from orderwire.pipeline.storage.parts import PartitionValues, PartWriter, file_batches

NEVER = int(np.iinfo(np.int64).max)
DAY_MS = 86_400_000

Task = Callable[[], Any]
Written = dict[str, int]
"""The rows of each new file, by its name."""


def outcome_of(task: Task) -> Any:
    """Return a task's result or its error, so that a corrupt table fails no other in the job."""
    try:
        return task()
    except (PipelineError, pa.ArrowException, OSError) as error:
        return error


class StoredFile(NamedTuple):
    """A data file, with what only the table's log knows about it."""

    path: str
    partition: PartitionValues
    ingested_ms: int

    def batches(self, columns: Iterable[pa.Field]) -> Iterator[pa.RecordBatch]:
        """Yield these columns of its rows."""
        return file_batches(self.path, pa.schema(columns), self.partition)


def merge_files(
    root: Location, columns: pa.Schema, files: Sequence[StoredFile], *, compact: bool = True
) -> Written:
    """Copy the rows of some files into one, in order. See `PartWriter` for `compact`."""
    writer = PartWriter(root, compact=compact)
    for _, batch in batches_of(files, columns):
        writer.write(pa.table(batch))
    return writer.close()


def batches_of(
    files: Sequence[StoredFile], columns: pa.Schema
) -> Iterator[tuple[StoredFile, pa.RecordBatch]]:
    """Yield the rows of a group of small files. Objects are downloaded several at a time."""
    place = locate(files[0].path)
    if len(files) == 1 or isinstance(place, Path):  # a single file may be large
        yield from ((file, batch) for file in files for batch in file.batches(columns))
        return
    for at in range(0, len(files), FILES_AT_ONCE):
        together = files[at : at + FILES_AT_ONCE]
        contents = concurrently(place, lambda file: locate(file.path).read_bytes(), together)
        for file, content in zip(together, contents, strict=True):
            for batch in file_batches(pa.py_buffer(content), columns, file.partition):
                yield file, batch


@dataclass(frozen=True)
class Cutoff:
    """Which rows are old.

    A row has up to two times: `_time` and that of its record. One that is missing or implausible
    does not count. A row without any has the time at which its file was ingested.
    """

    before_ms: int
    latest_ms: int = NEVER
    """Later times are implausible."""
    needs_both: bool = False
    """Whether both times must be old, so that one wrong clock removes no fresh row. Otherwise
    `_time` decides."""

    @property
    def earliest_ms(self) -> int:
        """The earliest plausible time. There is no limit if the cutoff itself is implausible."""
        return EARLIEST_MS if self.before_ms > EARLIEST_MS else -NEVER

    def ages(self, times: Iterable[np.ndarray], rows: int, ingested_ms: int) -> np.ndarray:
        """Return the time that counts for each row, given its times with `_time` first."""
        chosen = np.full(rows, -NEVER)
        is_known = np.zeros(rows, bool)
        for each in times:
            counts = (each > self.earliest_ms) & (each <= self.latest_ms)
            counts &= each > chosen if self.needs_both else ~is_known
            chosen[counts] = each[counts]
            is_known |= counts
        chosen[~is_known] = ingested_ms if ingested_ms >= EARLIEST_MS else NEVER
        return chosen


class AgeSurvey(NamedTuple):
    """The range of the times that decide the age of a file's rows, and the number of rows."""

    oldest_ms: int
    newest_ms: int
    rows: int


class SplitFiles(NamedTuple):
    """The files that replace one with both old and newer rows."""

    old: Written
    newer: Written


class UnknownTopics(NamedTuple):
    """A task's result if the driver must first decide whether a file's topics expire."""

    names: set[str]


@dataclass(frozen=True)
class Separator:
    """Finds the old rows in the files of one table."""

    root: Location
    columns: pa.Schema
    times: Sequence[pa.Field]
    cutoff: Cutoff
    slack_ms: int = 0
    """A file is split only for rows that are this much older than the cutoff."""
    topics: Mapping[str, bool] | None = None
    """In `raw_messages`, whether the records of each Kafka topic expire."""
    may_split: bool = True
    """False for an append-only table, which would refuse the new files."""

    def examine(self, file: StoredFile) -> AgeSurvey | SplitFiles | UnknownTopics:
        """Read the times of a file, and split it if that is due."""
        if unknown := self._unknown_topics(file):
            return UnknownTopics(unknown)
        survey = self._survey(file)
        return self._split(file) if self.may_split and self.must_split(survey) else survey

    def must_split(self, survey: AgeSurvey) -> bool:
        """Return whether a file has both overdue rows and rows that stay."""
        return survey.oldest_ms + self.slack_ms < self.cutoff.before_ms <= survey.newest_ms

    def count(self, file: StoredFile) -> int:
        """Return the number of old rows in a file."""
        return sum(int((ages < self.cutoff.before_ms).sum()) for ages in self._read_ages(file))

    def _unknown_topics(self, file: StoredFile) -> set[str]:
        if self.topics is None:
            return set()
        found: set[str] = set()
        for rows in file.batches([self.columns.field("topic")]):
            found.update(rows["topic"].unique().drop_null().to_pylist())
        return found - self.topics.keys()

    def _survey(self, file: StoredFile) -> AgeSurvey:
        oldest = NEVER
        newest = -NEVER
        rows = 0
        for ages in filter(len, self._read_ages(file)):
            oldest = min(oldest, int(ages.min()))
            newest = max(newest, int(ages.max()))
            rows += len(ages)
        return AgeSurvey(oldest, newest, rows)

    def _split(self, file: StoredFile) -> SplitFiles:
        old = PartWriter(self.root)
        newer = PartWriter(self.root, compact=True)
        for rows in file.batches(self.columns):
            is_old = self._ages(file, rows) < self.cutoff.before_ms
            old.write(pa.table(rows.filter(is_old)))
            newer.write(pa.table(rows.filter(~is_old)))
        return SplitFiles(old.close(), newer.close())

    def _read_ages(self, file: StoredFile) -> Iterator[np.ndarray]:
        columns = list(self.times) or [self.columns.field(0)]
        if self.topics is not None:
            columns.append(self.columns.field("topic"))
        for rows in file.batches(columns):
            yield self._ages(file, rows)

    def _ages(self, file: StoredFile, rows: pa.RecordBatch) -> np.ndarray:
        times = (milliseconds(rows[column.name]) for column in self.times)
        ages = self.cutoff.ages(times, len(rows), file.ingested_ms)
        if self.topics is not None:
            ages[~where(rows["topic"], self.topics.__getitem__)] = NEVER
        return ages


def distinct_times(file: StoredFile, column: pa.Field, within_ms: range) -> set[int]:
    """Return the times of a column that lie in a range, rounded down to its steps."""
    steps: set[int] = set()
    for rows in file.batches([column]):
        times = milliseconds(rows[column.name])
        times = times[(within_ms.start <= times) & (times < within_ms.stop)]
        steps.update(np.unique((times - within_ms.start) // within_ms.step).tolist())
    return {within_ms[step] for step in steps}


def milliseconds(times: pa.Array) -> np.ndarray:
    """Return times since 1970. A null becomes the earliest possible time."""
    if not pa.types.is_timestamp(times.type):
        return np.asarray(times.fill_null(-NEVER))
    microseconds = times.cast(pa.timestamp("us", times.type.tz), safe=False).cast(pa.int64())
    is_null = np.asarray(times.is_null())
    return np.where(is_null, -NEVER, np.asarray(microseconds.fill_null(0)) // 1_000)
