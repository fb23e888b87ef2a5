"""`orderwire sub`: print samples, whatever the writers' quality of service."""

import asyncio
import sys

import click

from orderwire.base.patterns import Patterns
from orderwire.base.timestamps import parse_iso
from orderwire.cli.options.declaring import json_option
from orderwire.cli.options.joining import Joining, joins_group
from orderwire.cli.participant import SamplePrinter
from orderwire.cli.shell.help import SectionedCommand
from orderwire.cli.shell.names import EXCLUDE, bridged_name, reader_pattern
from orderwire.cli.shell.output import EXIT_GOOD, progress
from orderwire.cli.shell.pubsub import either_name, joined, report_incompatible
from orderwire.cli.shell.running import run_until_stopped
from orderwire.messaging.subscriber.commands import adopt_writers, subscribe
from orderwire.net.waiting import first_of
from orderwire.participant import Reader, Sample
from orderwire.records.durability import Position, Start

COMMIT_INTERVAL_S = 5.0
COMMIT_TIMEOUT_S = 30.0


def _parse_start(_context: click.Context, _: click.Parameter, text: str | None) -> object:
    if text is None or text in ("earliest", "latest"):
        return text
    try:
        return parse_iso(text).value.astimezone()
    except (ValueError, OverflowError):
        raise click.BadParameter(
            f"{text!r}: expected earliest, latest or a time such as 2026-01-31T09:30"
        ) from None


async def _print_log(
    reader: Reader, printer: SamplePrinter, stop: asyncio.Event, unwanted: Patterns, *, commit: bool
) -> None:
    """Take no more samples than are printed, because a commit covers all that were taken."""
    taken = 0

    async def read() -> None:
        nonlocal taken
        async for sample in reader:
            if sample.topic in unwanted:
                continue
            taken += 1
            printer(sample)
            if stop.is_set():
                return

    async def save() -> None:
        if commit and taken == printer.printed:
            await reader.commit()

    async def save_periodically() -> None:
        while True:
            await asyncio.sleep(COMMIT_INTERVAL_S)
            await save()

    await first_of(read(), save_periodically(), stop.wait())
    try:
        await asyncio.wait_for(save(), COMMIT_TIMEOUT_S)
    except TimeoutError:
        raise TimeoutError("the brokers did not store --position; samples will repeat") from None


@click.command(cls=SectionedCommand, epilog="Example:  orderwire sub 'chat/*'")
@click.argument("patterns", metavar="PATTERN...", nargs=-1, required=True)
@EXCLUDE
@click.option(
    "--start",
    callback=_parse_start,
    metavar="earliest|latest|TIME",
    help="Read persistent topics from this point of the log. TIME is ISO 8601, local by default.",
)
@click.option(
    "--position",
    metavar="NAME",
    help="Read persistent topics from where the last run with this name stopped.",
)
@click.option("--count", type=click.IntRange(1), help="Exit after this many samples.")
@click.option("--raw", is_flag=True, help="Print only the payloads, each followed by a newline.")
@json_option("Print one JSON object per sample.")
@joins_group(None)
def command(
    joining: Joining,
    patterns: tuple[str, ...],
    start: Start | None,
    position: str | None,
    count: int | None,
    raw: bool,
    as_json: bool,
    excluded: tuple[str, ...] = (),
) -> None:
    """Print the samples that match a PATTERN (* or + is one level, ** or # any number).

    Without --order it adopts each writer's order, and receives transient-local history. Protobuf
    and ROS 2 payloads are shown as JSON. On a terminal, control characters are escaped. Runs until
    Ctrl-C or --count. If the output is a file or a pipe, writers whose order has no lifetime wait
    for it.
    """
    if raw and as_json:
        raise click.UsageError("give either --raw or --json")
    if start is not None and position is not None:
        raise click.UsageError("give either --start or --position")
    if (start or position) and len(patterns) > 1:
        raise click.UsageError("--start and --position take one PATTERN")

    async def work(stop: asyncio.Event) -> int:
        order = joining.chosen_order()
        begin = start if position is None else Position(position)
        wanted = [bridged_name(reader_pattern(each)) for each in patterns]
        unwanted = Patterns(bridged_name(reader_pattern(each)) for each in excluded)
        printer = SamplePrinter(stop, count, as_json=as_json, raw=raw)
        async with joined(joining.participant(), stop) as participant:
            names = [await either_name(participant, each) for each in wanted]
            unwanted = Patterns([await either_name(participant, each) for each in unwanted.texts])

            def show(sample: Sample) -> None:
                if sample.topic not in unwanted:
                    printer(sample)

            if begin is not None:
                reader = participant.reader(names[0], order=order, start=begin)
                await _print_log(reader, printer, stop, unwanted, commit=position is not None)
                return EXIT_GOOD
            fixed, hold = [], not sys.stdout.isatty()
            if order is None:
                adopt_writers(participant, names, lambda sample, _: show(sample), hold=hold)
            else:
                fixed = subscribe(participant, names, order, show, hold=hold)
            progress(f"subscribed to {' '.join(names)}")
            await first_of(report_incompatible(fixed), participant.lost(), stop.wait())
        return EXIT_GOOD

    run_until_stopped(work)
