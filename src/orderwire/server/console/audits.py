"""Audit results for the console. Everything here blocks, and imports Arrow and Matplotlib."""

import hashlib
import time
from collections.abc import Iterator
from contextlib import closing, suppress
from itertools import accumulate
from pathlib import Path
from typing import TypeAlias

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from orderwire.audit.batch.audit import audit
from orderwire.audit.external.audit import audit_events
from orderwire.audit.external.evidence import evidence_of
from orderwire.audit.external.log import EventLog
from orderwire.audit.pages.audit_page import (
    DRAWN_CHECKS,
    DRAWN_MAX,
    LISTED_MAX,
    Diagrams,
    draw_violation,
    svg_of,
)
from orderwire.audit.replicated.audit import HistoryCheck, audit_table
from orderwire.audit.report import CheckReport, RunReport, example_rows, worst
from orderwire.audit.sentences import Names, describe, member_names, traced_names, traced_topics
from orderwire.audit.verdict import Verdict
from orderwire.base import LocalProtocolError
from orderwire.base.tabular.locations import Location, S3Path, files_under, locate, open_input
from orderwire.pipeline.analysis.audit.log_files import SourceFiles, find_log_files
from orderwire.pipeline.analysis.audit.replication_source import is_history_source, read_histories
from orderwire.pipeline.analysis.audit.source import find_source
from orderwire.pipeline.analysis.named_source import EVENTS, Named, NamedTopic
from orderwire.pipeline.log.client import ReadLimits
from orderwire.pipeline.log.kafka_client import KafkaClient
from orderwire.pipeline.log.offsets import OffsetRange
from orderwire.pipeline.storage.lake import Lake
from orderwire.server.console.client import CLIENT_LOG
from orderwire.server.console.log import opened
from orderwire.server.console.polling import Row
from orderwire.trace.errors import TraceError
from orderwire.trace.reader import trace_files

EVENTS_MAX = 2_000_000
"""Events in one audit, all of which the console holds in memory."""
LOG_MIB_MAX = 64
"""The size of another system's log."""
_OPTIONS = "For other columns, events or orders, use the options of the command `orderwire audit`."


def _check_row(run: str, check: CheckReport | HistoryCheck) -> Row:
    names = ("id", "title", "verdict", "promised", "violations", "reason")
    return {"run": run} | {name: getattr(check, name) for name in names}


def _judged(runs: list[RunReport]) -> list[RunReport]:
    """Leave out the discovery runs that could not be checked, unless nothing else remains.

    A program's trace always has one, which is too short unless the program runs for a while.
    """
    judged = [run for run in runs if not (run.is_discovery and run.verdict is Verdict.UNKNOWN)]
    return judged or runs


class TraceAudit:
    """The audit of a trace, with all its violations."""

    def __init__(self, source: Named) -> None:
        self._trace = find_source(source)
        report, self._violations = audit(self._trace)
        self._runs = {run.run_id: run for run in report.runs}
        self._names: dict[str, Names] = {}
        if self._violations.num_rows:
            by_file = member_names(source) if isinstance(source, Path | S3Path) else {}
            self._names = traced_names(self._trace) | by_file
        judged = _judged(report.runs)
        unjudged = [run.run_id for run in report.runs if run not in judged]
        note = "Discovery is not part of the verdict, because its trace is too short or incomplete"
        self.summary = {
            "time": time.time(),
            "verdict": worst([run.verdict for run in judged]),
            "scope": {"Runs": len(report.runs), "Events": sum(run.events for run in report.runs)},
            "checks": [_check_row(run.run_id, check) for run in judged for check in run.checks],
            "notes": [f"{note}: {', '.join(unjudged)}."] if unjudged else [],
        }

    def _of(self, run: str, check: str) -> pa.Table:
        return self._violations.filter((pc.field("run_id") == run) & (pc.field("check") == check))

    def violations(self, run: str, check: str, start: int, count: int) -> tuple[list[Row], int]:
        """Return some violations of a check, and how many are available."""
        found = self._of(run, check)
        examples = example_rows(found.slice(start, count))
        names, topics = self._names.get(run, {}), traced_topics(self._trace, run, examples)
        rows = [
            {"text": describe(row, names, topics), "drawable": "process" in row} for row in examples
        ]
        return rows, found.num_rows

    def diagram(self, run: str, check: str, index: int) -> bytes | None:
        """Return the space-time diagram of a violation as SVG, if its events are in the trace."""
        if not (rows := example_rows(self._of(run, check).slice(index, 1))):
            return None
        figure = draw_violation(self._trace, self._runs[run], rows[0], self._names.get(run))
        return None if figure is None else svg_of(figure)


class ExternalAudit:
    """The audit of another system's log for causal order, with its first violations."""

    def __init__(self, logs: SourceFiles) -> None:
        log = EventLog(logs.files)
        report, violations = audit_events(log)
        drawn_max = dict.fromkeys(DRAWN_CHECKS, DRAWN_MAX)
        self._first = first = evidence_of(log, violations, LISTED_MAX, drawn_max)
        self._diagrams = Diagrams(first.events, log.names, lambda key: first.labels[key.number])
        skipped = [f"skipped {', '.join(logs.skipped)}"] if logs.skipped else []
        self.summary = {
            "time": time.time(),
            "verdict": report.verdict,
            "scope": {"Processes": len(report.processes), "Events": report.counts["rows"]},
            "checks": [_check_row("log", check) for check in report.checks],
            "notes": [*skipped, *report.notes, _OPTIONS],
        }

    def violations(self, run: str, check: str, start: int, count: int) -> tuple[list[Row], int]:
        """Return some violations of a check, and how many are available."""
        drawn = len(self._first.drawn.get(check, ()))
        listed = enumerate(self._first.listed.get(check, ()))
        rows = [{"text": text, "drawable": at < drawn} for at, text in listed]
        return rows[start : start + count], len(rows)

    def diagram(self, run: str, check: str, index: int) -> bytes | None:
        """Return the space-time diagram of one of a check's first violations as SVG."""
        drawn = self._first.drawn.get(check, [])
        figure = self._diagrams.draw(drawn[index]) if index < len(drawn) else None
        return None if figure is None else svg_of(figure)


class HistoryAudit:
    """The audit of a replication history, with the first violations of each check."""

    def __init__(self, source: Named) -> None:
        report = audit_table(table := read_histories(source))
        self._examples = {check.id: check.examples for check in report.checks}
        self.summary = {
            "time": time.time(),
            "verdict": report.verdict,
            "scope": {"Partitions": len(report.partitions), "Events": table.num_rows},
            "checks": [_check_row("replication", check) for check in report.checks],
            "notes": [],
        }

    def violations(self, run: str, check: str, start: int, count: int) -> tuple[list[Row], int]:
        """Return some violations of a check, and how many are available."""
        found = self._examples.get(check, [])
        rows = [
            {"text": f"{row['topic']}-{row['partition']}: {row['sentence']}", "drawable": False}
            for row in found[start : start + count]
        ]
        return rows, len(found)

    def diagram(self, run: str, check: str, index: int) -> None:
        """Return None: these violations are about logs, not about messages between processes."""


Audit: TypeAlias = TraceAudit | ExternalAudit | HistoryAudit


def _event_counts(source: Named) -> Iterator[int]:
    """Yield the size of each batch without keeping it. The audit reports what is unreadable."""
    if isinstance(source, NamedTopic):
        with closing(KafkaClient(source.client)) as client, suppress(pa.ArrowInvalid, OSError):
            for place, marks in client.bounds(client.partitions([source.topic])).items():
                wanted = OffsetRange(place.topic, place.partition, marks.low, marks.high)
                for messages in client.read(wanted, ReadLimits()):
                    for value in filter(None, (message.value() for message in messages)):
                        yield from map(len, pa.ipc.open_stream(value))
        return
    for path in source.files(EVENTS) if isinstance(source, Lake) else trace_files(source):
        with open_input(locate(path)) as file, suppress(pa.ArrowInvalid, OSError):
            if file.read(8).startswith(b"PAR1"):
                yield pq.read_metadata(file).num_rows
            else:  # after its magic number, an Arrow file is a stream
                yield from map(len, pa.ipc.open_stream(file))


def _external_logs(source: Named) -> SourceFiles:
    return find_log_files(source) if isinstance(source, Path | S3Path) else SourceFiles([], [])


def _size(file: Location) -> int:
    with open_input(file) as content:
        return int(content.size())


def _too_large(limit: str) -> LocalProtocolError:
    return LocalProtocolError(
        f"this source has more than {limit}, the console's limit; check it with `orderwire audit`"
    )


def version_of(source: Named) -> str:
    """Return a text that changes whenever the source does. Raises OrderwireError, OSError."""
    state: object
    if isinstance(source, NamedTopic):
        with opened(dict(source.client) | {"logger": CLIENT_LOG}, source.topic) as log:
            topic = log.find(source.topic)
            state = log.bounds([(topic.topic, index) for index in sorted(topic.partitions)])
    elif isinstance(source, Lake):
        state = source.files(EVENTS)
    elif source.is_dir():
        state = files_under(source)
    elif isinstance(source, Path):
        state = source.stat().st_size, source.stat().st_mtime_ns
    else:
        state = files_under(source.parent).get(source)
    return hashlib.sha256(repr(state).encode(errors="replace")).hexdigest()


def run_audit(source: Named) -> Audit:
    """Audit whatever `orderwire audit` reads without options. Raises OrderwireError, OSError."""
    if (logs := _external_logs(source)).files:
        if sum(_size(file.location) for file in logs.files) > LOG_MIB_MAX << 20:
            raise _too_large(f"{LOG_MIB_MAX} MiB")
        try:
            return ExternalAudit(logs)
        except TraceError as error:
            raise TraceError(f"{error}. {_OPTIONS}") from None
    if any(total > EVENTS_MAX for total in accumulate(_event_counts(source))):
        raise _too_large(f"{EVENTS_MAX:,} events")
    try:
        return HistoryAudit(source) if is_history_source(source) else TraceAudit(source)
    except pa.ArrowInvalid as error:
        raise TraceError(f"{source} is corrupt: {error}") from None
