"""Reads replication events from Arrow rows, and reads and writes the files of histories."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from typing import Any, Protocol

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from orderwire.audit.replicated.merge import Noted, merged
from orderwire.base.tabular.locations import (
    Location,
    files_under,
    locate,
    open_input,
)
from orderwire.trace.errors import TraceError
from orderwire.trace.reader import TRACE_SUFFIXES, read_ipc
from orderwire.trace.replication_events import (
    Batch,
    CommitEvent,
    DeliveryEvent,
    Event,
    Held,
    Missing,
    OnDisk,
    Read,
    StoredEvent,
)
from orderwire.trace.replication_rows import EVENT_COLUMNS, noted_batches
from orderwire.trace.replication_schema import (
    LISTS,
    PARTITION_COLUMNS,
    as_current,
    check_history,
    history_schema,
    is_history,
)

_IPC_MAGIC = b"ARROW1"

_KINDS: Mapping[str, type] = {kind.__struct_config__.tag: kind for kind in EVENT_COLUMNS}
_BATCH_COLUMNS = ("firsts", "lasts", "epochs", "digests", "seals", "counts")
Key = tuple[str, str, int]
"""Run, topic and partition."""


def batches_from(
    run_id: str, topic: str, partition: int, events: Iterable[Event]
) -> Iterator[pa.RecordBatch]:
    """A partition's history as Arrow batches."""
    noted = ((position, None, event) for position, event in enumerate(events))
    return noted_batches(run_id, topic, partition, None, noted)


def table_of(histories: Mapping[Key, Iterable[Event]]) -> pa.Table:
    """Several histories as one table."""
    batches = [batch for key, events in histories.items() for batch in batches_from(*key, events)]
    return pa.Table.from_batches(batches, history_schema())


class PartitionEvents(msgspec.Struct, frozen=True):
    """One partition's events, before they are merged into one history."""

    own: list[Event]
    """The events without a writer name, which are already in order."""
    written: dict[str, list[Noted]]
    """The other events, by writer."""
    holes: list[Missing]
    """The gaps in the writers' rows."""


def events_from(table: pa.Table) -> Iterable[Event]:
    """Return the events of one partition's rows, which need not be sorted.

    The events of several writers are merged into one sequence. Raises TraceError.
    """
    if table.column("writer").null_count == table.num_rows:
        return (event for _, _, event in _writer_events(table, whole=True))
    parts = parts_from(table)
    return merged(parts.own, parts.written, parts.holes)


def parts_from(table: pa.Table) -> PartitionEvents:
    """Group one partition's events by writer. Raises TraceError."""
    column = table.column("writer")
    own = [event for _, _, event in _writer_events(table.filter(pc.is_null(column)), whole=True)]
    written: dict[str, list[Noted]] = {}
    holes: list[Missing] = []
    for writer in sorted(pc.unique(column.drop_null()).to_pylist()):
        noted = list(_writer_events(table.filter(pc.equal(column, writer)), whole=False))
        written[writer] = [Noted(time_ns, event) for _, time_ns, event in noted]
        lacking = sum(
            position - before - 1
            for before, position in pairwise([-1, *(position for position, _, _ in noted)])
        )
        if lacking:
            holes.append(Missing(f"rows of {writer}", lacking))
    return PartitionEvents(own, written, holes)


def _writer_events(table: pa.Table, *, whole: bool) -> Iterator[tuple[int, int, Event]]:
    """Yield the position, time and event of one writer's rows, sorted by position.

    Duplicate rows and missing positions are allowed unless `whole` is set. Raises TraceError.
    """
    table = table.sort_by([("position", "ascending"), ("part", "ascending")])
    columns = _columns(table)
    total = table.num_rows
    positions, parts, times = columns["position"], columns["part"], columns["time_ns"]
    at = 0
    expected = 0
    while at < total:
        position = positions[at]
        if parts[at] != 0 or (whole and position != expected):
            raise TraceError(
                f"the history of {columns['topic'][at]}-{columns['partition'][at]} has position"
                f" {position}, part {parts[at]}; expected {expected}, 0: the history is incomplete"
            )
        rows = [at]
        at += 1
        while at < total and positions[at] == position:
            if parts[at] == len(rows):
                rows.append(at)
            elif whole or parts[at] != len(rows) - 1:
                raise TraceError(f"position {position} lacks its part {len(rows)}")
            at += 1
        yield position, times[rows[0]], _event(columns, rows)
        expected = position + 1


class _Lists:
    """A list column whose values are converted to Python once, and sliced on access."""

    def __init__(self, column: pa.ChunkedArray) -> None:
        array = column.combine_chunks()
        self._offsets = array.offsets.to_pylist()
        self._begin = self._offsets[0]
        end = self._offsets[-1]
        self._values: list[Any] = array.values.slice(self._begin, end - self._begin).to_pylist()

    def __getitem__(self, row: int) -> list[Any]:
        """The list in this row; empty when there is none."""
        begin = self._begin
        return self._values[self._offsets[row] - begin : self._offsets[row + 1] - begin]


class _Column(Protocol):
    def __getitem__(self, row: int) -> Any: ...


def _columns(table: pa.Table) -> dict[str, _Column]:
    """Convert the columns to Python values, with a fast path for all-null columns."""
    total = table.num_rows
    found: dict[str, _Column] = {}
    for name in history_schema().names:
        column = table.column(name)
        if total and column.null_count == total:
            found[name] = ((),) * total if name in LISTS else (None,) * total
        elif name in LISTS:
            found[name] = _Lists(column) if total else ()
        else:
            found[name] = column.to_pylist()
    return found


_PLAIN: Mapping[type, Sequence[tuple[str, str]]] = {
    kind: [each for each in columns.items() if each[1] not in LISTS]
    for kind, columns in EVENT_COLUMNS.items()
}
_LISTED: Mapping[type, Sequence[tuple[str, str]]] = {
    kind: [each for each in columns.items() if each[1] in LISTS]
    for kind, columns in EVENT_COLUMNS.items()
}


def _event(columns: Mapping[str, _Column], rows: Sequence[int]) -> Event:
    at = rows[0]
    kind = _KINDS.get(columns["kind"][at])
    if kind is None:
        raise TraceError(
            f"unknown kind {columns['kind'][at]!r}; expected one of {', '.join(_KINDS)}"
        )
    fields: dict[str, Any] = {field: columns[column][at] for field, column in _PLAIN[kind]}
    for field, column in _LISTED[kind]:
        fields[field] = tuple(columns[column][at])
    if kind in (DeliveryEvent, Read, StoredEvent):
        offsets, messages = columns["offsets"][at], columns["messages"][at]
        fields["records"] = tuple(zip(offsets, messages, strict=True))
    elif kind is OnDisk:
        fields["messages"] = frozenset(
            message for row in rows for message in columns["messages"][row]
        )
    elif kind is CommitEvent or kind is Held:
        batches: list[Batch] = []
        for row in rows:
            batches += _batches(columns, row)
        fields["batches"] = tuple(batches)
    event: Event = kind(**fields)
    return event


def _batches(columns: Mapping[str, _Column], row: int) -> list[Batch]:
    found: list[Batch] = []
    messages = columns["messages"][row]
    at = 0
    for first, last, epoch, digest, seal, count in zip(
        *(columns[name][row] for name in _BATCH_COLUMNS), strict=True
    ):
        found.append(Batch(first, last, epoch, digest, tuple(messages[at : at + count]), seal))
        at += count
    return found


def histories_from(table: pa.Table) -> dict[Key, list[Event]]:
    """The events of each partition.  Raises TraceError."""
    return {key: list(events_from(rows)) for key, rows in by_partition(table)}


def by_partition(table: pa.Table) -> Iterator[tuple[Key, pa.Table]]:
    """Each partition's rows."""
    if table.num_rows == 0:
        return
    table = table.sort_by([(name, "ascending") for name in PARTITION_COLUMNS]).combine_chunks()
    changes = np.zeros(table.num_rows, np.bool_)
    changes[0] = True
    for name in PARTITION_COLUMNS:
        column = table.column(name).combine_chunks()
        changes[1:] |= pc.not_equal(column[1:], column[:-1]).to_numpy(zero_copy_only=False)
    begins = np.flatnonzero(changes).tolist()
    for at, end in zip(begins, [*begins[1:], table.num_rows], strict=True):
        run_id, topic, partition = (table.column(name)[at].as_py() for name in PARTITION_COLUMNS)
        yield (run_id, topic, partition), table.slice(at, end - at)


def write_history(path: Path | str, histories: Mapping[Key, Iterable[Event]]) -> int:
    """Write histories to an `.arrow` or `.parquet` file; returns its rows.  Raises TraceError."""
    path = Path(path)
    rows = 0
    batches = (batch for key, events in histories.items() for batch in batches_from(*key, events))
    if path.suffix == ".arrow":
        options = pa.ipc.IpcWriteOptions(compression="lz4")
        with (
            pa.OSFile(str(path), "wb") as file,
            pa.ipc.new_file(file, history_schema(), options=options) as writer,
        ):
            for batch in batches:
                rows += batch.num_rows
                writer.write_batch(batch)
    elif path.suffix == ".parquet":
        import pyarrow.parquet as pq  # Imported lazily, because it loads slowly.

        with pq.ParquetWriter(
            path, history_schema(), compression="zstd", store_schema=True
        ) as parquet:
            for batch in batches:
                rows += batch.num_rows
                parquet.write_batch(batch)
    else:
        raise TraceError(f"cannot infer the format of {str(path)!r}: use .arrow or .parquet")
    return rows


def history_files(path: Location | str) -> list[Location]:
    """Return the replication history files at this path; none if it holds other data.

    Raises TraceError if a folder holds both histories and traces.
    """
    path = locate(path)
    files = [path]
    if path.is_dir():
        files = [file for file in files_under(path) if file.suffix in TRACE_SUFFIXES]
    found = [file for file in files if is_history(_schema_of(file))]
    if found and len(found) != len(files):
        other = next(file for file in files if file not in found)
        raise TraceError(
            f"{path} mixes replication histories with other files, such as {other.name}"
        )
    return found


def read_history_file(path: Location) -> pa.Table:
    """Return a file's rows. If its writer was killed, return those of the complete batches.

    Raises TraceError.
    """
    if _is_ipc(path):
        return as_current(read_ipc(path, check_history))
    import pyarrow.parquet as pq

    table = pq.read_table(open_input(path), partitioning=None)
    check_history(table.schema, str(path))
    return as_current(table)


def _is_ipc(path: Location) -> bool:
    with open_input(path) as file:
        return bytes(file.read(len(_IPC_MAGIC))) == _IPC_MAGIC


def _schema_of(path: Location) -> pa.Schema:
    if _is_ipc(path):
        with suppress(pa.ArrowInvalid):
            return pa.ipc.open_file(open_input(path)).schema
        try:
            return pa.ipc.open_stream(pa.py_buffer(path.read_bytes()).slice(8)).schema
        except (pa.ArrowInvalid, OSError, IndexError) as error:
            raise TraceError(f"{path} is a corrupt Arrow file: {error}") from None
    import pyarrow.parquet as pq

    try:
        return pq.read_schema(open_input(path))
    except pa.ArrowInvalid as error:
        raise TraceError(f"{path} is not an Arrow or Parquet file: {error}") from None
