"""The tables and subqueries of a FROM clause, with their columns."""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

import pyarrow as pa
import pyarrow.types as types

from orderwire.pipeline.storage.reader.scans import Scan, ScanCondition, key_name
from orderwire.pipeline.storage.reader.spelling import quoted
from orderwire.server.sql.errors import SqlError
from orderwire.server.sql.mysql import decimals, jsons
from orderwire.server.sql.mysql.context import SqlTables
from orderwire.server.sql.mysql.values import (
    Bound,
    SqlKind,
    Value,
    condition,
    passed_on,
    unsupported,
)
from orderwire.server.sql.mysql.zones import Zone

_BOUNDED = (SqlKind.INTEGER, SqlKind.TEXT, SqlKind.DATE, SqlKind.DATETIME)


class Relation(NamedTuple):
    """A translated query. Its columns are named `c0`, `c1` and so on."""

    sql: str
    names: Sequence[str]
    values: Sequence[Value]

    def columns(self, alias: str) -> list[Value]:
        """Return the columns for a query that reads this one under an alias."""
        return [
            passed_on(each.typed(f"{alias}.c{at}")._replace(is_column=True), each)
            for at, each in enumerate(self.values)
        ]


class Derived:
    """A subquery or a WITH clause, under the statement's `name` and DuckDB's `alias`."""

    def __init__(self, name: str, alias: str, relation: Relation) -> None:
        lowered = [each.lower() for each in relation.names]
        if len(set(lowered)) < len(lowered):
            repeated = next(each for each in lowered if lowered.count(each) > 1)
            raise SqlError(f"{name!r} has two columns named {repeated!r}; give one an alias")
        self.name = name
        self.names = relation.names
        self._columns = dict(zip(lowered, relation.columns(alias), strict=True))
        self._sql = f"({relation.sql}) AS {alias}"

    def column(self, name: str) -> Value | None:
        """Return the column with this name in any case."""
        return self._columns.get(name.lower())

    def sql(self, bounds: Iterable[Bound], *, only_extremes: bool) -> str:
        """Return the item of FROM."""
        return self._sql


class StoredTable:
    """A table. `column` records the columns in `used`, which `sql` reads, so call `sql` last."""

    def __init__(self, name: str, alias: str, table: str, tables: SqlTables, zone: Zone) -> None:
        self._table, schema = tables.find(table)
        self.name = name
        self.is_catalog = self._table.startswith("information_schema.")
        self.names: Sequence[str] = [
            each.upper() if self.is_catalog and each.islower() else each for each in schema.names
        ]
        self.used: dict[str, Value] = {}
        self._alias = alias
        self._tables = tables
        self._zone = zone
        self._fields = {field.name.lower(): field for field in schema}

    def column(self, name: str) -> Value | None:
        """Return the column with this name in any case. Raises SqlError."""
        if (field := self._fields.get(name.lower())) is None:
            return None
        if field.name not in self.used:
            value = _typed(f"{self._alias}.{quoted(field.name)}", field.type, self._zone)
            ignores_case = self.is_catalog and value.kind is SqlKind.TEXT
            in_file = f"{self._alias}.{quoted(key_name(field.name))}" if value.instant else None
            self.used[field.name] = value._replace(
                is_column=True, ignores_case=ignores_case, in_file=in_file
            )
        return self.used[field.name]

    def sql(self, bounds: Iterable[Bound], *, only_extremes: bool) -> str:
        """Return the item of FROM. The bounds may also concern other tables."""
        names = {
            value.stored: name
            for name, value in self.used.items()
            if value.kind in _BOUNDED and not value.test and not value.ignores_case
        }
        conditions = [
            ScanCondition(names[each.column], each.operator, each.values)
            for each in bounds
            if each.column in names
        ]
        keys = [name for name, value in self.used.items() if value.in_file]
        scan = Scan(self._table, list(self.used), conditions, only_extremes, keys)
        return f"{self._tables.source(scan)} AS {self._alias}"


Source = Derived | StoredTable


def _typed(sql: str, kind: pa.DataType, zone: Zone) -> Value:
    if types.is_boolean(kind):
        return condition(sql)
    if types.is_integer(kind):
        return Value(sql if kind == pa.int64() else f"CAST({sql} AS BIGINT)", SqlKind.INTEGER)
    if types.is_floating(kind):
        return Value(sql, SqlKind.DOUBLE if kind == pa.float64() else SqlKind.FLOAT)
    if types.is_decimal(kind):
        units = decimals.from_text(sql, kind.scale)
        return Value(units, SqlKind.DECIMAL, kind.scale)
    if types.is_string(kind) or types.is_large_string(kind) or types.is_string_view(kind):
        return Value(sql, SqlKind.TEXT)
    if types.is_binary(kind) or types.is_large_binary(kind) or types.is_binary_view(kind):
        return Value(sql, SqlKind.BINARY)
    if types.is_date(kind):
        return Value(sql, SqlKind.DATE)
    if types.is_timestamp(kind) and kind.tz:
        return Value(zone.local(sql), SqlKind.DATETIME, 6, instant=(sql, zone))
    if types.is_timestamp(kind):
        return Value(sql, SqlKind.DATETIME, 6)
    if types.is_nested(kind):
        return jsons.of_column(sql, kind)
    if types.is_null(kind):
        return Value("NULL", SqlKind.NULL)
    raise unsupported(f"columns of the type {kind}")
