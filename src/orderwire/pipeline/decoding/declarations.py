"""What the user declares about the fields of a typed table."""

import codecs
import logging
from collections.abc import Iterable, Sequence
from typing import Any

import pyarrow as pa
from msgspec.structs import replace
from pyspark.errors import PySparkException
from pyspark.sql.types import StructType

from orderwire.base.timestamps import EPOCH_MICROSECONDS
from orderwire.pipeline.decoding import kinds
from orderwire.pipeline.decoding.formats import FORMATS
from orderwire.pipeline.decoding.kinds import BASE64, Kind, Notation
from orderwire.pipeline.decoding.options import PayloadOptions
from orderwire.pipeline.decoding.time_zones import checked_zones
from orderwire.pipeline.errors import OptionError
from orderwire.pipeline.spark import compat

_LOG = logging.getLogger(__name__)


def declared_kind(options: PayloadOptions) -> Kind:
    """Translate the options that all formats share. Raises OptionError."""
    is_schemaless = FORMATS[options.payload_format].is_schemaless
    kind = kinds.as_declared(_parsed(options.schema))
    epoch_unit = options.epoch_unit
    units = {"": epoch_unit} if isinstance(epoch_unit, str) else epoch_unit or {}
    for path, unit in sorted(units.items()):  # the default first
        if unit not in EPOCH_MICROSECONDS:
            raise OptionError(f"epoch unit {unit!r}; expected {', '.join(EPOCH_MICROSECONDS)}")
        if not is_schemaless:
            kind = _with_setting(kind, sorted(kinds.TEMPORAL), path, repr(unit), encoding=unit)
    if options.base64_decimals:
        kind = _with_setting(kind, ("decimal",), only="", what=repr(BASE64), encoding=BASE64)
    time_fields = _time_fields(options.time_field)
    if options.decimal_comma and not is_schemaless:
        kind = _with_setting(kind, kinds.NUMBERS, only="", what="decimal commas", comma=True)
    zone, topic_zones = checked_zones(options.time_zone)
    if zone or topic_zones:
        try:
            what = f"times in {zone or topic_zones[0]}"
            kind = _with_setting(kind, ("timestamp",), only="", what=what, zone=zone)
        except OptionError as error:
            if not any(time_fields) and not is_schemaless:
                raise OptionError(f"{error}, or name one with --time-field") from None
    if options.bad_fields not in (None, "reject", "null"):
        raise OptionError(f"bad_fields={options.bad_fields!r}; expected 'reject' or 'null'")
    charset = "" if options.charset is None else charset_name(options.charset)
    notation = Notation(charset, options.bad_fields or "")
    notation = replace(notation, time_fields=time_fields, time_zone=zone, topic_zones=topic_zones)
    if is_schemaless:
        epoch_units = tuple(sorted(units.items()))
        notation = replace(notation, epoch_units=epoch_units, decimal_comma=options.decimal_comma)
    return kind if notation == Notation() else replace(kind, notation=notation)


def _time_fields(given: Iterable[str] | str) -> tuple[str, ...]:
    names = tuple(dict.fromkeys([given] if isinstance(given, str) else given))
    for name in names:
        if not isinstance(name, str) or not name.isprintable() or not (name or len(names) == 1):
            raise OptionError(
                f"time field {name!r}; expected a name such as last_seen or params.ts, or only "
                "an empty one to use the record's time again"
            )
    return names


def charset_name(given: str) -> str:
    """Return Python's name for a character set. Raises OptionError."""
    try:
        b"text".decode(given, "replace")  # refuses codecs that are no character sets
        return codecs.lookup(given).name
    except (LookupError, ValueError):
        raise OptionError(
            f"unknown character set {given!r}; expected e.g. cp1252, latin-1 or shift_jis"
        ) from None


def with_partition_columns(kind: Kind, names: Sequence[str]) -> tuple[Kind, tuple[str, ...]]:
    """Declare the fields that partition a new table as strings by default; return their columns."""
    columns = []
    name_columns = {column.name for column in kinds.NAME_COLUMNS} - kind.fields.keys()
    reserved = kinds.RESERVED - kinds.SOURCE_SPELLINGS
    for name in names:
        if name == kinds.TIME.name and name not in kind.fields:
            _LOG.warning(
                "partitioning by the records' own field _time, as text, so the timestamp column "
                "is __time. To partition by the record's day, use _date in a new table"
            )
        if name in (*kinds.RECORD_METADATA.names, kinds.DATE.name, *name_columns):
            columns.append(name)
            continue
        known = [field for field in kind.fields if field.lower() == name.lower()]
        if not known and ("." in name or "(" in name):
            raise OptionError(
                f"a table cannot be partitioned by the nested field or expression {name!r}. Use "
                "_date for the record's day, or make it a column with a transform; if a field has "
                "exactly this name, declare it in the schema"
            )
        if not known:
            text = kinds.as_declared(kinds.struct_of([(name, Kind("string"))]))
            kind = kinds.declare(kind, text, reserved)
        elif name.lower() in reserved:  # the field's column will have another name
            kind = replace(kind, fields=kinds.declare(kinds.EMPTY, kind, reserved).fields)
        column, field = kind.fields[name if name in kind.fields else known[0]]
        if field.fields or field.element:
            raise OptionError(f"a table cannot be partitioned by the {field.name} {name!r}")
        columns.append(column)
    return kind, tuple(columns)


def _parsed(schema: StructType | str | None) -> Kind:
    if schema is None:
        return kinds.EMPTY
    try:
        parsed = StructType.fromDDL(schema) if isinstance(schema, str) else schema
        if isinstance(parsed, StructType):
            return kinds.from_arrow(pa.struct(compat.arrow_schema(parsed)))
        problem = "it names no fields"
    except PySparkException as error:
        problem = str(error).strip().splitlines()[0]
    raise OptionError(f"invalid schema {schema!r}: {problem}; expected e.g. 'id long, item string'")


def _with_setting(kind: Kind, types: Sequence[str], only: str, what: str, **setting: Any) -> Kind:
    """Change the fields of these types, or the one at the path `only`."""
    matched = []

    def change(each: Kind, path: tuple[str, ...]) -> Kind:
        if each.name not in types or only.lower() not in ("", ".".join(path).lower()):
            return each
        matched.append(path)
        return replace(each, **setting)

    changed = kinds.transformed(kind, change)
    if not matched:
        field = f"field {only} as a" if only else "a field of type"
        raise OptionError(f"to read {what}, declare {field} {' or '.join(types)} in the schema")
    return changed
