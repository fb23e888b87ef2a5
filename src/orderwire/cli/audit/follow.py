"""`orderwire audit --follow`: violations as they are found, and a summary at the end."""

import asyncio
import signal
import threading
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
import pyarrow.parquet as pq
from msgspec.structs import asdict

from orderwire.audit.report import TITLES, AuditReport
from orderwire.audit.verdict import Verdict
from orderwire.cli.shell.output import (
    EXIT_FAILED,
    EXIT_GOOD,
    emit,
    emit_json,
    escape_controls,
    log_to_stderr,
    progress,
)
from orderwire.cli.shell.running import become_permanent, run_until_stopped
from orderwire.trace.errors import TraceError, TraceRecordError

if TYPE_CHECKING:
    from orderwire.pipeline.analysis.audit.follow import RunUpdate

_COUNTS = {
    "records": "record(s) read",
    "bad_records": "record(s) skipped because they are not traces",
    "unread_records": "record(s) not read yet",
    "deleted_records": "record(s) deleted before the audit began",
    "unchecked_events": "event(s) not checked because they were late or their run has no start",
}


def follow_topic(
    source: str,
    print_report: Callable[[AuditReport], None],
    violations_file: Path | None,
    *,
    as_json: bool,
    **options: Any,
) -> None:
    """Run `follow_audit` with these options until a signal, and exit with its verdict."""
    stopping = threading.Event()

    def work() -> int:
        from orderwire.pipeline.analysis.audit.follow import follow_audit

        on_update = partial(_print_update, as_json=as_json)
        found = follow_audit(source, stopping, on_update=on_update, **options)
        if violations_file is not None:
            pq.write_table(found.violations, violations_file)
        counts = {name: getattr(found, name) for name in _COUNTS}
        if as_json:
            emit_json({"type": "summary", **asdict(found.report), **counts})
        else:
            for name, count in counts.items():
                if count or name == "records":
                    emit(f"{count:,} {_COUNTS[name]}")
            print_report(found.report)
        return EXIT_GOOD if found.report.verdict is Verdict.VALID else EXIT_FAILED

    async def relay(stop: asyncio.Event) -> None:
        await stop.wait()
        signal.signal(signal.SIGINT, signal.SIG_DFL)  # KeyboardInterrupt would wait for the thread
        stopping.set()

    async def run(stop: asyncio.Event) -> int:
        progress(f"following {source}; press Ctrl-C to stop")
        relaying = asyncio.create_task(relay(stop))
        try:
            return await asyncio.to_thread(work)
        except TraceRecordError as error:
            raise click.UsageError(f"{error}. Pass --skip-bad-records to continue") from None
        except (TraceError, OSError) as error:  # status 1 is a verdict
            raise click.UsageError(str(error)) from None
        finally:
            relaying.cancel()

    log_to_stderr()
    become_permanent()
    run_until_stopped(run)


def _print_update(update: "RunUpdate", *, as_json: bool) -> None:
    run = update.report
    for row in update.violations:
        if as_json:
            emit_json({"type": "violation", **row})
        else:
            shown = {name: row[name] for name in row if name not in ("run_id", "check")}
            fields = " ".join(f"{name}={value}" for name, value in shown.items())
            emit(escape_controls(f"{run.run_id}: {row['check']} ({TITLES[row['check']]}) {fields}"))
    if update.ended and as_json:
        emit_json({"type": "run", **asdict(run)})
    elif update.ended:
        emit(escape_controls(f"{run.run_id} ended: {run.verdict.value}"))
