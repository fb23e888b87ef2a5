"""`orderwire demo`: options, output folder and the printed result.

Heavy imports stay in functions, so that progress is displayed while they load.
"""

import asyncio
import itertools
import sys
import time
from pathlib import Path
from typing import Any

import click

from orderwire.base import OrderwireError
from orderwire.cli.options.declaring import json_option
from orderwire.cli.shell.output import EXIT_FAILED, emit, emit_json, plain_console, progress
from orderwire.demo.environment import child_environment
from orderwire.demo.script import MEMBER_NAMES, ScriptError, read_text

MEMBERS = 6
STEP_SECONDS = 2.0
"""Interval between progress lines when standard error is not a terminal."""


@click.command()
@click.option(
    "--text",
    "text_path",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="Run a chat with the lines of this text file, instead of the plant.",
)
@click.option(
    "--folder",
    type=click.Path(file_okay=False, path_type=Path),
    help="New or empty folder for the report and data.  [default: orderwire-demo/<time>]",
)
@click.option(
    "--members",
    type=click.IntRange(3, len(MEMBER_NAMES)),
    default=MEMBERS,
    show_default=True,
    help="Number of members on the lossy network.",
)
@click.option(
    "--seed", default=0, show_default=True, help="Random seed for simulated delay and packet loss."
)
@json_option("Print the result as one JSON object.")
def command(
    text_path: Path | None, folder: Path | None, members: int, seed: int, as_json: bool
) -> None:
    """Run a small plant on this machine, from its devices to Spark tables.

    A robot cell overheats while its uplink is down. Its devices spool their samples, and one spool
    is erased. report.html shows what led to the alarm, and which samples are missing.

    Meanwhile the members of a production line exchange messages with simulated delay, loss and
    reordering: in Δ-causal order, and unordered as a control. Three replicated brokers log them,
    and four traders share an order book in total order. A participant, a broker and a relay are
    killed along the way, and Spark audits the traces and the log.

    Takes 1 to 2 minutes and needs Java. Progress goes to standard error. Exit status: 0
    if every guarantee held, 1 if one did not or a step failed, 2 for a usage error.

    \b
    Example: orderwire demo --folder first-run
    """
    from orderwire.cli.demo.display import Display

    run = time.strftime("%Y%m%d-%H%M%S")
    try:
        text = read_text(text_path)
        folder = _create_folder(folder, run).resolve()
    except ScriptError as error:
        raise click.UsageError(str(error)) from error
    except OSError as error:
        raise click.UsageError(
            f"cannot use {error.filename}: {error.strerror}; choose another --folder"
        ) from error
    try:
        text.decode()
    except UnicodeDecodeError:
        progress(f"warning: {text_path} is not UTF-8; its character count will be wrong")
    display = Display(STEP_SECONDS)
    display.step(f"preparing {folder}")
    try:
        with display, child_environment():
            from orderwire.demo.run import Demo

            demo = Demo(run, folder, text, members, seed, display, has_cell=text_path is None)
            found = asyncio.run(demo.run())
    except (asyncio.CancelledError, KeyboardInterrupt):
        progress("interrupted; all processes have been stopped")
        sys.exit(130)
    except (OrderwireError, OSError) as error:
        progress(f"failed while {display.current}: {error}")
        progress(f"log files are in {folder / 'logs'} and {folder / 'brokers'}")
        sys.exit(EXIT_FAILED)
    found["seconds"] = round(display.seconds, 1)
    if as_json:
        emit_json(found)
    else:
        _print(found)
    sys.exit(0 if found["verdict"] == "VALID" else EXIT_FAILED)


def _create_folder(given: Path | None, run: str) -> Path:
    """Return an empty folder: the given one, or a new one named after the run."""
    if given is not None:
        given.mkdir(parents=True, exist_ok=True)
        if any(given.iterdir()):
            raise click.UsageError(f"{given} is not empty; choose a new or empty --folder")
        return given
    folder = Path("orderwire-demo", run)
    folder.parent.mkdir(exist_ok=True)
    numbers = itertools.count(2)
    while True:
        try:
            folder.mkdir()
        except FileExistsError:
            folder = folder.with_name(f"{run}-{next(numbers)}")
        else:
            return folder


def _print(found: dict[str, Any]) -> None:
    from rich.table import Table

    if found["cell"] is not None:
        _print_cell(found["cell"])
    table = Table("group", "written", "in time", "overdue", "late", "lost", "order violations")
    keys = ("written", "in_time", "overdue", "late", "lost", "violations")
    for name in ("ordered", "control"):
        table.add_row(name, *(f"{found[name][key]:,}" for key in keys))
    plain_console().print(table)
    emit("overdue: expired at the receiver before it was read; late: expired in transit")
    log = found["log"]
    content = "chat" if found["cell"] is None else "handover"
    emit(
        f"persistent {content}: log audit {log['audit']['verdict']}; {log['written']:,} written;"
        f" read live {log['read_live']:,}, "
        + ", ".join(f"by {each['name']} {each['messages']:,}" for each in log["readers"])
    )
    text = found["text"]
    emit(
        f"text read back by Spark: {text['bytes']:,} bytes, {text['characters']:,} characters,"
        f" {text['words']:,} words; {'matches' if text['matches_file'] else 'DIFFERS from'} input"
    )
    seen = found["discovery"]
    emit(
        f"discovery: {seen['verdict']}; {seen['participants']} participants; members discovered"
        f" {_within(seen['known_s'])}, the restarted guest {_within(seen['restart_known_s'])}"
    )
    kept = found["replicas"]
    emit(
        f"replication: {kept['audit']['verdict']}; {kept['replicas']} {kept['mode']} replicas"
        f" {'agree' if kept['equal'] else 'DIFFER'}; broker {kept['killed']} killed, failover in"
        f" {kept['took_over_s']:.1f} s, back in the ISR {kept['in_sync_s']:.1f} s after its restart"
    )
    book = found["book"]
    pause = max(each["longest_pause_ms"] for each in book["traders"])
    emit(
        f"order book: {book['audit']['verdict']}; {len(book['traders'])} traders read"
        f" {sum(each['updates'] for each in book['traders']):,} updates in"
        f" {'the same order' if book['equal'] else 'DIFFERENT orders'}; relay killed, longest pause"
        f" {pause / 1_000:.1f} s"
    )
    emit(
        "control bytes per message and destination: Δ-causal {ours:.1f}, unordered {unordered:.1f},"
        " vector clock {vector_clock:.0f}, matrix clock {rst_matrix:.0f}".format_map(
            found["control_bytes"]
        )
    )
    for failure in found["failures"]:
        emit(f"FAILED: {failure}")
    emit(f"verdict: {found['verdict']} after {found['seconds']} s; report: {found['report']}")


def _print_cell(cell: dict[str, Any]) -> None:
    emit(f"What led to the alarm? {cell['causes']:,} rows; from the last command on:")
    for message in cell["chain"]:
        emit(f"  {message['source']:<11} {message['text']}")
    emit(
        f"Is anything missing? {cell['written']:,} samples written, {cell['spooled']:,} spooled"
        f" through the outage, {cell['destroyed']:,} erased on purpose."
    )
    emit(f"  The table has {cell['rows']:,} rows, and the lake reports {cell['lost']:,} as lost.")
    emit("The production line, on a lossy network:")


def _within(seconds: float | None) -> str:
    return "never" if seconds is None else f"in {max(0.0, seconds) * 1_000:.0f} ms"
