"""The lake as MySQL describes a database: `information_schema`, and the results of SHOW."""

import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import partial

import pyarrow as pa
from mysql_mimic.charset import Collation
from mysql_mimic.constants import INFO_SCHEMA

from orderwire.base import OrderwireError
from orderwire.pipeline.queries.names import (
    DATABASE,
    VirtualTables,
    find_source,
    listed_names,
    unknown_table,
)
from orderwire.pipeline.queries.rows import Columns
from orderwire.pipeline.storage.lake import Lake
from orderwire.pipeline.views.catalog import TagView
from orderwire.server.sql.dialect import quoted_name
from orderwire.server.sql.errors import Code, SqlError
from orderwire.server.sql.values import mysql_type

_SCHEMAS = INFO_SCHEMA["information_schema"] | {"keywords": {"word": "TEXT", "reserved": "INT"}}
_COLLATION = "utf8mb4_bin"
_COLLATIONS = (Collation.utf8mb4_bin, Collation.utf8mb4_0900_ai_ci, Collation.binary)
_DIGITS = {"tinyint": 3, "smallint": 5, "int": 10, "bigint": 19, "float": 12, "double": 22}
_COLUMN_HEADS = {
    "column_name": "Field",
    "column_type": "Type",
    "collation_name": "Collation",
    "is_nullable": "Null",
    "column_key": "Key",
    "column_default": "Default",
    "extra": "Extra",
    "privileges": "Privileges",
    "column_comment": "Comment",
}
_STATUS_HEADS = {
    name: name.removeprefix("table_").capitalize()
    for name in _SCHEMAS["tables"]
    if name not in ("table_catalog", "table_schema", "table_type")
}
_SHOWN: Mapping[str, tuple[str, list[str | None]]] = {
    "CHARACTER SET": ("character_sets", ["Charset", "Default collation", "Description", "Maxlen"]),
    "COLLATION": ("collations", ["Collation", "Charset", "Id", "Default", "Compiled", "Sortlen"]),
    "DATABASES": ("schemata", [None, "Database"]),
}
_EMPTY = {
    "ERRORS": ("Level", "Code", "Message"),
    "INDEX": ("Table", "Non_unique", "Key_name", "Seq_in_index", "Column_name"),
    "STATUS": ("Variable_name", "Value"),
    "WARNINGS": ("Level", "Code", "Message"),
}
_SPARK_TYPES = {
    "bool": "boolean",
    "int8": "tinyint",
    "int16": "smallint",
    "int32": "int",
    "int64": "bigint",
    "date32": "date",
    "list": "array",
}
"""By the first word of Arrow's names. The other types have the same name, or are text."""
_Row = Mapping[str, object]


def check_database(name: str | None) -> None:
    """Raise SqlError for any database but the lake."""
    if name and name.lower() != DATABASE:
        raise SqlError(f"unknown database {name!r}; use {DATABASE!r}", Code.UNKNOWN_DATABASE)


def information_schema(lake: Lake) -> VirtualTables:
    """Return the tables to query. Those about keys, routines and the like are empty."""
    return {f"information_schema.{name}": partial(_information, lake, name) for name in _SCHEMAS}


def source_named(lake: Lake, name: str) -> str | TagView:
    """Return the table or the view that a name means. Raises OrderwireError."""
    if (found := find_source(lake, name)) is None:
        raise SqlError(str(unknown_table(lake, name)), Code.UNKNOWN_TABLE)
    return found


def columns_of(lake: Lake, name: str) -> Columns:
    """Return a table's columns. Raises OrderwireError."""
    found = source_named(lake, name)
    schema = lake.schema(found) if isinstance(found, str) else found.schema
    return [(each.name, _spark_type(each.type)) for each in schema]


def _spark_type(kind: pa.DataType) -> str:
    """Return as much of the name as `mysql_type` needs."""
    if pa.types.is_decimal(kind):
        return f"decimal({kind.precision},{kind.scale})"
    word = re.split(r"\W", str(kind))[0].rpartition("_")[2]
    return _SPARK_TYPES.get(word, word)


def shown(lake: Lake, kind: str, table: str = "", *, full: bool = False) -> pa.Table:
    """Return the result of `SHOW [FULL] kind [FROM table]`. Raises OrderwireError."""
    if kind == "TABLES":
        listed = _information(lake, "tables").select(["table_name", "table_type"][: 1 + full])
        return listed.rename_columns([f"Tables_in_{DATABASE}", "Table_type"][: 1 + full])
    if kind == "COLUMNS":
        rows = _table("columns", _column_rows(table, columns_of(lake, table)))
        listed = rows.select(list(_COLUMN_HEADS)).rename_columns(_COLUMN_HEADS)
        return listed if full else listed.drop_columns(["Collation", "Privileges", "Comment"])
    if kind == "CREATE TABLE":
        lines = ",\n".join(
            f"  {quoted_name(name)} {mysql_type(spark_type).declaration}"
            for name, spark_type in columns_of(lake, table)
        )
        options = "DEFAULT CHARSET=utf8mb4 COLLATE=utf8mb4_bin"
        text = f"CREATE TABLE {quoted_name(table)} (\n{lines}\n) {options}"
        return pa.table({"Table": [table], "Create Table": [text]})
    if kind == "TABLE STATUS":
        listed = _information(lake, "tables")
        return listed.select(list(_STATUS_HEADS)).rename_columns(_STATUS_HEADS)
    if kind in _SHOWN:
        name, heads = _SHOWN[kind]
        pairs = zip(heads, _information(lake, name).columns, strict=False)
        return pa.table({head: column for head, column in pairs if head})
    if kind in _EMPTY:
        return pa.schema(dict.fromkeys(_EMPTY[kind], pa.string())).empty_table()
    raise SqlError(f"SHOW {kind} is not supported; query information_schema")


def _table(name: str, rows: Iterator[_Row]) -> pa.Table:
    types = {
        key: pa.int64() if kind == "INT" else pa.string() for key, kind in _SCHEMAS[name].items()
    }
    return pa.Table.from_pylist(list(rows), pa.schema(types))


def _information(lake: Lake, name: str) -> pa.Table:
    return _table(name, _rows(lake, name))


def _rows(lake: Lake, name: str) -> Iterator[_Row]:
    if name == "schemata":
        yield {
            "catalog_name": "def",
            "schema_name": DATABASE,
            "default_character_set_name": "utf8mb4",
            "default_collation_name": _COLLATION,
        }
    elif name == "tables":
        for table, is_view in listed_names(lake).items():
            kind = "VIEW" if is_view else "BASE TABLE"
            yield _of_table(table) | {"table_type": kind, "table_comment": ""}
    elif name == "views":
        listed = listed_names(lake)
        yield from (_of_table(each) | {"is_updatable": "NO"} for each in listed if listed[each])
    elif name == "columns":
        for table in listed_names(lake):
            # An unreadable table must not hide the others. A query of it reports the cause.
            with suppress(OrderwireError):
                yield from _column_rows(table, columns_of(lake, table))
    elif name == "character_sets":
        yield {"character_set_name": "utf8mb4", "default_collate_name": _COLLATION, "maxlen": 4}
    elif name == "collations":
        for each in _COLLATIONS:
            charset = each.charset.name
            number = str(each.value)
            yield {"collation_name": each.name, "character_set_name": charset, "id": number}


def _of_table(table: str) -> dict[str, object]:
    return {"table_catalog": "def", "table_schema": DATABASE, "table_name": table}


def _column_rows(table: str, columns: Columns) -> Iterator[_Row]:
    for position, (name, spark_type) in enumerate(columns, 1):
        kind = mysql_type(spark_type)
        row = _of_table(table) | dict.fromkeys(("column_key", "extra", "column_comment"), "")
        row |= {"column_name": name, "ordinal_position": position, "is_nullable": "YES"}
        row["generation_expression"] = ""
        row |= {"data_type": kind.name, "column_type": kind.declaration, "privileges": "select"}
        if kind.is_text:
            row |= {"character_set_name": "utf8mb4", "collation_name": _COLLATION}
        if kind.is_text or kind.name == "longblob":
            row |= {"character_maximum_length": kind.length, "character_octet_length": kind.length}
        elif kind.name in _DIGITS:
            row["numeric_precision"] = _DIGITS[kind.name]
            row["numeric_scale"] = 0 if kind.name.endswith("int") else None
        elif kind.name == "datetime":
            row["datetime_precision"] = kind.decimals
        elif kind.name == "decimal":
            precision, scale = map(int, kind.arguments.strip("()").split(","))
            row |= {"numeric_precision": precision, "numeric_scale": scale}
        yield row
