"""`orderwire record`: write what a participant reads to a file."""

import asyncio
from contextlib import ExitStack
from pathlib import Path

import click
import msgspec

from orderwire.base.extras import optional_imports
from orderwire.base.paths import local_path
from orderwire.base.patterns import Patterns
from orderwire.cli.options.declaring import json_option
from orderwire.cli.options.joining import Joining, joins_group, tell_drop
from orderwire.cli.options.paths import OVERWRITE, check_output
from orderwire.cli.options.times import TIME_HELP, time_option
from orderwire.cli.record.robot_topics import RobotTopics, one_robot
from orderwire.cli.shell.help import SectionedCommand
from orderwire.cli.shell.mcap_files import McapRecorder
from orderwire.cli.shell.names import EXCLUDE, WILDCARDS_HELP, bridged_name, reader_pattern
from orderwire.cli.shell.output import EXIT_GOOD, emit_json, progress
from orderwire.cli.shell.pubsub import joined, report_incompatible
from orderwire.cli.shell.running import run_until_stopped
from orderwire.messaging.recording import RecordingError, RecordingWriter
from orderwire.messaging.subscriber.commands import adopt_writers, subscribe
from orderwire.net.waiting import first_of
from orderwire.participant import Dropped, Fifo, Order, Sample

FLUSH_INTERVAL_S = 1.0
"""A crash costs at most what was read in this time."""
_NOT_MISSED = ("unclaimed", "unsent", "unconfirmed")
"""Reasons of `Dropped` that follow from a reader leaving."""


@click.command(epilog="Example: orderwire record talk.mcap --read 'chat/**'", cls=SectionedCommand)
@joins_group(None)
@click.argument("file", type=click.Path(dir_okay=False, writable=True))
@click.option(
    "--read",
    "patterns",
    multiple=True,
    default=("**",),
    metavar="PATTERN",
    help=f"Record these topics ({WILDCARDS_HELP}). Repeatable.",
)
@EXCLUDE
@click.option("--count", type=click.IntRange(min=1), help="Stop after this many samples.")
@click.option(
    "--seconds", type=click.FloatRange(min=0, min_open=True), help="Stop after this many seconds."
)
@click.option(
    "--robot",
    multiple=True,
    metavar="PREFIX",
    callback=one_robot,
    help="Record only the robot with this bridge prefix, under its own topic names, such as /tf.",
)
@time_option("--start", f"Save the log from this time on, by default until now. {TIME_HELP}")
@time_option("--end", "Save the log before this time.")
@click.option(
    "--scan-all",
    is_flag=True,
    help="Search every record for the window and its latched messages, instead of relying on "
    "status records and on the brokers' time index.",
)
@OVERWRITE
@json_option("Print the summary as a JSON object.")
def command(
    joining: Joining,
    file: str,
    patterns: tuple[str, ...],
    count: int | None,
    seconds: float | None,
    as_json: bool,
    overwrite: bool = False,
    start_ns: int | None = None,
    end_ns: int | None = None,
    scan_all: bool = False,
    excluded: tuple[str, ...] = (),
    robot: RobotTopics | None = None,
) -> None:
    """Record received samples in FILE, which ends in .mcap or .arrow. Only MCAP keeps schemas.

    Stops on Ctrl-C, after --count samples or after --seconds. Use `orderwire replay` to publish
    the recording again. Without --order it adopts, and records, each writer's order. Writers
    whose order has no lifetime wait if the recording falls behind.

    With --start or --end it saves that window of the persistent topics from the log instead, in
    replay order, and ends. The file begins with the last latched messages before the window, such
    as /tf_static. It exits with status 1 if part of the window has expired or is missing.
    """
    if robot is not None:
        patterns = tuple(map(robot.pattern, patterns))
        excluded = tuple(map(robot.pattern, excluded))
    if start_ns is not None or end_ns is not None:
        if count is not None or seconds is not None:
            raise click.UsageError("--count and --seconds cannot be combined with --start or --end")
        with optional_imports():
            from orderwire.cli.record.window import save_window
            from orderwire.recorder.incidents.excerpt import ExcerptRequest

        read = [*map(bridged_name, patterns)]
        left_out = [*map(bridged_name, excluded)]
        request = ExcerptRequest(read, start_ns, end_ns, scan_all, left_out)
        raise SystemExit(
            save_window(joining, file, request, overwrite=overwrite, as_json=as_json, robot=robot)
        )
    if scan_all:
        raise click.UsageError("--scan-all needs --start or --end")
    patterns = tuple(map(reader_pattern, patterns))

    async def work(stop: asyncio.Event) -> int:
        order = joining.chosen_order()
        unwanted = Patterns(bridged_name(reader_pattern(each)) for each in excluded)
        dropped = 0

        def on_drop(drop: Dropped) -> None:
            nonlocal dropped
            tell_drop(drop)
            if drop.reason not in _NOT_MISSED:
                dropped += drop.count

        participant = joining.participant(on_drop=on_drop)
        path = local_path(file)
        if path.suffix not in (".arrow", ".mcap"):
            raise RecordingError(
                f"a recording is an Arrow file or an MCAP file: end {file!r} with .arrow or .mcap"
            )
        warned = path.suffix == ".mcap"
        check_output(path, overwrite=overwrite)
        replace = overwrite or path.exists()  # an empty placeholder has passed the check
        with ExitStack() as files:  # closed after the participant, whose callbacks write to it
            async with joined(participant, stop, records=True):
                # Opened only now, so that a failure to join leaves an earlier recording intact.
                recorder = _open_recorder(path, order or Fifo(), robot, overwrite=replace)
                files.enter_context(recorder)

                def on_sample(sample: Sample, adopted: Order | None = None) -> None:
                    nonlocal warned
                    saved = sample if robot is None else robot.renamed(sample)
                    if saved is None or sample.topic in unwanted:
                        return
                    if not warned and sample.schema and sample.schema.encoding != "json":
                        warned = True
                        progress(f"warning: only .mcap keeps the schema of {sample.topic}")
                    if count is None or recorder.samples < count:
                        recorder.add(saved, adopted)
                    if count is not None and recorder.samples >= count:
                        stop.set()

                async def flush() -> None:
                    while True:
                        await asyncio.sleep(FLUSH_INTERVAL_S)
                        recorder.flush()

                fixed = []
                if order is not None:
                    fixed = subscribe(participant, patterns, order, on_sample, hold=True)
                readers = fixed or adopt_writers(participant, patterns, on_sample, hold=True)
                progress(f"recording to {file}; press Ctrl-C to stop")
                waits = [flush(), report_incompatible(fixed), participant.lost(), stop.wait()]
                if seconds is not None:
                    waits.append(asyncio.sleep(seconds))
                await first_of(*waits)
                for reader in readers:
                    reader.close()
                for reader in readers:  # however long the queued samples take
                    await reader.stopped()
                counters = participant.counters
        if not recorder.samples and order is not None:
            progress(f"nothing was recorded; only writers with order {order.label} match (--order)")
        if robot is not None:
            _warn_of_playback(robot, recorder)
        summary = {
            "file": file,
            "samples": recorder.samples,
            "data_bytes": recorder.data_bytes,
            "dropped": dropped,
            "counters": msgspec.structs.asdict(counters),
        }
        if as_json:
            emit_json(summary)
        else:
            progress(f"{recorder.samples} samples, {recorder.data_bytes} bytes, {dropped} dropped")
        return EXIT_GOOD

    run_until_stopped(work)


def _open_recorder(
    path: Path, order: Order, robot: RobotTopics | None, *, overwrite: bool
) -> RecordingWriter | McapRecorder:
    if path.suffix == ".arrow":
        return RecordingWriter(path, order, overwrite=overwrite)
    return McapRecorder(path, order, overwrite=overwrite, robot=robot.name if robot else None)


def _warn_of_playback(robot: RobotTopics, recorder: RecordingWriter | McapRecorder) -> None:
    warnings = robot.warnings()
    if isinstance(recorder, McapRecorder):
        warnings += recorder.ros2_warnings()
    for warning in warnings:
        progress(f"warning: {warning}")
