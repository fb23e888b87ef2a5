"""The demo's findings (audits, metrics and text counts), and the JSON that programs rely on."""

from pathlib import Path
from typing import Any

import msgspec

from orderwire.audit.pages.discovery_cost import hops_of
from orderwire.audit.pages.discovery_figure import KnownPeers
from orderwire.audit.pages.space_time import Inversion
from orderwire.audit.report import AuditReport, RunReport
from orderwire.audit.verdict import Verdict
from orderwire.base import NS_PER_MS
from orderwire.demo.cell.incident import Incident, incident_failures, incident_summary
from orderwire.demo.chat_log import ChatLog, chat_failures
from orderwire.demo.chat_order import ChatOrder
from orderwire.demo.floor import FoundFloor, floor_holds
from orderwire.demo.replicas import FoundReplicas, replicas_hold
from orderwire.demo.settings import CONTROL, DISCOVERY, ORDERED
from orderwire.pipeline.analysis.excerpts import DelayBucket
from orderwire.pipeline.analysis.metrics_model import RunMetrics
from orderwire.pipeline.analysis.text import TextResult
from orderwire.pipeline.analysis.text_count import TextCounts
from orderwire.trace.events import Event

CONTINUATION_MASK, CONTINUATION_BITS = 0xC0, 0x80


class Told(msgspec.Struct, frozen=True, kw_only=True):
    """The parent's final message to the analyst."""

    replicas: FoundReplicas
    floor: FoundFloor
    received: list[dict[str, int]] = []
    """Messages that each application read, by member id and group."""
    chat: ChatLog | None = None


class DemoFindings(msgspec.Struct, frozen=True, kw_only=True):
    """Everything that the report shows."""

    audit: AuditReport
    metrics: dict[str, RunMetrics]
    """By group: ordered, control."""
    delays: dict[str, list[DelayBucket]]
    text: TextResult
    file: TextCounts
    """The counts of the text file, computed without Spark."""
    live_violations: dict[str, int]
    """Order or discovery violations that the streaming audit found, by run."""
    known: KnownPeers | None
    """When each participant knew of each other one."""
    records: int
    """Records of the chat and text topics, in the lake."""
    inversion: Inversion | None
    """A violation in the control group, among three members if there is one."""
    around: list[Event]
    """The trace events around that violation."""
    replicas: dict[str, Any]
    """The result of `replicas_told`."""
    floor: FoundFloor
    """The traders' reports."""
    book: dict[str, Any]
    """The result of `floor_told`."""

    received: list[dict[str, int]] = []
    """As in `Told`."""
    log: dict[str, Any] | None = None
    """The result of `chat_summary`."""
    chat_order: ChatOrder | None = None
    incident: Incident | None = None

    def in_time(self, group: str) -> int:
        """Return how many messages the group's applications read within their lifetime.

        This can be less than the audit's count: a message may still expire in a reader's queue.
        """
        if not self.received:
            return self.run(group).accounting["in_time"]
        return sum(counts[group] for counts in self.received)

    def run(self, group: str) -> RunReport:
        """Return the audit of one group."""
        return next(run for run in self.audit.runs if run.run_id.endswith(f"/{group}"))


def discovery_of(found: DemoFindings) -> dict[str, Any]:
    """Return the audit's summary of the discovery run."""
    run = found.run(DISCOVERY)
    seen = run.discovery
    assert seen is not None, "the run of discovery tells of none"
    lasting = {
        name: None if ns is None else round(ns / NS_PER_MS, 1)
        for name, ns in (("p50_ms", seen.from_both.p50_ns), ("max_ms", seen.from_both.max_ns))
    }
    return {
        "verdict": run.verdict.value,
        "checks": {check.id: check.verdict.value for check in run.checks},
        "violations": sum(check.violations for check in run.checks),
        "violations_seen_live": found.live_violations[DISCOVERY],
        "lives": seen.lives,
        "pairs_missing_at_the_end": seen.series[-1].missing,
        "known_after_both_were_there": lasting,
        "messages": sum(message.posted for message in seen.messages),
        "bytes": sum(message.posted_bytes for message in seen.messages),
        "hops_max": max(hops_of(seen), default=0),
    }


def count_file(text: bytes) -> TextCounts:
    """Count a text's bytes, characters and words in plain Python."""
    characters = sum(byte & CONTINUATION_MASK != CONTINUATION_BITS for byte in text)
    return TextCounts(bytes=len(text), characters=characters, words=len(text.split()))


def order_violations(run: RunReport) -> int:
    """Return how many deliveries broke causal order."""
    return next(check.violations for check in run.checks if check.id == "O1")


def control_bytes(found: DemoFindings) -> dict[str, float]:
    """Return the mean control bytes per message and destination, and those of fixed-size clocks.

    Orderwire's figures are measured. They count everything on the wire except the payload,
    including the timestamp and the destination set. The baselines count only their clock, at 4
    bytes per integer.
    """
    metrics = found.metrics[ORDERED]
    members = len(metrics.members)
    return {
        "ours": round(metrics.total.control_bytes_per_copy or 0.0, 2),
        "unordered": round(found.metrics[CONTROL].total.control_bytes_per_copy or 0.0, 2),
        "vector_clock": 4.0 * members,
        "rst_matrix": 4.0 * members * members,
    }


def summary(found: DemoFindings, report: Path) -> dict[str, Any]:
    """Return the JSON object of `orderwire demo --json`, without the seconds."""
    groups: dict[str, Any] = {}
    failures = [
        f"{name} run: {check.id} ({check.title}) is {check.verdict.value}"
        for name in (ORDERED, CONTROL, DISCOVERY)
        for check in found.run(name).checks
        if check.promised and check.verdict is not Verdict.VALID
    ]
    for name in (ORDERED, CONTROL):
        run = found.run(name)
        books = run.accounting
        groups[name] = {
            "written": books["written"],
            "delivered": books["delivered"],
            "in_time": found.in_time(name),
            "overdue": books["delivered"] - found.in_time(name),
            "late": books["late"],
            "lost": books["lost"],
            "violations": order_violations(run),
            "violations_seen_live": found.live_violations[name],
        }
        if books["delivered"] + books["late"] + books["lost"] != books["written"]:
            failures.append(f"{name} run: not every message was delivered, late or lost")
        if found.in_time(name) > books["in_time"]:
            failures.append(f"{name} run: applications read more than was delivered in time")
    counted = found.text.total
    matches = counted == found.file and not found.text.missing
    expected = (
        (groups[CONTROL]["violations"] > 0, "the control group shows no order violation"),
        (replicas_hold(found.replicas), "the replicas differ or failed their audit"),
        (floor_holds(found.book), "the order books differ, are incomplete or failed their audit"),
        (matches, "the text read back differs from the file"),
    )
    failures += [failure for holds, failure in expected if not holds]
    failures += chat_failures(found.log) if found.log else []
    failures += incident_failures(found.incident) if found.incident else []
    return {
        "verdict": (Verdict.INVALID if failures else Verdict.VALID).value,
        "failures": failures,
        **groups,
        "discovery": discovery_of(found),
        "text": {**msgspec.structs.asdict(counted), "matches_file": matches},
        "control_bytes": control_bytes(found),
        "records": found.records,
        "replicas": found.replicas,
        "book": found.book,
        "log": found.log,
        "cell": incident_summary(found.incident) if found.incident else None,
        "report": str(report),
    }
