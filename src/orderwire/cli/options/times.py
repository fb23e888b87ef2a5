"""The syntax of TIME: ISO 8601, in UTC unless it has an offset, or milliseconds since 1970."""

import re
from datetime import UTC, datetime, timedelta

import click

from orderwire.kernel import NS_PER_MS, NS_PER_S, NS_PER_US

TIME_HELP = "TIME is ISO 8601, in UTC unless it has an offset, or milliseconds since 1970."
_EPOCH = datetime.fromtimestamp(0, UTC)
_LATEST_NS = 9 * 10**18
"""In the year 2255. Later times are reduced to it, so that they fit 64 bits."""
_FRACTION = re.compile(r"[.,](\d+)")


def time_ns(_context: click.Context, _option: click.Parameter, text: str | None) -> int | None:
    """Read a time as nanoseconds since 1970."""
    if text is None:
        return None
    try:
        return min(max(0, _parse(text.strip())), _LATEST_NS)
    except ValueError:
        raise click.BadParameter(
            f"{text!r} is neither a time such as 2024-03-09T10:00:00Z nor milliseconds since 1970"
        ) from None


def _parse(text: str) -> int:
    if re.fullmatch(r"\d{12,15}|0", text):
        return int(text) * NS_PER_MS
    if not re.fullmatch(r"\d{4}-\d\d-\d\d([T ].+)?", text):
        raise ValueError(text)
    moment = datetime.fromisoformat(text)
    seconds = (moment.replace(tzinfo=moment.tzinfo or UTC) - _EPOCH) // timedelta(seconds=1)
    fraction = _FRACTION.search(text)  # a datetime keeps only six of its digits
    return seconds * NS_PER_S + (int(fraction[1][:9].ljust(9, "0")) if fraction else 0)


def check_window(start_ns: int | None, end_ns: int | None) -> None:
    """Raise click.UsageError if --end is before --start."""
    if start_ns is not None and end_ns is not None and end_ns < start_ns:
        raise click.UsageError(
            f"--end is {(start_ns - end_ns) / NS_PER_S:g} s before --start; swap them, or check "
            "their time zones"
        )


def time_text(at_ns: int | None, *, round_up: bool = False) -> str | None:
    """Return a time in UTC, with microseconds."""
    if at_ns is None:
        return None
    microseconds = (at_ns + (NS_PER_US - 1 if round_up else 0)) // NS_PER_US
    return f"{_EPOCH + timedelta(microseconds=microseconds):%Y-%m-%dT%H:%M:%S.%f}Z"
