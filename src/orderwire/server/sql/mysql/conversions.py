"""MySQL's implicit conversions. Each function returns SQL or a value, or raises SqlError."""

import sys
from collections.abc import Sequence
from datetime import datetime

from orderwire.server.sql.errors import SqlError
from orderwire.server.sql.mysql import decimals, literals
from orderwire.server.sql.mysql.templates import failure, fill
from orderwire.server.sql.mysql.values import (
    CALENDAR,
    EXACT,
    NULL,
    NUMBERS,
    SqlKind,
    Value,
    null,
    unsupported,
)

_NUMBER = r"'^[ \t]*([-+]?([0-9]+\.?[0-9]*|\.[0-9]+)([eE][-+]?[0-9]+)?)'"
_INTEGER = r"'^[ \t]*([-+]?[0-9]+)'"
_ISO_DATE = "[0-9]{4}-[0-9]{2}-[0-9]{2}"
_ISO_TIME = r"[ T]([01][0-9]|2[0-3]):[0-5][0-9](:[0-5][0-9](\.[0-9]{1,6})?)?"
_COMPACT_TIME = "[1-9][0-9]{7}([01][0-9]|2[0-3])([0-5][0-9]){2}"
_DATETIME_OF_TEXT = (
    f"CASE WHEN regexp_full_match($0, '{_ISO_DATE}({_ISO_TIME})?') AND $0 >= '0001' "
    f"THEN CAST($0 AS TIMESTAMP) WHEN regexp_full_match($0, '{_COMPACT_TIME}') "
    "THEN strptime($0, '%Y%m%d%H%M%S') WHEN regexp_matches($0, '[0-9]') THEN "
    f"""{failure("a text is no time like '2026-01-31 08:00:00'; use STR_TO_DATE")} END"""
)
_DIGITS = (
    "regexp_replace(replace(split_part(CAST(abs($0) AS VARCHAR), 'e', 1), '.', ''), '0+$', '')"
)
_EXPONENT = "CAST(split_part(CAST($0 AS VARCHAR), 'e', 2) AS INTEGER)"
_TEXT_OF_DOUBLE = (
    "CASE WHEN abs($0) < 1e15 AND (abs($0) >= 1e-4 OR $0 = 0) OR $0 <> trunc($0) AND abs($0) > 1 "
    "THEN rtrim(rtrim(CAST($0 AS VARCHAR), '0'), '.') "
    "WHEN isnan($0) THEN 'NaN' WHEN isinf($0) THEN if($0 < 0, '-Infinity', 'Infinity') "
    "WHEN abs($0) >= 1e-15 AND abs($0) < 1 "
    f"THEN if($0 < 0, '-0.', '0.') || repeat('0', -1 - {_EXPONENT}) || {_DIGITS} "
    "WHEN abs($0) < 1e16 AND abs($0) > 1 "
    r"THEN regexp_replace(printf('%.15e', $0), '\.?0*e\+', 'e') "
    "ELSE replace(CAST($0 AS VARCHAR), '+', '') END"
)
JSON_STRING = r'"(?:[^"\\]|\\.)*"'
_SPACED_JSON = rf"""regexp_replace($0 || ',', '(?:{JSON_STRING}|[^",:])*[,:]', '\0 ', 'g')[:-3]"""
_REMEDIES = {
    SqlKind.JSON: "select a field with ->>",
    SqlKind.BINARY: "use HEX or LENGTH",
    SqlKind.DATE: "use DATEDIFF, an INTERVAL or UNIX_TIMESTAMP",
    SqlKind.DATETIME: "use TIMESTAMPDIFF, an INTERVAL or UNIX_TIMESTAMP",
    SqlKind.TIME: "use TIME_TO_SEC",
}


def refusal(value: Value, wanted: str) -> SqlError:
    """Return the error for a conversion that has no translation."""
    remedy = _REMEDIES.get(value.kind, "add a CAST")
    return unsupported(f"a value of the type {value.kind.name} as {wanted}", remedy)


def leading_number(sql: str) -> str:
    """Return the number with which a text begins, as text. Without one, it is 0."""
    return fill(
        f"if(regexp_extract($0, {_NUMBER}, 1) = '', '0', regexp_extract($0, {_NUMBER}, 1))", sql
    )


def finite(sql: str) -> str:
    """Return a double, or fail where MySQL reports an overflow."""
    overflow = failure(
        "a DOUBLE is out of range, or a stored one is not finite; select ABS(x) < 1e308"
    )
    return fill(f"CASE WHEN NOT isfinite($0) THEN {overflow} ELSE $0 END", sql)


def nearest_even(sql: str) -> str:
    """Return a double rounded to a whole number, as C's `rint` does."""
    return fill(
        "CASE WHEN abs($0 - trunc($0)) = 0.5 THEN 2 * round($0 / 2) ELSE round($0) END", sql
    )


def _is_plain_text(value: Value) -> bool:
    is_time = value.moment is not None and value.literal is None
    return value.kind is SqlKind.TEXT and not (is_time or value.hides_type)


def as_double(value: Value) -> str:
    """Return a value as a DOUBLE."""
    match value.kind:
        case SqlKind.DOUBLE:
            return value.sql
        case SqlKind.NULL | SqlKind.FLOAT:
            return f"CAST({value.sql} AS DOUBLE)"
        case SqlKind.INTEGER | SqlKind.DECIMAL:
            return value.approximation or decimals.to_double(value)
        case SqlKind.TEXT if _is_plain_text(value):
            template = f"CASE WHEN isinf($0) THEN sign($0) * {sys.float_info.max!r} ELSE $0 END"
            return fill(template, f"CAST({leading_number(value.sql)} AS DOUBLE)")
        case SqlKind.JSON:
            template = "CASE $0 WHEN 'true' THEN '1' WHEN 'null' THEN '0' ELSE $0 ->> '$' END"
            return as_double(Value(fill(template, value.sql), SqlKind.TEXT))
    raise refusal(value.moment or value, "a number")


def as_integer(value: Value) -> str:
    """Return a value as a BIGINT."""
    match value.kind:
        case SqlKind.INTEGER:
            return value.sql
        case SqlKind.NULL | SqlKind.FLOAT | SqlKind.DOUBLE:
            return f"CAST({value.sql} AS BIGINT)"
        case SqlKind.DECIMAL:
            return f"CAST({value.whole or decimals.units(value, 0)} AS BIGINT)"
        case SqlKind.TEXT if _is_plain_text(value):
            digits = f"regexp_extract($0, {_INTEGER}, 1)"
            return fill(f"CAST(if({digits} = '', '0', {digits}) AS BIGINT)", value.sql)
    raise refusal(value.moment or value, "a number")


def as_decimal(value: Value, scale: int) -> Value:
    """Return a value as a decimal with exactly this scale."""
    if value.kind in EXACT:
        sql = decimals.units(value, scale)
    elif _is_plain_text(value):
        sql = decimals.from_text(leading_number(value.sql), scale)
    else:  # MySQL also starts from a double's shortest spelling
        sql = decimals.from_text(f"CAST({as_double(value)} AS VARCHAR)", scale)
    return Value(sql, SqlKind.DECIMAL, scale)


def as_test(value: Value) -> str:
    """Return a value as a BOOLEAN."""
    if value.test:
        return value.test
    if value.kind is SqlKind.JSON:  # MySQL compares it with JSON's 0
        raise refusal(value, "a condition")
    return f"({value.sql if value.kind in EXACT else as_double(value)} <> 0)"


def as_text(value: Value) -> str:
    """Return a value as a VARCHAR."""
    if value.has_mixed_scales:
        raise unsupported(
            "a choice among values with different digits as text", "CAST them to one type"
        )
    if value.kind is SqlKind.FLOAT:
        return fill(_TEXT_OF_DOUBLE, f"CAST(printf('%.6g', {value.sql}) AS DOUBLE)")
    if value.kind is SqlKind.DOUBLE:  # MySQL may shorten a longer one, depending on its plan
        too_long = failure("a DOUBLE has too many digits to become a text; ROUND it")
        return fill(f"CASE WHEN length($0) > 22 THEN {too_long} ELSE $0 END", spelled(value))
    if value.kind is SqlKind.BINARY:
        raise refusal(value, "text")
    return spelled(value)


def spelled(value: Value) -> str:
    """Return any value but a FLOAT as MySQL's text protocol has it."""
    match value.kind:
        case SqlKind.TEXT | SqlKind.BINARY:
            return value.sql
        case SqlKind.INTEGER | SqlKind.DECIMAL:
            return decimals.spelled(value)
        case SqlKind.DOUBLE:
            return fill(_TEXT_OF_DOUBLE, value.sql)
        case SqlKind.DATETIME:
            whole = f"strftime({value.sql}, '%Y-%m-%d %H:%M:%S{'.%f' if value.scale else ''}')"
            return f"left({whole}, {20 + value.scale})" if 0 < value.scale < 6 else whole
        case SqlKind.TIME:
            fields = "abs($0) // 3600000000, abs($0) // 60000000 % 60, abs($0) // 1000000 % 60"
            form = "%s%02d:%02d:%02d"
            if value.scale:
                form += f".%0{value.scale}d"
                fields += f", abs($0) % 1000000 // {10 ** (6 - value.scale)}"
            return fill(f"printf('{form}', if($0 < 0, '-', ''), {fields})", value.sql)
        case SqlKind.JSON:
            number = _TEXT_OF_DOUBLE.replace("$0", "CAST($0 AS DOUBLE)")
            number = rf"regexp_replace({number}, '^-?[0-9]+$', '\0.0')"
            return fill(f"if(json_type($0) = 'DOUBLE', {number}, {_SPACED_JSON})", value.sql)
        case SqlKind.NULL | SqlKind.DATE:
            return f"CAST({value.sql} AS VARCHAR)"
    raise refusal(value, "text")


def as_calendar(value: Value) -> Value:
    """Return a value as a DATE or a DATETIME."""
    if value.kind in CALENDAR:
        return value
    if value.moment is not None and value.moment.kind in CALENDAR:
        return value.moment
    if value.kind is SqlKind.NULL:
        return Value(null(SqlKind.DATETIME), SqlKind.DATETIME)
    if value.kind is SqlKind.TEXT and value.literal is not None:
        raise SqlError(
            f"{str(value.literal)[:40]!r} is not a valid date or time; write it like "
            "'2026-01-31' or '2026-01-31 08:00:00', or use STR_TO_DATE"
        )
    if value.kind is SqlKind.TEXT:
        return Value(fill(_DATETIME_OF_TEXT, value.sql), SqlKind.DATETIME, 6)
    raise unsupported(
        f"a value of the type {value.kind.name} as a date", "use FROM_UNIXTIME or STR_TO_DATE"
    )


def as_datetime(value: Value) -> Value:
    """Return a value as a DATETIME."""
    found = as_calendar(value)
    if found.kind is SqlKind.DATETIME:
        return found
    if isinstance(found.literal, datetime):
        return literals.moment(found.literal, 0)
    return Value(f"CAST({found.sql} AS TIMESTAMP)", SqlKind.DATETIME, is_constant=found.is_constant)


def as_date(value: Value) -> str:
    """Return a value as a DATE."""
    found = as_calendar(value)
    return found.sql if found.kind is SqlKind.DATE else f"CAST({found.sql} AS DATE)"


def as_time(value: Value) -> Value:
    """Return a TIME, or the time of day of a DATETIME."""
    known = value.moment or value
    if known.kind is SqlKind.TIME:
        return known
    # MySQL misreads a T in a text when it looks for a time of day.
    if value.kind is SqlKind.TEXT and (
        known.kind is not SqlKind.DATETIME or "T" in str(value.literal)
    ):
        raise unsupported("this text as a time of day", "write it like '08:00:00'")
    found = as_datetime(known)
    sql = fill("epoch_us($0) - epoch_us(date_trunc('day', $0))", found.sql)
    return Value(sql, SqlKind.TIME, found.scale)


def unified(values: Sequence[Value]) -> list[Value]:
    """Return alternatives in their common type, as for CASE or UNION."""
    typed = [each for each in values if each.kind is not SqlKind.NULL]
    if not typed:
        return [NULL for _ in values]
    converted = _unified(typed)
    common = converted[0]._replace(
        is_unsigned=all(each.is_unsigned for each in typed),
        ignores_case=any(each.ignores_case for each in typed),
        has_mixed_scales=_has_mixed_scales(typed, converted[0]),
        hides_type=converted[0].kind is SqlKind.TEXT and not all(map(_is_plain_text, typed)),
    )
    stored = (each.stored for each in converted)
    return [
        common.typed(null(common.kind) if each.kind is SqlKind.NULL else next(stored))
        for each in values
    ]


def _unified(values: Sequence[Value]) -> list[Value]:
    kinds = {each.kind for each in values}
    scale = max(each.scale for each in values)
    if kinds <= EXACT and (SqlKind.DECIMAL in kinds or len({v.is_unsigned for v in values}) > 1):
        stored = max(each.stored_scale for each in values)
        return [
            Value(decimals.units(v, stored), SqlKind.DECIMAL, scale, stored - scale) for v in values
        ]
    if all(each.instant for each in values):
        return list(values)
    if len(kinds) == 1:
        return [each._replace(scale=scale, instant=None) for each in values]
    if kinds == {SqlKind.FLOAT, SqlKind.INTEGER}:  # the type depends on the width of the integer
        if all(each.kind is SqlKind.FLOAT or each.literal in range(-9, 10) for each in values):
            kind = SqlKind.FLOAT if values[0].kind is SqlKind.FLOAT else SqlKind.DOUBLE
            return [Value(f"CAST({each.sql} AS {kind.value})", kind) for each in values]
    elif kinds <= NUMBERS:
        return [Value(as_double(each), SqlKind.DOUBLE) for each in values]
    if kinds <= CALENDAR:
        return [Value(as_datetime(each).sql, SqlKind.DATETIME, scale) for each in values]
    if SqlKind.TEXT in kinds and not kinds & {SqlKind.BINARY, SqlKind.JSON}:
        return [Value(as_text(each), SqlKind.TEXT) for each in values]
    names = " and ".join(sorted(kind.name for kind in kinds))
    raise unsupported(f"a choice among values of the types {names}", "CAST them to one type")


def _has_mixed_scales(values: Sequence[Value], common: Value) -> bool:
    if common.kind in NUMBERS and any(each.kind is SqlKind.FLOAT for each in values):
        return True
    if common.kind is SqlKind.DOUBLE:  # a whole number has the same spelling in both types
        return any(each.has_mixed_scales or each.scale for each in values)
    return common.kind is SqlKind.DECIMAL and any(
        each.has_mixed_scales or each.scale != common.scale for each in values
    )
