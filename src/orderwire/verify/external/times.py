"""Sorting a log's times, however they are spelled. Only their order matters to the audit."""

import re
import warnings
from collections.abc import Callable
from contextlib import suppress

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from orderwire.tabular.arrays import I64
from orderwire.trace.errors import TraceError

_DECIMAL = pa.decimal256(60, 30)
_NUMBER = (
    r"^[+-]?(\d*|\d{{1,3}}([{group} '’\xa0\x{{202f}}]\d{{3}})+)([{point}]\d+)?([eE][+-]?\d\d?)?$"
)
_NUMERIC_DATE = r"^(\d\d?)[./-](\d\d?)[./-](\d{4}|\d\d)\b,?"


def time_ranks(times: pa.Array, time_format: str | None, where: Callable[[int], str]) -> I64:
    """Return numbers that sort as the times do. `where` names a row for error messages.

    A spelling with two readings, such as 01/02/2024 or 1,234, is accepted if both give the same
    order. Raises TraceError.
    """
    _, readings = time_readings(times, time_format)
    complete = [_ranks(each) for each in readings if not each.null_count]
    if not complete:
        problem = "cannot be read"
        row = max(pc.index(each.is_null(), True).as_py() for each in readings)
    elif np.array_equal(complete[0], complete[-1]):
        return complete[0]
    else:
        problem = "is ambiguous (day or month first, decimal or thousands separator)"
        row = int(np.argmax(complete[0] != complete[-1]))
    raise TraceError(
        f"{where(row)}: time {times[row].as_py()!r} {problem}; use plain numbers or ISO 8601, pass "
        "--time-format, or use the order of the rows with --column time="
    )


def time_readings(times: pa.Array, time_format: str | None) -> tuple[str, list[pa.Array]]:
    """Return the name of the times' spelling, and one or two readings, null where they fail."""
    if time_format is not None:
        return "format", [_dates(times, time_format)]
    for kind in (pa.int64(), _DECIMAL, pa.timestamp("ns"), pa.timestamp("ns", "UTC")):
        with suppress(pa.ArrowInvalid):
            times[:1].cast(kind)  # A cast that fails for every row is slow.
            return "timestamp" if pa.types.is_timestamp(kind) else "number", [times.cast(kind)]
    return _readings(times)


def _ranks(values: pa.Array) -> I64:
    order = pc.sort_indices(values)
    ordered = values.take(order)
    ranks = np.zeros(len(values), np.int64)
    steps = pc.not_equal(ordered[1:], ordered[:-1]).to_numpy(zero_copy_only=False)
    ranks[order.to_numpy()[1:]] = np.cumsum(steps)
    return ranks


def _readings(times: pa.Array) -> tuple[str, list[pa.Array]]:
    if any(not _numbers(times[:1], *marks).null_count for marks in (".,", ",.")):
        return "grouped", [_numbers(times, *marks) for marks in (".,", ",.")]
    times = pc.replace_substring_regex(times, r"(:\d\d),(\d)", r"\1.\2")
    if not (date := re.match(_NUMERIC_DATE, times[0].as_py())):
        return "date", [_dates(times, "mixed")]
    year = r"\3" if len(date[3]) == 4 else r"20\3"
    return f"year of {len(date[3])} digits", [
        _dates(pc.replace_substring_regex(times, _NUMERIC_DATE, year + rest), "mixed")
        for rest in (r"-\2-\1", r"-\1-\2")
    ]


def _numbers(times: pa.Array, point: str, group: str) -> pa.Array:
    valid = pc.match_substring_regex(times, _NUMBER.format(point=point, group=group))
    digits = pc.replace_substring_regex(times, rf"[^\deE{point}+-]", "")
    try:
        return pc.if_else(valid, pc.replace_substring(digits, point, "."), None).cast(_DECIMAL)
    except pa.ArrowInvalid:
        return pa.nulls(len(times))


def _dates(times: pa.Array, time_format: str) -> pa.Array:
    import pandas as pd  # type: ignore[import-untyped,unused-ignore]

    # pandas would swap an impossible month with the day, row by row.
    impossible = pc.match_substring_regex(times, r"^\d{4}-(1[3-9]|[23]\d)-")
    texts = pc.if_else(impossible, None, times) if time_format == "mixed" else times
    with warnings.catch_warnings(action="ignore"):  # about names of time zones
        try:
            read = pd.to_datetime(texts.to_pandas(), format=time_format, errors="coerce", utc=True)
        except (ValueError, re.error) as error:
            raise TraceError(f"cannot read times as {time_format!r}: {error}") from None
    return pa.array(read)
