"""The functions that exist only over a window, and the frames of windows."""

from collections.abc import Callable, Mapping, Sequence
from functools import partial

from sqlglot import exp

from orderwire.sql.errors import SqlError
from orderwire.sql.mysql import decimals
from orderwire.sql.mysql.comparisons import equality_key, ordered
from orderwire.sql.mysql.conversions import as_datetime, as_double, unified
from orderwire.sql.mysql.intervals import span
from orderwire.sql.mysql.parsing import only
from orderwire.sql.mysql.values import (
    CALENDAR,
    EXACT,
    NULL,
    NUMBERS,
    Kind,
    Value,
    literal_integer,
    unsupported,
)

_PARTS = ("partition_by", "order", "spec")
_UNLIMITED = ("UNBOUNDED", "CURRENT ROW")
Translate = Callable[[exp.Expr], Value]


def _numbered(function: str, over: str) -> Value:
    return Value(f"({function}(){over})", Kind.INTEGER, is_unsigned=True)


def _share(function: str, over: str) -> Value:
    return Value(f"({function}(){over})", Kind.DOUBLE)


def _count(value: Value, purpose: str, least: int) -> int:
    if (count := literal_integer(value, purpose)) < least:
        raise SqlError(f"{purpose} must be at least {least}, not {count}")
    return count


def _ntile(over: str, parts: Value) -> Value:
    sql = f"(ntile({_count(parts, 'the argument of NTILE', 1)}){over})"
    return Value(sql, Kind.INTEGER, is_unsigned=True)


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
    partition = [equality_key(translate(each)) for each in parts["partition_by"] or ()]
    items = parts["order"].expressions if parts["order"] else []
    keys = [translate(each.this) for each in items]
    order = [ordered(key, descends=descends(item)) for key, item in zip(keys, items, strict=True)]
    frame = ""
    if spec := parts["spec"]:
        only(spec, "kind", "start", "start_side", "end", "end_side")
        kind = spec.text("kind").upper()
        edges = [spec.args["start"], spec.args.get("end") or "CURRENT ROW"]
        distances = [each for each in edges if each not in _UNLIMITED]
        if kind == "ROWS":
            spelled = [str(_count(translate(each), "a frame's rows", 0)) for each in distances]
        elif kind != "RANGE":
            raise unsupported(f"frames of {kind}")
        elif not distances:
            spelled = []
        elif len(keys) != 1:
            raise SqlError("a frame with a RANGE needs exactly one key in ORDER BY")
        else:
            key, spelled = _range(keys[0], distances, translate)
            order = [ordered(key, descends=descends(items[0]))]
        start, end = (each if each in _UNLIMITED else spelled.pop(0) for each in edges)
        frame = (
            f"{kind} BETWEEN {start} {spec.text('start_side')} AND {end} {spec.text('end_side')}"
        )
    clauses = {"PARTITION BY": partition, "ORDER BY": order}
    given = (f"{name} {', '.join(listed)}" for name, listed in clauses.items() if listed)
    return f" OVER ({' '.join([*given, frame])})"


def descends(item: exp.Expr) -> bool:
    """Return the direction of an item of ORDER BY. Raises SqlError."""
    only(item, "this", "desc", "nulls_first")
    is_descending = bool(item.args.get("desc"))
    if bool(item.args.get("nulls_first")) == is_descending:
        raise unsupported("NULLS FIRST or LAST", "sort by `x IS NULL` first")
    return is_descending


def _inherited(window: exp.Window, named: dict[str, exp.Window]) -> dict[str, exp.Expr]:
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
        local = Value(as_datetime(key).sql, Kind.DATETIME)
        spans = (span(translate(each.this), translate(each.args["unit"])) for each in distances)
        return local, [interval for interval, _, _ in spans]
    values = [translate(each) for each in distances]
    if key.kind not in NUMBERS or any(each.literal is None for each in values):
        raise unsupported("this RANGE", "give a number for numbers, and an INTERVAL for times")
    if not all(each.kind in EXACT for each in (key, *values)):
        return Value(as_double(key), Kind.DOUBLE), [as_double(each) for each in values]
    scale = max(each.scale for each in (key, *values))
    whole = Value(decimals.units(key, scale), Kind.DECIMAL)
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
