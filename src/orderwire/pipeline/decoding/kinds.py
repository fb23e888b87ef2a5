"""The type of a topic's records, and how it maps to columns and evolves."""

import unicodedata
import zlib
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from itertools import count

import msgspec
import pyarrow as pa
from msgspec.structs import replace

from orderwire.base.timestamps import EPOCH_MICROSECONDS
from orderwire.pipeline.decoding.inference.places import Place, overrules
from orderwire.pipeline.errors import OptionError
from orderwire.pipeline.log.arrow import HEADERS_TYPE
from orderwire.pipeline.log.order_columns import CAUSAL, ORDER
from orderwire.records.schemas import FieldType, Schema, SchemaError

FIELDS_MAX = 1_000
"""The fields that one topic can add to a table; see `column_limit`."""
NAME_LENGTH_MAX = 255
"""A field with a longer name gets no new column. Every data file repeats its columns' names."""
DEPTH_MAX = 16
DECIMAL_DIGITS = 38
VALUE = "value"
"""The field of a record that is an array or a scalar."""
VALUE_TEXT = "value_text"
"""The field of a record that is a word, such as `Online` or `true`."""
_ROLE = b"orderwire.metadata"
TYPE_COLUMNS = tuple(
    pa.field(name, pa.string(), metadata={_ROLE: name}) for name in ("_type_name", "_schema_id")
)
"""The full name of a record's type, and the id of its schema. They are marked, because an older
table can have fields of these names."""
TIME = pa.field("_time", pa.timestamp("us", "UTC"), metadata={_ROLE: "_time"})
SOURCE_COLUMNS = (
    TIME,
    pa.field("_publisher", pa.string(), metadata={_ROLE: "_publisher"}),
    pa.field("_publisher_sequence", pa.int64(), metadata={_ROLE: "_publisher_sequence"}),
)
"""A row's time, and its DDS writer or Sparkplug node with that source's number. Marked likewise."""
SOURCE_SPELLINGS = frozenset("_" * more + c.name for c in SOURCE_COLUMNS for more in range(3))
"""Their names, and those that they take if fields have these."""
METADATA = pa.schema(
    [
        ("_topic", pa.string()),
        ("_partition", pa.int32()),
        ("_offset", pa.int64()),
        ("_timestamp_ms", pa.int64()),
        ("_key", pa.binary()),
        ("_headers", HEADERS_TYPE),
        *ORDER,
        *TYPE_COLUMNS,
        *SOURCE_COLUMNS,
        ("_tombstone", pa.bool_()),
        ("_raw", pa.binary()),
    ]
)
"""The columns that every row has in addition to the record's fields."""
RECORD_METADATA = pa.schema(column for column in METADATA if column not in SOURCE_COLUMNS)
"""Without those whose names a field or a transform of a new table can have."""
DATE = pa.field("_date", pa.date32())
"""The day in UTC of `_timestamp_ms`, or of `_time` if the table has time fields. Only a table that
is partitioned by it has this column."""
KEY_JSON = pa.field("_key_json", pa.string())
"""The key, decoded with its schema. Only a table whose keys are decoded has this column."""
KEY_IDENTITY = pa.field("_key_identity", pa.string())
"""The name of a decoded key's type, then its JSON without the fields that are at their default."""
FILE_COLUMNS = (pa.field("_mcap_file", pa.string()), pa.field("_log_time_ns", pa.int64()))
"""Only a table with rows from MCAP files has these columns."""
NAME_COLUMNS = (pa.field("_topic_name", pa.string()), pa.field("_robot", pa.string()))
"""Only a fleet's tables, and those with rows from a shared Kafka topic, have these columns."""
BASE64 = "base64"
NULL_ANY_FIELD = "any"
"""For `Notation.bad_fields`: like `null`, but also for a writer's types. No table stores it."""
SCALARS = {
    "boolean": pa.bool_(),
    "byte": pa.int8(),
    "short": pa.int16(),
    "int": pa.int32(),
    "long": pa.int64(),
    "float": pa.float32(),
    "double": pa.float64(),
    "string": pa.string(),
    "binary": pa.binary(),
    "date": pa.date32(),
    "timestamp": pa.timestamp("us", "UTC"),
    "timestamp_ntz": pa.timestamp("us"),
}
_INFERABLE = ("boolean", "long", "double", "string", "array", "struct")
INTEGERS = ("byte", "short", "int", "long")
_INTEGER_DIGITS = dict(zip(INTEGERS, (3, 5, 10, 19), strict=True))
NUMBERS = (*INTEGERS, "float", "double", "decimal")
TEMPORAL = ("date", "timestamp_ntz", "timestamp")
"""Each can hold the values of those before it."""
_IN_TEXT = ("string", "binary", "date", "timestamp", "timestamp_ntz", "decimal")
RESERVED = {
    *METADATA.names,
    *(f"_{column.name}" for column in TYPE_COLUMNS),
    *SOURCE_SPELLINGS,
    DATE.name,
    KEY_JSON.name,
    KEY_IDENTITY.name,
    *(column.name for column in (*FILE_COLUMNS, *NAME_COLUMNS)),
    *("", "_change_type", "_commit_version", "_commit_timestamp", "__delta_rs_file_id__"),
    *("__batch_index", "__filename", "__fragment_index", "__last_in_fragment"),  # Arrow's scanner
}
_PATH = b"orderwire.path"
"""Column metadata: `$.NAME` of a field whose column has another name."""
_ENCODING = b"orderwire.encoding"
"""Column metadata: `json` for JSON text."""
_UNIT = b"orderwire.unit"
"""Column metadata: `Kind.unit`, which must change together with the rows."""
_UNION = b"orderwire.union"
"""Column metadata: `Kind.union`, which must change together with the rows."""
_STRAY = b"orderwire.stray"
"""Column metadata: the suffix of a stray column, which holds a field's values of another type."""
_BEFORE_SUFFIX = "\0"
"""No field with a column has this character in its name."""


class Notation(msgspec.Struct, frozen=True, omit_defaults=True):
    """The user's declarations about whole payloads."""

    charset: str = ""
    bad_fields: str = ""
    """With `null`, a value that does not fit its declared type does not reject its record."""
    csv_fields: tuple[str, ...] = ()
    """If there are any, a payload is a line of CSV with these fields."""
    csv_delimiter: str = ""
    time_fields: tuple[str, ...] = ()
    """The fields that give a row's `_time`, the preferred one first; see `time_fields`."""
    time_zone: str = ""
    """The zone of their values that have no offset; by default UTC."""
    epoch_units: tuple[tuple[str, str], ...] = ()
    decimal_comma: bool = False
    tag_lists: tuple[str, ...] = ()
    """These three are for a tag table, which has no declared fields."""
    topic_zones: tuple[str, ...] = ()
    """Each `PATTERN=ZONE`. The first that matches a topic replaces every other zone for it."""

    def after(self, earlier: "Notation") -> "Notation":
        """Add the settings that a table remembers from an earlier run."""
        return replace(
            self,
            charset=self.charset or earlier.charset,
            bad_fields=self.bad_fields or earlier.bad_fields,
            time_fields=self.time_fields or earlier.time_fields,
            time_zone=self.time_zone or earlier.time_zone,
            epoch_units=self.epoch_units or earlier.epoch_units,
            decimal_comma=self.decimal_comma or earlier.decimal_comma,
            tag_lists=self.tag_lists or earlier.tag_lists,
            topic_zones=self.topic_zones or (() if self.time_zone else earlier.topic_zones),
        )


class Kind(msgspec.Struct, frozen=True, omit_defaults=True):
    """The type of a JSON value."""

    name: str
    """One of `SCALARS`, `decimal`, `json` (any value, as text), `array`, `map` or `struct`; or
    `unknown` while only nulls have been seen."""
    element: "Kind | None" = None
    fields: "dict[str, tuple[str, Kind]]" = {}
    """The column name and type of each field of a struct, and of each `stray_key`."""
    digits: tuple[int, int] = (0, 0)
    """Precision and scale of a decimal."""
    provisional: bool = False
    """An inferred type that no commit holds yet."""
    declared: bool = False
    """The user specified this type."""
    widens: bool = False
    """An inferred type. A value that does not fit widens it or goes to a stray column."""
    encoding: str = ""
    """The unit in which a time may be a number, or `base64` for a decimal of Kafka Connect."""
    since: Place | None = None
    """The record that decided a provisional type."""
    refined: Place | None = None
    """The record of this batch with the first number that only `long` or only `double` holds."""
    frozen: bool = False
    """No record changes this type. In that of a whole record: the table's types are frozen."""
    written: bool = False
    """A writer's schema gave this type, so only another schema can change it."""
    unit: str = ""
    """What the number under an Avro logical type counts: a unit of `EPOCH_MICROSECONDS`, or one
    such as `1e-2` for a decimal. An integer column stores such numbers."""
    union: bool = False
    """A struct with a field for each branch of an Avro union."""
    branch: str = ""
    """The name that an Avro type has as a branch of a union."""
    comma: bool = False
    """Text in this number has a decimal comma."""
    zone: str = ""
    """The time zone of text without an offset in this timestamp; by default UTC."""
    notation: Notation | None = None
    """Only the type of a whole record has one."""
    owners: dict[int, int] = {}
    """In that type: the topic that has added each inferred field; see `column_limit.charged`."""


UNKNOWN = Kind("unknown")
EMPTY = Kind("struct")
JSON = Kind("json")
ONLY_STRAYS = Kind("unknown", frozen=True)
"""A field that never gets a column of its own, so that all its values go to stray columns."""
ANY_DECIMAL = Kind("decimal", digits=(DECIMAL_DIGITS, 18))
"""For a writer's decimal without a fixed scale; Spark chooses the same for Python's."""


def struct_of(fields: Iterable[tuple[str, Kind]]) -> Kind:
    """Return a struct for `merge`, which chooses its column names."""
    return Kind("struct", fields={name: (name, kind) for name, kind in fields})


def field_kind(struct: Kind, name: str) -> Kind:
    """Return the type of a field, which may be missing."""
    return struct.fields.get(name, ("", UNKNOWN))[1]


def stray_key(name: str, suffix: str) -> str:
    """Return the key in `Kind.fields` of one of a field's stray columns."""
    return f"{name}{_BEFORE_SUFFIX}{suffix}"


def split_key(key: str) -> tuple[str, str]:
    """Invert `stray_key`. The suffix of a field's own column is empty."""
    name, _, suffix = key.partition(_BEFORE_SUFFIX)
    return name, suffix


def strays_of(struct: Kind) -> dict[str, list[str]]:
    """Return the keys of the stray columns of each field that has some."""
    found = defaultdict(list)
    for key in struct.fields:
        if _BEFORE_SUFFIX in key:
            found[split_key(key)[0]].append(key)
    return dict(found)


def takes_strays(kind: Kind) -> bool:
    """Return whether a value that does not fit goes to a stray column instead of being rejected."""
    if kind.frozen and not (kind.declared or kind.union):
        return kind.name in (*_INFERABLE, *INTEGERS, "unknown")
    return kind.widens or kind.name == "unknown"


def field_name(column: pa.Field) -> str:
    """Return the name that records have for a column's field."""
    path = (column.metadata or {}).get(_PATH)
    return str(column.name if path is None else path.decode()[2:])


def is_stray(column: pa.Field) -> bool:
    """Return whether a column holds the values that a field's own column cannot."""
    return _STRAY in (column.metadata or {})


def is_json(column: pa.Field) -> bool:
    """Return whether the strings in a column are JSON."""
    return _ENCODING in (column.metadata or {})


def columns_of(fields: Iterable[pa.Field], name: str) -> list[pa.Field]:
    """Return the columns of a table or struct that hold a field, in any case and of any type."""
    return [column for column in fields if field_name(column).lower() == name.lower()]


def of_value(record: Kind) -> Kind:
    """Return the type of the field `VALUE`, which may be spelled in another case."""
    spellings = (field for name, field in record.fields.items() if name.lower() == VALUE)
    return (record.fields.get(VALUE) or next(spellings, ("", UNKNOWN)))[1]


def merge(old: Kind, new: Kind, reserved: Iterable[str] = RESERVED) -> Kind:
    """Add the fields of `new` to `old`, whose types win. Column names differ in more than case."""
    return _merge(old, new, reserved, room=None)


def widen(old: Kind, new: Kind, fields_max: int, reserved: Iterable[str] = RESERVED) -> Kind:
    """Like `merge`, but widen the types that allow it, and add fields only up to a total."""
    return _merge(old, new, reserved, iter(range(fields_max - field_count(old))))


def evolve(old: Kind, new: Kind, fields_max: int, reserved: Iterable[str] = RESERVED) -> Kind:
    """Like `widen`, for a writer's schema. It can change every type that is not declared."""
    return _merge(old, new, reserved, iter(range(fields_max - field_count(old))), evolving=True)


def includes(old: Kind, new: Kind) -> bool:
    """Return True only if `widen` would change nothing. It visits only the fields of `new`."""
    if "unknown" in (old.name, new.name):
        return new.name == "unknown"
    if (old.widens or old.since) and _decided(old, new) != old:
        return False
    if old.name != new.name:
        return True
    if old.element and new.element:
        return includes(old.element, new.element)
    return all(
        key in old.fields and includes(old.fields[key][1], kind)
        for key, (_, kind) in new.fields.items()
    )


def _common(old: Kind, new: Kind) -> Kind:
    """Return the type that holds the values of two different types."""
    names = {old.name, new.name}
    if names <= {*INTEGERS}:
        return max(old, new, key=lambda each: INTEGERS.index(each.name))
    if names <= {*INTEGERS, "float", "double"}:
        return Kind("double", widens=True)
    if names <= {*INTEGERS, "decimal"}:
        digits = [
            (_INTEGER_DIGITS[k.name], 0) if k.name in INTEGERS else k.digits for k in (old, new)
        ]
        scale = max(each for _, each in digits)
        precision = scale + max(total - each for total, each in digits)
        return Kind("decimal", digits=(precision, scale)) if precision <= DECIMAL_DIGITS else JSON
    if names == {"string", "binary"}:
        return Kind("binary")
    if new.name == "string" and old.name in (*NUMBERS, "boolean") and old.written:
        return Kind("string")  # as in the other order
    return old if old.name == "string" and not old.provisional else JSON


def _from_writer(common: Kind, old: Kind, new: Kind) -> Kind:
    """Mark the common type of a column and a writer's field."""
    alike = [k for k in (old, new) if k.name == common.name or {k.name, common.name} <= {*INTEGERS}]
    branch = next((k.branch for k in (old, new) if k.name == common.name and k.branch), "")
    unit = next((k.unit for k in alike if k.unit), "")
    return replace(_committed(common), written=True, widens=False, branch=branch, unit=unit)


def _without_parts(kind: Kind) -> Kind:
    return replace(kind, element=kind.element and UNKNOWN, fields={})


def _decided(old: Kind, new: Kind) -> Kind:
    """Choose between two inferred types of a field, without merging their parts."""
    is_overruled = overrules(new.since, old.since) or (bool(new.since) and not is_decided(old))
    first = new if is_overruled else old
    if {old.name, new.name} <= {"long", "double"}:
        return _number(first, old if is_overruled else new)
    if old.name != new.name:
        return _without_parts(new) if is_overruled else old
    return replace(old, provisional=True, since=new.since) if is_overruled else old


def _number(first: Kind, later: Kind) -> Kind:
    """Choose between `long` and `double` for a field with two inferred number types.

    Whole numbers stay open to the first number that only one of the two types holds.
    """
    is_open = first.name == "long" and not first.frozen
    if later.refined and (is_open or overrules(later.refined, first.refined)):
        return replace(first, name=later.name, frozen=later.frozen, refined=later.refined)
    is_committed_double = later.name == "double" and not later.provisional
    return replace(first, name="double") if is_open and is_committed_double else first


def _merge(
    old: Kind,
    new: Kind,
    reserved: Iterable[str],
    room: Iterator[int] | None,
    evolving: bool = False,
) -> Kind:
    if new.name == "unknown":
        return old
    if old.name == "unknown":
        old = _without_parts(new)
    differ = (old.name, old.digits) != (new.name, new.digits)
    if evolving and not (old.declared or new.provisional or (old.frozen and differ)):
        common = _common(old, new) if differ else old
        old = _from_writer(common, old, new) if new.written else common
        if differ:
            return old
    elif old.union and old.fields and room is not None and not evolving:
        return old  # only a schema adds branches
    elif (old.widens or old.since) and room is not None and not evolving:
        old = _decided(old, new)
    if old.name != new.name:
        return old
    if old.element and new.element:
        return replace(old, element=_merge(old.element, new.element, [""], room, evolving))
    if not new.fields:
        return old
    return replace(old, fields=_merged_fields(old, new, reserved, room, evolving))


def _merged_fields(
    old: Kind, new: Kind, reserved: Iterable[str], room: Iterator[int] | None, evolving: bool
) -> dict[str, tuple[str, Kind]]:
    """Merge the fields of two structs, and name the new columns.

    Which values are strays depends on the deciding record, so its strays are those that stay.
    """
    fields = dict(old.fields)
    strays = strays_of(old)
    for key in sorted(new.fields, key=lambda each: _BEFORE_SUFFIX in each):
        name, suffix = split_key(key)
        if suffix and name in fields and name in new.fields:
            if field_kind(new, name).since != fields[name][1].since:
                continue
        elif suffix and name not in fields and name in new.fields:  # there was no room for it
            continue
        if evolving and key not in fields and len(name) > NAME_LENGTH_MAX and new.written:
            continue
        if key not in fields and room is not None and next(room, None) is None:
            continue
        column, before = fields.get(key) or (_kept_name(new, key, fields), UNKNOWN)
        after = _merge(before, new.fields[key][1], [""], room, evolving)
        fields[key] = column, after
        if after.since != before.since:
            for stray in strays.get(key, ()):
                if fields[stray][1].provisional:
                    del fields[stray]
    return _named(Kind("struct", fields=fields), reserved)


def _kept_name(struct: Kind, key: str, others: dict[str, tuple[str, Kind]]) -> str:
    """Return the name that a stored column has in place of its field's, if that is free."""
    column, kind = struct.fields[key]
    if column == key or _may_move(kind):
        return ""
    return "" if any(column.lower() == other.lower() for other, _ in others.values()) else column


def _named(struct: Kind, reserved: Iterable[str]) -> dict[str, tuple[str, Kind]]:
    """Name the new columns. Of several spellings, the first with a value keeps its own name."""
    fields = dict(struct.fields)
    strays = strays_of(struct)
    spellings = Counter(map(str.lower, fields))
    unnamed = [key for key, (column, _) in fields.items() if not column]
    for name in (key for key in fields if spellings[key.lower()] > 1 and not split_key(key)[1]):
        keys = [name, *strays.get(name, ())]
        if all(_may_move(fields[key][1]) for key in keys):
            unnamed += keys

    def order(key: str) -> tuple[bool, bool, Place]:
        own = [fields[each][1] for each in (key, *strays.get(key, ()))]
        first = min((kind.since for kind in own if kind.since), default=(-1, 0, 0))
        return _BEFORE_SUFFIX in key, not any(map(is_stored, own)), first

    if not (moving := dict.fromkeys(unnamed)):
        return fields
    holders = {column.lower(): key for key, (column, _) in fields.items() if key not in moving}
    taken = {*reserved, *holders}
    for key in sorted(moving, key=order):
        name, suffix = split_key(key)
        stem = _known_characters(name)
        if suffix:
            stem = f"{fields[name][0] if name in fields else stem}__{suffix}"
        elif spellings[name.lower()] > 1 and stem.lower() in holders:
            stem = f"{stem}__{_case_of(name)}"
        candidates = (f"{stem}_{number}" if number > 1 else stem for number in count(1))
        column = next(each for each in candidates if each.lower() not in taken)
        fields[key] = (column, fields[key][1])
        holders[column.lower()] = key
        taken.add(column.lower())
    return fields


def _may_move(kind: Kind) -> bool:
    """Return whether no stored column has this type, so that its name can still change."""
    return kind.provisional or not is_stored(kind)


def _case_of(name: str) -> str:
    """Describe a spelling in a way that Delta, which ignores case, can tell from the others."""
    cases = {name.capitalize(): "title", name.upper(): "upper", name.lower(): "lower"}
    return cases.get(name) or f"{zlib.crc32(name.encode()):08x}"


def _known_characters(name: str) -> str:
    """Replace the characters of a name that Python's Unicode lacks.

    For Delta they may be another name's capitals.
    """
    if name.isascii():
        return name
    return "".join("\ufffd" if unicodedata.category(each) == "Cn" else each for each in name)


def respelled(written: Kind, stored: Kind, *, text: bool = False) -> Kind:
    """Spell a writer's fields as the table does, if they differ only in case.

    Args:
        written: The type in the writer's schema.
        stored: The table's type.
        text: The values are JSON. Leave out the types whose columns can take them, or widen.
    """
    if written.element and stored.element and written.name == stored.name:
        return replace(written, element=respelled(written.element, stored.element, text=text))
    if not written.fields or stored.name != "struct":
        return UNKNOWN if text and _left_to_values(written, stored) else written
    others = {name.lower(): name for name in stored.fields if name not in written.fields}
    spellings = Counter(map(str.lower, written.fields))
    fields = []
    for given, (_, kind) in written.fields.items():
        exact = given in stored.fields or spellings[given.lower()] > 1
        name = given if exact else others.get(given.lower(), given)
        fields.append((name, respelled(kind, stored.fields.get(name, ("", UNKNOWN))[1], text=text)))
    return replace(written, fields=struct_of(fields).fields)


def _left_to_values(written: Kind, stored: Kind) -> bool:
    """Return whether a column disregards the type in the schema of JSON values."""
    names = {written.name, stored.name}
    if len(names) == 1 or stored.name == "unknown" or names <= {*INTEGERS, "float", "double"}:
        return stored.name == "decimal"
    if written.name == "json":
        return not stored.written
    return (
        takes_strays(stored)
        or names <= {*_IN_TEXT}
        or (stored.name == "decimal" and names <= {*NUMBERS})
    )


def exceeds(written: Kind, stored: Kind) -> bool:
    """Return whether a writer has a field for which the table had no room."""
    if written.element and stored.element:
        return exceeds(written.element, stored.element)
    return stored.name == "struct" and any(
        name not in stored.fields or exceeds(kind, stored.fields[name][1])
        for name, (_, kind) in written.fields.items()
    )


def casts(written: Kind, stored: Kind) -> bool:
    """Return whether Arrow's checked cast between two different types keeps the values."""
    if stored.name == "string":
        return stored.declared and written.name in (*INTEGERS, "boolean", "date")
    if written.name in INTEGERS:
        return stored.name in NUMBERS
    pair = written.name, stored.name
    return pair == ("float", "double") or (pair == ("string", "binary") and not stored.declared)


def transformed(
    kind: Kind, change: Callable[[Kind, tuple[str, ...]], Kind], path: tuple[str, ...] = ()
) -> Kind:
    """Apply a function to a type and all its parts, each with its path of column names."""
    fields = {
        name: (column, transformed(each, change, (*path, column)))
        for name, (column, each) in kind.fields.items()
    }
    element = kind.element and transformed(kind.element, change, path)
    return change(replace(kind, element=element, fields=fields), path)


def _committed(kind: Kind) -> Kind:
    return replace(kind, provisional=False, since=None, refined=None)


def settled(kind: Kind) -> Kind:
    """Return the type after a commit."""
    return transformed(kind, lambda each, _: _committed(each))


def as_frozen(kind: Kind, *, frozen: bool) -> Kind:
    """Let no record change the stored parts of a record's type, or undo that."""
    if not (frozen or kind.frozen):
        return kind
    parts = transformed(kind, lambda each, _: replace(each, frozen=frozen and is_stored(each)))
    return replace(parts, frozen=frozen)


def as_declared(kind: Kind) -> Kind:
    """Mark a type and all its parts as declared."""
    return transformed(kind, lambda each, _: replace(each, declared=True))


def as_inferred(kind: Kind) -> Kind:
    """Let the parts of a type widen that no schema gave, and that inference can produce."""

    def change(each: Kind, _: object) -> Kind:
        widens = each.name in _INFERABLE and not (each.declared or each.written)
        return replace(each, widens=widens, fields=_as_strays_show(each))

    return transformed(kind, change)


def _as_strays_show(struct: Kind) -> dict[str, tuple[str, Kind]]:
    """Restore the fields that have only stray columns, and the integers that refuse fractions."""
    fields = dict(struct.fields)
    for name, keys in strays_of(struct).items():
        column = fields[keys[0]][0].rpartition("__")[0]
        if name not in fields:
            is_taken = column.lower() in {each.lower() for each, _ in fields.values()}
            fields |= {} if is_taken else {name: (column, UNKNOWN)}
        elif fields[name][1].name == "long" and stray_key(name, "double") in keys:
            fields[name] = fields[name][0], replace(fields[name][1], frozen=True)
    return fields


def as_written(kind: Kind) -> Kind:
    """Mark the parts of a type that are not declared as given by a writer's schema."""

    def change(each: Kind, _: object) -> Kind:
        given = not each.declared and each.name != "unknown"
        return replace(each, written=given, widens=False)

    return transformed(kind, change)


def declared_part(kind: Kind) -> Kind:
    """Leave out the fields that are not declared."""

    def change(each: Kind, _: object) -> Kind:
        return replace(each, fields={n: f for n, f in each.fields.items() if f[1].declared})

    return replace(transformed(kind, change), owners={})


def holds(wider: Kind, kind: Kind) -> bool:
    """Return whether a column can change to another type, provided that its numbers fit."""
    if wider.name == "json" or (wider.name == "string" and kind.name in _INFERABLE):
        return True
    if (kind.name, wider.name) == ("float", "double"):
        return True
    if kind.name in INTEGERS:
        return wider.name in (*INTEGERS[INTEGERS.index(kind.name) :], "double", "decimal")
    return kind.name == wider.name == "decimal" and wider.digits[1] >= kind.digits[1]


def _narrows(stored: Kind, declared: Kind) -> bool:
    """Return whether a column may be the result of widening the declared type."""
    if stored.name == "json" or stored.declared:
        return stored.name == "json"
    if stored.name in NUMBERS:
        return declared.name in NUMBERS or declared.encoding in EPOCH_MICROSECONDS
    return stored.name == "string" or stored.union


def retyped(stored: Kind, wanted: Kind, *, to_text: bool) -> Kind:
    """Give the fields of `stored` the wider types that they have in `wanted`."""
    if (stored.name, stored.digits) != (wanted.name, wanted.digits):
        if to_text and (stored.name, wanted.name) == ("string", "binary"):  # Avro's promotion
            return wanted
        if to_text and wanted.name == "string" and stored.name != "json":
            return wanted
        allowed = to_text or wanted.name not in ("json", "string")
        return wanted if allowed and holds(wanted, stored) else stored
    if stored.element and wanted.element:
        return replace(stored, element=retyped(stored.element, wanted.element, to_text=to_text))
    others = dict(wanted.fields.values())
    fields = {
        name: (column, retyped(each, others.get(column, each), to_text=to_text))
        for name, (column, each) in stored.fields.items()
    }
    return replace(stored, fields=fields)


def declare(stored: Kind, declared: Kind, reserved: Iterable[str] = RESERVED) -> Kind:
    """Apply a user's schema to a table's type, matching names in any case. Raises OptionError."""
    if stored.name == "unknown":
        return merge(stored, declared, reserved)
    if (stored.name, stored.digits) != (declared.name, declared.digits):
        if holds(declared, stored) or _narrows(stored, declared):
            counts = stored.name in INTEGERS and declared.name in INTEGERS
            return replace(declared, unit=stored.unit if counts else "")
        raise OptionError(f" is {type_name(stored)}, not {type_name(declared)}")
    if stored.element and declared.element:
        with _inside("[]"):
            stored = replace(stored, element=declare(stored.element, declared.element, [""]))
    others = {name.lower(): name for name in stored.fields if name not in declared.fields}
    fields = dict(stored.fields)
    new = []
    strays = strays_of(stored)
    for given, (_, kind) in declared.fields.items():
        name = given if given in fields else others.pop(given.lower(), None)
        if name is None:
            new.append((given, kind))
            continue
        column, own = fields[name]
        if name in strays and own.name != kind.name and not own.declared:
            own = UNKNOWN  # its first value may have been the odd one
        with _inside(f".{name}"):
            fields[name] = column, declare(own, kind, [""])
    notation = declared.notation
    if stored.notation:
        notation = (notation or Notation()).after(stored.notation)
    stored = replace(
        stored,
        fields=fields,
        declared=True,
        widens=False,
        encoding=declared.encoding or stored.encoding,
        comma=declared.comma,
        zone=declared.zone or stored.zone,
        notation=notation,
    )
    return merge(stored, struct_of(new), reserved) if new else stored


@contextmanager
def _inside(step: str) -> Iterator[None]:
    try:
        yield
    except OptionError as error:
        raise OptionError(f"{step}{error}") from None


def shadowed(kind: Kind, path: str = "") -> Iterator[str]:
    """Describe the fields whose name, in another case, is that of another field's column."""
    while kind.element:
        kind = kind.element
    holders = {name.lower(): name for name, (column, _) in kind.fields.items() if column == name}
    for name, (column, each) in kind.fields.items():
        if is_stored(each) and holders.get(name.lower(), name) != name:
            yield f"field {path}{name} is in column {column}, not in {holders[name.lower()]}"
        yield from shadowed(each, f"{path}{split_key(name)[0]}.")


def field_count(kind: Kind) -> int:
    """Count the fields at all depths."""
    if kind.element:
        return field_count(kind.element)
    nested = [each for _, each in kind.fields.values() if each.fields or each.element]
    return len(kind.fields) + sum(map(field_count, nested))


def is_stored(kind: Kind) -> bool:
    """Return whether there is an `arrow_type`, without building it."""
    if kind.element:
        return is_stored(kind.element)
    if kind.name == "struct":
        return any(is_stored(each) for _, each in kind.fields.values())
    return kind.name != "unknown"


def is_decided(kind: Kind) -> bool:
    """Return whether a field has had more than nulls, placeholders and empty containers."""
    return kind.since is not None or is_stored(kind) or kind == ONLY_STRAYS


def conflict(part: Kind, whole: Kind, *, columns: bool, path: str = "$") -> str | None:
    """Describe where `whole` does not include `part`, comparing column names if `columns`."""
    if part.name == "unknown":
        return None
    if (part.name, part.digits) != (whole.name, whole.digits):
        return f"{path} is {type_name(whole)}, not {type_name(part)}"
    if part.unit and part.unit != whole.unit:
        return f"{path} counts in {whole.unit or 'no unit'}, not in {part.unit}"
    if part.element and whole.element:
        return conflict(part.element, whole.element, columns=columns, path=f"{path}[]")
    for name in strays_of(part):
        if field_kind(part, name).since != field_kind(whole, name).since:
            return f"{path}.{name} was decided by another record"
    for key, (column, kind) in part.fields.items():
        name = split_key(key)[0]
        (other_column, other) = whole.fields.get(key, ("", UNKNOWN))
        if columns and column != other_column and kind.name != "unknown":
            return f"{path}.{name} is in column {other_column!r}"
        if found := conflict(kind, other, columns=columns, path=f"{path}.{name}"):
            return found
    return None


def type_name(kind: Kind) -> str:
    """Name a type in a message."""
    return f"decimal{kind.digits}" if kind.name == "decimal" else kind.name


def arrow_type(kind: Kind) -> "pa.DataType | None":
    """Return the stored type; None if there is none yet, as for an array that was always empty."""
    if kind.element:
        if (element := arrow_type(kind.element)) is None:
            return None
        if kind.name == "map":
            return pa.map_(pa.string(), element)
        return pa.list_(pa.field("element", element))
    if fields := arrow_fields(kind):
        return pa.struct(fields)
    if kind.name == "decimal":
        return pa.decimal128(*kind.digits)
    return pa.string() if kind.name == "json" else SCALARS.get(kind.name)


def arrow_fields(struct: Kind) -> list[pa.Field]:
    """Return the columns of the fields that have a stored type."""
    fields = []
    for key, (column, kind) in struct.fields.items():
        if (stored := arrow_type(kind)) is not None:
            name, suffix = split_key(key)
            metadata = {} if column == name else {_PATH: f"$.{name}"}
            if suffix:
                metadata[_STRAY] = suffix
            while kind.element:
                kind = kind.element
            if kind.name == "json":
                metadata[_ENCODING] = "json"
            elif kind.union:
                metadata[_UNION] = "true"
            elif kind.unit:
                metadata[_UNIT] = kind.unit
            fields.append(pa.field(column, stored, metadata=metadata or None))
    return fields


def row_schema(record: Kind, occupied: Iterable[str] = ()) -> pa.Schema:
    """Return the columns of decoded records. A field of an older table keeps its name.

    `occupied` adds names in lower case, for the table's fields that are not decoded.
    """
    own = arrow_fields(record)
    taken = {field.name.lower() for field in own}
    omitted = () if taken.isdisjoint(CAUSAL.names) else CAUSAL.names
    taken.update(occupied, SOURCE_SPELLINGS & {c.lower() for c, _ in record.fields.values()})
    for column in (field for field in METADATA if field.name not in omitted):
        candidates = ("_" * more + column.name for more in count())
        free = next(name for name in candidates if name not in taken)
        own.append(column.with_name(free) if is_marked(column) else column)
    return pa.schema(own)


def is_marked(column: pa.Field) -> bool:
    """Return whether this is one of `TYPE_COLUMNS` or `SOURCE_COLUMNS`, under any name."""
    return _ROLE in (column.metadata or {})


def source_names(table: pa.Schema) -> set[str]:
    """Return the names that `SOURCE_COLUMNS` have in a table."""
    candidates = [column for column in table if column.name in SOURCE_SPELLINGS]
    if marked := {column.name for column in candidates if is_marked(column)}:
        return marked
    # A transform removes the marks.
    is_passed_on = candidates == list(SOURCE_COLUMNS)
    return {column.name for column in candidates if is_passed_on}


def from_arrow(stored: pa.DataType, *, json: bool = False) -> Kind:
    """Invert `arrow_type`. Raises OptionError for a type that JSON cannot fill."""
    if pa.types.is_struct(stored):
        if any(b"variant" in (field.metadata or {}) for field in stored):  # Spark's VARIANT
            return JSON
        fields = {}
        for field in stored:
            metadata = field.metadata or {}
            name = field_name(field)
            if is_stray(field):
                name = stray_key(name, metadata[_STRAY].decode())
            if name in fields or not field.nullable:
                raise OptionError(f"field {name!r} must be declared once, and without NOT NULL")
            kind = from_arrow(field.type, json=is_json(field))
            fields[name] = field.name, _marked(kind, metadata)
        return Kind("struct", fields=fields)
    if pa.types.is_map(stored) and stored.key_type == pa.string():
        return Kind("map", from_arrow(stored.item_type, json=json))
    if pa.types.is_list(stored):
        return Kind("array", from_arrow(stored.value_type, json=json))
    if pa.types.is_decimal(stored):
        return Kind("decimal", digits=(stored.precision, stored.scale))
    for name, scalar in SCALARS.items():
        if stored == scalar:
            return JSON if json else Kind(name)
    raise OptionError(
        f"JSON cannot be decoded as {stored}; use {', '.join(SCALARS)}, decimal, variant, array, "
        "struct or map<string, ...>"
    )


def _marked(kind: Kind, metadata: dict[bytes, bytes]) -> Kind:
    if kind.element:
        return replace(kind, element=_marked(kind.element, metadata))
    return replace(kind, unit=metadata.get(_UNIT, b"").decode(), union=_UNION in metadata)


def of_json(schema: Schema) -> Kind:
    """Translate the schema of JSON records. Unions and recursive types become JSON text."""
    names = {"bool": "boolean", "int64": "long", "float64": "double", "bytes": "binary"}
    names |= {"time": "string", "duration": "string"}

    def translate(described: FieldType, depth: int) -> Kind:
        if described.fields and depth < DEPTH_MAX:
            return struct_of((name, translate(each, depth + 1)) for name, each in described.fields)
        if described.item and depth < DEPTH_MAX:
            name = "array" if described.kind == "list" else "map"
            return Kind(name, translate(described.item, depth + 1))
        name = names.get(described.kind, described.kind)
        return Kind(name) if name in SCALARS else ANY_DECIMAL if name == "decimal" else JSON

    try:
        kind = translate(schema.field_type(), 0)
    except SchemaError:  # JSON can be read without it
        return EMPTY
    if kind.name == "array":  # a struct that is encoded by position
        return struct_of([(VALUE, JSON)])
    return kind if kind.name == "struct" else EMPTY
