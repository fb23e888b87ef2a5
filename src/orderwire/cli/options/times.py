"""The syntax of TIME: ISO 8601, in UTC unless it has an offset, or milliseconds since 1970."""

import re
from datetime import UTC, datetime, timedelta, tzinfo
from typing import Any

import click

from orderwire.base import NS_PER_MS, NS_PER_S, NS_PER_US
from orderwire.base.timestamps import parse_iso
from orderwire.base.zones import zone_named
from orderwire.cli.options.declaring import Decorator

TIME_HELP = "TIME is ISO 8601, in UTC unless it has an offset, or milliseconds since 1970."
ZONE = "orderwire.time_zone"
"""Key in `Context.meta` of the zone that replaces UTC, for a command with such an option."""
_EPOCH = datetime.fromtimestamp(0, UTC)
_LATEST_NS = 9 * 10**18
"""In the year 2255. Later times are reduced to it, so that they fit 64 bits."""


def time_zone(context: click.Context, _option: click.Parameter, name: str | None) -> None:
    """Apply an eager option to the command's other times."""
    try:
        context.meta[ZONE] = zone_named("Z" if name is None else name)
    except ValueError:
        raise click.BadParameter(
            f"{name!r} is not the name of a zone, such as Europe/Berlin, or an offset like +01:00"
        ) from None


def time_ns(context: click.Context, _option: click.Parameter, text: str | None) -> int | None:
    """Read a time as nanoseconds since 1970."""
    if text is None:
        return None
    zone = context.meta.get(ZONE, UTC) if context else UTC
    try:
        return min(max(0, _parse(text.strip(), zone)), _LATEST_NS)
    except ValueError:
        raise click.BadParameter(
            f"{text!r} is neither a time such as 2024-03-09T10:00:00Z nor milliseconds since 1970"
        ) from None


def time_option(flag: str, help: str, **settings: Any) -> Decorator:
    """Return an option for a TIME. The command receives --start, for example, as `start_ns`."""
    name = f"{flag.removeprefix('--')}_ns"
    return click.option(flag, name, metavar="TIME", callback=time_ns, help=help, **settings)


def instant_ns(
    context: click.Context, option: click.Parameter, text: str | None
) -> tuple[int, int] | None:
    """Read a time as the range of its second, or of the last digit of its fraction."""
    if text is None or (start_ns := time_ns(context, option, text)) is None:
        return None
    if text.strip().isdigit():
        return start_ns, start_ns + NS_PER_MS
    if not re.search(r"[T ]\d\d:?\d\d:?\d\d", text):
        raise click.BadParameter(f"{text!r} has no seconds; add them, or give --start and --end")
    return start_ns, start_ns + NS_PER_S // 10 ** len(parse_iso(text.strip()).fraction[:6])


def moment(at_ns: int) -> datetime:
    """Return the first microsecond that is not before a time."""
    return _EPOCH + timedelta(microseconds=-(-at_ns // NS_PER_US))


def _parse(text: str, zone: tzinfo) -> int:
    if re.fullmatch(r"\d{12,15}|0", text):
        return int(text) * NS_PER_MS
    if text.isdigit():  # more likely a number in another unit than a date such as 20240309
        raise ValueError(text)
    stated = parse_iso(text)
    if stated.value.tzinfo is None:
        stated = stated._replace(value=stated.value.replace(tzinfo=zone))
    first, second = stated.value, stated.value.replace(fold=1)
    if first.utcoffset() != second.utcoffset():
        raise click.BadParameter(
            f"the clocks of {zone} skip or repeat {text}; give {first.isoformat()} or "
            f"{second.isoformat()}"
        )
    if stated.is_ambiguous:
        raise click.BadParameter(f"the clocks of its zone skip or repeat {text}; give its offset")
    return stated.unix_ns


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
