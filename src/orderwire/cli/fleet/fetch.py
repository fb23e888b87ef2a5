"""`orderwire fleet fetch`: ask a robot for a window of its kept topics."""

import secrets
import time
from contextlib import closing
from typing import Any, Literal, NamedTuple

import click
import msgspec
from confluent_kafka import KafkaException

from orderwire.cli.fleet.access import Access, append_record
from orderwire.cli.incidents.output import gap_json, gap_table, gap_totals, has_only_startups
from orderwire.cli.options.address import address_option
from orderwire.cli.options.client_config import CLIENT_CONFIG
from orderwire.cli.options.times import TIME_HELP, check_window, time_ns, time_text
from orderwire.cli.output import EXIT_FAILED, emit, emit_json, escape_controls, progress
from orderwire.cli.shell.help import SectionedCommand
from orderwire.cli.topic import REQUEST_SECONDS, Servers
from orderwire.kernel import NS_PER_MS, NS_PER_S
from orderwire.kernel.names import overlap
from orderwire.persistence.requests import PATTERNS_MAX, Request, requests_topic
from orderwire.persistence.status.clock import BrokerClock
from orderwire.persistence.status.runs import Run, Source
from orderwire.persistence.status.topics import source_of, status_topic
from orderwire.pipeline.account.filters import spellings
from orderwire.pipeline.account.kept import window_losses
from orderwire.pipeline.source.status_follower import StatusFollower

AHEAD_S_MAX = 3_600
"""How far --end may lie in the future."""
_POLL_S = 0.5
_CLOCK_WARNING_S = 5
_NAMES_SHOWN = 10


class _Progress(NamedTuple):
    state: Literal["offline", "requested", "uploading", "finished"]
    samples: int = 0
    waiting: int = 0
    waiting_bytes: int = 0
    has_match: bool = True


class _Robot:
    """The latest status of one source. Its methods raise KafkaException."""

    def __init__(self, name: str, follower: StatusFollower) -> None:
        self.name, self._follower, self._clock = name, follower, BrokerClock(follower.fold)
        self.source = self._read()

    def _read(self) -> Source:
        follower, topic = self._follower, status_topic(self.name)
        self._clock.before_read(time.time_ns() // NS_PER_MS)
        follower.read(REQUEST_SECONDS)
        self._clock.after_read(time.time_ns() // NS_PER_MS, is_complete=not follower.unreadable)
        for source in follower.fold.sources(follower.fold.topics.keys() & {topic}):
            if source.name == self.name:
                return source
        if topic in follower.unreadable:
            raise click.ClickException(f"cannot read {topic}: {follower.unreadable[topic]}")
        names = sorted(filter(None, map(source_of, follower.existing)))[:_NAMES_SHOWN]
        raise click.ClickException(
            f"no robot {self.name!r} has reported; give a bridge's --prefix, as on the console's "
            f"Fleet page{f', such as {names}' if names else ''}"
        )

    def bridges(self, topics: tuple[str, ...] = ()) -> list[Run]:
        """Return the latest run of each bridge that has a ring, or one with any of these topics."""
        return [
            run
            for run in self.source.current
            if run.ring is not None and (not topics or _matching(topics, _kept_by(run)))
        ]

    def poll(self, request: Request) -> _Progress:
        """Read the status again."""
        self.source = self._read()
        now_ms = time.time_ns() // NS_PER_MS + self._clock.offset_ms
        windows, unfinished = [], []
        for run in self.bridges(request.topics) or self.source.current:
            own = [each for each in run.windows() if each.id == request.id]
            windows += own
            if not own or own[0].is_open or own[0].waiting or not run.is_whole:
                unfinished.append(run)
        result = _Progress(
            "uploading" if windows else "requested",
            samples=sum(each.samples for each in windows),
            waiting=sum(each.waiting for each in windows),
            waiting_bytes=sum(each.waiting_bytes for each in windows),
        )
        if not unfinished:
            return result._replace(state="finished", has_match=any(it.has_match for it in windows))
        is_online = any(run.is_online(now_ms) for run in unfinished)
        return result if is_online else result._replace(state="offline")


@click.command(
    epilog="Example:  orderwire fleet fetch fleet/r7 --start 2026-01-31T09:30 "
    "--end 2026-01-31T09:31",
    cls=SectionedCommand,
)
@click.argument("robot")
@click.option(
    "--start",
    "start_ns",
    metavar="TIME",
    callback=time_ns,
    required=True,
    help=f"From then. {TIME_HELP}",
)
@click.option(
    "--end", "end_ns", metavar="TIME", callback=time_ns, required=True, help="Until then."
)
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
@address_option("--bootstrap", default="127.0.0.1:9092", show_default=True)
@CLIENT_CONFIG
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
def fetch(
    robot: str,
    start_ns: int,
    end_ns: int,
    topics: tuple[str, ...],
    wait: bool | None,
    bootstrap: str,
    client_config: dict[str, str],
    as_json: bool,
) -> None:
    """Upload a window of the topics that a robot's bridge keeps with --keep.

    The request waits in the log until the robot reads it. Repeating it shows the progress, and
    uploads nothing twice. Exits with status 1 if the robot lacks any part of the window.
    """
    check_window(start_ns, end_ns)
    servers = Servers(bootstrap, client_config)
    try:
        with closing(servers.client(StatusFollower)) as follower:
            watched = _Robot(robot.strip("/"), follower)
            request = _request(watched, start_ns, end_ns, topics)
            with closing(Access(servers, watched.name)) as access:
                access.prepare_requests()
            value = msgspec.json.encode(request)
            append_record(servers, requests_topic(watched.name), str(request.id), value)
            result = _Progress("requested") if wait is False else _follow(watched, request, wait)
    except KafkaException as error:
        reason = error.args[0].str()
        raise click.ClickException(
            f"cannot fetch from {robot!r} on {bootstrap}: {reason}"
        ) from None
    _report(watched, request, result, as_json=as_json)


def _kept_by(run: Run) -> set[str]:
    return {*(run.ring.patterns if run.ring else ()), *(each.topic for each in run.kept())}


def _matching(patterns: tuple[str, ...], kept: set[str]) -> list[str]:
    return [each for each in patterns if any(overlap(each, other) for other in kept)]


def _request(robot: _Robot, start_ns: int, end_ns: int, topics: tuple[str, ...]) -> Request:
    if not (bridges := robot.bridges()):
        raise click.ClickException(
            f"{robot.name!r} keeps no topics; give its bridge --keep PATTERN"
        )
    now_ns = max(time.time_ns(), *(run.heartbeat.time_ns for run in bridges))
    if end_ns > now_ns + AHEAD_S_MAX * NS_PER_S:
        raise click.UsageError(
            f"--end {time_text(end_ns)} is over {AHEAD_S_MAX} s in the future; a time without an "
            f"offset is UTC, and it is now {time_text(now_ns)}"
        )
    offset_s = max((run.heartbeat.clock_offset_ms or 0 for run in bridges), key=abs) / 1_000
    if abs(offset_s) > _CLOCK_WARNING_S:
        progress(
            f"warning: the clock of {robot.name!r} differs from the brokers' by {offset_s:+.0f} s, "
            "and --start and --end are times of the robot's clock"
        )
    kept = {topic for run in bridges for topic in _kept_by(run)}
    patterns = []
    for topic in topics:
        forms = sorted(spellings(topic))
        if not (found := _matching((*forms, *(f"{robot.name}/{it}" for it in forms)), kept)):
            raise click.UsageError(
                f"--topic {topic!r} selects nothing; {robot.name!r} keeps "
                f"{sorted(kept)[:_NAMES_SHOWN]}"
            )
        patterns += found
    if len(patterns) > PATTERNS_MAX:
        raise click.UsageError(f"{len(topics)} --topic options are too many; use wildcards")
    return Request(1, secrets.randbits(63), start_ns, end_ns, tuple(patterns))


def _follow(robot: _Robot, request: Request, waits_offline: bool | None) -> _Progress:
    shown = None
    while True:
        result = robot.poll(request)
        if result.state == "finished" or (result.state == "offline" and not waits_offline):
            return result
        if result != shown:
            progress(_describe(robot.name, shown := result))
        time.sleep(_POLL_S)


def _describe(name: str, result: _Progress) -> str:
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


def _report(robot: _Robot, request: Request, result: _Progress, *, as_json: bool) -> None:
    gaps = window_losses(robot.source, request) if result.state == "finished" else []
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
