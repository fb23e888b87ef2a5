"""Audit results for the console. Everything here blocks, and imports Arrow and Matplotlib."""

import time
from collections.abc import Iterator, Mapping
from contextlib import closing, suppress
from itertools import accumulate
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from orderwire.audit.batch.audit import audit
from orderwire.audit.pages.audit_page import DRAWN_CHECKS, draw_violation, is_about_message, svg_of
from orderwire.audit.pages.space_time import MessageKey
from orderwire.audit.replicated.audit import HistoryCheck, audit_table
from orderwire.audit.report import DISCOVERY_CHECKS, CheckReport, example_rows
from orderwire.base import LocalProtocolError
from orderwire.base.tabular.locations import locate, open_input
from orderwire.pipeline.analysis.audit.replication_source import is_history_source, read_histories
from orderwire.pipeline.analysis.audit.source import find_source
from orderwire.pipeline.analysis.named_source import EVENTS, Named, NamedTopic
from orderwire.pipeline.log.client import ReadLimits
from orderwire.pipeline.log.kafka_client import KafkaClient
from orderwire.pipeline.log.offsets import OffsetRange
from orderwire.pipeline.storage.lake import Lake
from orderwire.server.console.polling import Row
from orderwire.trace.errors import TraceError
from orderwire.trace.reader import trace_files

EVENTS_MAX = 2_000_000
"""Events in one audit, all of which the console holds in memory."""


def _check_row(run: str, check: CheckReport | HistoryCheck) -> Row:
    names = ("id", "title", "verdict", "promised", "violations", "reason")
    return {"run": run} | {name: getattr(check, name) for name in names}


def _describe(violation: Mapping[str, Any]) -> str:
    process, kind = f"Process {violation.get('process', '?')}", violation["kind"]
    if not is_about_message(violation):
        is_about_peer = violation["check"] in DISCOVERY_CHECKS and "source" in violation
        peer = f", peer {violation['source']}" if is_about_peer else ""
        return f"{process}{peer}: {kind}"
    message = MessageKey(violation["source"], violation["number"])
    witness = MessageKey(violation.get("witness_source", -1), violation.get("witness_number", -1))
    if witness == message or -1 in witness:
        return f"{process}, message {message}: {kind}"
    if violation["check"] in DRAWN_CHECKS:
        return f"{process} delivered {witness} before {message}"
    return f"{process}, messages {message} and {witness}: {kind}"


class TraceAudit:
    """The audit of a trace, with all its violations."""

    def __init__(self, source: Named) -> None:
        self._trace = find_source(source)
        report, self._violations = audit(self._trace)
        self._runs = {run.run_id: run for run in report.runs}
        self.summary = {
            "time": time.time(),
            "verdict": report.verdict,
            "scope": {"Runs": len(report.runs), "Events": sum(run.events for run in report.runs)},
            "checks": [
                _check_row(run.run_id, check) for run in report.runs for check in run.checks
            ],
        }

    def _of(self, run: str, check: str) -> pa.Table:
        return self._violations.filter((pc.field("run_id") == run) & (pc.field("check") == check))

    def violations(self, run: str, check: str, start: int, count: int) -> tuple[list[Row], int]:
        """Return some violations of a check, and how many are available."""
        found = self._of(run, check)
        rows = [
            {"text": _describe(row), "detail": row.get("detail"), "drawable": "process" in row}
            for row in example_rows(found.slice(start, count))
        ]
        return rows, found.num_rows

    def diagram(self, run: str, check: str, index: int) -> bytes | None:
        """Return the space-time diagram of a violation as SVG, if its events are in the trace."""
        rows = example_rows(self._of(run, check).slice(index, 1))
        figure = draw_violation(self._trace, self._runs[run], rows[0]) if rows else None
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


def run_audit(source: Named) -> TraceAudit | HistoryAudit:
    """Audit a trace or a replication history. Raises OrderwireError, OSError."""
    if any(total > EVENTS_MAX for total in accumulate(_event_counts(source))):
        raise LocalProtocolError(
            f"this source has more than {EVENTS_MAX:,} events, the console's limit; "
            "check it with `orderwire audit`"
        )
    try:
        return HistoryAudit(source) if is_history_source(source) else TraceAudit(source)
    except pa.ArrowInvalid as error:
        raise TraceError(f"{source} is corrupt: {error}") from None
