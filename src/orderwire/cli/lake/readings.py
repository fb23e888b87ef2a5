"""The options of `orderwire lake erase` that select readings of a tag table."""

from typing import TYPE_CHECKING, Any

import click

from orderwire.cli.options.declaring import combined
from orderwire.cli.options.times import ZONE, instant_ns, moment, time_ns, time_zone
from orderwire.cli.shell.output import escape_controls, progress

if TYPE_CHECKING:
    from orderwire.pipeline.erasure.readings import ErasedReadings

options = combined(
    click.option(
        "--readings",
        "series",
        nargs=2,
        multiple=True,
        metavar="TOPIC TAG",
        help="Instead of a device, the rows of a tag table with this topic and this tag that also "
        "match --at, --start, --end, --future and --value. TOPIC may be a pattern, and TAG '*'. "
        "Repeatable.",
    ),
    click.option(
        "--at",
        metavar="TIME",
        callback=instant_ns,
        help="With --readings: within this second, or this fraction of one.",
    ),
    click.option("--start", metavar="TIME", callback=time_ns, help="With --readings: from then."),
    click.option("--end", metavar="TIME", callback=time_ns, help="With --readings: before then."),
    click.option(
        "--future",
        is_flag=True,
        help="With --readings: dated over five minutes after they were recorded, or after now.",
    ),
    click.option("--value", help="With --readings: with this number or text."),
    click.option(
        "--time-zone",
        metavar="ZONE",
        is_eager=True,
        expose_value=False,
        callback=time_zone,
        help="The zone of a TIME without an offset, such as Europe/Berlin. Default: UTC.",
    ),
)
"""Add the options, whose values are the arguments of `selected`."""


def selected(series: tuple[tuple[str, str], ...] = (), **given: Any) -> "ErasedReadings | None":
    """Return None without --readings. Raises OptionError."""
    from orderwire.pipeline.erasure.readings import ErasedReadings

    used = [name for name, value in given.items() if value is not None and value is not False]
    if not series:
        if used:
            raise click.UsageError(f"--{used[0]} needs --readings TOPIC TAG")
        return None
    if "at" in used and ("start" in used or "end" in used):
        raise click.UsageError("--at is a range of its own; omit it, or --start and --end")
    bounds = given["at"] or (given["start"], given["end"])
    start, end = (None if each is None else moment(each) for each in bounds)
    return ErasedReadings(
        series, start=start, end=end, value=given["value"], future=given["future"]
    )


def show_examples(readings: "ErasedReadings", count: int) -> None:
    """Print some of the selected rows, by which a wrong zone or tag shows."""
    zone = click.get_current_context().meta[ZONE]
    for at, topic, tag, number, text in readings.examples:
        when = at.astimezone(zone) if at else "no time"
        progress(escape_controls(f"{when}  {topic}  {tag}  {text or number!s:.80}"))
    if count > len(readings.examples):
        progress(f"and {count - len(readings.examples):,} more")
    if not count:
        progress(
            "warning: no reading matches; spell TOPIC and TAG as in the table's columns, and check "
            f"the times, which are in {zone} unless they have an offset (--time-zone)"
        )
