"""Assign the rows of another system's log their positions in `EventLog`, with a distributed sort.

`EventLog` sorts rows by process, time and place in the files. Here tasks decode pieces of the
files, and sort ranges of that key. A log that `EventLog` would refuse raises UnsplittableError, so
that the audit in one piece reports the error.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import accumulate, pairwise
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from orderwire.audit.external.log import (
    IN_SEVERAL_FILES,
    NO_TIMES,
    SAME_TIME,
    SORTED_BY_TIME,
    EventLog,
    LogFormat,
    column_usage,
    meanings,
)
from orderwire.audit.external.reader import REQUIRED, EventFile, FilePart, read_piece
from orderwire.audit.external.times import time_readings
from orderwire.audit.kernels.columns import DELIVER, OTHER, group_starts
from orderwire.audit.split.tasks import (
    Parcel,
    Spread,
    Tables,
    UnsplittableError,
    parcels,
)
from orderwire.base.tabular.arrays import I64, integers, whole
from orderwire.trace.errors import TraceError

ROWS = "rows"
_SAMPLES_PER_TASK = 200
_BY_TIME = ("process", "time", "rank", "offset", "row")
_AS_WRITTEN = ("process", "rank", "offset", "row")
"""A unit is a file, or a partition of an ingested topic. `rank` orders units by earliest time."""
_Mark = dict[str, Any]
"""A row's `process`, `file` and `line`, and in `mark` how it relates to the previous row."""
_Marker = Callable[[pa.Table], list[_Mark]]


class FilePiece(NamedTuple):
    """The part of a file that one task decodes."""

    number: int
    """The index of the file."""
    file: EventFile
    span: tuple[int, int] | None


class LogOutline(EventLog):
    """A log's names and notes, without its rows."""

    def __init__(self, files: list[str], names: list[str]) -> None:
        self.files = files
        self.names = names
        self.notes = []
        self.unordered = ""
        self.ignored = 0


class Positioned(NamedTuple):
    """A log whose tables `ROWS` are consecutive ranges of `EventLog.rows`."""

    outline: LogOutline
    ranges: Spread
    starts: list[int]
    """The position of each range, and the number of all rows."""
    by_sender: bool
    """Message ids are unique only per sender."""
    duration: float
    """An upper bound of the column `clock`."""


@dataclass(frozen=True, slots=True)
class _Decoded:
    part: FilePart
    lines: int
    rows: int
    ignored: int
    words: list[str]
    names: list[str]
    senders: set[bool]
    """Whether deliveries name their sender."""
    spelling: object
    units: pa.Table
    """The `log`, first `time` and lowest and highest `offset` of each unit."""
    sample: pa.Table


def position_rows(
    numbered: Spread,
    pieces: Sequence[FilePiece],
    layout: LogFormat,
    rows_min: int,
    task_size: Callable[[int], int],
) -> Positioned:
    """Sort the rows into ranges of `task_size(rows)`. `numbered` has an empty task for each piece.

    Raises UnsplittableError, also for fewer than `rows_min` rows.
    """
    stride = max(1, task_size(rows_min) // _SAMPLES_PER_TASK)
    decoded, summaries = numbered.run(partial(_decode, pieces, layout, stride))
    count = sum(summary.rows for summary in summaries)
    if count < rows_min:
        raise UnsplittableError("")
    _require_consistent(summaries, layout)

    outline = _outline(pieces, summaries, layout)
    nonempty = [summary for summary in summaries if summary.rows]
    timed = nonempty[0].spelling is not None
    keys = _keys(outline, pieces, summaries)
    sample = pa.concat_tables(
        keys.add(number, summary.sample) for number, summary in enumerate(summaries) if summary.rows
    )
    tasks = -(-count // task_size(count))
    ranges, sizes, marks = _sort(decoded, keys, sample, _BY_TIME, tasks, _marks_by_time, None)

    def location(row: Mapping[str, Any]) -> str:
        return f"{outline.files[row['file']]}, line {row['line']}"

    unsorted = {row["process"] for row in marks if row["mark"] == "back"}
    if not timed:
        outline.notes.append(NO_TIMES)
        in_several_units = [row["process"] for row in marks if row["mark"] == "unit"]
        if in_several_units:
            outline.unordered = IN_SEVERAL_FILES.format(outline.names[in_several_units[0]])
    elif unsorted:
        # Sort one process as written, to find the first line at which its time decreases.
        _, _, back = _sort(decoded, keys, sample, _AS_WRITTEN, tasks, _marks_back, min(unsorted))
        outline.notes.append(SORTED_BY_TIME.format(location(back[0])))
        ties = [row for row in marks if row["mark"] == "tie" and row["process"] in unsorted]
        if ties:
            outline.unordered = SAME_TIME.format(location(ties[0]))

    latest = max(float(pc.max(summary.units["time_max"]).as_py()) for summary in nonempty)
    return Positioned(
        outline=outline,
        ranges=ranges,
        starts=list(accumulate(sizes, initial=0)),
        by_sender=any(True in summary.senders for summary in summaries),
        duration=latest - keys.earliest if timed else 1.0,
    )


def _require_consistent(summaries: Sequence[_Decoded], layout: LogFormat) -> None:
    """Raise UnsplittableError unless all events are known and all pieces have the same format."""
    words = {word for summary in summaries for word in summary.words}
    unknown_words = words - set(meanings(words, layout.events))
    has_sender = {named for summary in summaries for named in summary.senders}
    if unknown_words or len(has_sender) > 1:
        raise UnsplittableError("some rows have an unknown event or lack a sender")
    spellings = {summary.spelling for summary in summaries if summary.rows}
    if len(spellings) > 1:
        raise UnsplittableError("its times are spelled in several ways")


def _decode(
    pieces: Sequence[FilePiece], layout: LogFormat, stride: int, number: int, _: Tables
) -> tuple[Tables, _Decoded]:
    piece = pieces[number]
    try:
        part, lines = read_piece(piece.file, layout.columns, piece.span)
        events = pc.utf8_lower(whole(part.rows, "event")).dictionary_encode()
        words = events.dictionary.to_pylist()
        known = meanings(words, layout.events)
        kind_of_word = np.array([known.get(word, OTHER) for word in words], np.int8)
        kind = kind_of_word[events.indices]
        rows = part.rows.append_column("kind", pa.array(kind)).filter(kind != OTHER)
        spelling, times = _times(whole(rows, "time"), layout.time_format)
    except (TraceError, pa.ArrowException) as error:
        raise UnsplittableError(f"a piece of it cannot be read: {error}") from None
    if any(pc.any(pc.equal(rows[name], "")).as_py() for name in REQUIRED):
        raise UnsplittableError("some rows lack a process or a message")

    if "log" not in rows.column_names:
        rows = rows.append_column("log", pa.nulls(len(rows), pa.string()))
        rows = rows.append_column("offset", pa.array(np.zeros(len(rows), np.int64)))
    elif rows["log"].null_count or rows["offset"].null_count:
        raise UnsplittableError("some ingested rows lack a partition or an offset")
    rows = rows.drop_columns(["event", "time"]).append_column("time", times)
    rows = rows.append_column("row", pa.array(np.arange(len(rows))))

    senders = rows["sender"].filter(pc.equal(rows["kind"], DELIVER))
    has_sender = pc.unique(pc.not_equal(senders, ""))
    keys = rows.select(["process", "time", "log", "offset", "row", "line"])
    return {ROWS: rows}, _Decoded(
        part=FilePart(part.name, columns=part.columns, notes=part.notes),
        lines=lines,
        rows=len(rows),
        ignored=len(kind) - len(rows),
        words=words,
        names=pc.unique(rows["process"]).to_pylist(),
        senders=set(has_sender.to_pylist()),
        spelling=spelling,
        units=keys.group_by("log", use_threads=False).aggregate(
            [("time", "min"), ("time", "max"), ("offset", "min"), ("offset", "max")]
        ),
        sample=keys.take(np.arange(0, len(rows), stride)),
    )


def _times(texts: pa.Array, time_format: str | None) -> tuple[object, pa.Array]:
    """Return the time format, which all pieces must share, and integer or decimal times."""
    empty = np.asarray(pc.equal(texts, ""), np.bool_)
    if empty.all():
        return None, pa.array(np.zeros(len(texts), np.int64))
    spelling, readings = time_readings(texts, time_format)
    complete = [index for index, reading in enumerate(readings) if not reading.null_count]
    if empty.any() or len(complete) != 1:
        raise UnsplittableError("some of its times have no reading, or two")
    times = readings[complete[0]]
    if pa.types.is_timestamp(times.type):
        return (spelling, *complete, str(times.type)), times.cast(pa.int64())
    return (spelling, *complete), times


def _outline(
    pieces: Sequence[FilePiece], summaries: Sequence[_Decoded], layout: LogFormat
) -> LogOutline:
    parts: dict[int, FilePart] = {}
    for piece, summary in zip(pieces, summaries, strict=True):
        part = parts.setdefault(piece.number, replace(summary.part, columns={}))
        for name, use in summary.part.columns.items():
            part.columns[name] = use or part.columns.get(name, "")
    names = sorted({name for summary in summaries for name in summary.names})
    outline = LogOutline([part.name for part in parts.values()], names)
    outline.notes = [note for part in parts.values() for note in part.notes]
    outline.used_columns, outline.ignored_columns = column_usage([*parts.values()], layout)
    outline.ignored = sum(summary.ignored for summary in summaries)
    return outline


class _Span(NamedTuple):
    """The rows of one unit in one piece: their earliest time and range of offsets or numbers."""

    time_min: Any
    start: int
    stop: int


class _Unit(NamedTuple):
    rank: int
    first: int
    length: int
    """Its rows have `offset`s, or else numbers `row`, from `first` to before `first + length`."""


@dataclass(frozen=True, slots=True)
class _Keys:
    """Completes the sort keys of decoded rows."""

    names: pa.Array
    time_type: pa.DataType
    timed: bool
    earliest: float
    starts: list[tuple[int, int, int]]
    """The file, first line and first row of each piece."""
    units: dict[tuple[int, str], _Unit]
    """By (file, ""), or by (number of files, topic partition)."""
    files: int

    def add(self, number: int, rows: pa.Table) -> pa.Table:
        """Return rows of piece `number` with keys that are comparable across the whole log."""
        file, first_line, first_row = self.starts[number]
        partitions = whole(rows, "log").fill_null("").dictionary_encode()
        units = [self._unit(file, partition) for partition in partitions.dictionary.to_pylist()]
        rank, unit_first, unit_length = np.array(units, np.int64)[partitions.indices].T
        row_number = integers(rows, "row") + first_row
        times = whole(rows, "time").cast(self.time_type)

        # For planning only: the time since the first event, or the progress through the unit.
        if self.timed:
            clock = _floats(times) - self.earliest
        else:
            ingested = whole(rows, "log").is_valid()
            position = np.where(ingested, integers(rows, "offset"), row_number)
            clock = (position - unit_first) / unit_length

        columns = {
            "process": pc.index_in(rows["process"], self.names),
            "time": times,
            "line": integers(rows, "line") + first_line,
            "row": row_number,
            "file": np.full(len(rows), file, np.int32),
            "rank": rank.astype(np.int32),
            "clock": clock,
        }
        existing = {name: rows[name] for name in rows.column_names if name != "log"}
        return pa.table(existing | columns)

    def _unit(self, file: int, partition: str) -> _Unit:
        if partition:
            return self.units[self.files, partition]
        return self.units[file, ""]


def _floats(times: pa.Array) -> npt.NDArray[np.float64]:
    values: npt.NDArray[np.float64] = times.cast(pa.float64(), safe=False).to_numpy()
    return values


def _rank_units(spans: Mapping[tuple[int, str], list[_Span]]) -> dict[tuple[int, str], _Unit]:
    """Merge the spans of each unit, and rank the units by their earliest time."""
    earliest = {key: min(span.time_min for span in parts) for key, parts in spans.items()}
    ranked = sorted(spans, key=lambda key: (earliest[key], key))
    units = {}
    for rank, key in enumerate(ranked):
        start = min(span.start for span in spans[key])
        stop = max(span.stop for span in spans[key])
        units[key] = _Unit(rank, first=start, length=stop - start)
    return units


def _keys(outline: LogOutline, pieces: Sequence[FilePiece], summaries: Sequence[_Decoded]) -> _Keys:
    starts = []
    line = 0
    row = 0
    spans: dict[tuple[int, str], list[_Span]] = {}
    for piece, summary in zip(pieces, summaries, strict=True):
        starts_file = piece.span is None or piece.span[0] == 0
        if starts_file:
            line = 0
        starts.append((piece.number, line, row))
        for unit in summary.units.to_pylist():
            if unit["log"] is None:
                key = (piece.number, "")
                span = _Span(unit["time_min"], row, row + summary.rows)
            else:
                key = (len(outline.files), unit["log"])
                span = _Span(unit["time_min"], unit["offset_min"], unit["offset_max"] + 1)
            spans.setdefault(key, []).append(span)
        line += summary.lines
        row += summary.rows

    time_types = [summary.sample["time"].type for summary in summaries if summary.rows]
    earliest = min(span.time_min for parts in spans.values() for span in parts)
    return _Keys(
        names=pa.array(outline.names, pa.string()),
        time_type=max(time_types, key=lambda time_type: time_type.bit_width),
        timed=any(summary.spelling for summary in summaries),
        earliest=float(earliest),
        starts=starts,
        units=_rank_units(spans),
        files=len(outline.files),
    )


def _sort_key(rows: pa.Table, names: Sequence[str]) -> npt.NDArray[np.bytes_]:
    """Return byte strings that sort as these columns of integers or decimals do."""
    fields = []
    for name in names:
        values = whole(rows, name)
        width = values.type.byte_width
        data = np.frombuffer(values.buffers()[1] or b"", np.uint8)
        start = values.offset * width
        stop = start + len(values) * width
        little_endian = data[start:stop].reshape(-1, width)
        big_endian = little_endian[:, ::-1].copy()
        big_endian[:, 0] ^= 0x80  # Flip the sign bit, so that negative values sort first.
        fields.append(big_endian)
    joined = np.concatenate(fields, axis=1)
    return joined.view(f"S{joined.shape[1]}").ravel()


class _SortedRange(NamedTuple):
    """A task's summary of the rows that it sorted."""

    size: int
    ends: pa.Table
    """The first and the last row."""
    marks: list[_Mark]


def _sort(
    decoded: Spread,
    keys: _Keys,
    sample: pa.Table,
    by: Sequence[str],
    tasks: int,
    mark: _Marker,
    process: int | None,
) -> tuple[Spread, list[int], list[_Mark]]:
    """Sort all rows, or those of one process.

    Returns the ranges, their sizes, and in order the rows that `mark` finds among neighbours.
    """
    if process is not None:
        process_sample = sample.filter(pc.field("process") == process)
        tasks = 1 + tasks * len(process_sample) // len(sample)
        sample = process_sample
    sample_keys = np.sort(_sort_key(sample, by))
    quantile_rows = np.arange(1, tasks) * len(sample_keys) // tasks
    edges = sample_keys[quantile_rows]
    routed = decoded.exchange(partial(_route, keys, by, edges, process), tasks)
    ranges, summaries = routed.run(partial(_sort_range, by, mark))

    nonempty = [summary for summary in summaries if summary is not None and summary.size]
    marks = list(nonempty[0].marks)
    for before, after in pairwise(nonempty):
        # No task has both rows at the boundary between two ranges.
        boundary = pa.concat_tables([before.ends[1:], after.ends[:1]])
        marks += mark(boundary)
        marks += after.marks
    sizes = [0 if summary is None else summary.size for summary in summaries]
    return ranges, sizes, marks


def _route(
    keys: _Keys, by: Sequence[str], edges: Any, process: int | None, number: int, tables: Tables
) -> Iterator[Parcel]:
    if len(tables[ROWS]):
        rows = keys.add(number, tables[ROWS])
        if process is not None:
            rows = rows.filter(pc.field("process") == process)
        task = np.searchsorted(edges, _sort_key(rows, by), side="right")
        yield from parcels(ROWS, rows, task)


def _sort_range(
    by: Sequence[str], mark: _Marker, _: int, tables: Tables
) -> tuple[Tables, _SortedRange | None]:
    if ROWS not in tables:
        return {}, None
    rows = tables[ROWS]
    rows = rows.take(np.argsort(_sort_key(rows, by), kind="stable"))
    summary = _SortedRange(size=len(rows), ends=rows.take([0, len(rows) - 1]), marks=mark(rows))
    return {ROWS: rows.drop_columns(["time", "rank", "offset", "row"])}, summary


def _marked(rows: pa.Table, name: str, condition: npt.NDArray[np.bool_]) -> list[_Mark]:
    """Mark each process's first row that meets a condition; entry i compares rows i and i + 1."""
    process = integers(rows, "process")
    same_process = process[1:] == process[:-1]
    matching: I64 = np.flatnonzero(same_process & condition) + 1
    first_per_process = matching[group_starts(process[matching])]
    locations = rows.select(["process", "file", "line"]).take(first_per_process)
    return [{**row, "mark": name} for row in locations.to_pylist()]


def _marks_by_time(rows: pa.Table) -> list[_Mark]:
    """In rows sorted by time, mark reversals of the written order, ties, and changes of unit."""
    written = _sort_key(rows, _AS_WRITTEN)
    time = _sort_key(rows, ["time"])
    return [
        *_marked(rows, "back", written[1:] < written[:-1]),
        *_marked(rows, "tie", time[1:] == time[:-1]),
        *_marked(rows, "unit", np.diff(integers(rows, "rank")) != 0),
    ]


def _marks_back(rows: pa.Table) -> list[_Mark]:
    """In rows sorted as written, mark where the time decreases."""
    time = _sort_key(rows, ["time"])
    return _marked(rows, "back", time[1:] < time[:-1])
