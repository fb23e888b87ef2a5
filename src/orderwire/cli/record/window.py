"""`orderwire record --start --end`: save a time window of the log."""

import signal
import time
from pathlib import Path
from typing import NamedTuple

import click

from orderwire.base import NS_PER_S, LocalProtocolError, OrderwireError
from orderwire.base.files import replacing
from orderwire.cli.options.joining import Joining
from orderwire.cli.options.paths import check_output
from orderwire.cli.options.times import check_window, time_text
from orderwire.cli.record.robot_topics import RobotTopics
from orderwire.cli.shell.gap_output import gap_json, gap_table, gap_totals, has_only_startups
from orderwire.cli.shell.mcap_files import McapRecorder
from orderwire.cli.shell.output import EXIT_FAILED, EXIT_GOOD, emit_json, progress
from orderwire.net.deployment import ADDRESS_VARIABLE, address_from_environment
from orderwire.participant import Fifo
from orderwire.recorder.incidents.excerpt import END_WAIT_S, Excerpt, ExcerptRequest, read_window
from orderwire.records.bridged import is_latched
from orderwire.spool.upload.brokers import Brokers

DISPLACED_NS = NS_PER_S
"""A log time that replay order raises by more than this causes a warning."""
_NO_FAILURE = "stopped", "overwritten", "startup"
"""States of gaps whose samples were never meant, or never able, to reach the log."""


class _Saved(NamedTuple):
    samples: int
    data_bytes: int
    displaced: int
    latched: int
    """Those of `samples` that are from before the window."""


def save_window(
    joining: Joining,
    file: str,
    request: ExcerptRequest,
    *,
    overwrite: bool,
    as_json: bool,
    robot: RobotTopics | None = None,
) -> int:
    """Save a window of the log to a file, completely or not at all. Return the exit status."""
    path = Path(file)
    _check(path, request)
    check_output(path, overwrite=overwrite)
    on_terminate = signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        order = joining.chosen_order() or Fifo()
        with (
            replacing(path, sync=True) as temporary,
            McapRecorder(temporary, order, robot=robot.name if robot else None) as recorder,
            read_window(_client_config(joining), request, progress) as excerpt,
        ):
            saved = _write(recorder, _renamed(excerpt, robot) if robot else excerpt)
    except LocalProtocolError as error:
        raise click.UsageError(str(error)) from None
    except (OrderwireError, OSError) as error:
        raise click.ClickException(f"{file} was not written: {error}") from None
    finally:
        signal.signal(signal.SIGTERM, on_terminate)
    if robot is not None:
        excerpt.warnings.extend(robot.warnings() + recorder.ros2_warnings())
    _report(file, request, excerpt, saved, as_json=as_json)
    return EXIT_FAILED if any(gap.state not in _NO_FAILURE for gap in excerpt.gaps) else EXIT_GOOD


def _check(path: Path, request: ExcerptRequest) -> None:
    if path.suffix != ".mcap":
        raise click.UsageError(f"--start and --end save an MCAP file: end {str(path)!r} with .mcap")
    start_ns = request.start_ns
    end_ns = request.end_ns
    check_window(start_ns, end_ns)
    if start_ns == end_ns:
        raise click.UsageError("--end is not part of the window, so it must be after --start")
    now_ns = time.time_ns()
    is_awaited = end_ns is not None and end_ns <= now_ns + END_WAIT_S * NS_PER_S
    if start_ns is not None and start_ns > now_ns and not is_awaited:
        raise click.UsageError(
            f"--start {time_text(start_ns)} is in the future; a time without an offset is UTC, "
            f"and it is now {time_text(now_ns)}"
        )


def _client_config(joining: Joining) -> dict[str, str]:
    servers = joining.brokers or joining.address or address_from_environment()
    if not servers:
        raise click.UsageError(
            f"--start and --end read the log: give --brokers, --address or {ADDRESS_VARIABLE}"
        )
    secured = joining.tls_cert is not None and not joining.insecure
    brokers = Brokers(servers, joining.client_config, secured=secured)
    brokers.require_encryption(servers, "the window")
    return {**joining.client_config, "bootstrap.servers": servers}


def _renamed(excerpt: Excerpt, robot: RobotTopics) -> Excerpt:
    return excerpt._replace(
        samples=filter(None, map(robot.renamed, excerpt.samples)),
        latched=filter(None, map(robot.renamed, excerpt.latched)),
    )


def _write(recorder: McapRecorder, excerpt: Excerpt) -> _Saved:
    for sample in excerpt.latched:
        recorder.add(sample, is_latched=True)
    latched = recorder.samples
    latest_ns = displaced = 0
    for sample in excerpt.samples:
        recorder.add(sample, is_latched=is_latched(sample.key, sample.headers))
        latest_ns = max(latest_ns, sample.stamp)
        displaced += latest_ns - sample.stamp > DISPLACED_NS
    return _Saved(recorder.samples, recorder.data_bytes, displaced, latched)


def _report(
    file: str, request: ExcerptRequest, excerpt: Excerpt, saved: _Saved, *, as_json: bool
) -> None:
    gaps = excerpt.gaps
    warnings = list(excerpt.warnings)
    start = time_text(request.start_ns)
    end = time_text(excerpt.end_ns)
    if saved.samples == saved.latched:
        warnings.append(f"the log has no selected sample from {start or 'its start'} to {end}")
    if saved.displaced:
        warnings.append(
            f"{saved.displaced} samples follow later ones in replay order, as after a late upload, "
            "so their log_time is too late. To play one robot, select it with --robot"
        )
    for robot in sorted({gap.source for gap in gaps if gap.state == "kept"}):
        warnings.append(
            f"{robot} still keeps samples of this window; upload them with `orderwire fleet fetch "
            f"{robot} --start {start or 'TIME'} --end {end}`, and record again"
        )
    if excerpt.unread:
        warnings.append(
            f"{excerpt.unread} later records were not searched. If a writer without status "
            "records has uploaded to these topics late, pass --scan-all"
        )
    if as_json:
        summary = {
            "file": file,
            "start": start,
            "end": end,
            "samples": saved.samples,
            "latched": saved.latched,
            "data_bytes": saved.data_bytes,
            "dropped": sum(gap.count or 0 for gap in gaps if gap.state == "lost"),
            "complete": not gaps,
            "gaps": [gap_json(gap) for gap in gaps],
            "unread": excerpt.unread,
            "warnings": warnings,
        }
        emit_json(summary)
        return
    for warning in warnings:
        progress(f"warning: {warning}")
    verdict = "no gaps"
    if gaps:
        progress(gap_table(gaps))
        verdict = "part of the window is or may be missing"
        if has_only_startups(gaps):
            verdict = "no losses"
        verdict += f" ({gap_totals(gaps)})"
    earlier = f" ({saved.latched} latched before the window)" if saved.latched else ""
    progress(f"{saved.samples} samples{earlier}, {saved.data_bytes} bytes, {verdict}")
