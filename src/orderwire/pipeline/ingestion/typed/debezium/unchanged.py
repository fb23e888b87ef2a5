"""What executors run to fill in the values that change events leave out.

PostgreSQL does not log a large value that an update keeps. It is that of the key's previous row,
which is in the batch or in the table. A key change is a delete and an insert, which may be in
different batches, in either order. So the deleted row is saved, and completes any stored row that
waits for it.
"""

import uuid
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from orderwire.base.tabular.locations import Location, locate, open_input, put
from orderwire.pipeline.decoding.formats.debezium.marks import (
    CHANGE,
    INEXACT,
    MOVED,
    OR_NULL,
    UNAVAILABLE,
    WHOLE_ROW,
)
from orderwire.pipeline.decoding.kinds import KEY_JSON, RECORD_METADATA, source_names
from orderwire.pipeline.ingestion.typed.debezium.history import (
    RowHistory,
    RowVersion,
    ValueOrigin,
    link,
)
from orderwire.pipeline.ingestion.typed.rewrites import Rewrite, Rewritten, StoredFile
from orderwire.pipeline.ingestion.typed.task import DEAD_LETTERS
from orderwire.pipeline.log.arrays import numbered
from orderwire.pipeline.log.arrow import sliced
from orderwire.pipeline.storage.encodings import COMPRESSION
from orderwire.pipeline.storage.parts import (
    PartitionWriter,
    PartWriter,
    dataset,
    file_batches,
    parquet_bytes,
)

SMALL_BYTES = 256
"""A smaller array is taken to be stored in its row, so that every update logs it."""
_POSITION = ["_partition", "_offset", "_timestamp_ms"]
_INDEX = ["_topic", "_key", KEY_JSON.name, *_POSITION, "_tombstone", INEXACT.name]
_SAVED = pa.schema([("_key", pa.string()), INEXACT])
"""A saved row has the mark of its key change, its own marks, and the columns that can be large."""

_Plan = dict[RowVersion, dict[str, ValueOrigin]]
"""The origins of the values that some versions lack, by column."""


@dataclass(frozen=True)
class Find:
    """Copies the stored rows of the keys whose events need them."""

    folder: Location
    schema: pa.Schema
    topic: str
    staged: tuple[str, ...]

    def __call__(self, files: list[StoredFile]) -> dict[str, int]:
        """Return the rows per file written."""
        indexes = (_index((file, {}), self.schema) for file in self.staged)
        keys = _keys(each.filter(_marked(each, UNAVAILABLE)) for each in indexes)
        writer = PartWriter(self.folder)
        for file, values in files:
            rows, at = _index((file, values), self.schema), 0
            needed = pc.and_(pc.is_in(rows["key"], keys), pc.equal(rows["_topic"], self.topic))
            if pc.any(needed).as_py():
                for batch in file_batches(file, self.schema, values):
                    writer.write(pa.table(batch).filter(needed.slice(at, len(batch))))
                    at += len(batch)
        return writer.close()


@dataclass
class Filled:
    """A task's report."""

    files: dict[str, dict[str, int]] = field(default_factory=dict)
    """For each file that has changed, the rows per file written."""
    unavailable: int = 0
    """The rows that are the last of their keys, and still lack a value."""
    moves: bool = False
    """Whether it has seen the delete of a key change."""


@dataclass(frozen=True)
class Fill:
    """Writes staged files again with their values, and saves the deleted rows of key changes."""

    folder: Location
    schema: pa.Schema
    topic: str
    staged: tuple[str, ...]
    found: tuple[str, ...]
    """The files from `Find`."""
    dead: tuple[str, ...]
    """Files of dead letters. Each may have changed any value of its key."""
    saved: tuple[str, ...]
    saved_folder: Location
    retried: bool
    """The records are dead letters, so stored rows may be later."""

    def __call__(self, files: list[str]) -> Filled:
        """Complete these staged files."""
        by_file, report = self._versions(files), Filled()
        versions = [each for listed in by_file.values() for each in listed]
        # A saved row wins, because a connector that restarts sends key changes again.
        history = RowHistory(_saved_rows(self.saved, versions))
        for each in sorted(versions, key=lambda v: (v.timestamp_ms, v.offset)):
            if WHOLE_ROW in each.marks:
                report.moves = True
                if each.previous:
                    history.moves.setdefault(each.marks[WHOLE_ROW], each)
        for file in files:
            if moves := [each for each in history.moves.values() if each.file == file]:
                self._save(moves, history)
            if plan := _plan(by_file[file], history, UNAVAILABLE):
                writer = PartWriter(self.folder)
                report.unavailable += _write_filled((file, {}), self.schema, plan, writer)
                report.files[file] = writer.close()
        return report

    def _versions(self, own: list[str]) -> dict[str, list[RowVersion]]:
        """Return by file the linked versions of the keys that these files or key changes need."""
        indexes = {file: _index((file, {}), self.schema) for file in (*self.found, *self.staged)}
        wanted = _keys(
            rows.filter(
                pc.and_(_marked(rows, UNAVAILABLE), pc.or_(rows["_tombstone"], file in own))
            )
            for file, rows in indexes.items()
        )
        by_file, by_key, identities = defaultdict(list), defaultdict(list), {}
        for file, rows in indexes.items():
            names = ("key", "_key", "row", INEXACT.name, *_POSITION, "_tombstone")
            chosen = rows.filter(pc.is_in(rows["key"], wanted)).select(names)
            for key, raw, row, marks, *rest in _tuples(chosen):
                by_file[file].append(version := RowVersion(file, row, dict(marks or ()), *rest))
                by_key[key].append(version)
                identities[raw] = key
        ours = pc.field("key").isin(pa.array(list(identities), pa.binary()))
        letters = dataset(self.dead, DEAD_LETTERS).to_table(
            ["key", "partition", "offset", "timestamp_ms"], ours & (pc.field("topic") == self.topic)
        )
        for raw, partition, offset, time_ms in _tuples(letters):
            by_key[identities[raw]].append(RowVersion("", 0, {}, partition, offset, time_ms, True))
        for versions in by_key.values():
            link(versions, () if self.retried else self.found)
        return by_file

    def _save(self, moves: list[RowVersion], history: RowHistory) -> None:
        metadata = {*RECORD_METADATA.names, *source_names(self.schema)}
        columns = [
            each
            for each in self.schema
            if each.name not in (*metadata, KEY_JSON.name, INEXACT.name, CHANGE.name)
            and (each.type.num_fields or each.type in (pa.string(), pa.binary()))
        ]
        plan = {move: {c.name: history.origin(move, c.name) for c in columns} for move in moves}
        held = _values(plan, self.schema)
        marks = [[(n, o.mark) for n, o in origins.items() if o.mark] for origins in plan.values()]
        rows = pa.table([[move.marks[WHOLE_ROW] for move in moves], marks], _SAVED)
        for column in columns:
            null = pa.nulls(1, column.type)
            pieces = [held.get((plan[m][column.name].holder, column.name), null) for m in moves]
            rows = rows.append_column(column.name, pa.chunked_array(pieces, column.type))
        newest = max(move.timestamp_ms for move in moves)
        for part in sliced(rows):
            file = self.saved_folder / f"{newest}_{uuid.uuid4().hex}.parquet"
            put(file, parquet_bytes(part.combine_chunks(), compression=COMPRESSION), sync=True)


@dataclass(frozen=True)
class Complete(Rewrite):
    """Rewrites the stored files with rows that waited for the delete of their key change."""

    saved: tuple[str, ...]

    def __call__(self, files: list[StoredFile]) -> Rewritten:
        """Rewrite those of these files in which a row gains a value."""
        writer, report = PartitionWriter(self.folder, self.partition_by), Rewritten()
        for file in files:
            rows = numbered(dataset([file[0]], _SAVED).to_table([INEXACT.name]))
            waiting = _tuples(rows.filter(_marked(rows, MOVED)))
            versions = [RowVersion(file[0], row, dict(marks)) for marks, row in waiting]
            plan = _plan(versions, RowHistory(_saved_rows(self.saved, versions)), MOVED)
            if any(
                origin.mark != version.marks[name].removesuffix(OR_NULL)
                for version, origins in plan.items()
                for name, origin in origins.items()
            ):
                _write_filled(file, self.schema, plan, writer)
                report.removed.append(file[0])
        report.added = writer.close()
        return report


def _index(file: StoredFile, schema: pa.Schema) -> pa.Table:
    """Return the metadata of a file's rows, with their numbers in `row` and identities in `key`."""
    rows = dataset([file[0]], schema, dict([file])).to_table(_INDEX)
    key = pc.coalesce(*(rows[name].cast(pa.large_binary()) for name in (KEY_JSON.name, "_key")))
    return numbered(rows.append_column("key", key))


def _marked(rows: pa.Table, prefix: str) -> np.ndarray:
    """Return which rows have a mark with this beginning."""
    marks, found = rows[INEXACT.name].combine_chunks(), np.zeros(len(rows), bool)
    items = pc.indices_nonzero(pc.starts_with(marks.items, prefix)).to_numpy()
    found[np.searchsorted(marks.offsets, items, "right") - 1] = True
    return found


def _keys(rows: Iterable[pa.Table]) -> pa.ChunkedArray:
    return pa.chunked_array([c for each in rows for c in each["key"].chunks], pa.large_binary())


def _tuples(rows: pa.Table) -> Iterator[tuple[Any, ...]]:
    return zip(*(column.to_pylist() for column in rows.columns), strict=True)


def _saved_rows(files: Sequence[str], versions: Iterable[RowVersion]) -> dict[str, RowVersion]:
    """Return the saved rows that these versions refer to, also through other saved rows."""
    given = (mark for each in versions for mark in each.marks.values())
    wanted = {mark.removesuffix(OR_NULL) for mark in given if mark.startswith(MOVED)}
    seen, found = set(wanted), dict[str, RowVersion]()
    while wanted:
        marks, wanted = pa.array(wanted), set()
        for file in files:
            rows = numbered(dataset([file], _SAVED).to_table())
            for move, own, row in _tuples(rows.filter(pc.is_in(rows["_key"], marks))):
                found.setdefault(move, RowVersion(file, row, dict(own)))
                wanted |= {mark for _, mark in own if mark.startswith(MOVED)} - seen
        seen |= wanted
    return found


def _plan(versions: Iterable[RowVersion], history: RowHistory, prefix: str) -> _Plan:
    return {
        each: {name: history.origin(each, name) for name in names}
        for each in versions
        if not each.deleted
        and (names := [n for n, m in each.marks.items() if m.startswith(prefix)])
    }


def _values(plan: _Plan, schema: pa.Schema) -> dict[tuple[RowVersion | None, str], pa.Array]:
    """Read the values of these origins; return them by holder and column, without nulls."""
    wanted, names = defaultdict(set), set(schema.names)
    for origins in plan.values():
        for name, (holder, _) in origins.items():
            if holder and name in names:
                wanted[holder.file, name].add(holder)
    held: dict[tuple[RowVersion | None, str], pa.Array] = {}
    for (file, name), holders in wanted.items():
        ordered = sorted(holders, key=lambda each: each.row)
        found = _read(file, schema.field(name), np.array([each.row for each in ordered]))
        held |= {(at, name): v for at, v in zip(ordered, found, strict=False) if not v.null_count}
    return held


def _read(file: str, column: pa.Field, rows: np.ndarray) -> Iterator[pa.Array]:
    """Yield a column's value in these ascending rows; none if the file lacks it, or its type."""
    with open_input(locate(file)) as opened, suppress(pa.ArrowNotImplementedError):
        stored, start = pq.ParquetFile(opened), 0
        if column.name not in stored.schema_arrow.names:
            return
        for group in range(stored.num_row_groups):
            end = start + stored.metadata.row_group(group).num_rows
            if len(inside := rows[(rows >= start) & (rows < end)] - start):
                read = stored.read_row_group(group, [column.name], use_threads=False)[column.name]
                taken = read.take(inside).cast(column.type).combine_chunks()
                yield from (taken.slice(at, 1) for at in range(len(taken)))
            start = end


def _write_filled(
    file: StoredFile, schema: pa.Schema, plan: _Plan, writer: PartWriter | PartitionWriter
) -> int:
    """Copy a file with the values of the plan. Return how many last versions still lack one."""
    held, start, lacking = _values(plan, schema), 0, 0
    waiting = sorted(plan, key=lambda each: -each.row)
    for batch in file_batches(file[0], schema, file[1]):
        patches: dict[str, dict[int, pa.Array]] = defaultdict(dict)
        marks = batch[INEXACT.name].to_pylist()
        while waiting and (at := waiting[-1].row - start) < len(batch):
            own = dict((version := waiting.pop()).marks)
            for name, (holder, mark) in plan[version].items():
                value = held.get((holder, name))
                if own[name].endswith(OR_NULL):
                    small = holder and (value is None or value.nbytes < SMALL_BYTES)
                    pending = mark if mark.startswith(MOVED) else UNAVAILABLE
                    own[name] = "" if small else pending + OR_NULL
                elif value is None:  # a value that was left out is large, so it is not null
                    own[name] = mark or UNAVAILABLE
                else:
                    own[name], patches[name][at] = mark, value
            marks[at] = [each for each in own.items() if each[1]] or None
            lacking += version.last and any(each.startswith(UNAVAILABLE) for each in own.values())
        columns = {name: _patched(batch[name], patches[name]) for name in schema.names}
        columns[INEXACT.name] = pa.array(marks, INEXACT.type)
        for part in sliced(pa.table(list(columns.values()), schema)):
            writer.write(part.combine_chunks())
        start += len(batch)
    return lacking


def _patched(values: pa.Array, patches: dict[int, pa.Array]) -> pa.ChunkedArray:
    """Replace the values at ascending indexes, without copying any."""
    pieces, start = [], 0
    for at, value in patches.items():
        pieces += [values.slice(start, at - start), value] if at > start else [value]
        start = at + 1
    return pa.chunked_array([*pieces, values.slice(start)], values.type)
