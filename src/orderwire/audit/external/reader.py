"""Reading CSV, JSON and Parquet logs into text columns with line numbers."""

import csv
import io
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import lru_cache, partial
from itertools import islice, pairwise
from operator import itemgetter
from typing import Any, NamedTuple

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.csv as pcsv
import pyarrow.parquet as pq

from orderwire.base.parsing import UNREADABLE
from orderwire.base.tabular.locations import Location, open_input
from orderwire.base.text import csv_rows, decode_text, is_utf8
from orderwire.trace.errors import TraceError

FIELDS = {
    "process": ("process", "processid", "node"),
    "event": ("event", "kind", "action", "type"),
    "message": ("messageid", "msgid", "message", "msg", "id"),
    "time": ("time", "timestamp", "ts", "timens", "timeus", "timems"),
    "destinations": ("destinations", "destination"),
    "sender": ("sender",),
}
"""The fields of a log, and the column names that need no mapping, in order of preference."""
REQUIRED = ("process", "event", "message")
TEXT_SUFFIXES = (".csv", ".tsv", ".jsonl", ".ndjson")
LIST_SEPARATOR = "\x1e"
"""Joins the items of a JSON or Parquet list."""
TITLE_LINES_MAX = 20
_HEADER_CHARACTERS_MAX = 128 << 10
_CHUNK_ROWS = 2_048
_SCHEMA = pa.schema([*((name, pa.string()) for name in FIELDS), ("line", pa.int64())])
_CODECS = {b"\x1f\x8b": "gzip", b"BZh": "bz2", b"\x28\xb5\x2f\xfd": "zstd"}
_COMMENT = ("#", "//")
_JSON_START = re.compile(rb"(?:\s|\xef\xbb\xbf|(?:#|//)[^\r\n]*+)*+(?:\{|(\[)\s*+[]{#/])")
"""Comment lines, then an object or (group 1) an array."""
_INGESTED = ("_topic", "_partition", "_offset")


class EventFile(NamedTuple):
    """A file of a log."""

    location: Location
    name: str
    """How the report refers to it."""
    partition: Mapping[str, str] = {}
    """Columns that have one value in the whole file, and that it need not store."""


@dataclass
class FilePart:
    """The content of one file."""

    name: str
    rows: pa.Table = field(default_factory=_SCHEMA.empty_table)
    """`FIELDS` as trimmed text, empty where absent, and `line`. Ingested rows also have `log`
    (topic and partition) and `offset`."""
    columns: dict[str, str] = field(default_factory=dict)
    """The field that each of the file's columns was used for; empty if it was ignored."""
    notes: list[str] = field(default_factory=list)


def read_part(file: EventFile, columns: Mapping[str, str]) -> FilePart:
    """Read a file. `columns` maps fields to its column names. Raises TraceError and OSError."""
    return _Reader(file, columns).read()


def pieces_of(file: EventFile, rows: int, text_bytes: int) -> list[tuple[int, int] | None]:
    """Divide a file into ranges of Parquet row groups or of bytes; None means the whole file.

    Compressed text, UTF-16 and a JSON array cannot be divided. Raises OSError.
    """
    with open_input(file.location) as opened:
        size, magic = opened.size(), opened.read(4)
        bounds = [0]
        if magic == b"PAR1":
            with suppress(pa.ArrowException):
                footer, held = pq.read_metadata(opened), 0
                for group in range(footer.num_row_groups):
                    held += footer.row_group(group).num_rows
                    if held >= rows or group == footer.num_row_groups - 1:
                        bounds.append(group + 1)
                        held = 0
        elif is_utf8(magic) and not magic.startswith(tuple(_CODECS)) and size > text_bytes:
            head = _head(opened)
            if not ((start := _JSON_START.match(head)) and start[1]):
                bounds += [*range(len(head) + text_bytes, size, text_bytes), size]
    return [*pairwise(bounds)] if len(bounds) > 2 else [None]


def read_piece(
    file: EventFile, columns: Mapping[str, str], piece: tuple[int, int] | None
) -> tuple[FilePart, int]:
    """Read one of `pieces_of`, with lines counted from its start; also return their number.

    Raises TraceError if the piece is not readable by itself, as when it ends within quotes.
    """
    reader = _Reader(file, columns)
    return (reader.read(), 0) if piece is None else reader.read_piece(*piece)


def _head(opened: pa.NativeFile) -> bytes:
    """Return the lines among which the header is sought."""
    head = b""
    for _ in range(TITLE_LINES_MAX + 1):
        head += _rest_of_line(opened, len(head))
    return head


def _rest_of_line(opened: pa.NativeFile, start: int) -> bytes:
    rest = bytearray()
    while start + len(rest) < opened.size():
        line, end, _ = opened.read_at(io.DEFAULT_BUFFER_SIZE, start + len(rest)).partition(b"\n")
        rest += line + end
        if end:
            break
    return bytes(rest)


def _count_lines(data: bytes) -> int:
    return data.count(b"\n") + data.count(b"\r") - data.count(b"\r\n")


class _Reader:
    def __init__(self, file: EventFile, columns: Mapping[str, str]) -> None:
        self._file, self._origin, self._columns = file, file.name, columns
        self._part = FilePart(file.name)

    def read(self) -> FilePart:
        with open_input(self._file.location) as opened:
            magic = opened.read(4)
            codec = next((name for start, name in _CODECS.items() if magic.startswith(start)), None)
            opened.seek(0)
            try:
                if magic == b"PAR1":
                    self._part.rows = self._parquet(file := pq.ParquetFile(opened), file.read)
                    return self._part
                data = (pa.CompressedInputStream(opened, codec) if codec else opened).read()
            except (pa.ArrowException, OSError) as error:
                raise TraceError(f"cannot read {self._origin} as a log: {error}") from None
        return self._decode(data)

    def read_piece(self, start: int, stop: int) -> tuple[FilePart, int]:
        with open_input(self._file.location) as opened:
            if opened.read(4) == b"PAR1":
                file, groups = pq.ParquetFile(opened), range(start, stop)
                self._part.rows = self._parquet(file, partial(file.read_row_groups, groups))
                return self._part, sum(file.metadata.row_group(at).num_rows for at in groups)
            head = _head(opened) if start else b""
            if start:
                start += len(_rest_of_line(opened, start - 1)) - 1
            stop += len(_rest_of_line(opened, stop - 1)) - 1
            data = opened.read_at(stop - start, start) if stop > start else b""
        if head.count(b'"') % 2:
            raise TraceError(f"{self._origin}: a quoted value spans the end of its first lines")
        rows, skipped = self._decode(head + data).rows, _count_lines(head)
        line = pc.subtract(rows["line"], skipped)
        rows = rows.drop_columns("line").append_column("line", line)
        self._part.rows = rows.filter(pc.greater(line, 0))
        return self._part, _count_lines(data)

    def _decode(self, data: bytes) -> FilePart:
        data = decode_text(data, self._origin, TraceError).encode()
        if not data or data.isspace():
            self._part.notes.append(f"{self._origin} is empty")
        else:
            start = _JSON_START.match(data)
            with io.TextIOWrapper(io.BytesIO(data), encoding="utf-8") as lines:
                if start and start[1]:
                    self._part.rows = _collect(self._json_rows(self._items(lines), "a JSON object"))
                elif start or self._file.location.suffix in (".jsonl", ".ndjson"):
                    rows = self._json_rows(enumerate(lines, 1), "one JSON object per line")
                    self._part.rows = _collect(rows)
                else:
                    self._part.rows = self._csv(lines, data)
        return self._part

    def _use(
        self, header: Sequence[str], *, complete: bool = True
    ) -> tuple[list[str], dict[str, int]]:
        """Return the header with the partition columns, and the index of each field in it."""
        header = [*header, *(name for name in self._file.partition if name not in header)]
        found = _find_columns(header, self._origin, self._columns)
        for name in header:
            self._part.columns.setdefault(name, "")
        self._part.columns |= {header[at]: name for name, at in found.items()}
        for name in REQUIRED if complete else ():
            if name not in found:
                raise missing_column(self._origin, name, self._columns, header)
        return header, found

    def _columnar(
        self, table: pa.Table, header: Sequence[str], found: Mapping[str, int], line: int
    ) -> pa.Table:
        """Convert a table whose columns are named by their index in the header."""
        cells = []
        for name in FIELDS:
            if str(at := found.get(name)) not in table.column_names:
                value = "" if at is None else self._file.partition[header[at]]
                cells.append(pa.repeat(value, len(table)))
                continue
            try:
                cells.append(table[str(at)].cast(pa.string()).fill_null(""))
            except (pa.ArrowInvalid, pa.ArrowNotImplementedError):  # lists, structs, binary ids
                cells.append(pa.array(map(_text, table[str(at)].to_pylist()), pa.string()))
        return _table(cells, np.arange(line, line + len(table)))

    def _parquet(self, file: pq.ParquetFile, read: Callable[[list[str]], pa.Table]) -> pa.Table:
        stored = file.schema_arrow.names
        header, found = self._use(stored, complete=file.metadata.num_rows > 0)
        wanted = sorted({at for at in found.values() if at < len(stored)})
        table = read([stored[at] for at in wanted]).rename_columns([*map(str, wanted)])
        rows = self._columnar(table, header, found, 1)
        if {*_INGESTED} <= {*stored}:
            self._part.columns |= {
                name: self._part.columns[name] or "position" for name in _INGESTED
            }
            more = read([*_INGESTED, "_tombstone"])
            log = pc.binary_join_element_wise(
                *(more[n].cast(pa.string()) for n in _INGESTED[:2]), "/"
            )
            rows = rows.append_column("log", log).append_column(
                "offset", more["_offset"].cast(pa.int64())
            )
            if "_tombstone" in stored:
                rows = rows.filter(pc.invert(more["_tombstone"].fill_null(False)))
        return rows

    def _csv(self, lines: io.TextIOBase, data: bytes) -> pa.Table:
        skipped, separator, own = _csv_header(lines, self._part, self._columns)
        header, found = self._use(own)
        if b'"' not in data:  # each line is a row; Arrow reads those ten times as fast
            names = [*map(str, range(len(own)))]
            wanted = sorted({str(at) for at in found.values() if at < len(own)})
            with suppress(pa.ArrowException, KeyError):
                table = pcsv.read_csv(
                    pa.BufferReader(data),
                    read_options=pcsv.ReadOptions(column_names=names, skip_rows=skipped + 1),
                    parse_options=pcsv.ParseOptions(delimiter=separator, ignore_empty_lines=False),
                    convert_options=pcsv.ConvertOptions(
                        include_columns=wanted, column_types=dict.fromkeys(names, pa.string())
                    ),
                )
                at = next((found[name] for name in REQUIRED if found[name] < len(own)), 0)
                first = pc.utf8_trim_whitespace(table[str(at)])
                blank_or_header = pa.array(["", own[at].strip()])
                if not pc.any(pc.is_in(first, blank_or_header)).as_py():
                    return self._columnar(table, header, found, skipped + 2)
        constants = [self._file.partition[name] for name in header[len(own) :]]
        pick = itemgetter(*(found.get(name, -2) for name in FIELDS), -1)
        lines.seek(0)
        rows = _csv_rows(
            islice(lines, skipped + 1, None), self._origin, separator, own, skipped + 2
        )
        return _collect(pick([*row, *constants, "", line]) for row, line in rows)

    def _items(self, lines: Iterable[str]) -> Iterable[tuple[int, str]]:
        """Return the items of a JSON array, each with the line on which it starts."""
        text = "".join("\n" if _is_blank(line) else line for line in lines)
        try:
            items = [bytes(it).decode() for it in msgspec.json.decode(text, type=list[msgspec.Raw])]
        except UNREADABLE as error:
            why = _json_fault(text, error)
            raise TraceError(f"{self._origin} is not one complete JSON array: {why}") from None
        numbers, start, end, line = [], 0, text.index("[") + 1, 1
        for item in items:
            found = text.index(item, end)
            numbers.append(line := line + text.count("\n", start, found))
            start, end = found, found + len(item)
        if len({*numbers}) < len(items):
            note = f"{self._origin} has several objects on a line; line N means its Nth object"
            self._part.notes.append(note)
            return enumerate(items, 1)
        return zip(numbers, items, strict=True)

    def _json_rows(self, texts: Iterable[tuple[int, str]], form: str) -> Iterator[Sequence[Any]]:
        decode = msgspec.json.Decoder(dict[str, Any], float_hook=str).decode

        @lru_cache(maxsize=1024)
        def keys_of(keys: tuple[str, ...]) -> list[tuple[str, str]]:
            header, found = self._use(keys, complete=False)
            names = (header[found[name]] if name in found else "\0" for name in FIELDS)
            return [(name, self._file.partition.get(name, "")) for name in names]

        for number, line in texts:
            if not _is_blank(line):
                try:
                    record = decode(line := line.removeprefix("\ufeff"))
                except UNREADABLE as error:
                    raise TraceError(
                        f"{self._origin}, line {number}: expected {form}: "
                        + _json_fault(line, error)
                    ) from None
                yield [*[_text(record.get(*key)) for key in keys_of(tuple(record))], number]
        for name in REQUIRED:
            if name not in self._part.columns.values():
                raise missing_column(self._origin, name, self._columns, self._part.columns)


def _json_fault(text: str, error: Exception) -> str:
    """Return a decoder's error with the text at fault, such as NaN, in place of its byte offset."""
    reason, _, offset = str(error).removesuffix(")").rpartition(" (byte ")
    if not (reason and offset.isdecimal()):
        return str(error)
    data, at = text.encode(), int(offset)
    found = data[at : at + 20].decode(errors="ignore").partition("\n")[0]
    return f"{reason} at {found!r}"


def _is_blank(line: str) -> bool:
    """Whether a line of JSON is empty or a comment. A JSON string cannot span lines."""
    return line.isspace() or line.lstrip("\ufeff \t").startswith(_COMMENT)


def _collect(rows: Iterator[Sequence[Any]]) -> pa.Table:
    tables = [_SCHEMA.empty_table()]
    while chunk := list(islice(rows, _CHUNK_ROWS)):
        *cells, numbers = zip(*chunk, strict=True)
        tables.append(_table([pa.array(each, pa.string()) for each in cells], numbers))
    return pa.concat_tables(tables)


def _table(cells: Sequence[pa.Array], lines: Any) -> pa.Table:
    trimmed = [pc.utf8_trim(each, " \t\r\n\xa0\ufeff") for each in cells]
    return pa.table([*trimmed, pa.array(lines, pa.int64())], schema=_SCHEMA)


def _plain(name: str) -> str:
    return re.sub(r"[\s_\ufeff-]", "", name).casefold()


def _find_columns(header: Sequence[str], origin: str, columns: Mapping[str, str]) -> dict[str, int]:
    """Return the index of each field that the header has."""
    names = [_plain(name) for name in header]
    mapped = {_plain(name) for name in columns.values()}
    found = {}
    for name, usual in FIELDS.items():
        wanted = [each for each in usual if each not in mapped]
        for column in [_plain(columns[name])] if name in columns else wanted:
            matches = [at for at, each in enumerate(names) if column and each == column]
            if len(matches) > 1:  # such as `source` and an ingested table's `_source`
                hidden = columns.get(name, "").startswith("_")
                matches = [at for at in matches if header[at].startswith("_") == hidden] or matches
            if len(matches) > 1:
                raise TraceError(f"{origin} has several columns named {column!r}; rename one")
            if matches:
                found[name] = matches[0]
                break
    return found


def missing_column(
    origin: str, name: str, columns: Mapping[str, str], header: Iterable[str]
) -> TraceError:
    """Return the error for a field that has no column."""
    return TraceError(
        f"{origin} has no column {columns.get(name) or name!r} (found: "
        f"{', '.join(map(repr, header))[:300]}); select one with --column {name}=NAME"
    )


def _csv_header(
    lines: io.TextIOBase, part: FilePart, columns: Mapping[str, str]
) -> tuple[int, str, list[str]]:
    """Return the number of title lines, the separator and the column names."""
    top = [line[:_HEADER_CHARACTERS_MAX] for line in islice(lines, TITLE_LINES_MAX + 1)]
    candidates = [
        (at, separator, next(csv.reader([line], delimiter=separator, skipinitialspace=True), []))
        for at, line in enumerate(top)
        for separator in ",;\t|"
    ]

    def score(candidate: tuple[int, str, list[str]]) -> tuple[int, int]:
        known = sum(_find_columns([cell], part.name, columns) != {} for cell in set(candidate[2]))
        return known, 0 if known else len(candidate[2])

    skipped, separator, header = max(candidates, key=score)
    if titles := sum(bool(line.strip(f"{separator} \n")) for line in top[:skipped]):
        part.notes.append(f"{part.name}: skipped {titles} line(s) above the header")
    return skipped, separator, header


def _csv_rows(
    body: Iterable[str], origin: str, separator: str, header: list[str], first: int
) -> Iterator[tuple[list[str], int]]:
    reader = csv_rows(body, separator)
    width, line = len(header), first
    try:
        for row in reader:
            if len(row) != width:
                if "".join(row[width:]).strip():
                    raise TraceError(
                        f"{origin}, line {line}: {len(row)} values for {width} columns; "
                        f"quote values that contain {separator!r}"
                    )
                row[:] = (row + [""] * width)[:width]
            if row != header and "".join(row).strip():
                yield row, line
            line = first + reader.line_num
    except csv.Error as error:
        raise TraceError(f"{origin}, line {line}: {error}; check its quotes") from None


def _text(value: object) -> str:
    if isinstance(value, str):
        return value
    if isinstance(value, list):
        return LIST_SEPARATOR.join(map(str, value))
    if isinstance(value, bytes):
        return value.decode(errors="backslashreplace")
    return "" if value is None else str(value)
