"""`orderwire audit` for replication histories."""

from pathlib import Path
from typing import TYPE_CHECKING

import pyarrow as pa
import pyarrow.parquet as pq
from rich.table import Table
from rich.text import Text

from orderwire.audit.replicated.audit import HistoryReport, audit_table, judge_partition
from orderwire.audit.replicated.history import histories_from
from orderwire.audit.verdict import Verdict
from orderwire.cli.options.spark import session
from orderwire.cli.shell.output import plain_console

if TYPE_CHECKING:
    from orderwire.pipeline.analysis.named_source import Named

MISSING_SHOWN = 4
"""The most items listed per partition that its history lacks."""
_STYLES = {Verdict.VALID: "green", Verdict.INVALID: "red", Verdict.UNKNOWN: "yellow"}


def audit_history(
    source: "Named",
    engine: str,
    master: str,
    violations_file: Path | None,
    clients: "Named | None" = None,
) -> HistoryReport:
    """Audit a source that satisfies `is_history_source`, joined with the history in `clients`.

    Raises TraceError, PipelineError.
    """
    if engine == "spark":
        return _on_spark(source, master, violations_file, clients)
    from orderwire.pipeline.analysis.audit.replication_source import read_histories

    table = read_histories(source, clients)
    if violations_file is not None:
        rows = [
            {
                "run_id": found.run_id,
                "topic": found.topic,
                "partition": found.partition,
                "invariant": found.invariant,
                "sentence": sentence,
            }
            for key, events in histories_from(table).items()
            for found in judge_partition(key, events)
            for sentence in found.sentences
        ]
        pq.write_table(pa.Table.from_pylist(rows, _VIOLATIONS), violations_file)
    return audit_table(table)


_VIOLATIONS = pa.schema(
    [
        ("run_id", pa.string()),
        ("topic", pa.string()),
        ("partition", pa.int32()),
        ("invariant", pa.string()),
        ("sentence", pa.string()),
    ]
)


def _on_spark(
    source: "Named", master: str, violations_file: Path | None, clients: "Named | None"
) -> HistoryReport:
    from orderwire.pipeline.analysis.audit.replication import (
        findings_of,
        history_frame,
        report_of,
        violations_of,
    )

    with (
        session("audit", master, failure_is_usage=True) as spark,
        history_frame(spark, source, clients) as frame,
    ):
        findings = findings_of(frame).cache()
        if violations_file is not None:
            pq.write_table(violations_of(findings).toArrow(), violations_file)
        return report_of(findings)


def _partition_label(topic: str, partition: int) -> str:
    return topic if partition < 0 else f"{topic}-{partition}"


def print_history(report: HistoryReport) -> None:
    """Print the verdict table and example violations."""
    console = plain_console()
    table = Table(title=f"replication, {len(report.partitions)} partition(s)", title_justify="left")
    for name in ("check", "verdict", "violations", "examined", "name"):
        table.add_column(name, justify="right" if name in ("violations", "examined") else "left")
    for check in report.checks:
        style = _STYLES[check.verdict] if check.promised else "dim"
        title = check.title if check.promised else f"{check.title} (not guaranteed)"
        table.add_row(
            check.id,
            Text(check.verdict.value, style),
            f"{check.violations:,}",
            f"{check.examined:,}",
            title,
        )
    console.print(table)
    for check in report.checks:
        if check.reason:
            console.print(f"  {check.id} is UNKNOWN: {check.reason}")
        for example in check.examples[:2]:
            place = _partition_label(str(example["topic"]), int(example["partition"]))
            text = f"{place} of {example['run_id']}: {example['sentence']}"
            console.print(f"  {check.id} ({check.title}): {text}", style="dim", soft_wrap=True)
    for part in report.partitions:
        for what in part.missing[:MISSING_SHOWN]:
            place = _partition_label(part.topic, part.partition)
            console.print(f"  the history of {place} lacks {what}", style="yellow")
    style = _STYLES[report.verdict]
    console.print(report.verdict.value, style=style)
