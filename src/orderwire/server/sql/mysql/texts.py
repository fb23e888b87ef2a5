"""The functions of texts. Positions and lengths count code points, as in MySQL."""

from collections.abc import Callable
from functools import partial

from orderwire.server.sql.limits import STATEMENT_BYTES_MAX
from orderwire.server.sql.mysql import numbers
from orderwire.server.sql.mysql.comparisons import comparable
from orderwire.server.sql.mysql.conversions import as_decimal, as_integer, as_text
from orderwire.server.sql.mysql.literals import SCALE_MAX
from orderwire.server.sql.mysql.templates import failure, fill
from orderwire.server.sql.mysql.values import (
    EXACT,
    SqlKind,
    Value,
    integer,
    literal_integer,
    text,
    unsupported,
)

_COUNT_MAX = 2**31 - 1
_TOO_LONG = failure(f"a function would lengthen a text by over {STATEMENT_BYTES_MAX:,} bytes")
_UNCHANGED = {
    "lower": "220 23a-37f 3cf-3d8 3f4-3ff 48a 4c0 4c5 4c9 4cd 4f6 4fa-52e 10a0-1cbf 1e9e 1efa-1efe "
    "2132 2183 2c00-a7f5 10400-10ffff",
    "upper": "df 180 19a-19e 23c-252 25c 261 265-266 26a-26c 271 27d 282 287 289 28c 29d-29e "
    "371-37d 3d7-3d9 3f3-3fb 48b 4c6 4ca 4ce-4cf 4f7 4fb-52f 10d0-1d8e 1efb-1eff 214e 2184 "
    "2c30-abbf 10428-10ffff",
}
"""The code points that only DuckDB maps. MySQL's cases are those of Unicode 3.0."""


def _text(sql: str, *given: Value) -> Value:
    return Value(sql, SqlKind.TEXT, ignores_case=any(each.ignores_case for each in given))


def _strict(template: str, *arguments: str) -> str:
    """Like `fill`, but the result is null if an argument is."""
    are_known = " AND ".join(f"${at} IS NOT NULL" for at in range(len(arguments)))
    return fill(f"CASE WHEN {are_known} THEN {template} END", *arguments)


def _count(value: Value) -> str:
    """Return a position or a length, within the range that DuckDB accepts."""
    if isinstance(value.literal, int):
        return integer(max(-_COUNT_MAX, min(value.literal, _COUNT_MAX))).sql
    template = f"if(abs(CAST($0 AS HUGEINT)) > {_COUNT_MAX}, sign($0) * {_COUNT_MAX}, $0)"
    return fill(template, as_integer(value))


def searched(*values: Value) -> list[str]:
    """Return texts, in lower case if one of them ignores case."""
    ignores_case = any(each.ignores_case for each in values)
    return [f"lower({as_text(each)})" if ignores_case else as_text(each) for each in values]


def _concat(first: Value, *others: Value) -> Value:
    return _text(f"({' || '.join(map(as_text, (first, *others)))})", first, *others)


def _concat_ws(separator: Value, first: Value, *others: Value) -> Value:
    given = (separator, first, *others)
    return _text(f"concat_ws({', '.join(map(as_text, given))})", *given)


def _length(function: str, value: Value) -> Value:
    is_binary = value.kind is SqlKind.BINARY
    sql = f"octet_length({value.sql})" if is_binary else f"{function}({as_text(value)})"
    return Value(sql, SqlKind.INTEGER)


def _cased(function: str, value: Value) -> Value:
    spans = (each.replace("-", r"}-\x{") for each in _UNCHANGED[function].split())
    kept = "'[" + "".join(rf"\x{{{each}}}" for each in spans) + "]'"
    one = f"if(regexp_matches(c, {kept}), c, {function}(c))"
    each = f"array_to_string(list_transform(string_split($0, ''), lambda c: {one}), '')"
    given = f"replace({as_text(value)}, 'ϲ', 'σ')" if function == "upper" else as_text(value)
    return _text(fill(f"if(regexp_matches($0, {kept}), {each}, {function}($0))", given), value)


def _trim(side: Value, what: Value, value: Value) -> Value:
    """Unlike in DuckDB, `what` is removed as a whole."""
    template = "$0"
    run = "'(?:' || regexp_escape($1) || ')+'"
    if side.literal != "TRAILING":
        template = f"regexp_replace({template}, '^' || {run}, '')"
    if side.literal != "LEADING":
        template = f"regexp_replace({template}, {run} || '$', '')"
    return _text(_strict(template, as_text(value), as_text(what)), value)


def _without_spaces(function: str, value: Value) -> Value:
    return _text(f"{function}({as_text(value)}, ' ')", value)


def _end(function: str, value: Value, length: Value) -> Value:
    return _text(_strict(f"{function}($0, greatest($1, 0))", as_text(value), _count(length)), value)


def _substring(value: Value, start: Value, length: Value | None = None) -> Value:
    template = "if($1 = 0 OR -$1 > length($0), '', substring($0, $1, greatest($2, 0)))"
    counts = (_count(start), _count(length or integer(_COUNT_MAX)))
    return _text(_strict(template, as_text(value), *counts), value)


def _substring_index(value: Value, delimiter: Value, count: Value) -> Value:
    parts = "string_split($0, $1)[if($2 > 0, 1, $2):if($2 > 0, $2, -1)]"
    size = f"least(length(array_to_string({parts}, '')) + (abs($2) - 1) * length($1), length($0))"
    template = f"CASE WHEN $1 = '' OR $2 = 0 THEN '' WHEN $2 > 0 THEN left($0, {size}) "
    template += f"ELSE right($0, {size}) END"
    return _text(_strict(template, as_text(value), as_text(delimiter), _count(count)), value)


def _replace(value: Value, old: Value, new: Value) -> Value:
    found = "(strlen($0) - strlen(replace($0, $1, ''))) // strlen($1)"
    grows = f"strlen($2) > strlen($1) AND {found} * strlen($2) > {STATEMENT_BYTES_MAX}"
    template = f"if($1 <> '' AND {grows}, {_TOO_LONG}, replace($0, $1, $2))"
    return _text(fill(template, *map(as_text, (value, old, new))), value)


def _locate(needle: Value, value: Value, start: Value | None = None) -> Value:
    if start is None:
        return Value(fill("instr($1, $0)", *searched(needle, value)), SqlKind.INTEGER)
    found = "coalesce(nullif(instr(substring($1, $2), $0), 0) + $2 - 1, 0)"
    template = f"if($2 BETWEEN 1 AND length($1) + 1, {found}, 0)"
    return Value(_strict(template, *searched(needle, value), _count(start)), SqlKind.INTEGER)


def _instr(value: Value, needle: Value) -> Value:
    return _locate(needle, value)


def _padded(function: str, value: Value, length: Value, padding: Value) -> Value:
    template = (
        f"CASE WHEN $1 > {STATEMENT_BYTES_MAX} THEN {_TOO_LONG} WHEN $1 < 0 THEN NULL "
        f"WHEN $2 = '' THEN left($0, $1) ELSE {function}($0, CAST($1 AS INTEGER), $2) END"
    )
    return _text(_strict(template, as_text(value), _count(length), as_text(padding)), value)


def _repeat(value: Value, count: Value) -> Value:
    template = f"if(strlen($0) * $1 > {STATEMENT_BYTES_MAX}, {_TOO_LONG}, repeat($0, $1))"
    return _text(fill(template, as_text(value), _count(count)), value)


def _reverse(value: Value) -> Value:
    return _text(f"array_to_string(list_reverse(string_split({as_text(value)}, '')), '')", value)


def _hex(value: Value) -> Value:
    if value.kind not in (SqlKind.BINARY, SqlKind.INTEGER, SqlKind.NULL, SqlKind.TEXT):
        raise unsupported(f"HEX of the type {value.kind.name}", "CAST it AS SIGNED or AS CHAR")
    return _text(f"hex({as_text(value) if value.kind is SqlKind.NULL else value.sql})")


def _field(value: Value, first: Value, *others: Value) -> Value:
    if len({each.kind for each in (value, first, *others)}) > 1:
        raise unsupported("FIELD of different types", "CAST them to one type")
    subject, *options = comparable([value, first, *others], in_order=False)
    branches = " ".join(f"WHEN $0 = ${at} THEN {at}" for at in range(1, len(options) + 1))
    return Value(
        fill(f"CAST(CASE {branches} ELSE 0 END AS BIGINT)", subject, *options), SqlKind.INTEGER
    )


def _find_in_set(needle: Value, listed: Value) -> Value:
    position = "coalesce(list_position(string_split($1, ','), $0), 0)"
    template = f"CAST(if($1 = '', 0, {position}) AS BIGINT)"
    return Value(_strict(template, *searched(needle, listed)), SqlKind.INTEGER)


def _elt(position: Value, first: Value, *others: Value) -> Value:
    options = ", ".join(map(as_text, (first, *others)))
    return _text(f"list_extract([{options}], greatest({_count(position)}, 0))", first, *others)


def _strcmp(first: Value, second: Value) -> Value:
    texts = comparable([_text(as_text(each), each) for each in (first, second)], in_order=True)
    return Value(fill("CAST($0 > $1 AS BIGINT) - CAST($0 < $1 AS BIGINT)", *texts), SqlKind.INTEGER)


def _format(value: Value, places: Value) -> Value:
    digits = max(0, min(literal_integer(places, "the number of decimals"), SCALE_MAX))
    is_exact = value.kind in EXACT
    rounded = value if is_exact else numbers.FUNCTIONS["round"](value, integer(digits))
    units = as_decimal(rounded, digits).sql
    template = f"if($1, '-', '') || format('{{:,}}', abs(CAST($0 AS HUGEINT)) // {10**digits})"
    if digits:
        template += f" || '.' || lpad(CAST(abs($0 % {10**digits}) AS VARCHAR), {digits}, '0')"
    return _text(fill(template, units, f"({units} < 0)" if is_exact else f"signbit({rounded.sql})"))


def _space(count: Value) -> Value:
    return _repeat(text(" "), count)


FUNCTIONS: dict[str, Callable[..., Value]] = {
    **dict.fromkeys(("char_length", "character_length"), partial(_length, "length")),
    "concat": _concat,
    "concat_ws": _concat_ws,
    "elt": _elt,
    "field": _field,
    "find_in_set": _find_in_set,
    "format": _format,
    "hex": _hex,
    "instr": _instr,
    **dict.fromkeys(("lcase", "lower"), partial(_cased, "lower")),
    **{name: partial(_end, name) for name in ("left", "right")},
    **dict.fromkeys(("length", "octet_length"), partial(_length, "strlen")),
    "locate": _locate,
    **{name: partial(_padded, name) for name in ("lpad", "rpad")},
    **{name: partial(_without_spaces, name) for name in ("ltrim", "rtrim")},
    **dict.fromkeys(("mid", "substring"), _substring),
    "repeat": _repeat,
    "replace": _replace,
    "reverse": _reverse,
    "space": _space,
    "strcmp": _strcmp,
    "substring_index": _substring_index,
    "trim": _trim,
    **dict.fromkeys(("ucase", "upper"), partial(_cased, "upper")),
}
