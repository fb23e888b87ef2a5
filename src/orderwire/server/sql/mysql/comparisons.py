"""Comparisons, and the keys by which values are grouped and sorted.

`utf8mb4_bin` pads the shorter text with spaces, so 'a' equals 'a '. An instant is compared with a
constant by its local time. Both would hide a column from DuckDB's statistics, so a comparison of a
column with a constant is spelled as a range of the stored values.
"""

import re
from collections.abc import Sequence
from datetime import datetime, timedelta

from orderwire.pipeline.storage.reader.spelling import literal
from orderwire.server.sql.errors import SqlError
from orderwire.server.sql.mysql import decimals
from orderwire.server.sql.mysql.conversions import as_date, as_datetime, as_double, as_text
from orderwire.server.sql.mysql.values import (
    CALENDAR,
    EXACT,
    NUMBERS,
    Bound,
    SqlKind,
    Value,
    condition,
    integer,
    unsupported,
)
from orderwire.server.sql.mysql.zones import timestamp

_MIRRORED = {"=": "=", "<>": "<>", "<": ">", "<=": ">=", ">": "<", ">=": "<=", "<=>": "<=>"}
_RANGES_MAX = 64
_PADDING = " " * 8
"""Decides the order where one text continues another with a control character."""
_YEARS = range(1_900, 9_999)


def equality_key(value: Value) -> str:
    """Return what is the same for values that MySQL puts into one group. Raises SqlError."""
    if value.kind is SqlKind.JSON:
        raise unsupported("grouping, sorting or comparing JSON", "select a field with ->>")
    if value.instant:
        return value.stored if value.instant[1].is_fixed else value.sql
    if value.kind is not SqlKind.TEXT:
        return decimals.shown(value).sql
    trimmed = f"rtrim({value.sql}, ' ')"
    return f"lower({trimmed})" if value.ignores_case else trimmed


def order_key(value: Value) -> str:
    """Return what sorts as a value does in MySQL. Raises SqlError."""
    key = value.stored if value.instant else equality_key(value)
    return f"({key} || '{_PADDING}')" if value.kind is SqlKind.TEXT else key


def ordered(value: Value, *, descends: bool) -> str:
    """Return an item of ORDER BY."""
    return f"{order_key(value)} {'DESC NULLS LAST' if descends else 'ASC NULLS FIRST'}"


def comparable(values: Sequence[Value], *, in_order: bool) -> list[str]:
    """Return operands in the type in which MySQL compares them. Raises SqlError."""
    typed = [each for each in values if each.kind is not SqlKind.NULL]
    converted = iter(_comparable(typed, in_order) if typed else ())
    return ["NULL" if each.kind is SqlKind.NULL else next(converted) for each in values]


def _comparable(values: Sequence[Value], in_order: bool) -> list[str]:
    kinds = {each.kind for each in values}
    if kinds == {SqlKind.TEXT}:
        ignores_case = any(each.ignores_case for each in values)
        key = order_key if in_order else equality_key
        return [key(each._replace(ignores_case=ignores_case)) for each in values]
    if values[0].is_column and values[0].kind is SqlKind.INTEGER:
        values = [_as_whole(each) for each in values]
        kinds = {each.kind for each in values}
    if kinds <= EXACT:
        scale = max(each.stored_scale for each in values)
        return [decimals.units(each, scale) for each in values]
    if kinds <= NUMBERS | {SqlKind.TEXT}:
        if values[0].kind is SqlKind.TEXT and any(each.kind is SqlKind.TEXT for each in values[1:]):
            raise unsupported("comparing a text with both texts and numbers", "quote the numbers")
        return [as_double(each) for each in values]
    if kinds == {SqlKind.DATE}:
        return [as_date(each) for each in values]
    if all(each.instant for each in values):
        return [each.in_file or f"make_timestamptz(epoch_us({each.stored}))" for each in values]
    if kinds <= CALENDAR | {SqlKind.TEXT} and (
        values[0].kind in CALENDAR
        or len(values) == 2
        or all(each.kind in CALENDAR for each in values[1:])
    ):
        return [_compared_moment(each) for each in values]
    if kinds == {SqlKind.TIME}:
        return [each.sql for each in values]
    if kinds == {SqlKind.TIME, SqlKind.TEXT}:  # as texts, unless MySQL's plan stores the time
        if any(each.is_column and each.kind is SqlKind.TIME for each in values):
            raise unsupported("comparing a column of times with a text", "write TIME '08:00:00'")
        return _comparable([Value(as_text(each), SqlKind.TEXT) for each in values], in_order)
    has_hexadecimal = any(isinstance(each.literal, bytes) for each in values)
    if has_hexadecimal and any(it.kind is SqlKind.TEXT and not it.is_constant for it in values):
        # MySQL would read the bytes as text.
        raise unsupported("comparing a text with a hexadecimal literal", "CAST the text AS BINARY")
    if kinds <= {SqlKind.BINARY, SqlKind.TEXT}:
        return [
            each.sql if each.kind is SqlKind.BINARY else f"encode({each.sql})" for each in values
        ]
    if SqlKind.JSON in kinds:
        raise unsupported("comparing JSON", "select a field with ->>")
    names = " and ".join(sorted(kind.name for kind in kinds))
    raise unsupported(f"comparing values of the types {names}", "CAST them to one type")


def _as_whole(value: Value) -> Value:
    """MySQL converts a constant to its column's type, and so keeps all digits of a BIGINT."""
    given = value.literal
    if isinstance(given, str) and re.fullmatch(r"-?[0-9]{1,19}", given):
        whole = int(given)
    elif isinstance(given, float) and given.is_integer():
        whole = round(given)
    else:
        return value
    return integer(whole) if abs(whole) < 2**63 else value


def _compared_moment(value: Value) -> str:
    if value.kind is SqlKind.TEXT and value.moment is None and value.literal is None:
        # MySQL would compare an invalid text as the zero date.
        raise unsupported("comparing a time with a computed text", "CAST the text AS DATETIME")
    return as_datetime(value).sql


def compare(operator: str, left: Value, right: Value) -> Value:
    """Return a comparison of two values. Raises SqlError."""
    if left.is_constant and right.is_column:
        return compare(_MIRRORED[operator], right, left)
    first, second = comparable([left, right], in_order=operator not in ("=", "<>", "<=>"))
    test = f"{first} {operator.replace('<=>', 'IS NOT DISTINCT FROM')} {second}"
    if not (left.is_column and right.is_constant) or right.kind is SqlKind.NULL:
        return condition(test)
    if left.instant and operator not in ("<>", "<=>"):
        return _instant_compared(operator, left, as_datetime(right), test)
    if left.kind is SqlKind.DATE and first != left.sql and operator not in ("<>", "<=>"):
        day = [_day_of(second)]
        sides = Bound(left.sql, ">=", day, False), Bound(left.sql, "<=", day, False)
        return condition(
            test, [it for it in sides if operator in ("=", it.operator[0], it.operator)]
        )
    if operator == "=":
        return _among(left, [right], first, [second], test)
    if first == left.sql and operator[0] in "<>" and operator not in ("<>", "<=>"):
        return condition(test, [Bound(first, ">=" if ">" in operator else "<=", [second], False)])
    return condition(test)


def _day_of(moment: str) -> str:
    return f"CAST({moment} AS DATE)"


def listed(values: Sequence[Value]) -> list[str]:
    """Return the operands of IN or CASE. Raises SqlError."""
    if any(each.kind is SqlKind.TIME for each in values):  # MySQL compares some as texts
        raise unsupported("a time of day in IN or after CASE", "compare it with =")
    return comparable(values, in_order=False)


def among(left: Value, options: Sequence[Value]) -> Value:
    """Return the result of IN with a list. Raises SqlError."""
    if len(options) == 1:
        return compare("=", left, options[0])
    first, *others = listed([left, *options])
    test = f"{first} IN ({', '.join(others)})"
    if left.is_column and all(each.is_constant for each in options):
        return _among(left, options, first, others, test)
    return condition(test)


def _among(
    column: Value, options: Sequence[Value], key: str, keys: Sequence[str], test: str
) -> Value:
    if key == column.stored:
        return condition(test, [Bound(key, "=", keys)])
    if column.kind is SqlKind.DATE:
        return condition(test, [Bound(column.sql, "=", list(map(_day_of, keys)), False)])
    if column.ignores_case and all(each.kind is SqlKind.TEXT for each in options):
        return condition(test)
    if any(each.kind is not SqlKind.TEXT or each.literal is None for each in options):
        return condition(test)
    if column.kind is not SqlKind.TEXT:
        return condition(test)
    names = [str(each.literal).rstrip(" ") for each in options]
    if len(names) <= _RANGES_MAX:
        ranges = (
            f"{column.sql} >= {literal(name)} AND {column.sql} < {literal(name + '!')}"
            for name in names
        )
        test = f"({' OR '.join(ranges)}) AND {test}"
    return condition(test, [Bound(column.sql, "=", [literal(name) for name in names])])


def _instant_compared(operator: str, column: Value, constant: Value, by_local_time: str) -> Value:
    assert column.instant is not None
    utc, zone = column.instant
    if zone.is_fixed:
        earliest = latest = zone.utc(constant.sql)
    else:
        local = constant.literal or zone.evaluate(constant.sql)
        if not isinstance(local, datetime) or local.year not in _YEARS:
            return condition(by_local_time)
        first, last = zone.instants(local)
        if first != last:  # the clocks repeat or skip this time
            margin = last - first + timedelta(seconds=1)
            first, last = first - margin, last + margin
        earliest = timestamp(first)
        latest = timestamp(last)
    is_exact = earliest == latest
    step = "to_microseconds(1)"
    bounds = []
    if "<" not in operator:
        low = f"({earliest} + {step})" if operator == ">" else earliest
        bounds.append(Bound(utc, ">=", [low], is_exact))
    if ">" not in operator:
        high = f"({latest} - {step})" if operator == "<" else latest
        bounds.append(Bound(utc, "<=", [high], is_exact))
    tests = [f"{utc} {each.operator} {each.values[0]}" for each in bounds]
    return condition(" AND ".join(tests if is_exact else [*tests, by_local_time]), bounds)


def between(value: Value, low: Value, high: Value) -> Value:
    """Return the result of BETWEEN, for which all three operands get one type."""
    middle, first, last = comparable([value, low, high], in_order=True)
    is_alike = value.kind is low.kind is high.kind or value.kind is SqlKind.DATE
    if not ((value.is_column and is_alike) or value.instant):
        return condition(f"{middle} BETWEEN {first} AND {last}")
    above = compare(">=", value, low)
    below = compare("<=", value, high)
    is_whole = bool(above.bounds and below.bounds)
    bounds = [
        each._replace(is_exact=each.is_exact and is_whole)
        for each in (*above.bounds, *below.bounds)
    ]
    return condition(f"{above.test} AND {below.test}", bounds)


def rows_equal(left: Sequence[Value], right: Sequence[Value]) -> Value:
    """Return whether two rows such as `(topic, tag)` are equal. Raises SqlError."""
    if len(left) != len(right):
        raise SqlError(f"a row of {len(left)} values is compared with one of {len(right)}")
    pairs = zip(left, right, strict=True)
    return condition(" AND ".join(str(compare("=", *pair).test) for pair in pairs))
