"""The series of a view's charts. Their memory does not depend on the number of rows."""

import math
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from msgspec.structs import replace

from orderwire.pipeline.views.rows import ARRIVAL
from orderwire.pipeline.views.series import delivery
from orderwire.server.console.polling import Row
from orderwire.server.console.tables.gaps import holdings
from orderwire.server.console.tables.held import HeldSeries
from orderwire.server.console.tables.scans import ORDER, Scanner
from orderwire.server.console.tables.selection import ViewSelection, any_of, selection_of
from orderwire.server.console.tables.view import View

INTERVALS_MAX = 750
EARLIER_ROWS_MAX = 50_000_000
"""How far a wide table is searched for the value before a range. Unlike a tag table, it is not
sorted by device, so a device without such a value would cost a scan of all rows."""
FITTED_SHARE = 0.25
"""A view is fitted to a series that begins within this last part of its range."""
_MINUTE = 60_000
_HOUR = 3_600_000
_DAY = 86_400_000
_INTERVALS_MS = (
    *(1, 2, 5, 10, 20, 50, 100, 200, 500),
    *(count * unit for unit in (1_000, _MINUTE) for count in (1, 2, 5, 10, 15, 30)),
    *(count * _HOUR for count in (1, 2, 3, 6, 12)),
    *(count * _DAY for count in (1, 2, 7, 30, 365, 7_300)),
)
_LOOKBACKS_MS = (_HOUR, 2 * _DAY, 32 * _DAY)
_OF_ROW = ("micros", "arrival", "is_retained")


class _Key(NamedTuple):
    """A series, by its indexes in a `ViewSelection`."""

    source: int
    number: int


def read_history(table: Scanner, view: View) -> Row:
    """Return a chart for each tag, or for each column with a series for each device."""
    if view.fit:
        view = _fitted(table, view)
    span_ms = view.end - view.start
    interval_ms = next(each for each in _INTERVALS_MS if span_ms <= each * INTERVALS_MAX)
    has_devices = table.grouping(view) not in (None, *view.column)
    is_mixed = has_devices and not (view.tag or view.device)
    rows, charts = (_mixed if is_mixed else _held)(table, view, interval_ms)
    for name, chart in zip(view.column, charts, strict=False):
        if table.types.get(name) == pa.float32():
            chart[:] = map(_in_single_precision, chart)
    return {"start_ms": view.start, "interval_ms": interval_ms, "rows": rows, "charts": charts}


def _fitted(table: Scanner, view: View) -> View:
    """Begin at the first reading of new series, which would otherwise be drawn on the border."""
    conditions = [selection_of(table, view).condition]
    last_part = replace(view, start=view.end - math.ceil((view.end - view.start) * FITTED_SHARE))
    for earlier in _earlier_ranges(table, last_part):
        if table.run(f"FROM {table.rows(*earlier, [], conditions)} LIMIT 1"):
            return view
    rows = table.rows(*last_part.range_us, [], conditions)
    first_us = table.run(f"SELECT min(micros) AS first FROM {rows}")["first"][0].as_py()
    return view if first_us is None else replace(view, start=first_us // 1_000)


def _in_single_precision(series: Row) -> Row:
    """Remove the digits that a float gains as a double, as in 21.299999237060547."""

    def shortest(number: float) -> float:
        return float(str(np.float32(number)))

    figures = {name: list(map(shortest, series[name])) for name in ("min", "mean", "max")}
    readings = [(time_ms, shortest(number)) for time_ms, number in series.get("readings", ())]
    return series | figures | {"readings": readings}


def _held(table: Scanner, view: View, interval_ms: int) -> tuple[int, list[list[Row]]]:
    selection = selection_of(table, view)
    sources = range(len(selection.sources))
    numbers = range(len(selection.numbers))
    rules = holdings(table, [source.view for source in selection.sources])
    series = {
        _Key(source, number): HeldSeries(*view.range_us, interval_ms * 1_000, rules[source])
        for source in sources
        for number in numbers
    }
    _add_earlier_readings(table, view, selection, series)
    rows = 0
    parts = table.in_order(*view.range_us, _columns(table, view, selection), [selection.condition])
    for part in _read_ahead(parts):
        rows += len(part)
        for source in sources:
            own = _rows_of(source, part)
            for number in numbers:
                _add(series[_Key(source, number)], number, own)
    found = {key: each.finish() for key, each in series.items()}
    if view.tag:
        return rows, [[found[_Key(source, 0)]] for source in sources]
    return rows, [[found[_Key(source, number)] for source in sources] for number in numbers]


def _read_ahead(parts: Iterator[pa.Table]) -> Iterator[pa.Table]:
    """Scan for the next part while the caller works on one."""
    with ThreadPoolExecutor(1) as thread:
        following = thread.submit(next, parts, None)
        while (part := following.result()) is not None:
            following = thread.submit(next, parts, None)
            yield part


def _columns(table: Scanner, view: View, selection: ViewSelection) -> list[str]:
    columns = [f"{each.condition} AS s{at}" for at, each in enumerate(selection.sources)]
    columns += (f"{number} AS v{at}" for at, number in enumerate(selection.numbers))
    columns += (f"{state} AS text{at}" for at, state in enumerate(selection.states) if state)
    arrival_ms = f't."{ARRIVAL}"' if table.types.get(ARRIVAL) == pa.int64() else "NULL::BIGINT"
    marks = ('t."topic"', 't."quality"') if view.tag else ("NULL", "NULL")
    columns += (f"{sql} AS {name}" for name, sql in delivery(arrival_ms, *marks).items())
    return columns


def _rows_of(source: int, rows: pa.Table) -> pa.Table:
    """Return the times and values of one source."""
    names = [name for name in rows.column_names if name.startswith((*_OF_ROW, "v", "text"))]
    return rows.select(names).filter(rows[f"s{source}"])


def _add(series: HeldSeries, number: int, rows: pa.Table) -> bool:
    """Give a series its readings among its source's rows, and return whether there were any."""
    name = f"v{number}"
    if rows[name].null_count:
        rows = rows.filter(rows[name].is_valid())
    if len(rows):
        texts = rows[f"text{number}"] if f"text{number}" in rows.column_names else None
        times, arrivals, is_retained = (rows[each].to_numpy() for each in _OF_ROW)
        series.add(times, arrivals, is_retained, rows[name].to_numpy(), texts)
    return len(rows) > 0


def _add_earlier_readings(
    table: Scanner, view: View, selection: ViewSelection, series: dict[_Key, HeldSeries]
) -> None:
    """Give each series its last reading before the range."""
    sources = ", ".join(f"s{at}" for at in range(len(selection.sources)))
    columns = _columns(table, view, selection)
    for number, sql in enumerate(selection.numbers):
        lacking = [key for key in series if key.number == number]
        names = [*_OF_ROW, "position", f"v{number}"]
        names += [f"text{number}"] if selection.states[number] else []
        last = ", ".join(f"arg_max_null({it}, (micros, position)) AS {it}" for it in names)
        for start, end in _earlier_ranges(table, view):
            if not lacking:
                break
            conditions = [any_of(selection.sources[key.source].condition for key in lacking)]
            rows = table.rows(start, end, columns, [*conditions, f"{sql} IS NOT NULL"])
            found = table.run(f"SELECT {sources}, {last} FROM {rows} GROUP BY {sources}")
            found = found.sort_by(ORDER)
            lacking = [
                key for key in lacking if not _add(series[key], number, _rows_of(key.source, found))
            ]


def _earlier_ranges(table: Scanner, view: View) -> Iterator[tuple[int, int]]:
    """Yield ever longer ranges, backwards from the view's start."""
    end, _ = view.range_us
    earliest = 0 if view.tag else _searched_since(table, end)
    for start in (*((view.start - each) * 1_000 for each in _LOOKBACKS_MS), 0):
        if end <= earliest:
            return
        yield max(start, earliest), end
        end = start


def _searched_since(table: Scanner, end: int) -> int:
    rows = 0
    for file in table.files:
        if file.last_us < end and (rows := rows + file.rows) > EARLIER_ROWS_MAX:
            return max(0, file.first_us)
    return 0


def _mixed(table: Scanner, view: View, interval_ms: int) -> tuple[int, list[list[Row]]]:
    """Return one series per column for all devices together.

    One device's reading does not replace another's. A column is therefore held only if a single
    device has it, and otherwise has the plain mean of its values.
    """
    selection = selection_of(table, view)
    numbers = [f"CAST({table.numbers[name]} AS DOUBLE)" for name in view.column]
    selected = []
    results = [f"micros // {interval_ms * 1_000} AS slot", "count(*) AS rows"]
    for at, number in enumerate(numbers):
        is_finite = f"isfinite({number})"
        selected.append(f"CASE WHEN {is_finite} THEN {number} END AS v{at}")
        results += (f"{each}(v{at}) AS {each}{at}" for each in ("min", "avg", "max", "count"))
    rows = table.rows(*view.range_us, selected)
    found = table.run(f"SELECT {', '.join(results)} FROM {rows} GROUP BY slot").sort_by("slot")
    charts = []
    for at, (name, number) in enumerate(zip(view.column, numbers, strict=True)):
        if (device := _only_device(table, view, number)) is None:
            series = _plain_series(found, at, interval_ms)
            charts.append([_as_states(series) if selection.states[at] else series])
        else:
            charts += _held(table, replace(view, column=(name,), device=(device,)), interval_ms)[1]
    return pc.sum(found["rows"]).as_py() or 0, charts


def _only_device(table: Scanner, view: View, number: str) -> str | None:
    """Return the device with this number in the range, or else before it, if there is just one."""
    device = table.groupings[table.grouping(view) or ""]
    for start, end in (view.range_us, *_earlier_ranges(table, view)):
        rows = table.rows(start, end, [f"{device} AS device"], [f"{number} IS NOT NULL"])
        if names := table.run(f"SELECT DISTINCT device FROM {rows} LIMIT 2")["device"].to_pylist():
            return names[0] if len(names) == 1 else None
    return None


def _plain_series(found: pa.Table, at: int, interval_ms: int) -> Row:
    rows = found.filter(pc.greater(found[f"count{at}"], 0))
    return {
        "times_ms": pc.multiply(rows["slot"], interval_ms).to_pylist(),
        "min": rows[f"min{at}"].to_pylist(),
        "mean": rows[f"avg{at}"].to_pylist(),
        "max": rows[f"max{at}"].to_pylist(),
        "count": rows[f"count{at}"].to_pylist(),
    }


def _as_states(series: Row) -> Row:
    """Convert the means of booleans into the share of each state among an interval's values."""
    means = np.array(series["mean"])
    states = [
        {
            "text": text,
            "count": round(float(shares @ series["count"])),
            "times_ms": series["times_ms"],
            "shares": shares.tolist(),
        }
        for text, shares in (("true", means), ("false", 1 - means))
    ]
    return {name: [] for name in series} | {"states": [each for each in states if each["count"]]}
