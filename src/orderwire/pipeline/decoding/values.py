"""Parses one record at a time, and converts it without changing a value."""

import base64
import io
import json
import re
from collections import Counter
from collections.abc import Callable
from datetime import date, datetime, time, timedelta
from decimal import MAX_PREC, ROUND_FLOOR, Context, Decimal, Inexact, InvalidOperation
from functools import partial
from typing import Any, Literal

import numpy as np

from orderwire.base.timestamps import EPOCH_MICROSECONDS, parse_date, parse_moment
from orderwire.pipeline.decoding.advice import INVALID_JSON
from orderwire.pipeline.decoding.inference.layouts import RecordLayout
from orderwire.pipeline.decoding.inference.places import is_earlier
from orderwire.pipeline.decoding.inference.rules import NOT_TEXT, Inference
from orderwire.pipeline.decoding.json_repair import repaired
from orderwire.pipeline.decoding.json_text import to_json
from orderwire.pipeline.decoding.kinds import (
    ANY_DECIMAL,
    BASE64,
    NULL_ANY_FIELD,
    NUMBERS,
    SCALARS,
    TEMPORAL,
    Kind,
    field_count,
    is_stored,
    stray_key,
    takes_strays,
    type_name,
)
from orderwire.pipeline.decoding.notes import NoteKind, Remark
from orderwire.pipeline.decoding.numbers import (
    exact_integer,
    nearest_float,
    plain_doubles,
    plain_longs,
)
from orderwire.pipeline.decoding.spellings import (
    is_non_finite,
    is_number,
    parse_boolean,
    parse_number,
)

ARRAY_CELLS_MAX = 20_000_000
"""Per record, and for those that are decoded at once. Each object in an array takes memory for all
fields, also for those that it lacks."""
_SHOWN_MAX = 80
_PROBLEMS_MAX = 5
_PLAIN_ARRAYS: dict[str, Callable[[list[Any]], list[Any] | None]] = {
    "long": plain_longs,
    "double": plain_doubles,
}
CHARSET_ADVICE = "declare its character set, such as --charset cp1252"
_ANY_VALUE = (bool, int, Decimal, float, str, list, dict)
_NUMBER = re.compile(r"-?\d+(\.\d+)?")
_WIDE = Context(60)
_ROUNDING = Context(ANY_DECIMAL.digits[0], traps=[])
_ANY_DECIMAL_UNIT = Decimal(1).scaleb(-ANY_DECIMAL.digits[1])
_CONTAINERS: dict[type, str] = {dict: "an object", list: "an array"}

Convert = Callable[[Any], Any]
NewFields = Literal["refuse", "raw", "ignore"]
"""What a field without a column does: raise, keep the record in `_raw`, or nothing."""


class UndecodableError(Exception):
    """A record cannot become a row. The message is the dead letter's reason."""


def _object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    fields = dict(pairs)
    if len(fields) < len(pairs):
        ((name, _),) = Counter(name for name, _ in pairs).most_common(1)
        raise ValueError(f"duplicate field {name[:_SHOWN_MAX]!r}")
    return fields


_from_json = json.JSONDecoder(
    object_pairs_hook=_object, parse_float=Decimal, parse_constant=Decimal
).decode
_with_duplicates = json.JSONDecoder(
    parse_float=Context(MAX_PREC, traps=[]).create_decimal, parse_constant=Decimal
).decode


def parse(value: bytes) -> Any:
    """Parse JSON with exact numbers, or the array of a NumPy topic. Raises UndecodableError."""
    if value.startswith(np.lib.format.MAGIC_PREFIX):
        try:
            array = np.load(io.BytesIO(value), allow_pickle=False)
        except Exception as error:  # NumPy's header parser raises many kinds
            raise UndecodableError(f"invalid NumPy array: {error}") from None
        if array.dtype.kind not in "biufU" or (array.size and not array.itemsize):
            raise UndecodableError(f"NumPy type {array.dtype} has no column type")
        flat = array.ravel().tolist()
        return {"dtype": str(array.dtype), "shape": list(array.shape), "values": flat}
    text = _unframed(value)
    try:
        return _from_json(text.decode(json.detect_encoding(text)))
    except (ValueError, ArithmeticError, RecursionError) as error:
        if value.startswith(b"\0\0") and text is value:
            raise UndecodableError(
                f"schema registry framing (schema id {int.from_bytes(value[1:5])}) around a "
                "payload that is not JSON; pass --schema-registry or --schema-file"
            ) from None
        advice = f"; if it is text, {CHARSET_ADVICE}" if isinstance(error, UnicodeError) else ""
        raise UndecodableError(f"{INVALID_JSON}{error}{advice}") from None


def parse_leniently(value: bytes, *, comma: bool = False, notes: list[Remark] | None = None) -> Any:
    """Also accept duplicate fields, and what `json_repair` corrects. Raises ValueError.

    It adds to `notes` for each value that it cannot read.
    """
    content = _unframed(value)
    try:
        text, unreadable = repaired(content.decode(json.detect_encoding(content)), comma=comma)
        record = _with_duplicates(text)
    except (ArithmeticError, RecursionError) as error:
        raise ValueError(error) from None
    if notes is not None:
        notes += [Remark(NoteKind.UNREADABLE, name[:_SHOWN_MAX]) for name in unreadable]
    return record


def _unframed(value: bytes) -> bytes:
    """Remove Confluent's magic byte and schema id. UTF-32 has a zero where the payload starts."""
    return value[5:] if value[:2] == b"\0\0" and value[5:6] in (b"{", b"[") else value


class Converter:
    """Converts parsed records of one type to the values of its columns."""

    def __init__(
        self, record: Kind, new_fields: NewFields = "refuse", inference: Inference | None = None
    ) -> None:
        self._new_fields = new_fields
        self._inference = inference or Inference()
        self._complete = True
        """Whether the columns hold the current record exactly, so that it needs no `_raw`."""
        self._bad_fields = record.notation.bad_fields if record.notation else ""
        self._cells = 0
        """The cells that the current record's arrays take, which `ARRAY_CELLS_MAX` limits."""
        self.lacked_room = False
        """Whether a limit has kept a value of the last record out of the columns."""
        self.notes: list[Remark] = []
        """What the last record's columns do not hold as it was meant."""
        self.problems: list[str] = []
        """Why columns of the last record are null although it has values for them."""
        self.respelled: dict[str, str] = {}
        """How records last spelled a declared field, by its path, if in another case."""
        self._convert = self._of_struct(record, path="$", prefix="")

    def convert(self, record: dict[str, Any]) -> tuple[dict[str, Any], bool]:
        """Return the columns, and whether they hold all of the record. Raises UndecodableError."""
        self._complete = True
        self.lacked_room = False
        self._cells = 0
        self.notes.clear()
        self.problems.clear()
        return self._convert(record), self._complete

    def _of(self, kind: Kind, path: str, column: str) -> Convert:
        accepted, convert = self._conversion(kind, path, column)
        stored = is_stored(kind)
        takes_quoted = kind.declared and kind.name in NUMBERS and kind.encoding != BASE64
        if self._bad_fields == NULL_ANY_FIELD:
            becomes_null = not takes_strays(kind)
        else:
            becomes_null = kind.declared and self._bad_fields == "null"

        def checked(value: Any) -> Any:
            if value is None:
                return None
            if not stored:
                self._complete = False
            try:
                if takes_quoted and type(value) is str:
                    return convert(parse_number(value, comma=kind.comma))
                if type(value) in accepted:
                    return convert(value)
                problem = "is not of type"
            except (ValueError, ArithmeticError, RecursionError):
                is_word = type(value) not in accepted and not is_number(value, comma=kind.comma)
                problem = "is not of type" if is_word else "does not fit type"
            if becomes_null:
                self._note(NoteKind.UNREADABLE, path)
                self._explain(_misfit(path, value, problem, kind))
                return None
            raise _misfit(path, value, problem, kind)

        return checked

    def _note(self, kind: NoteKind, path: str) -> None:
        self._complete = False
        self.notes.append(Remark(kind, path.removeprefix("$.")))

    def _explain(self, problem: UndecodableError | str) -> None:
        if len(self.problems) < _PROBLEMS_MAX:
            self.problems.append(str(problem))

    def _leave_out(self) -> None:
        self._complete = False
        self.lacked_room = True

    def _of_array(self, element: Kind, path: str, convert_element: Convert) -> Convert:
        width = 0 if element.element else field_count(element)
        at_once = _PLAIN_ARRAYS.get(element.name)

        def convert(array: list[Any]) -> list[Any] | None:
            if at_once and (numbers := at_once(array)) is not None:
                return numbers
            if self._cells + width * len(array) > ARRAY_CELLS_MAX:
                self._leave_out()
                self._explain(f"{path}: the array is too large")
                return None
            self._cells += width * len(array)
            return list(map(convert_element, array))

        return convert

    def _conversion(self, kind: Kind, path: str, column: str) -> tuple[tuple[type, ...], Convert]:
        if kind.element:
            element = self._of(kind.element, f"{path}[]", column)
            if kind.name == "map":
                return (dict,), lambda value: [(k.encode(), element(v)) for k, v in value.items()]
            return (list,), self._of_array(kind.element, path, element)
        match kind.name:
            case "struct":
                return (dict,), self._of_struct(kind, path, f"{column}.")
            case "byte" | "short" | "int" | "long":
                return (int, Decimal, float), partial(
                    exact_integer, 1 << SCALARS[kind.name].bit_width - 1
                )
            case "float" | "double":
                return (int, Decimal, float, str), partial(self._floating, kind.name == "float")
            case "decimal" if kind.digits == ANY_DECIMAL.digits and not kind.declared:
                return (int, Decimal, str), partial(self._any_decimal, path)
            case "decimal":
                exact = Context(kind.digits[0], traps=[Inexact, InvalidOperation])
                unit = Decimal(1).scaleb(-kind.digits[1])
                packed = kind.encoding == BASE64
                return (int, Decimal, str), partial(_decimal, exact, unit, packed)
            case "timestamp" | "timestamp_ntz" | "date" if kind.encoding:
                return (str, int, Decimal), partial(self._since_epoch, kind, path)
            case "timestamp" | "timestamp_ntz":
                return (str,), partial(self._timestamp, kind, path)
            case "date":
                return (str,), parse_date
            case "binary":
                return (str,), partial(base64.b64decode, validate=True)
            case "string":
                accepted = (str,) if takes_strays(kind) else _ANY_VALUE
                return accepted, partial(self._text, kind)
            case "json":
                return _ANY_VALUE, partial(self._json, kind)
            case "boolean" if kind.declared:
                return (bool, int, str), parse_boolean
            case name:
                return (bool,) if name == "boolean" else (), bool

    def _of_struct(self, kind: Kind, path: str, prefix: str) -> Convert:
        """Return the function that converts the objects of a struct type.

        Paths consist of the names of fields, and `prefix` of those of the enclosing columns.
        """
        fields: dict[str, tuple[str, Kind, Convert]] = {}  # on demand: the type may change often
        layout = RecordLayout(kind, is_nested=bool(prefix))
        inference = self._inference
        own_fields: set[str] = set()
        """Those that need no search for a field in another case."""

        def prepared(key: str, name: str) -> tuple[str, Kind, Convert]:
            if key not in fields:
                column, field = kind.fields[key]
                fields[key] = column, field, self._of(field, f"{path}.{name}", prefix + column)
            return fields[key]

        def find(given: str, record: dict[str, Any]) -> str | None:
            if (name := inference.field_of(given, record, layout)) is None:
                self._without_column(given, path, layout)
                return None
            if name == given == layout.spellings.get(given.lower(), given):
                own_fields.add(given)
            elif name != given and not kind.fields[name][1].declared:  # it may be another field
                self._complete = False
            elif given not in kind.fields:
                self.respelled[f"{path}.{name}"] = given
            prepared(name, name)
            return name

        def store_stray(row: dict[str, Any], name: str, suffix: str | None, value: Any) -> None:
            if suffix is None:
                self._complete = False
            elif (key := stray_key(name, suffix)) not in kind.fields:
                _, own = kind.fields[name]
                misfit = _misfit(f"{path}.{name}", value, "is not of type", own)
                if self._new_fields != "raw":
                    raise misfit
                self._leave_out()
                if own.frozen:
                    self._explain(misfit)
            else:
                column, field, convert_field = prepared(key, name)
                if field.since and inference.overrules(value, field):
                    raise UndecodableError(f"{path}.{name} has an earlier value")
                row[column] = convert_field(value)
                self.notes.append(Remark(NoteKind.STRAY, prefix + column))

        def convert(record: dict[str, Any]) -> dict[str, Any]:
            row: dict[str, Any] = {}
            for given, value in record.items():
                if (name := given if given in own_fields else find(given, record)) is None:
                    continue
                column, field, convert_field = fields[name]
                if field.since and is_earlier(inference.place, field.since):
                    if (suffix := inference.stray_suffix(value, field)) != "":
                        store_stray(row, name, suffix, value)
                        continue
                    if takes_strays(field) and inference.overrules(value, field):
                        raise UndecodableError(f"{path}.{name} has an earlier value")
                was_complete = self._complete
                try:
                    row[column] = convert_field(value)
                except UndecodableError:
                    if (suffix := inference.stray_suffix(value, field)) == "":
                        raise
                    self._complete = was_complete
                    store_stray(row, name, suffix, value)
            return row

        return convert

    def _without_column(self, name: str, path: str, layout: RecordLayout) -> None:
        if self._new_fields == "ignore":
            return
        if NOT_TEXT.search(name):
            self._complete = False
        elif self._new_fields == "refuse" and layout.admits(name, self._inference.share):
            raise UndecodableError(f"{path} has the new field {name[:_SHOWN_MAX]!r}")
        else:
            self._leave_out()

    def _text(self, kind: Kind, value: Any) -> bytes | None:
        if not isinstance(value, str):
            self._complete &= kind.declared
            return self._json(kind, value)
        try:
            return value.encode()
        except UnicodeEncodeError:  # a lone surrogate
            if not (kind.widens or kind.written):
                raise
            self._complete = False
            return value.encode(errors="replace")

    def _json(self, kind: Kind, value: Any) -> bytes | None:
        try:
            return to_json(value)
        except (UnicodeEncodeError, RecursionError):
            if kind.declared:
                raise
            self._complete = False
            return None

    def _floating(self, single: bool, value: int | Decimal | float | str) -> float:
        if isinstance(value, str):
            if not is_non_finite(value):
                raise ValueError(value)
            return float(parse_number(value))
        nearest = nearest_float(single, value)
        if isinstance(value, Decimal) and value.is_finite():
            self._complete &= value == Decimal(
                str(np.float32(nearest)) if single else repr(nearest)
            )
        return nearest

    def _any_decimal(self, path: str, value: int | Decimal | str) -> Decimal | None:
        exact = Decimal(value)
        nearest = rounded(exact)
        self._complete &= nearest is not None and nearest == exact
        if nearest is None:
            self._explain(_misfit(path, value, "does not fit type", ANY_DECIMAL))
        return nearest

    def _since_epoch(self, kind: Kind, path: str, value: str | int | Decimal) -> date | datetime:
        if isinstance(value, str) and not _NUMBER.fullmatch(value):
            if kind.name == "date":
                return parse_date(value)
            return self._timestamp(kind, path, value)
        exact = _WIDE.multiply(Decimal(value), Decimal(EPOCH_MICROSECONDS[kind.encoding]))
        whole = exact_integer(1 << 63, exact.to_integral_value(ROUND_FLOOR))
        self._complete &= whole == exact
        moment = datetime(1970, 1, 1) + timedelta(microseconds=whole)
        if kind.name == "date" and moment.time() != time():
            raise ValueError(value)
        return moment.date() if kind.name == "date" else moment

    def _timestamp(self, kind: Kind, path: str, text: str) -> datetime:
        own_zone = self._inference.zone if kind.name == "timestamp" and kind.declared else ""
        moment = parse_moment(text, own_zone or kind.zone)
        if moment.value.tzinfo and kind.name != "timestamp":
            raise ValueError(text)
        if moment.is_rounded:
            self._complete = False
        if moment.is_ambiguous:
            self._note(NoteKind.AMBIGUOUS, path)
        return moment.value


def _misfit(path: str, value: Any, problem: str, kind: Kind) -> UndecodableError:
    shown = _CONTAINERS.get(type(value)) or (repr(value) if isinstance(value, str) else str(value))
    return UndecodableError(
        f"{path}: {shown[:_SHOWN_MAX]} {problem} {type_name(kind)}{_remedy(value, kind)}"
    )


def _remedy(value: Any, kind: Kind) -> str:
    """Name the option with which a rejected value would be read."""
    if isinstance(value, str) and kind.name in NUMBERS and not kind.encoding:
        if kind.name == "decimal" and value.endswith("="):
            return "; for Kafka Connect's decimals, pass --base64-decimals"
        with_point = is_number(value)
        with_comma = is_number(value, comma=True)
        if kind.comma and with_point and not with_comma:
            return "; with --decimal-comma, this point could also separate thousands"
        if not kind.comma and with_comma and not with_point:
            return "; if it has a decimal comma, pass --decimal-comma"
    if kind.declared and kind.name in TEMPORAL and not kind.encoding:
        return "; expected ISO 8601, day.month.year with dots, or a number with --epoch-unit"
    return ""


def rounded(value: Decimal) -> Decimal | None:
    """Return the nearest value of `ANY_DECIMAL`, or None if it is out of range."""
    nearest = _ROUNDING.quantize(value, _ANY_DECIMAL_UNIT)
    return None if nearest.is_nan() else nearest


def _decimal(exact: Context, unit: Decimal, packed: bool, value: int | Decimal | str) -> Decimal:
    if packed and isinstance(value, str):
        if not (unscaled := base64.b64decode(value, validate=True)):
            raise ValueError(value)
        value = exact.multiply(Decimal(int.from_bytes(unscaled, signed=True)), unit)
    if (number := exact.quantize(Decimal(value), unit)).is_nan():
        raise ValueError(value)
    return number
