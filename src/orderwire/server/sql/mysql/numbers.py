"""Arithmetic, and the mathematical functions."""

import math
from collections.abc import Callable
from decimal import Decimal
from functools import partial

from orderwire.server.sql.mysql import decimals, literals
from orderwire.server.sql.mysql.conversions import (
    as_decimal,
    as_double,
    as_integer,
    finite,
    nearest_even,
)
from orderwire.server.sql.mysql.templates import failure, fill
from orderwire.server.sql.mysql.values import EXACT, SqlKind, Value, literal_integer, unsupported

_DIVIDED_SCALE = 20
"""The decimals that DIV keeps of a double. They hold all its digits, from 0.001 upwards."""
_PLACES_MAX = 22


def unsigned(sql: str) -> Value:
    """Return a BIGINT UNSIGNED. Only its lower half is supported."""
    below = failure("a BIGINT UNSIGNED value is out of range; CAST the operands AS SIGNED")
    checked = fill(f"CASE WHEN $0 < 0 THEN {below} ELSE $0 END", sql)
    return Value(checked, SqlKind.INTEGER, is_unsigned=True)


def _whole(sql: str, *operands: Value) -> Value:
    is_unsigned = any(each.is_unsigned for each in operands)
    return unsigned(sql) if is_unsigned else Value(sql, SqlKind.INTEGER)


def _double(sql: str) -> Value:
    return Value(finite(sql), SqlKind.DOUBLE)


def _are_exact(*values: Value) -> bool:
    return all(each.kind in EXACT for each in values)


def _aligned(left: Value, right: Value) -> tuple[str, str, int]:
    stored = max(left.stored_scale, right.stored_scale)
    return decimals.units(left, stored), decimals.units(right, stored), stored


def _decimal(sql: str, scale: int, stored: int, *operands: Value) -> Value:
    is_mixed = any(each.has_mixed_scales for each in operands)
    exact = Value(sql, SqlKind.DECIMAL, scale, stored - scale)
    return decimals.shown(exact)._replace(has_mixed_scales=is_mixed)


def _sum(operator: str, left: Value, right: Value) -> Value:
    if left.kind is right.kind is SqlKind.INTEGER:
        return _whole(f"({left.sql} {operator} {right.sql})", left, right)
    if not _are_exact(left, right):
        return _double(f"({as_double(left)} {operator} {as_double(right)})")
    first, second, stored = _aligned(left, right)
    sql = f"(CAST({first} AS HUGEINT) {operator} {second})"
    return _decimal(sql, max(left.scale, right.scale), stored, left, right)


def _product(left: Value, right: Value) -> Value:
    if left.kind is right.kind is SqlKind.INTEGER:
        return _whole(f"({left.sql} * {right.sql})", left, right)
    if not _are_exact(left, right):
        return _double(f"({as_double(left)} * {as_double(right)})")
    scale = min(left.scale + right.scale, literals.SCALE_MAX)
    sql = f"(CAST({left.sql} AS HUGEINT) * {right.sql})"
    return _decimal(sql, scale, left.stored_scale + right.stored_scale, left, right)


def _quotient(left: Value, right: Value) -> Value:
    if _are_exact(left, right):
        return decimals.shown(decimals.quotient(left, right))
    return _double(f"({as_double(left)} / nullif({as_double(right)}, 0))")


def _whole_quotient(left: Value, right: Value) -> Value:
    """DIV computes with decimals, so that 0.3e0 DIV 0.1e0 is 3."""
    if right.kind not in EXACT:
        small = failure("DIV does not support a divisor below 0.001; use FLOOR and /")
        check = f"CASE WHEN abs($0) < 1e-3 AND $0 <> 0 THEN {small} ELSE $0 END"
        right = Value(fill(check, as_double(right)), SqlKind.DOUBLE)
    exact = (v if v.kind in EXACT else as_decimal(v, _DIVIDED_SCALE) for v in (left, right))
    first, second, _ = _aligned(*exact)
    return _whole(f"CAST({first} // nullif({second}, 0) AS BIGINT)", left, right)


def _remainder(left: Value, right: Value) -> Value:
    if not _are_exact(left, right):
        return Value(f"({as_double(left)} % nullif({as_double(right)}, 0))", SqlKind.DOUBLE)
    first, second, stored = _aligned(left, right)
    sql = f"({first} % nullif({second}, 0))"
    if left.kind is right.kind is SqlKind.INTEGER:
        return Value(sql, SqlKind.INTEGER, is_unsigned=left.is_unsigned)
    return _decimal(sql, max(left.scale, right.scale), stored, left, right)


def negative(value: Value) -> Value:
    """Return the result of a minus sign."""
    if isinstance(value.literal, Decimal):
        spelled = f"{value.literal.copy_negate():f}"
        return literals.number(spelled if "." in spelled else f"{spelled}.")
    if value.kind is SqlKind.INTEGER and isinstance(value.literal, int):
        return literals.number(f"{-value.literal}{'.' if value.literal < 0 else ''}")
    if value.kind is SqlKind.INTEGER:
        return Value(f"(- {value.sql})", SqlKind.INTEGER)
    if value.kind is SqlKind.DECIMAL:
        return decimals.shown(value.typed(f"(- {value.sql})"))
    return Value(f"(- {as_double(value)})", SqlKind.DOUBLE)


def _bits(template: str, left: Value, right: Value) -> Value:
    operands = (unsigned(as_integer(each)).sql for each in (left, right))
    return Value(fill(template, *operands), SqlKind.INTEGER, is_unsigned=True)


def _abs(value: Value) -> Value:
    if value.kind in EXACT:
        return decimals.shown(value.typed(f"abs({value.sql})"))
    return Value(f"abs({as_double(value)})", SqlKind.DOUBLE)


def _sign(value: Value) -> Value:
    sql = value.sql if value.kind in EXACT else as_double(value)
    return Value(f"CAST(sign({sql}) AS BIGINT)", SqlKind.INTEGER)


def _floor(value: Value, *, is_ceiling: bool = False) -> Value:
    if value.kind is SqlKind.INTEGER:
        return value.typed(value.sql)
    if value.kind is not SqlKind.DECIMAL:
        return Value(f"{'ceil' if is_ceiling else 'floor'}({as_double(value)})", SqlKind.DOUBLE)
    unit = decimals.power(value.stored_scale)
    step = "+ CAST($0 % {0} > 0 AS BIGINT)" if is_ceiling else "- CAST($0 % {0} < 0 AS BIGINT)"
    return Value(
        fill(f"CAST($0 // {unit} {step.format(unit)} AS BIGINT)", value.sql), SqlKind.INTEGER
    )


def _round(value: Value, places: Value | None = None, *, truncates: bool = False) -> Value:
    digits = 0 if places is None else literal_integer(places, "the number of decimals")
    if abs(digits) > _PLACES_MAX:
        raise unsupported(f"rounding to {digits} decimals", f"use at most {_PLACES_MAX}")
    if value.kind not in EXACT:
        return _round_double(as_double(value), digits, truncates)
    scale = max(0, min(digits, value.scale))
    cut = value.stored_scale - min(digits, value.scale)
    if cut == 0:
        return value.typed(value.sql)
    if value.hidden and digits > value.scale:
        raise unsupported("more decimals than a quotient has", "CAST an operand AS DOUBLE")
    sql = f"({value.sql} // {decimals.power(cut)})"
    if not truncates:
        sql = decimals.rounded_quotient(value.sql, cut)
    if digits < 0:
        sql = f"(CAST({sql} AS HUGEINT) * {decimals.power(-digits)})"
    if value.kind is SqlKind.INTEGER:
        return value.typed(f"CAST({sql} AS BIGINT)")
    return Value(sql, SqlKind.DECIMAL, scale, has_mixed_scales=value.has_mixed_scales and scale > 0)


def _round_double(sql: str, digits: int, truncates: bool) -> Value:
    whole = (lambda each: f"trunc({each})") if truncates else nearest_even
    unit = f"1e{abs(digits)}"
    if digits <= 0:
        return _double(f"({whole(f'({sql} / {unit})')} * {unit})")
    scaled = f"($0 * {unit})"
    template = f"CASE WHEN isinf({scaled}) THEN $0 ELSE {whole(scaled)} / {unit} END"
    return Value(fill(template, sql), SqlKind.DOUBLE)


def _truncate(value: Value, places: Value) -> Value:
    return _round(value, places, truncates=True)


def _of_one(template: str, value: Value) -> Value:
    return Value(fill(template, as_double(value)), SqlKind.DOUBLE)


def _unbounded(template: str, value: Value) -> Value:
    return _double(fill(template, as_double(value)))


def _power(base: Value, exponent: Value) -> Value:
    return _double(f"pow({as_double(base)}, {as_double(exponent)})")


def _log(first: Value, second: Value | None = None) -> Value:
    if second is None:
        return _of_one("CASE WHEN $0 > 0 THEN ln($0) END", first)
    template = "CASE WHEN $0 > 0 AND $0 <> 1 AND $1 > 0 THEN ln($1) / ln($0) END"
    return Value(fill(template, as_double(first), as_double(second)), SqlKind.DOUBLE)


def _atan(first: Value, second: Value | None = None) -> Value:
    if second is None:
        return _of_one("atan($0)", first)
    return Value(f"atan2({as_double(first)}, {as_double(second)})", SqlKind.DOUBLE)


OPERATORS: dict[str, Callable[..., Value]] = {
    "+": partial(_sum, "+"),
    "-": partial(_sum, "-"),
    "*": _product,
    "/": _quotient,
    "DIV": _whole_quotient,
    "%": _remainder,
    "&": partial(_bits, "$0 & $1"),
    "|": partial(_bits, "$0 | $1"),
    "^": partial(_bits, "xor($0, $1)"),
    "<<": partial(_bits, "$0 << $1"),
    ">>": partial(_bits, "$0 >> $1"),
}
FUNCTIONS: dict[str, Callable[..., Value]] = {
    "abs": _abs,
    "acos": partial(_of_one, "CASE WHEN abs($0) <= 1 THEN acos($0) END"),
    "asin": partial(_of_one, "CASE WHEN abs($0) <= 1 THEN asin($0) END"),
    "atan": _atan,
    "atan2": _atan,
    "ceil": partial(_floor, is_ceiling=True),
    "ceiling": partial(_floor, is_ceiling=True),
    "cos": partial(_of_one, "cos($0)"),
    "degrees": partial(_unbounded, f"$0 * {180 / math.pi!r}e0"),
    "exp": partial(_unbounded, "exp($0)"),
    "floor": _floor,
    "ln": partial(_of_one, "CASE WHEN $0 > 0 THEN ln($0) END"),
    "log": _log,
    "log10": partial(_of_one, "CASE WHEN $0 > 0 THEN log10($0) END"),
    "log2": partial(_of_one, "CASE WHEN $0 > 0 THEN log2($0) END"),
    "mod": _remainder,
    "pow": _power,
    "power": _power,
    "radians": partial(_of_one, f"$0 * {math.pi / 180!r}e0"),
    "round": _round,
    "sign": _sign,
    "sin": partial(_of_one, "sin($0)"),
    "sqrt": partial(_of_one, "CASE WHEN $0 >= 0 THEN sqrt($0) END"),
    "tan": partial(_of_one, "tan($0)"),
    "truncate": _truncate,
}
