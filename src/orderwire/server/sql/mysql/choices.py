"""CASE, and the functions that choose one of their arguments."""

from collections.abc import Callable, Sequence
from functools import partial

from orderwire.server.sql.mysql import decimals
from orderwire.server.sql.mysql.comparisons import compare, order_key
from orderwire.server.sql.mysql.conversions import as_test, spelled, unified
from orderwire.server.sql.mysql.templates import fill
from orderwire.server.sql.mysql.values import (
    CALENDAR,
    NULL,
    NUMBERS,
    TEMPORAL,
    SqlKind,
    Value,
    condition,
    passed_on,
    unsupported,
)


def case(tests: Sequence[str], results: Sequence[Value], otherwise: Value) -> Value:
    """Return the result of the first true test."""
    *chosen, last = unified([*results, otherwise])
    branches = (f"WHEN {test} THEN {each.stored}" for test, each in zip(tests, chosen, strict=True))
    result = last.typed(f"(CASE {' '.join(branches)} ELSE {last.stored} END)")
    return passed_on(result, *results, otherwise)


def _if(test: Value, then: Value, otherwise: Value) -> Value:
    return case([as_test(test)], [then], otherwise)


def _coalesce(first: Value, *others: Value) -> Value:
    values = unified([decimals.shown(each) for each in (first, *others)])
    return values[0].typed(f"coalesce({', '.join(each.stored for each in values)})")


def _ifnull(first: Value, second: Value) -> Value:
    return _coalesce(first, second)


def _nullif(first: Value, second: Value) -> Value:
    test = compare("=", first, second).test
    is_fractional = first.kind in TEMPORAL and first.scale > 0
    if is_fractional or (second.kind is SqlKind.BINARY and first.kind is not SqlKind.BINARY):
        raise unsupported("NULLIF of these types", "use IF")
    result = first.typed(f"(CASE WHEN {test} THEN NULL ELSE {first.stored} END)")
    if first.kind in TEMPORAL:
        return Value(spelled(result), SqlKind.TEXT, moment=result)
    return passed_on(result, first)


def _isnull(value: Value) -> Value:
    return condition(f"{value.stored} IS NULL")


def _extreme(function: str, first: Value, second: Value, *others: Value) -> Value:
    """Unlike in DuckDB, one null makes the result null."""
    given = [first, second, *others]
    kinds = {each.kind for each in given}
    if SqlKind.NULL in kinds:
        return unified([*given, NULL])[-1]
    if not (len(kinds) == 1 or kinds <= NUMBERS or kinds <= CALENDAR):
        raise unsupported(f"{function.upper()} of different types", "CAST them to one type")
    values = unified([decimals.shown(each)._replace(instant=None) for each in given])
    places = [f"${at}" for at in range(len(values))]
    chosen = f"{function}({', '.join(places)})"
    if values[0].kind in (SqlKind.TEXT, SqlKind.JSON):
        keys = [order_key(values[0].typed(each)) for each in places]
        pairs = [f"WHEN {key} THEN {each}" for key, each in zip(keys, places, strict=True)]
        if function == "greatest":  # it takes the last of equal texts
            pairs.reverse()
        chosen = f"CASE {function}({', '.join(keys)}) {' '.join(pairs)} END"
    are_known = " AND ".join(f"{each} IS NOT NULL" for each in places)
    template = f"CASE WHEN {are_known} THEN {chosen} END"
    return values[0].typed(fill(template, *(each.sql for each in values)))


FUNCTIONS: dict[str, Callable[..., Value]] = {
    "coalesce": _coalesce,
    "greatest": partial(_extreme, "greatest"),
    "if": _if,
    "ifnull": _ifnull,
    "isnull": _isnull,
    "least": partial(_extreme, "least"),
    "nullif": _nullif,
}
