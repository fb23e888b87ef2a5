"""`orderwire fleet fetch`: ask a robot for a window of its kept topics."""

from contextlib import closing
from typing import Any

import click
from confluent_kafka import KafkaException

from orderwire.base import NS_PER_S
from orderwire.cli.options.declaring import json_option
from orderwire.cli.options.server_folder import server_option
from orderwire.cli.options.times import TIME_HELP, check_window, time_option, time_text
from orderwire.cli.shell.gap_output import gap_json, gap_table, gap_totals, has_only_startups
from orderwire.cli.shell.help import SectionedCommand
from orderwire.cli.shell.output import EXIT_FAILED, emit, emit_json, escape_controls, progress
from orderwire.cli.topic import Servers, servers_options
from orderwire.recorder.enrolment.access import FleetError
from orderwire.recorder.enrolment.fetch import NAMES_SHOWN, FetchProgress, RobotStatus
from orderwire.records.requests import PATTERNS_MAX, UploadRequest
from orderwire.records.status.follower import StatusFollower

AHEAD_S_MAX = 3_600
"""How far --end may lie in the future."""
_CLOCK_WARNING_S = 5


@click.command(
    epilog="Example:  orderwire fleet fetch fleet/r7 --start 2026-01-31T09:30 "
    "--end 2026-01-31T09:31",
    cls=SectionedCommand,
)
@click.argument("robot")
@time_option("--start", f"From then. {TIME_HELP}", required=True)
@time_option("--end", "Until then.", required=True)
@click.option(
    "--topic",
    "topics",
    multiple=True,
    metavar="PATTERN",
    help="Only these kept topics, with or without the robot's prefix. Repeatable.",
)
@click.option(
    "--wait/--no-wait",
    default=None,
    help="Follow the upload even while the robot is offline, or only store the request. Default: "
    "follow it while the robot is online.",
)
@server_option
@servers_options
@json_option()
def fetch(
    robot: str,
    start_ns: int,
    end_ns: int,
    topics: tuple[str, ...],
    wait: bool | None,
    servers: Servers,
    as_json: bool,
) -> None:
    """Upload a window of the topics that a robot's bridge keeps with --keep.

    The request waits in the log until the robot reads it. Repeating it shows the progress, and
    uploads nothing twice. Exits with status 1 if the robot lacks any part of the window.
    """
    check_window(start_ns, end_ns)
    try:
        with closing(servers.client(StatusFollower)) as follower:
            watched = RobotStatus(robot.strip("/"), follower)
            _check_times(watched, end_ns)
            request = watched.request(servers, start_ns, end_ns, _patterns(watched, topics))
            result = _follow(watched, request, wait)
    except FleetError as error:
        raise click.ClickException(str(error)) from None
    except KafkaException as error:
        message = f"cannot fetch from {robot!r} on {servers.bootstrap}: {error.args[0].str()}"
        raise click.ClickException(message) from None
    _report(watched, request, result, as_json=as_json)


def _check_times(robot: RobotStatus, end_ns: int) -> None:
    now_ns = robot.now_ns()
    if end_ns > now_ns + AHEAD_S_MAX * NS_PER_S:
        raise click.UsageError(
            f"--end {time_text(end_ns)} is over {AHEAD_S_MAX} s in the future; a time without an "
            f"offset is UTC, and it is now {time_text(now_ns)}"
        )
    offset_s = robot.clock_offset_ms() / 1_000
    if abs(offset_s) > _CLOCK_WARNING_S:
        progress(
            f"warning: the clock of {robot.name!r} differs from the brokers' by {offset_s:+.0f} s, "
            "and --start and --end are times of the robot's clock"
        )


def _patterns(robot: RobotStatus, topics: tuple[str, ...]) -> tuple[str, ...]:
    patterns = []
    for topic in topics:
        if not (found := robot.patterns_for(topic)):
            raise click.UsageError(
                f"--topic {topic!r} selects nothing; {robot.name!r} keeps "
                f"{sorted(robot.kept_topics())[:NAMES_SHOWN]}"
            )
        patterns += found
    if len(patterns) > PATTERNS_MAX:
        raise click.UsageError(f"{len(topics)} --topic options are too many; use wildcards")
    return tuple(patterns)


def _follow(robot: RobotStatus, request: UploadRequest, wait: bool | None) -> FetchProgress:
    def show(result: FetchProgress) -> None:
        progress(_describe(robot.name, result))

    if wait is False:
        return FetchProgress("requested")
    return robot.follow(request, show, waits_offline=bool(wait))


def _describe(name: str, result: FetchProgress) -> str:
    left = f"{result.waiting:,} samples ({result.waiting_bytes / 2**20:,.1f} MiB) are left"
    if not result.has_match:
        text = "it has no record of kept samples from that time; check the times and the topics"
    elif result.state == "finished":
        text = f"finished; this request has uploaded {result.samples:,} samples"
    elif result.state == "uploading":
        text = f"uploading; {left}"
    elif result.state == "offline":
        text = f"offline; {left if result.waiting else 'the request waits'} until it connects"
    else:
        text = "requested; the robot has not responded yet"
    return escape_controls(f"{name}: {text}")


def _report(
    robot: RobotStatus, request: UploadRequest, result: FetchProgress, *, as_json: bool
) -> None:
    gaps = robot.losses(request) if result.state == "finished" else []
    if as_json:
        summary: dict[str, Any] = {
            "robot": robot.name,
            "start": time_text(request.start_ns),
            "end": time_text(request.end_ns),
            "complete": result.state == "finished" and result.has_match and not gaps,
            "gaps": [gap_json(gap) for gap in gaps],
        }
        emit_json(summary | result._asdict())
    else:
        emit(_describe(robot.name, result))
        if gaps:
            emit(gap_table(gaps))
        if not has_only_startups(gaps):
            emit(f"Part of the window is or may be missing ({gap_totals(gaps)}).")
    if not has_only_startups(gaps) or not result.has_match:
        raise SystemExit(EXIT_FAILED)
