"""Sorting a log's times, however they are spelled. Only their order matters to the audit."""

import re
from collections.abc import Callable
from contextlib import suppress
from datetime import datetime
from functools import partial

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from orderwire.base.tabular.arrays import I64
from orderwire.base.timestamps import parse_moment, unix_us
from orderwire.trace.errors import TraceError

_DECIMAL = pa.decimal256(60, 30)
_NUMBER = (
    r"^[+-]?(\d*|\d{{1,3}}([{group} '’\xa0\x{{202f}}]\d{{3}})+)([{point}]\d+)?([eE][+-]?\d\d?)?$"
)
_NUMERIC_DATE = re.compile(r"\d\d?[./-]\d\d?[./-](\d{4}|\d\d)\b")
_TIME_OF_DAY = re.compile(r"\d\d?:\d\d")
_ZONE_NAME = re.compile(r" (?![AP]M$)[A-Z]{2,5}$")
_NANOSECONDS = re.compile(r"(?<=[.,]\d{6})\d{1,3}")
_NS_MAX = 2**63 - 1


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
        return "format", [_dates(times, _formatted_reader(time_format))]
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
    if not _NUMERIC_DATE.match(times[0].as_py()):
        return "date", [_dates(times, partial(_written_ns, date_order=""))]
    return "day and month", [
        _dates(times, partial(_written_ns, date_order=each)) for each in ("dmy", "mdy")
    ]


def _numbers(times: pa.Array, point: str, group: str) -> pa.Array:
    valid = pc.match_substring_regex(times, _NUMBER.format(point=point, group=group))
    digits = pc.replace_substring_regex(times, rf"[^\deE{point}+-]", "")
    try:
        return pc.if_else(valid, pc.replace_substring(digits, point, "."), None).cast(_DECIMAL)
    except pa.ArrowInvalid:
        return pa.nulls(len(times))


def _dates(times: pa.Array, read: Callable[[str], int]) -> pa.Array:
    """Read each distinct time as nanoseconds since 1970, or as null if that raises ValueError."""

    def read_or_none(text: str) -> int | None:
        try:
            time_ns = read(text)
        except ValueError:
            return None
        return time_ns if abs(time_ns) <= _NS_MAX else None

    distinct = pc.unique(times)
    values = pa.array(map(read_or_none, distinct.to_pylist()), pa.timestamp("ns", "UTC"))
    return values.take(pc.index_in(times, distinct))


def _written_ns(text: str, date_order: str) -> int:
    """Read a date, or a time of day. The name of a zone is ignored, because it is not unique."""
    if _TIME_OF_DAY.match(text):
        text = f"1970-01-01 {text}"
    return parse_moment(_ZONE_NAME.sub("", text), date_order=date_order).unix_ns


def _formatted_reader(time_format: str) -> Callable[[str], int]:
    """Return a reader for a format of `strptime`, whose `%f` may have nanoseconds."""
    dated = "" if re.search("%[YyGcx]", time_format) else "%Y "

    def read(text: str) -> int:
        extra = _NANOSECONDS.search(text) if "%f" in time_format else None
        if extra:
            text = text[: extra.start()] + text[extra.end() :]
        # Without a year, 29 February needs a leap year.
        value = datetime.strptime(dated.replace("%Y", "2000") + text, dated + time_format)
        return unix_us(value) * 1_000 + (int(extra[0].ljust(3, "0")) if extra else 0)

    try:
        read("")
    except (ValueError, re.error) as error:
        # strptime has no class of its own for a wrong format.
        if not str(error).startswith("time data"):
            raise TraceError(f"cannot read times as {time_format!r}: {error}") from None
    return read
