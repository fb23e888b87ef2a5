"""The trace sources of an audit: a table in memory, or Parquet files read incrementally."""

import copy
from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence
from functools import reduce
from operator import and_
from typing import NamedTuple

import msgspec
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.dataset as ds

from orderwire.audit.kernels.columns import NEEDED, TIME_MAX, TIME_MIN
from orderwire.base.parsing import UNREADABLE
from orderwire.base.tabular.locations import (
    Location,
    parquet_dataset,
)
from orderwire.trace.errors import TraceError
from orderwire.trace.events import EventKind, RunSettings
from orderwire.trace.reader import read_trace, trace_files
from orderwire.trace.schema import arrow_schema, check_schema, up_to_date

EVIDENCE = "vector_clock"
STARTS = ("run_id", "process", "position", "time_ns", "detail")
"""The columns of START events that give a run's settings and the start of each incarnation."""

_TESTED = ("process", "kind", "time_ns")


class TraceSource(ABC):
    """A trace of one or more runs."""

    @abstractmethod
    def batches(self, columns: Sequence[str], run_id: str | None) -> Iterator[pa.RecordBatch]:
        """Yield these columns of all events, or of one run's, in any order."""

    @abstractmethod
    def _select(
        self, columns: Sequence[str], run_id: str | None, conditions: list[pc.Expression]
    ) -> pa.Table:
        """Return the events that meet all conditions, which test `_TESTED` only."""

    def read(
        self,
        run_id: str,
        low: int = TIME_MIN,
        high: int = TIME_MAX,
        columns: Sequence[str] = NEEDED,
    ) -> pa.Table:
        """Return one run's events with low ≤ time_ns < high."""
        conditions = []
        if low != TIME_MIN:
            conditions.append(pc.field("time_ns") >= low)
        if high != TIME_MAX:
            conditions.append(pc.field("time_ns") < high)
        return self._select(columns, run_id, conditions)

    def of_kinds(
        self,
        kinds: Sequence[str],
        columns: Sequence[str],
        run_id: str | None = None,
        processes: tuple[int, int] | None = None,
    ) -> pa.Table:
        """Return events of these kinds: of one run, of processes low ≤ process < high."""
        # The type is explicit because `kinds` may be empty.
        conditions = [pc.field("kind").isin(pa.array(kinds, pa.string()))]
        if processes is not None:
            low, high = processes
            conditions += [pc.field("process") >= low, pc.field("process") < high]
        return self._select(columns, run_id, conditions)

    def starts(self) -> pa.Table:
        """Return `STARTS` of every START event."""
        return self.of_kinds([EventKind.START.value], STARTS)


class TableSource(TraceSource):
    """A trace in memory."""

    def __init__(self, table: pa.Table, origin: str = "this table") -> None:
        self._table = table = up_to_date(table, origin)
        self._runs = pc.unique(table.column("run_id")).to_pylist()

    def batches(self, columns: Sequence[str], run_id: str | None) -> Iterator[pa.RecordBatch]:
        """Yield the table's own batches."""
        yield from self._of(run_id).select(list(columns)).to_batches()

    def _select(
        self, columns: Sequence[str], run_id: str | None, conditions: list[pc.Expression]
    ) -> pa.Table:
        table = self._of(run_id)
        if conditions:
            # Select the columns first, because a filter copies every column.
            table = table.select(list(dict.fromkeys((*columns, *_TESTED))))
            table = table.filter(reduce(and_, conditions))
        return table.select(list(columns))

    def _of(self, run_id: str | None) -> pa.Table:
        if run_id is None or self._runs == [run_id]:
            return self._table
        return self._table.filter(pc.equal(self._table.column("run_id"), run_id))


_COLUMNS = pa.schema([pa.field(field.name, field.type) for field in arrow_schema()])


class RowGroup(NamedTuple):
    """A piece of a Parquet file that can be read by itself."""

    file: int
    """The index of the file in the source."""
    number: int
    """The index of the row group in the file."""
    events: int


class ParquetSource(TraceSource):
    """A trace in Parquet files; row groups outside the time range are not read.

    Pass `versioned=False` for the files of a lake's table. They carry no trace schema version,
    because the table's own schema defines them.
    """

    def __init__(self, files: Sequence[str], *, versioned: bool = True) -> None:
        if not files:
            raise TraceError("the trace is empty: expected at least one Parquet file")
        self.files = list(files)
        self.versioned = versioned
        try:
            # With an explicit schema, the columns that older files lack are read as null.
            self._data = parquet_dataset(self.files, _COLUMNS)
            if versioned:
                for fragment in self._data.get_fragments():
                    check_schema(fragment.physical_schema, fragment.path)
        except pa.ArrowInvalid as error:
            raise TraceError(f"{self.files[0]} …: corrupt Parquet file: {error}") from None

    def groups(self) -> list[RowGroup]:
        """Return the row groups of all files, in their order; reads every footer."""
        fragments = enumerate(self._data.get_fragments())
        return [
            RowGroup(file, group.id, group.num_rows)
            for file, fragment in fragments
            for group in fragment.row_groups
        ]

    def spans(self, run_id: str) -> dict[RowGroup, tuple[int, int]]:
        """Return the row groups that may hold events of a run, with their first and last time."""
        found = {}
        for file, fragment in enumerate(self._data.get_fragments()):
            for group in fragment.row_groups:
                known = group.statistics
                runs = known.get("run_id", {"min": run_id, "max": run_id})
                times = known.get("time_ns", {"min": TIME_MIN, "max": TIME_MAX})
                if group.num_rows and runs["min"] <= run_id <= runs["max"]:
                    found[RowGroup(file, group.id, group.num_rows)] = times["min"], times["max"]
        return found

    def part(self, groups: Sequence[RowGroup]) -> "ParquetSource":
        """Return a source of these row groups only."""
        wanted: dict[int, list[int]] = {}
        for group in groups:
            wanted.setdefault(group.file, []).append(group.number)
        fragments = list(self._data.get_fragments())
        part = copy.copy(self)
        part._data = ds.FileSystemDataset(
            [fragments[file].subset(row_group_ids=ids) for file, ids in wanted.items()],
            self._data.schema,
            self._data.format,
            self._data.filesystem,
        )
        return part

    def batches(self, columns: Sequence[str], run_id: str | None) -> Iterator[pa.RecordBatch]:
        """Scan the files."""
        rows = None if run_id is None else ds.field("run_id") == run_id
        yield from self._data.to_batches(columns=list(columns), filter=rows, use_threads=False)

    def _select(
        self, columns: Sequence[str], run_id: str | None, conditions: list[pc.Expression]
    ) -> pa.Table:
        if run_id is not None:
            conditions = [*conditions, ds.field("run_id") == run_id]
        rows = reduce(and_, conditions)
        return self._data.to_table(columns=list(columns), filter=rows, use_threads=False)


def open_source(path: Location | str) -> TraceSource:
    """Open a trace file, or a folder of them.

    Parquet is read piece by piece, Arrow IPC into memory.  Raises TraceError.
    """
    files = trace_files(path)
    if all(file.suffix == ".parquet" for file in files):
        return ParquetSource([str(file) for file in files])
    return TableSource(read_trace(path), str(path))


def settings_of(starts: pa.Table, run_id: str) -> tuple[RunSettings | None, pa.Table]:
    """Return a run's settings and the START events that contradict them or cannot be read."""
    run_starts = starts.filter(pc.equal(starts.column("run_id"), run_id))
    run_starts = run_starts.sort_by([("process", "ascending"), ("position", "ascending")])
    settings: RunSettings | None = None
    conflicting = []
    for at, detail in enumerate(run_starts.column("detail").to_pylist()):
        try:
            read = msgspec.json.decode(detail, type=RunSettings)
        except UNREADABLE:
            conflicting.append(at)
            continue
        if settings is None:
            settings = read
        elif read != settings:
            conflicting.append(at)
    return settings, run_starts.take(pa.array(conflicting, pa.int64()))
