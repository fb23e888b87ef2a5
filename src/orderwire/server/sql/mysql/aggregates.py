"""The aggregate functions, which may also run over a window."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

from orderwire.pipeline.storage.reader.spelling import literal
from orderwire.server.sql.errors import SqlError
from orderwire.server.sql.mysql import decimals
from orderwire.server.sql.mysql.comparisons import equality_key, order_key
from orderwire.server.sql.mysql.conversions import as_double, as_text, finite, nearest_even
from orderwire.server.sql.mysql.templates import failure, fill
from orderwire.server.sql.mysql.values import EXACT, NULL, SqlKind, Value, unsupported

_CONCATENATED_BYTES_MAX = 1_024
"""MySQL's `group_concat_max_len`, at which it cuts the result short."""


class Aggregation(NamedTuple):
    """What a call says about its rows."""

    is_distinct: bool = False
    over: str = ""
    order: Sequence[str] = ()
    separator: str = ","

    def of(self, function: str, arguments: str) -> str:
        """Return a call of one of DuckDB's aggregates."""
        return f"{function}({'DISTINCT ' * self.is_distinct}{arguments}){self.over}"


def _count(rows: Aggregation, first: Value, *others: Value) -> Value:
    if not rows.is_distinct:
        if others:
            raise SqlError("COUNT takes several arguments only with DISTINCT")
        return Value(rows.of("count", first.stored), SqlKind.INTEGER)
    counted, *keys = map(equality_key, (first, *others))
    if others:
        are_known = " AND ".join(f"{each.stored} IS NOT NULL" for each in (first, *others))
        counted = f"CASE WHEN {are_known} THEN row({counted}, {', '.join(keys)}) END"
    return Value(rows.of("count", counted), SqlKind.INTEGER)


def _sum(rows: Aggregation, value: Value) -> Value:
    if value.kind not in EXACT:
        return Value(finite(rows.of("sum", as_double(value))), SqlKind.DOUBLE)
    return Value(rows.of("sum", decimals.shown(value).sql), SqlKind.DECIMAL, value.scale)


def _avg(rows: Aggregation, value: Value) -> Value:
    if value.kind not in EXACT:
        return Value(finite(rows.of("avg", as_double(value))), SqlKind.DOUBLE)
    total = _sum(rows, value)
    count = Value(rows.of("count", decimals.shown(value).sql), SqlKind.INTEGER)
    mean = decimals.quotient(total, count)
    if rows.over:
        return decimals.shown(mean)
    approximation = f"({as_double(total)} / nullif({count.sql}, 0))"
    return mean._replace(approximation=approximation, whole=nearest_even(approximation))


def _extreme(function: str, rows: Aggregation, value: Value) -> Value:
    if value.kind is SqlKind.NULL:
        return NULL.typed(f"(CASE WHEN {rows.of('count', 'NULL')} < 0 THEN NULL END)")
    value = decimals.shown(value)
    rows = rows._replace(is_distinct=False)
    if value.kind in (SqlKind.TEXT, SqlKind.JSON):
        return value.typed(rows.of(f"arg_{function}", f"{value.sql}, {order_key(value)}"))
    return value.typed(rows.of(function, value.stored))


def _spread(function: str, rows: Aggregation, value: Value) -> Value:
    if rows.is_distinct:
        raise SqlError("a variance or a standard deviation cannot be DISTINCT")
    return Value(finite(rows.of(function, as_double(value))), SqlKind.DOUBLE)


def _group_concat(rows: Aggregation, first: Value, *others: Value) -> Value:
    if rows.over:
        raise unsupported("GROUP_CONCAT over a window")
    text = f"({' || '.join(as_text(each) for each in (first, *others))})"
    order = rows.order
    if rows.is_distinct:
        if others:
            raise unsupported("GROUP_CONCAT of several DISTINCT values", "join them with CONCAT")
        order = order or [order_key(first)]
        text = f"{{'text': {text}, 'key': {equality_key(first)}}}"
    listed = f"list({text}{' ORDER BY ' * bool(order)}{', '.join(order)})"
    if rows.is_distinct:
        is_first = "list_position(list_transform($0, lambda y: y.key), x.key) = i"
        firsts = f"list_transform(list_filter($0, lambda x, i: {is_first}), lambda z: z.text)"
        listed = fill(firsts, listed)
    joined = f"list_aggregate({listed}, 'string_agg', {literal(rows.separator)})"
    too_long = failure(f"a result of GROUP_CONCAT exceeds {_CONCATENATED_BYTES_MAX:,} bytes")
    template = f"CASE WHEN strlen($0) > {_CONCATENATED_BYTES_MAX} THEN {too_long} ELSE $0 END"
    return Value(fill(template, joined), SqlKind.TEXT)


AGGREGATES: dict[str, Callable[..., Value]] = {
    "avg": _avg,
    "count": _count,
    "group_concat": _group_concat,
    "max": partial(_extreme, "max"),
    "min": partial(_extreme, "min"),
    **dict.fromkeys(("std", "stddev", "stddev_pop"), partial(_spread, "stddev_pop")),
    "stddev_samp": partial(_spread, "stddev_samp"),
    "sum": _sum,
    **dict.fromkeys(("var_pop", "variance"), partial(_spread, "var_pop")),
    "var_samp": partial(_spread, "var_samp"),
}
"""These get an `Aggregation` before their arguments."""
