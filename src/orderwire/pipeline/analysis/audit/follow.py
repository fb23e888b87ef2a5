"""The streaming audit of a trace topic in this process, without a JVM.

The offsets are committed in the same file as the runs' states, so every record counts once.
"""

import logging
import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack, closing
from pathlib import Path
from tempfile import TemporaryDirectory
from threading import Event
from typing import Any

import msgspec
import pyarrow as pa
import pyarrow.compute as pc
from msgspec.structs import replace

from orderwire.audit.batch.audit import AuditOptions
from orderwire.audit.kernels.violations import merge
from orderwire.audit.report import AuditReport, RunReport, combine, example_rows, worst
from orderwire.audit.streaming.audit import LiveRun
from orderwire.audit.verdict import Verdict
from orderwire.base import NS_PER_S
from orderwire.pipeline.analysis.audit.live import AuditProgress, LiveAudit, save_run
from orderwire.pipeline.analysis.audit.trace_cursor import (
    FORMAT_VERSION,
    TraceBatch,
    TraceCursor,
    read_batch,
)
from orderwire.pipeline.analysis.named_source import NamedTopic, named_source
from orderwire.pipeline.errors import DataLossError, OptionError, PipelineError, UnknownTopicError
from orderwire.pipeline.log.client import TopicClient
from orderwire.pipeline.log.kafka_client import KafkaClient
from orderwire.pipeline.storage.lake_files import exclusive
from orderwire.trace.events import NO_ORDER

_LOG = logging.getLogger(__name__)

POLL_SECONDS = 1.0
OUTAGE_SECONDS_MAX = 120.0
"""How long a running audit retries an unavailable broker."""
CHANGE_SECONDS_MAX = 3.0
"""How long it retries a missing topic or offset, which a restarting broker may report."""
_LOCK = "lock"


class RunUpdate(msgspec.Struct, frozen=True, kw_only=True):
    """New violations of a run, or its end."""

    report: RunReport
    """The run's verdicts so far."""
    violations: list[dict[str, Any]]
    """The new violations of its guarantees, with the fields of a report's examples."""
    ended: bool
    """Whether the run's last member has just ended."""


class FollowedAudit(msgspec.Struct, frozen=True, kw_only=True):
    """The result of `follow_audit`, including all earlier calls with the same checkpoint."""

    report: AuditReport
    """Never VALID if there are bad records, unread records or unchecked events."""
    violations: pa.Table
    """One row per violation, also of checks that a run does not guarantee."""
    records: int
    """Records that were read."""
    bad_records: int
    """Those of them that were skipped because they are not traces."""
    unread_records: int
    """The backlog when the audit stopped."""
    deleted_records: int
    """Records that were already deleted when the audit first read the topic."""
    unchecked_events: int
    """Events that arrived too late, or whose run has no `start` event."""


def follow_audit(
    source: str,
    stop: Event,
    *,
    on_update: Callable[[RunUpdate], None] | None = None,
    checkpoint: Path | str | None = None,
    expect: str | None = None,
    discovery: bool = True,
    skip_bad_records: bool = False,
    client_config: Mapping[str, str] | None = None,
) -> FollowedAudit:
    """Audit a trace topic as it grows, as `orderwire audit --follow` does. Needs no Spark session.

    Args:
        source: `TOPIC@HOST:PORT`.
        stop: Once it is set, the audit reads one more batch and returns.
        on_update: Called before each batch is committed. If it raises, the audit fails, and a
            restart reports the batch again.
        checkpoint: A local folder for the state. Without one, every call starts at the beginning.
        expect: Check every run against this algorithm's guarantees instead of its own.
        discovery: Whether discovery runs count in updates and in the report.
        skip_bad_records: Count records that are not traces, instead of failing.
        client_config: librdkafka properties, such as TLS and SASL settings.

    Raises:
        PipelineError: The topic cannot be read, or the checkpoint cannot be continued.
        TraceError: A record is not a trace.
    """
    named = named_source(source, client_config)
    if not isinstance(named, NamedTopic):
        raise OptionError(f"{source} is not TOPIC@HOST:PORT: only a topic can be followed")
    with ExitStack() as held:
        folder = Path(
            checkpoint or held.enter_context(TemporaryDirectory(prefix="orderwire-audit-"))
        )
        names = {path.name for path in folder.glob("*")}
        if names and not names & {_LOCK, "progress.json"}:
            raise OptionError(f"{folder} is not an audit's checkpoint; choose an empty folder")
        held.enter_context(exclusive(folder / _LOCK, "streaming audit", 0))
        follower = _Follower(folder, named.topic, expect, discovery, on_update or (lambda _: None))
        client = held.enter_context(closing(KafkaClient(named.client)))
        unread = follower.run(client, stop, skip_bad=skip_bad_records)
        return follower.result(unread, is_final=not checkpoint)


class _Follower:
    def __init__(
        self,
        folder: Path,
        topic: str,
        expect: str | None,
        discovery: bool,
        on_update: Callable[[RunUpdate], None],
    ) -> None:
        self._audit = LiveAudit(folder, AuditOptions(expect=expect))
        self._discovery, self._on_update = discovery, on_update
        self._progress = self._audit.progress()
        self._cursor = TraceCursor(topic=topic, expect=expect)
        if self._progress.batch >= 0:
            self._cursor = _continued(self._progress.cursor, self._cursor, folder)
        self._idle_in_s = {
            run_id: self._audit.load(run_id, about).idle_ns / NS_PER_S
            for run_id, about in self._progress.runs.items()
            if not about.finished
        }
        """Per run, the time without records that remains until its last events are checked."""

    def run(self, client: TopicClient, stop: Event, *, skip_bad: bool) -> int:
        """Audit batches until one was read after `stop`; return the backlog."""
        has_read, failing_since = False, None
        while True:
            is_last = stop.is_set()
            try:
                batch = read_batch(client, self._cursor, skip_bad=skip_bad)
            except PipelineError as error:
                failing_since = failing_since or time.monotonic()
                is_change = isinstance(error, DataLossError | UnknownTopicError)
                limit_s = CHANGE_SECONDS_MAX if is_change else OUTAGE_SECONDS_MAX
                if stop.is_set() or not has_read or time.monotonic() - failing_since > limit_s:
                    raise
                _LOG.warning("retrying: %s", error)
                stop.wait(POLL_SECONDS)
                continue
            has_read, failing_since = True, None
            self._take(batch)
            if is_last:
                return batch.unread
            if not batch.unread and not stop.wait(POLL_SECONDS):
                self._idle_in_s = {run: s - POLL_SECONDS for run, s in self._idle_in_s.items()}

    def _take(self, batch: TraceBatch) -> None:
        if batch.errors:
            _LOG.warning("skipped %d record(s); the first: %s", len(batch.errors), batch.errors[0])
        active = set(pc.unique(batch.events.column("run_id")).to_pylist())
        idle = {run for run, s in self._idle_in_s.items() if s <= 0 and not batch.unread}
        if batch.cursor == self._cursor and not idle:
            return
        number, runs, found = self._progress.batch + 1, dict(self._progress.runs), []
        for run_id in sorted(active | idle):
            live = self._audit.load(run_id, runs.get(run_id))
            was_finished, was_unchecked = live.finished, live.unchecked
            self._idle_in_s.pop(run_id, None)
            if run_id in active:
                found.append(live.feed(batch.events.filter(pc.field("run_id") == run_id)))
                if not live.finished:
                    self._idle_in_s[run_id] = live.idle_ns / NS_PER_S
            else:
                found.append(live.close_idle())
            runs[run_id] = save_run(self._audit.folder, number, live)
            self._notify(live, found[-1], ended=live.finished and not was_finished)
            if live.unchecked and not was_unchecked and self._counts(live):
                _LOG.warning(
                    "run %r cannot be VALID: %s. The batch audit can check these events",
                    *(run_id, _why_unchecked(live)),
                )
        self._cursor = batch.cursor
        self._progress = AuditProgress(
            batch=number, runs=runs, cursor=msgspec.to_builtins(batch.cursor)
        )
        self._audit.commit(self._progress, found)

    def _counts(self, live: LiveRun) -> bool:
        settings = live.state.settings
        return self._discovery or settings is None or settings.algorithm != NO_ORDER

    def _notify(self, live: LiveRun, found: pa.Table, *, ended: bool) -> None:
        if (found.num_rows or ended) and self._counts(live):
            report = live.report()
            informative = pa.array([c.id for c in report.checks if not c.promised], pa.string())
            rows = example_rows(found.filter(~pc.field("check").isin(informative)))
            if rows or ended:
                self._on_update(RunUpdate(report=report, violations=rows, ended=ended))

    def result(self, unread: int, *, is_final: bool) -> FollowedAudit:
        """Check the remaining events of unfinished runs, without changing the checkpoint.

        Their violations are passed to `on_update` only if no restart will find them again.
        """
        reports, found, unchecked = [], [self._audit.violations()], 0
        for run_id, about in sorted(self._progress.runs.items()):
            live = self._audit.load(run_id, about)
            found.append(live.conclude())
            if is_final:
                self._notify(live, found[-1], ended=False)
            if self._counts(live):
                reports.append(live.report())
                unchecked += live.unchecked
        report, cursor = combine(reports), self._cursor
        if cursor.bad_records or unread or unchecked:
            report = replace(report, verdict=worst([report.verdict, Verdict.UNKNOWN]))
        return FollowedAudit(
            report=report,
            violations=merge(found),
            records=cursor.records,
            bad_records=cursor.bad_records,
            unread_records=unread,
            deleted_records=cursor.deleted_records,
            unchecked_events=unchecked,
        )


def _why_unchecked(live: LiveRun) -> str:
    if live.state.settings is None:
        return "its start events are missing from the topic"
    if live.finished:
        return "it continues after all its members had ended; give each run its own name"
    return "some events arrived after their time had been checked"


def _continued(stored: dict[str, Any] | None, new: TraceCursor, folder: Path) -> TraceCursor:
    """Return a checkpoint's cursor. Raises OptionError if it belongs to another audit."""
    if stored is None:
        raise OptionError(f"checkpoint {folder} belongs to a Spark query; choose another folder")
    if stored.get("version") != FORMAT_VERSION:
        raise OptionError(
            f"checkpoint {folder} has format version {stored.get('version')}, but this release "
            f"reads version {FORMAT_VERSION}; upgrade Orderwire"
        )
    for name in ("topic", "expect"):
        if stored.get(name) != getattr(new, name):
            raise OptionError(
                f"checkpoint {folder} is for {name} {stored.get(name)!r}, not "
                f"{getattr(new, name)!r}; choose another folder"
            )
    try:
        return msgspec.convert(stored, TraceCursor, str_keys=True)
    except msgspec.ValidationError as error:
        raise OptionError(f"checkpoint {folder} is corrupt ({error}); remove it") from None
