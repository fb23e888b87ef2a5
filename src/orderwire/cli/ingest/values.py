"""Callbacks that convert the values of options."""

import re

import click
from click.core import ParameterSource

from orderwire.base import NS_PER_MS
from orderwire.cli.options.config_file import CONFIG_PATH, text_of
from orderwire.cli.options.times import time_ns
from orderwire.cli.shell.errors import reported_as
from orderwire.pipeline.decoding.options import files_by_id, units_by_field
from orderwire.pipeline.errors import OptionError

FOLLOW_SECONDS = 1
"""The default of --trigger."""
_UNITS_MS = {
    "ms|milliseconds?": 1,
    "|s|seconds?": 1_000,
    "m|min|minutes?": 60_000,
    "h|hours?": 3_600_000,
}


def trigger(
    _context: click.Context, _option: click.Parameter, text: str | None
) -> float | str | None:
    """Read `auto`, or an interval such as `30s` as seconds."""
    if text is None:
        return None
    if text.strip().lower() == "auto":
        return "auto"
    for unit, scale in _UNITS_MS.items():
        found = re.fullmatch(rf"(\d{{1,6}}(?:\.\d+)?) *(?:{unit})", text.strip().lower())
        if found and (interval := round(float(found[1]) * scale)):
            return interval / 1_000
    raise click.BadParameter(
        f"{text!r} is not a positive interval, such as 500ms, 30s, 5m or 1h, nor auto"
    )


def time_ms(context: click.Context, option: click.Parameter, text: str | None) -> int | None:
    """Read a time as milliseconds since 1970."""
    found = time_ns(context, option, text)
    return None if found is None else round(found / NS_PER_MS)


def units(
    _context: click.Context, _option: click.Parameter, given: tuple[str, ...]
) -> dict[str, str]:
    """Read each `[FIELD=]UNIT`."""
    return units_by_field(given)


def shifts(
    _context: click.Context, _option: click.Parameter, given: tuple[str, ...]
) -> tuple[str, ...]:
    """Check each `[NAME=]HH:MM` before Spark starts."""
    if given:
        from orderwire.pipeline.views.calendar import checked_shifts  # imports Arrow

        with reported_as(click.BadParameter, OptionError):
            checked_shifts(given)
    return given


def schema_files(
    context: click.Context, option: click.Parameter, given: tuple[str, ...]
) -> dict[int | None, str]:
    """Read each `[ID=]FILE`."""
    with reported_as(click.BadParameter, OptionError):
        files = files_by_id(given)
    return dict(zip(files, paths(context, option, tuple(files.values())), strict=True))


def paths(
    context: click.Context, option: click.Parameter, given: tuple[str, ...]
) -> tuple[str, ...]:
    """Resolve the relative paths from a configuration file against that file's directory."""
    if context.get_parameter_source(option.name or "") is not ParameterSource.DEFAULT_MAP:
        return given
    with reported_as(click.BadParameter, ValueError):
        return tuple(text_of(each, context.meta[CONFIG_PATH].parent) for each in given)
