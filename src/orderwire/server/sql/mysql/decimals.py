"""MySQL's exact numbers, as integers with an implied point.

DuckDB's own DECIMAL divides as a double, and picks other scales. An integer that overflows is an
error there, so a result is exact or absent.
"""

from decimal import Decimal

from orderwire.server.sql.mysql.templates import fill
from orderwire.server.sql.mysql.values import SqlKind, Value, unsupported

_POWER_MAX = 37
_WORD_DIGITS = 9
_QUOTIENT_DIGITS = 4
"""MySQL's `div_precision_increment`."""


def power(digits: int) -> str:
    """Return the literal of 10 ** `digits`. Raises SqlError."""
    if digits > _POWER_MAX:
        raise unsupported("a decimal with so many digits", "CAST an operand AS DOUBLE")
    return str(10**digits)


def units(value: Value, scale: int) -> str:
    """Return an exact number times 10 ** `scale`, rounded half away from zero."""
    shift = scale - value.stored_scale
    if shift == 0:
        return value.sql
    if shift < 0:
        return rounded_quotient(value.sql, -shift)
    factor = power(shift)
    if isinstance(value.literal, int) and abs(value.literal * int(factor)) < 2**63:
        return f"CAST({value.literal * int(factor)} AS BIGINT)"
    return f"(CAST({value.sql} AS HUGEINT) * {factor})"


def rounded_quotient(sql: str, digits: int) -> str:
    """Return an integer without its last digits, rounded half away from zero."""
    half = int(power(digits)) // 2
    return fill(
        f"(CAST($0 AS HUGEINT) + sign($0) * CAST({half} AS HUGEINT)) // {power(digits)}", sql
    )


def shown(value: Value) -> Value:
    """Return a value without hidden digits, as a result or a temporary table of MySQL has it."""
    if not value.hidden:
        return value
    return value.typed(units(value, value.scale))._replace(hidden=0)


def quotient(dividend: Value, divisor: Value) -> Value:
    """Divide as MySQL does, which computes whole groups of nine digits and cuts off the rest."""
    first = dividend.stored_scale
    second = divisor.stored_scale
    stored = max(
        _whole_words(first + second + _QUOTIENT_DIGITS), sum(map(_whole_words, (first, second)))
    )
    scale = min(dividend.scale + _QUOTIENT_DIGITS, 30)
    sql = f"({units(dividend, stored + second)} // nullif({divisor.sql}, 0))"
    return Value(sql, SqlKind.DECIMAL, scale, stored - scale)


def _whole_words(digits: int) -> int:
    return -(-digits // _WORD_DIGITS) * _WORD_DIGITS


def to_double(value: Value) -> str:
    """Return the double that is nearest to an exact number."""
    if isinstance(value.literal, int | Decimal):
        return f"CAST('{float(value.literal)!r}' AS DOUBLE)"
    if value.kind is SqlKind.INTEGER:
        return f"CAST({value.sql} AS DOUBLE)"
    parsed = f"CAST(CAST($0 AS VARCHAR) || 'e-{value.stored_scale}' AS DOUBLE)"
    if value.stored_scale > 22:  # a larger power of ten is no exact double
        return fill(parsed, value.sql)
    divided = f"CAST($0 AS DOUBLE) / 1e{value.stored_scale}"
    return fill(f"CASE WHEN abs($0) < {2**53} THEN {divided} ELSE {parsed} END", value.sql)


def from_text(sql: str, scale: int) -> str:
    """Return the units of a number that is spelled as text, rounded half away from zero."""
    return (
        f"CAST(replace(CAST(CAST({sql} AS DECIMAL(38, {scale})) AS VARCHAR), '.', '') AS HUGEINT)"
    )


def spelled(value: Value) -> str:
    """Return an exact number as text."""
    sql = units(value, value.scale)
    if not value.scale:
        return f"CAST({sql} AS VARCHAR)"
    unit = "0." + "1".rjust(value.scale, "0")
    return f"CAST(CAST({sql} AS DECIMAL(38, 0)) * {unit} AS VARCHAR)"
