"""Which column a value goes to, and which type a new column gets.

The first deciding value of a field gives its column a type. A later value of another type goes to
a stray column beside it, so no value changes what a column means. Placeholders such as `""` decide
nothing. The only change of an inferred type is from `long` to `double`, by the first fraction,
unless an integer that a double cannot hold has come before it.

Tasks read a batch in any order. A provisional type therefore records the place of the record that
decided it, and an earlier record overrules it. Once the tasks agree, the rows are those that one
batch per record would have given.
"""

import dataclasses
import re
from collections.abc import Iterator
from contextlib import suppress
from decimal import Decimal
from typing import Any

from msgspec.structs import replace

from orderwire.pipeline.decoding import kinds
from orderwire.pipeline.decoding.column_limit import TABLE_FIELDS_MAX, FieldShare
from orderwire.pipeline.decoding.inference.layouts import RecordLayout
from orderwire.pipeline.decoding.inference.places import Place, is_earlier, overrules
from orderwire.pipeline.decoding.kinds import (
    DEPTH_MAX,
    INTEGERS,
    NUMBERS,
    SCALARS,
    TEMPORAL,
    UNKNOWN,
    Kind,
    is_stored,
)
from orderwire.pipeline.decoding.numbers import exact_integer, nearest_float
from orderwire.pipeline.decoding.spellings import is_non_finite, is_number, parse_boolean

PLACEHOLDERS = frozenset(
    ("", "-", "--", "---", "?", "n/a", "null", "undefined", "unknown", "unavailable")
)
"""What devices send when they have no reading."""
NOT_TEXT = re.compile("[\0\ud800-\udfff]")
"""A field with one of these in its name gets no column."""
_CLASSES = {bool: "boolean", str: "text", dict: "object", list: "array"}
_EXACT_MAX = 1 << 53
_AS_DOUBLE = False
"""The argument `single` of `nearest_float`."""
_LAYOUTS_MAX = 256
_TYPES = {"text": "string", "object": "struct", "whole": "long"}
_SUFFIXES = {"whole": "double", "array": "json"}
_SHAPES: dict[type, tuple[str, ...]] = {
    bool: ("boolean",),
    int: NUMBERS,
    Decimal: ("float", "double", "decimal"),
    str: ("string", *TEMPORAL),
    dict: ("struct", "map"),
    list: ("array",),
}


def is_placeholder(value: object) -> bool:
    """Return whether a value is text that may stand in for a number."""
    return isinstance(value, str) and (
        value.strip().lower() in PLACEHOLDERS or is_non_finite(value)
    )


def suits(value: Any, declared: Kind) -> bool:
    """Return whether a value is meant for a declared column, even if it does not fit."""
    if value is None or declared.name in ("json", "string"):
        return True
    if declared.element or declared.name == "struct" or isinstance(value, dict | list):
        return declared.name in _SHAPES.get(type(value), ())
    if declared.name == "boolean":
        with suppress(ValueError):
            parse_boolean(value)
            return True
        return False
    if not isinstance(value, str):
        return not isinstance(value, bool)
    if declared.name in TEMPORAL:
        return any(map(str.isdigit, value))
    is_base64 = declared.name == "binary" or declared.encoding == kinds.BASE64
    return is_base64 or is_number(value) or is_number(value, comma=True)


def _class_of(value: Any) -> str:
    """Classify a parsed value for inference, such as `text`, `object` or `long`.

    A number is `whole` if both `long` and `double` hold it, and `json` if neither does.
    """
    if found := _CLASSES.get(type(value)):
        return found
    if type(value) is int and abs(value) <= _EXACT_MAX:
        return "whole"
    if type(value) is Decimal and float(value) % 1 > 0:
        return "double"
    holders = []
    with suppress(ArithmeticError, ValueError):
        exact_integer(1 << 63, value)
        holders.append("long")
    with suppress(ArithmeticError):
        nearest_float(_AS_DOUBLE, value)
        holders.append("double")
    return "whole" if len(holders) == 2 else next(iter(holders), "json")


def _is_hollow(value: Any, depth: int = 0) -> bool:
    """Return whether a value consists only of nulls and of empty arrays and objects."""
    if depth < DEPTH_MAX and isinstance(value, list | dict):
        parts = value.values() if isinstance(value, dict) else value
        return all(_is_hollow(each, depth + 1) for each in parts)
    return value is None


def _examples(array: list[Any]) -> list[Any]:
    """Shorten an array of scalars to those that can affect its type, in their order."""
    types = {*map(type, array)}
    if not types.isdisjoint((list, dict)):
        return array
    if types == {int} and max(map(abs, array)) <= _EXACT_MAX:
        return array[:1]
    found: dict[tuple[type, object], Any] = {}
    for each in array:
        sort = each is None or (is_non_finite(each) if type(each) is str else _class_of(each))
        found.setdefault((type(each), sort), each)
    return list(found.values())


def _is_uniform(array: list[Any], depth: int = 0) -> bool:
    """Return whether one type holds all elements."""
    present = [each for each in _examples(array) if each is not None]
    classes = {"nan" if is_non_finite(each) else _class_of(each) for each in present}
    if classes == {"array"}:
        inner = [each for part in present for each in part]
        return depth >= DEPTH_MAX or _is_uniform(inner, depth + 1)
    families = {"whole", "long"}, {"whole", "double", "nan"}, {"text", "nan"}
    return classes in ({"boolean"}, {"object"}) or any(classes <= each for each in families)


@dataclasses.dataclass
class Inference:
    """Applies the inference rules to the values of one record at a time."""

    starts_double: bool = False
    """Whole numbers decide for `double`, which no later number has to change."""
    has_placeholders: bool = True
    """False for the rows of a database, in which `""` is a text column's value."""
    ignores_new: bool = False
    """Fields get no new columns."""
    place: Place = (0, 0, 0)
    """The current record's."""
    share: FieldShare = dataclasses.field(default_factory=FieldShare)
    """That of the current record's topic."""
    is_oversized: bool = False
    """The current record has too many new fields, so only its top-level scalars are added."""
    zone: str = ""
    """The time zone that a pattern gives to the current record's topic."""
    _layouts: dict[tuple[int, int], RecordLayout] = dataclasses.field(default_factory=dict)

    def field_of(self, name: str, record: dict[str, Any], layout: RecordLayout) -> str | None:
        """Return the field of this name; in another case if that has a given type that suits."""
        if NOT_TEXT.search(name):
            return None
        struct = layout.struct
        value = record[name]
        own = name if name in struct.fields else None
        field = layout.spellings.get(name.lower(), name)
        if field == name or layout.is_ambiguous(name, record):
            return own
        if own:
            kind = struct.fields[own][1]
            if not kinds.takes_strays(kind) or (is_stored(kind) and self._fits(value, kind)):
                return own
        kind = struct.fields[field][1]
        if kind.declared:
            is_meant = self.ignores_new or is_placeholder(value) or suits(value, kind)
        else:
            is_meant = value is None or kind.name in ("json", *_SHAPES.get(type(value), ()))
        return field if is_meant else own

    def is_undecided(self, kind: Kind) -> bool:
        """Return whether no record before the current one has decided this type."""
        return not kinds.is_decided(kind) or is_earlier(self.place, kind.since)

    def overrules(self, value: Any, kind: Kind) -> bool:
        """Return whether a value for the field's own column decides its type again."""
        return overrules(self.place, kind.since) and not _is_hollow(value)

    def stray_suffix(self, value: Any, kind: Kind) -> str | None:
        """Return the suffix of a value's stray column.

        It is empty for the field's own column, which may have to widen. It is None for an empty
        array or object that only `_raw` can keep.
        """
        if value is None or not kinds.takes_strays(kind):
            return ""
        own = _class_of(value)
        if own == "json" or (own == "array" and not _is_uniform(value)):
            return "json"
        if self.is_undecided(kind):
            if self.has_placeholders and is_placeholder(value):
                return "text"
            if _is_hollow(value):
                return "" if self._fits(value, kind) else None
            if not kinds.is_decided(kind) or self.overrules(value, kind):
                return ""
        if self._fits(value, kind):
            return ""
        return "json" if _is_hollow(value) else _SUFFIXES.get(own, own)

    def _fits(self, value: Any, kind: Kind) -> bool:
        if value is None or not kinds.takes_strays(kind):
            return True
        if kind.name == "unknown":
            return kind != kinds.ONLY_STRAYS
        own = "double" if kind.name in NUMBERS and is_non_finite(value) else _class_of(value)
        if kind.name == own == "array":
            element = kind.element or UNKNOWN
            is_narrow = element.name in INTEGERS and element.name != "long"
            parts = value if is_narrow else _examples(value)
            return all(self._fits(each, element) for each in parts)
        if kind.name in INTEGERS and own in ("whole", "long"):
            bound = 1 << SCALARS[kind.name].bit_width - 1
            return bool(-bound <= value < bound)
        if (kind.name, own) == ("long", "double"):
            return not kind.frozen or overrules(self.place, kind.refined)
        if (kind.name, own) == ("double", "long"):
            return overrules(self.place, kind.refined)
        return kind.name == ("double" if own == "whole" else _TYPES.get(own, own))

    def infer(self, value: Any, known: Kind, depth: int = 0) -> Kind:
        """Return the type of a value for a field's own column, with which to widen `known`."""
        if value is None or known.name == "json":
            return UNKNOWN
        since = None if _is_hollow(value) else self.place
        kind = Kind("json", provisional=True, widens=True, since=since)
        if depth >= DEPTH_MAX and isinstance(value, list | dict):
            return replace(kind, widens=False)
        if isinstance(value, dict) and known.name != "map":
            fields = kinds.struct_of(self._fields(value, known, depth + 1)).fields
            return replace(kind, name="struct", fields=fields)
        if isinstance(value, list | dict):
            parts = list(value.values() if isinstance(value, dict) else value)
            element = self._element(parts, known.element or UNKNOWN, depth + 1)
            name = "map" if isinstance(value, dict) else "array"
            return replace(kind, name=name, element=element, widens=name == "array")
        is_nan = is_non_finite(value) and known.name in NUMBERS
        own = "double" if is_nan else _class_of(value)
        if own in ("long", "double"):
            return replace(kind, name=own, frozen=own == "long", refined=self.place)
        if own == "whole" and (self.starts_double or not isinstance(value, int)):
            return replace(kind, name="double")
        return replace(kind, name=_TYPES.get(own, own))

    def _element(self, parts: list[Any], known: Kind, depth: int) -> Kind:
        # Text such as "nan" is a number among numbers.
        for each in sorted(_examples(parts), key=is_non_finite):
            if not kinds.includes(known, inferred := self.infer(each, known, depth)):
                known = kinds.widen(known, inferred, TABLE_FIELDS_MAX, [""])
        return known

    def _layout(self, struct: Kind, depth: int) -> RecordLayout:
        """Return the cached `RecordLayout` of a struct.

        The elements of an array share one. It keeps its struct alive, so no id is reused.
        """
        if (key := (id(struct), depth)) not in self._layouts:
            if len(self._layouts) >= _LAYOUTS_MAX:
                self._layouts.clear()
            self._layouts[key] = RecordLayout(struct, is_nested=depth > 1)
        return self._layouts[key]

    def _fields(
        self, record: dict[str, Any], known: Kind, depth: int
    ) -> Iterator[tuple[str, Kind]]:
        layout = self._layout(known, depth)
        for given, value in record.items():
            if NOT_TEXT.search(given):
                continue
            name = self.field_of(given, record, layout) or given
            if name not in known.fields:
                is_nested = depth > 1 or isinstance(value, dict | list)
                if (self.is_oversized and is_nested) or not layout.admits(name, self.share):
                    continue
            kind = kinds.field_kind(known, name)
            if (suffix := self.stray_suffix(value, kind)) == "":
                yield name, self.infer(value, kind, depth)
                continue
            yield name, replace(UNKNOWN, since=kind.since)
            if suffix == "object":
                key = kinds.stray_key(name, suffix)
                yield key, self.infer(value, kinds.field_kind(known, key), depth)
            elif suffix:
                stray = Kind(_TYPES.get(suffix, suffix), provisional=True, since=self.place)
                yield kinds.stray_key(name, suffix), replace(stray, widens=suffix != "json")
