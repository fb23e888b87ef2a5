"""The functions that exist only over a window, and the frames of windows."""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

from sqlglot import exp

from orderwire.server.sql.errors import SqlError
from orderwire.server.sql.mysql import decimals
from orderwire.server.sql.mysql.comparisons import order_key, ordered
from orderwire.server.sql.mysql.conversions import as_datetime, as_double, unified
from orderwire.server.sql.mysql.intervals import span
from orderwire.server.sql.mysql.parsing import only
from orderwire.server.sql.mysql.values import (
    CALENDAR,
    EXACT,
    NULL,
    NUMBERS,
    SqlKind,
    Value,
    literal_integer,
    unsupported,
)

_PARTS = ("partition_by", "order", "spec")
_UNLIMITED = ("UNBOUNDED", "CURRENT ROW")
_SIDES = {"PRECEDING": -1, "": 0, "FOLLOWING": 1}
Translate = Callable[[exp.Expr], Value]


def _numbered(function: str, over: str) -> Value:
    return Value(f"({function}(){over})", SqlKind.INTEGER, is_unsigned=True)


def _share(function: str, over: str) -> Value:
    return Value(f"({function}(){over})", SqlKind.DOUBLE)


def _count(value: Value, purpose: str, least: int) -> int:
    if (count := literal_integer(value, purpose)) < least:
        raise SqlError(f"{purpose} must be at least {least}, not {count}")
    return count


def _ntile(over: str, parts: Value) -> Value:
    sql = f"(ntile({_count(parts, 'the argument of NTILE', 1)}){over})"
    return Value(sql, SqlKind.INTEGER, is_unsigned=True)


def _neighbour(
    function: str, over: str, value: Value, distance: Value | None = None, default: Value = NULL
) -> Value:
    rows = 1 if distance is None else _count(distance, f"the distance of {function.upper()}", 0)
    found, otherwise = unified([decimals.shown(value), default])
    return found.typed(f"({function}({found.stored}, {rows}, {otherwise.stored}){over})")


def _edge(function: str, over: str, value: Value) -> Value:
    value = decimals.shown(value)
    return value.typed(f"({function}({value.stored}){over})")


def _nth_value(over: str, value: Value, position: Value) -> Value:
    value = decimals.shown(value)
    at = _count(position, "the position of NTH_VALUE", 1)
    return value.typed(f"(nth_value({value.stored}, {at}){over})")


def over(window: exp.Window, named: Mapping[str, exp.Window], translate: Translate) -> str:
    """Return the OVER clause of a call. Raises SqlError."""
    parts = _inherited(window, dict(named))
    partition = parts["partition_by"] or []
    items = parts["order"].expressions if parts["order"] else []
    if any(each.is_int for each in (*partition, *(item.this for item in items))):
        raise SqlError("a window cannot refer to a column by its position; repeat the expression")
    keys = [translate(each.this) for each in items]
    groups = [translate(each) for each in partition]
    if any(each.kind is SqlKind.TIME for each in (*groups, *keys)):  # MySQL keeps their nulls apart
        raise unsupported("a time of day as a window's key", "use TIME_TO_SEC")
    frame = ""
    if parts["spec"]:
        frame, keys = _frame(parts["spec"], keys, translate)
    clauses = {
        "PARTITION BY": [order_key(each) for each in groups],
        "ORDER BY": [
            ordered(key, descends=descends(item)) for key, item in zip(keys, items, strict=True)
        ],
    }
    given = (f"{name} {', '.join(listed)}" for name, listed in clauses.items() if listed)
    return f" OVER ({' '.join([*given, frame])})"


def _frame(spec: exp.Expr, keys: list[Value], translate: Translate) -> tuple[str, list[Value]]:
    """Return a frame, and the keys of ORDER BY in the type that it needs."""
    only(spec, "kind", "start", "start_side", "end", "end_side")
    kind = spec.text("kind").upper()
    edges = [spec.args["start"], spec.args.get("end") or "CURRENT ROW"]
    sides = [spec.text("start_side").upper(), spec.text("end_side").upper()]
    first, last = (
        _SIDES[side] * (2 if edge == "UNBOUNDED" else 1)
        for edge, side in zip(edges, sides, strict=True)
    )
    are_sided = all(
        (edge == "CURRENT ROW") != bool(side) for edge, side in zip(edges, sides, strict=True)
    )
    if kind not in ("ROWS", "RANGE") or not are_sided or first > last or first == 2 or last == -2:
        raise SqlError("a window's frame needs ROWS or RANGE, from an earlier to a later row")
    distances: list[Any] = [each for each in edges if each not in _UNLIMITED]
    if kind == "ROWS" or not distances:
        spelled = [str(_count(translate(each), "a frame's rows", 0)) for each in distances]
    elif len(keys) == 1:
        key, spelled = _range(keys[0], distances, translate)
        keys = [key]
    else:
        raise SqlError("a frame with a RANGE needs exactly one key in ORDER BY")
    start, end = (each if each in _UNLIMITED else spelled.pop(0) for each in edges)
    return f"{kind} BETWEEN {start} {sides[0]} AND {end} {sides[1]}", keys


def descends(item: exp.Expr) -> bool:
    """Return the direction of an item of ORDER BY. Raises SqlError."""
    only(item, "this", "desc", "nulls_first")
    return bool(item.args.get("desc"))


def _inherited(window: exp.Window, named: dict[str, exp.Window]) -> dict[str, Any]:
    only(window, "this", "alias", "over", *_PARTS)
    parts = {name: window.args.get(name) for name in _PARTS}
    if name := window.alias.lower():
        if name not in named:
            raise SqlError(f"the window {window.alias!r} is not defined")
        for part, given in _inherited(named.pop(name), named).items():
            if given and parts[part]:
                raise SqlError(f"a window cannot replace a part of the window {window.alias!r}")
            parts[part] = parts[part] or given
    return parts


def _range(
    key: Value, distances: Sequence[exp.Expr], translate: Translate
) -> tuple[Value, list[str]]:
    """Return the key and the distances of a RANGE in one type."""
    if key.kind in CALENDAR and all(isinstance(each, exp.Interval) for each in distances):
        local = Value(as_datetime(key).sql, SqlKind.DATETIME)
        spans = (span(translate(each.this), translate(each.args["unit"])) for each in distances)
        return local, [interval for interval, _, _ in spans]
    values = [translate(each) for each in distances]
    if key.kind not in NUMBERS or any(each.literal is None for each in values):
        raise unsupported("this RANGE", "give a number for numbers, and an INTERVAL for times")
    if not all(each.kind in EXACT for each in (key, *values)):
        return Value(as_double(key), SqlKind.DOUBLE), [as_double(each) for each in values]
    scale = max(each.scale for each in (key, *values))
    whole = Value(decimals.units(key, scale), SqlKind.DECIMAL)
    return whole, [decimals.units(each, scale) for each in values]


WINDOW_FUNCTIONS: dict[str, Callable[..., Value]] = {
    **{name: partial(_numbered, name) for name in ("dense_rank", "rank", "row_number")},
    **{name: partial(_share, name) for name in ("cume_dist", "percent_rank")},
    **{name: partial(_neighbour, name) for name in ("lag", "lead")},
    **{name: partial(_edge, name) for name in ("first_value", "last_value")},
    "nth_value": _nth_value,
    "ntile": _ntile,
}
"""These get the OVER clause before their arguments."""
