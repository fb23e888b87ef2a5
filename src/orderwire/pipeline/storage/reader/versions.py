"""One version of a table: the files that a scan needs, and the SQL that reads them."""

import json
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from functools import cached_property
from typing import Any, NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from orderwire.pipeline.storage import features
from orderwire.pipeline.storage.delta_log import data_file, logged_field
from orderwire.pipeline.storage.reader.scans import PLACE, Scan, key_name
from orderwire.pipeline.storage.reader.spelling import (
    as_pattern,
    is_instant,
    literal,
    quoted,
    type_name,
)
from orderwire.pipeline.storage.snapshot import DELETED, Snapshot
from orderwire.pipeline.storage.statistics import TRUNCATED_TIME, is_within

TIME = "_time"
_PHYSICAL_NAME = b"delta.columnMapping.physicalName"


class TableFile(NamedTuple):
    """A data file. Equal ones have the same rows."""

    path: str
    size: int
    written_ms: int
    rows: int
    """Zero if the log lacks the number."""
    vector: str | None
    """Identifies its deletion vector."""


class FileComparison(NamedTuple):
    """A `ScanCondition` whose values are known and not null. Instants have no time zone."""

    column: str
    operator: str
    values: Sequence[Any]


class LakeVersion:
    """An immutable version. `snapshot` is None for a built-in table that does not exist yet."""

    def __init__(
        self, snapshot: Snapshot | None, schema: pa.Schema, before: "LakeVersion | None"
    ) -> None:
        self.snapshot = snapshot
        self.schema = schema
        self._partitioned_by = snapshot.metadata().partition_columns if snapshot else []
        self._is_mapped = snapshot is not None and features.maps_columns(snapshot)
        self._is_nested = any(map(pa.types.is_nested, schema.types))
        self._parsed: dict[str, dict[str, dict[str, Any]]] = {}
        """Column → path → statistic, where deltalake omits it. Later versions reuse these."""
        self.identity = snapshot.metadata().id if snapshot else None
        """The table's id, which changes if the table is created again."""
        if before and before.identity == self.identity and before.schema.equals(schema, True):
            self._parsed.update(before._parsed)
        self._bounds: dict[str, dict[str, tuple[Any, Any]]] = {}
        """The results of `bounds`, by column."""

    def _logged(self, key: str) -> dict[str, Any]:
        return self.snapshot.files.column(key) if self.snapshot else {}

    def statistic(self, kind: str, column: str) -> dict[str, Any]:
        """Return `min`, `max` or `null_count` by path, or None where the log lacks it."""
        field = self.stored_field(self.schema.field(column))
        logged = self._logged(f"{kind}.{field.name}")
        if self.snapshot is None or not self._is_nested or set(logged.values()) != {None}:
            return logged
        # deltalake omits the statistics of every column that follows a struct.
        spelled = self._logged("path")
        known = self._parsed.get(column, {})
        new = [spelled[path] for path in logged if path not in known]
        found = logged_field(self.snapshot.root, self.snapshot.version(), new, "stats")
        parsed = self._parsed[column] = {
            path: known.get(path) or _parsed(found[spelled[path]], field) for path in logged
        }
        return {path: values[kind] for path, values in parsed.items()}

    @cached_property
    def files(self) -> list[TableFile]:
        """The data files, starting with those whose times are unknown or the latest."""
        if self.snapshot is None:
            return []
        keys = "size_bytes", "modification_time", "num_records", "path", DELETED
        sizes, written, rows, spelled, deleted = map(self._logged, keys)
        marked = [spelled[path] for path, count in deleted.items() if count]
        found = logged_field(self.snapshot.root, self.snapshot.version(), marked, "deletionVector")
        vectors = {path: repr(vector) for path, vector in found.items()}
        files = [
            TableFile(path, size, written[path], rows[path] or 0, vectors.get(spelled[path]))
            for path, size in sizes.items()
        ]
        times = self.bounds(TIME) if TIME in self.schema.names else {}

        def recency(file: TableFile) -> tuple[Any, ...]:
            return file.path not in times, times.get(file.path, (0, 0))[1], file.written_ms

        return sorted(files, key=recency, reverse=True)

    def bounds(self, column: str) -> dict[str, tuple[Any, Any]]:
        """Return the least and the greatest value by path, where the log has them.

        Times have no time zone. See `is_within` for texts.
        """
        if column not in self._bounds:
            if column in self._partitioned_by:
                lows = highs = self._logged(f"partition.{column}")
            else:
                lows, highs = (self.statistic(kind, column) for kind in ("min", "max"))
            self._bounds[column] = {
                path: _widened(low, highs[path])
                for path, low in lows.items()
                if low is not None and highs[path] is not None
            }
        return self._bounds[column]

    def is_comparable(self, column: str, value: object) -> bool:
        """Return whether Python compares a value with a column's bounds as DuckDB would."""
        kind = self.schema.field(column).type
        if pa.types.is_integer(kind):
            return type(value) in (int, Decimal)
        if pa.types.is_timestamp(kind):
            return isinstance(value, datetime) and value.tzinfo is None
        return type(value) is {pa.string(): str, pa.date32(): date, pa.bool_(): bool}.get(kind)

    def matching(
        self, comparisons: Sequence[FileComparison], among: Sequence[TableFile] | None = None
    ) -> list[TableFile]:
        """Return the files that may have a row which satisfies all comparisons."""
        files = self.files if among is None else list(among)
        for column, operator, values in comparisons:
            if operator == "is null":
                nulls = self.statistic("null_count", column)
                files = [file for file in files if nulls[file.path] != 0]
                continue
            bounds = self.bounds(column)
            files = [
                file
                for file in files
                if (known := bounds.get(file.path)) is None
                or any(_admits(operator, value, *known) for value in values)
            ]
        return files

    def within(self, ranges: Sequence[FileComparison]) -> list[TableFile]:
        """Return the files in which every time that is not null satisfies all comparisons."""
        files = self.files
        for column, operator, values in ranges:
            bounds = self.bounds(column)
            if len(values) != 1 or not isinstance(values[0], datetime) or operator == "=":
                return []
            files = [
                file
                for file in files
                if (known := bounds.get(file.path))
                and (values[0] <= known[0] if operator == ">=" else known[1] <= values[0])
            ]
        return files

    def stored_field(self, field: pa.Field) -> pa.Field:
        """Return a field as the data files name it and its parts."""
        if not self._is_mapped:
            return field
        kind = field.type
        if pa.types.is_struct(kind):
            kind = pa.struct(map(self.stored_field, kind))
        elif pa.types.is_map(kind):
            kind = pa.map_(self.stored_field(kind.key_field), self.stored_field(kind.item_field))
        elif pa.types.is_list(kind):
            kind = pa.list_(self.stored_field(kind.value_field))
        name = (field.metadata or {}).get(_PHYSICAL_NAME, field.name.encode())
        return field.with_name(name.decode()).with_type(kind)

    def select(
        self,
        scan: Scan,
        files: Sequence[TableFile],
        comparisons: Sequence[FileComparison],
        register: Callable[[pa.Table], str],
    ) -> str:
        """Return a query of the rows in these files. `register` names a table for it."""
        stored = {}
        filters: list[str] = []
        results = []
        for at, name in enumerate(scan.columns):
            field = pa.field(name, pa.null()) if name == PLACE else self.schema.field(name)
            if not files:
                value = f"CAST(NULL AS {type_name(field.type)})"
            elif name == PLACE:
                value = "(file_index, file_row_number)"
            elif name in self._partitioned_by:  # other writers leave these values to the log
                values = self._logged(f"partition.{name}")
                listed = ", ".join(literal(values[file.path]) for file in files)
                value = f"CAST([{listed}] AS {type_name(field.type)}[])[1 + file_index::BIGINT]"
            else:
                stored[f"c{at}"] = self.stored_field(field)
                value = _renamed(f"c{at}", stored[f"c{at}"].type, field.type)
                if is_instant(field.type):  # DuckDB skips row groups best by the bare column
                    filters += (_filter(value, it) for it in comparisons if it.column == name)
            results += outputs(scan, field, value)
        query = f"SELECT {', '.join(results) or 'NULL'}"
        if not files:
            return f"{query} WHERE false"
        query += f" FROM {_read_parquet(files, stored)}"
        if marked := [(at, file) for at, file in enumerate(files) if file.vector]:
            deleted = pa.concat_tables(
                pa.table({"file": pa.repeat(at, len(rows)), "row": rows})
                for at, file in marked
                for rows in [self._deleted[file.path]]
            )
            query += (
                f" ANTI JOIN {register(deleted)} ON file = file_index AND row = file_row_number"
            )
        return f"{query} WHERE {' AND '.join(filters)}" if filters else query

    @cached_property
    def _deleted(self) -> dict[str, pa.Array]:
        """The numbers of the rows in each file's deletion vector."""
        assert self.snapshot is not None
        deleted = {}
        with self.snapshot.reading() as delta:
            prefix = f"{delta.table_uri.rstrip('/')}/"
            for batch in pa.RecordBatchReader.from_stream(delta.deletion_vectors()):
                for uri, kept in zip(batch["filepath"], batch["selection_vector"], strict=True):
                    path = data_file(self.snapshot.root, uri.as_py().removeprefix(prefix))
                    deleted[path] = pc.indices_nonzero(pc.invert(kept.values)).cast(pa.int64())
        return deleted


def outputs(scan: Scan, field: pa.Field, value: str) -> list[str]:
    """Return the columns that a source has for a field, given its value in the stored type."""
    if not is_instant(field.type):
        return [f"{value} AS {quoted(field.name)}"]
    # A cast would take 0.1 µs per row in ICU.
    plain = f"make_timestamp(epoch_us({value})) AS {quoted(field.name)}"
    return [plain, f"{value} AS {quoted(key_name(field.name))}"][: 1 + (field.name in scan.keys)]


def _filter(instant: str, comparison: FileComparison) -> str:
    if comparison.operator == "is null":
        return f"{instant} IS NULL"
    times = [f"make_timestamptz({microseconds(each)})" for each in comparison.values] or ["NULL"]
    if comparison.operator == "=":
        return f"{instant} IN ({', '.join(times)})"
    return f"({' OR '.join(f'{instant} {comparison.operator} {time}' for time in times)})"


def microseconds(time: datetime) -> int:
    """Count from 1970 to a time without a time zone."""
    return (time - datetime(1970, 1, 1)) // timedelta(microseconds=1)


def _admits(operator: str, value: Any, low: Any, high: Any) -> bool:
    """Return whether a value between these bounds may satisfy a comparison."""
    if not isinstance(value, str):
        return bool((operator == ">=" or low <= value) and (operator == "<=" or value <= high))
    text = value.rstrip(" ")  # MySQL ignores trailing spaces, which also changes the order
    return operator != "=" or is_within(text, low, high) or text <= low < f"{text}!"


def _parsed(logged: str | None, field: pa.Field) -> dict[str, Any]:
    statistics = json.loads(logged or "{}")
    low, high, nulls = (
        (statistics.get(key) or {}).get(field.name)
        for key in ("minValues", "maxValues", "nullCount")
    )
    return {"min": _bound(low, field.type), "max": _bound(high, field.type), "null_count": nulls}


def _bound(value: Any, kind: pa.DataType) -> Any:
    """Convert a bound from JSON; return None unless it is exact."""
    with suppress(TypeError, ValueError, OverflowError):
        if pa.types.is_timestamp(kind):
            time = datetime.fromisoformat(value)
            return time.astimezone(UTC) if time.tzinfo else time
        if kind == pa.date32():
            return date.fromisoformat(value)
    is_exact = type(value) is int if pa.types.is_integer(kind) else kind == pa.string()
    return value if is_exact else None


def _widened(low: Any, high: Any) -> tuple[Any, Any]:
    if not isinstance(low, datetime):
        return low, high
    if low.tzinfo:
        low, high = (each.astimezone(UTC).replace(tzinfo=None) for each in (low, high))
    return low, min(high, datetime.max - TRUNCATED_TIME) + TRUNCATED_TIME


def _read_parquet(files: Sequence[TableFile], fields: dict[str, pa.Field]) -> str:
    """Read fields under these aliases. A file may lack some of them, or have narrower types."""
    columns = ", ".join(
        f"{literal(field.name)}: "
        f"{{name: '{alias}', type: {literal(type_name(field.type))}, default_value: NULL}}"
        for alias, field in (fields or {"absent": pa.field("\x01", pa.bool_())}).items()
    )
    urls = ", ".join(literal(_url(file)) for file in files)
    return f"read_parquet([{urls}], hive_partitioning = false, schema = MAP {{{columns}}})"


def _url(file: TableFile) -> str:
    if file.path.startswith("s3://"):
        from orderwire.pipeline.storage.reader.store import object_url  # slow to import

        return object_url(file.path, file.size, file.written_ms)
    return as_pattern(file.path)


def _renamed(value: str, stored: pa.DataType, wanted: pa.DataType) -> str:
    """Return a value whose fields, at any depth, have the table's names instead of the files'."""
    if stored == wanted:
        return value
    if pa.types.is_struct(wanted):
        fields = ", ".join(
            f"{quoted(new.name)} := {_renamed(f'{value}.{quoted(old.name)}', old.type, new.type)}"
            for old, new in zip(stored, wanted, strict=True)
        )
        return f"(CASE WHEN {value} IS NOT NULL THEN struct_pack({fields}) END)"
    if pa.types.is_map(wanted):
        entries = (pa.list_(kind.field(0).type) for kind in (stored, wanted))
        return f"map_from_entries({_renamed(f'map_entries({value})', *entries)})"
    element = _renamed("element", stored.value_type, wanted.value_type)
    return f"list_transform({value}, lambda element: {element})"
