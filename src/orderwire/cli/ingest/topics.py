"""`orderwire ingest` for topics: from flags to `IngestOptions`, and the result's output."""

from collections.abc import Mapping
from typing import Any

import msgspec
from rich.table import Table

from orderwire.cli.ingest.checks import payload_arguments, table_name
from orderwire.cli.ingest.service import IngestService
from orderwire.cli.ingest.values import FOLLOW_SECONDS
from orderwire.cli.shell.output import emit, emit_json, plain_console, progress
from orderwire.pipeline.ingestion.builtin import run_builtin
from orderwire.pipeline.ingestion.fleet.ingest import run_fleet
from orderwire.pipeline.ingestion.options import IngestOptions
from orderwire.pipeline.ingestion.resume import Recovery
from orderwire.pipeline.ingestion.topic_source import OWN_FORMAT, TopicSource
from orderwire.pipeline.ingestion.typed.dead_letters import SUFFIX
from orderwire.pipeline.ingestion.typed.ingest import run_table
from orderwire.pipeline.journal.state import Skipped
from orderwire.pipeline.maintenance.settings import Maintenance
from orderwire.pipeline.storage.lake import Lake


class IngestSummary(msgspec.Struct, frozen=True, kw_only=True):
    """The output of --json. The mappings are by table."""

    lake: str
    added: dict[str, int]
    versions: dict[str, int]
    skipped: tuple[Skipped, ...]
    strays: dict[str, int]
    untimed: dict[str, int]
    expired: dict[str, int]


def ingest(spark: Any, given: Mapping[str, Any], service: IngestService) -> IngestSummary:
    """Run the ingest that the command's arguments describe."""
    options = _options(given, service)
    lake = Lake(given["lake_path"])
    if options.follows:
        followed = filter(None, (*options.topics, options.topic_pattern, *options.trace_topics))
        progress(f"following {', '.join(followed)}; press Ctrl-C to stop")
    if options.interval_s == "auto":
        service.stop_on_interrupt()
    if given["table_per"]:
        fleet = run_fleet(spark, lake, options)
        added = fleet.rows
        skipped = fleet.skipped
    elif table_name(given) is not None:
        typed = run_table(spark, lake, options)
        added = {options.table: typed.rows, options.table + SUFFIX: typed.dead_letters}
        skipped = typed.skipped
    else:
        raw = run_builtin(spark, lake, options)
        added = {"raw_messages": raw.raw_messages, "events": raw.events, "dests": raw.dests}
        skipped = raw.skipped
    with lake.pinned():
        versions = {name: lake.existing(name).version() for name in lake.tables()}
    latest = service.progress
    return IngestSummary(
        lake=str(lake.root),
        added=added,
        versions=versions,
        skipped=skipped,
        strays=latest.strays if latest else {},
        untimed=latest.untimed if latest else {},
        expired=latest.expired if latest else {},
    )


def _options(given: Mapping[str, Any], service: IngestService) -> IngestOptions:
    """Translate the command's flags to `IngestOptions`.

    A flag that has the name of its option needs no entry here.
    """
    translated: dict[str, Any] = {
        "source": _source(given),
        "table": table_name(given),
        "exclude": given["excluded"],
        "recovery": Recovery(**{name: given[name] for name in Recovery.__struct_fields__}),
        "maintenance": _maintenance(given),
        "on_progress": service.report,
    }
    if given["follow"]:
        translated["interval_s"] = given["trigger"] or FOLLOW_SECONDS
        translated["stop"] = service.stop
    return IngestOptions.from_arguments(payload_arguments(given) | translated)


def _source(given: Mapping[str, Any]) -> TopicSource:
    return TopicSource(
        bootstrap=given["bootstrap"],
        format=given["source_format"] if table_name(given) is None else OWN_FORMAT,
        rows_max=given["rows_max"],
        client=given["client_config"],
        starting=given["starting_offsets"] or "earliest",
        starting_ms=given["starting_ms"],
    )


def _maintenance(given: Mapping[str, Any]) -> Maintenance:
    return Maintenance(
        enabled=not given["no_maintenance"],
        retain_hours=given["retain_hours"],
        override_retention=given["override_retention"],
        target_mib=given["target_mib"],
        keep_days=given["keep_days"],
    )


def show(summary: IngestSummary, *, as_json: bool) -> None:
    """Print what an ingest has done."""
    if as_json:
        emit_json(msgspec.structs.asdict(summary))
        return
    printed = Table("table", "rows added", "version")
    for name, rows in summary.added.items():
        printed.add_row(name, f"{rows:,}", str(summary.versions.get(name, "–")))
    plain_console().print(printed)
    for name, count in summary.strays.items():
        emit(f"{name}: {count:,} stray values are beside their column, as in NAME__text")
    for name, count in summary.untimed.items():
        emit(f"{name}: {count:,} rows have no usable --time-field, and have their record's time")
    for each in summary.skipped:
        emit(f"skipped {each}")
    for name, rows in summary.expired.items():
        emit(f"removed {rows:,} old rows from {name}")
