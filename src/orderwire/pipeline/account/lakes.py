"""Collects the evidence of a lake's tables, and reports their gaps. Needs no Java."""

from collections.abc import Iterable, Iterator, Sequence
from functools import cache

from msgspec.structs import replace

from orderwire.base import NS_PER_MS
from orderwire.pipeline.account import horizon
from orderwire.pipeline.account.amendments.explanations import EXPLANATIONS, explained
from orderwire.pipeline.account.contents import IngestContents
from orderwire.pipeline.account.derive import derive, in_order
from orderwire.pipeline.account.evidence import Evidence, TopicLog
from orderwire.pipeline.account.filters import select
from orderwire.pipeline.account.holdings import Holdings
from orderwire.pipeline.account.missing_status import unlisted_streams, unread_sources
from orderwire.pipeline.account.readings import STOPPED, ReadingFiles, StatusReading, status_folder
from orderwire.pipeline.account.report import ANY_SOURCE, Coverage, GapReport, unknown
from orderwire.pipeline.account.subsets import restricted
from orderwire.pipeline.account.topics import DELETED
from orderwire.pipeline.account.unchecked import unchecked_reports
from orderwire.pipeline.errors import FencedError, InterferenceError, LakeError
from orderwire.pipeline.journal import fleet_layout
from orderwire.pipeline.journal.journal import RAW, CommitJournal
from orderwire.pipeline.journal.records import RECORDS
from orderwire.pipeline.log.exclusion import Exclusion
from orderwire.pipeline.log.names import matcher
from orderwire.pipeline.sequences import packing
from orderwire.pipeline.sequences.scans import RunTasks
from orderwire.pipeline.sequences.spans import Series
from orderwire.pipeline.storage.concurrency import concurrently
from orderwire.pipeline.storage.lake import Lake
from orderwire.pipeline.storage.tables import TABLES
from orderwire.records.names import kafka_name
from orderwire.records.status.gaps import Gap

READ_ATTEMPTS_MAX = 4
"""The maintenance of a running ingest may delete a file that is about to be read."""


def find_gaps(
    lake: Lake,
    *,
    sources: Iterable[str] | str = (),
    topics: Iterable[str] | str = (),
    start_ns: int | None = None,
    end_ns: int | None = None,
) -> GapReport:
    """Return what the lake is missing of the topics that it ingests. Needs no Spark session.

    It reads the account that each ingest keeps, and the dead letters. It reads a whole table
    only if another program has changed the table, or no ingest has given it an account yet.
    A table that only another program has written is listed as `unchecked`, whatever is selected.

    Args:
        lake: The lake. Its ingests may be running.
        sources: Only these bridges or participants. `*` and `?` are wildcards.
        topics: Only what may concern these names or patterns, with or without a bridge's prefix.
        start_ns: Only the gaps that end at or after this time, in nanoseconds since 1970.
        end_ns: Only the gaps that start at or before this time.

    Raises:
        PipelineError: The lake does not exist, or cannot be read.
    """
    sources = [sources] if isinstance(sources, str) else list(sources)
    topics = [topics] if isinstance(topics, str) else list(topics)
    concerned = []
    others = []
    unchecked = []
    for report in table_reports(lake):
        part = select(report, sources=sources, topics=topics, start_ns=start_ns, end_ns=end_ns)
        if report.unchecked and not report.coverage:  # it may hold any source and topic
            unchecked.append(report)
        elif part.coverage or part.gaps or (report.warnings and not report.coverage):
            concerned.append(part)
        else:
            others.append(part)
    report = combined([*(concerned or others), *unchecked])
    return explained(report, EXPLANATIONS.load(lake).values(), start_ns, end_ns)


def ingests_of(lake: Lake) -> Iterator[tuple[Lake, str]]:
    """Yield the tables that may hold the position of an ingest of topics, other than traces."""

    def has_records(name: str) -> bool:
        folders = (lake.root / name / each for each in (RECORDS, packing.FOLDER))
        return name not in TABLES and any(each.is_dir() for each in folders)

    names = sorted(each.name for each in lake.root.glob("*"))
    for name, is_ingested in zip(names, concurrently(lake.root, has_records, names), strict=True):
        if name == fleet_layout.FOLDER:
            yield fleet_layout.home_of(lake), fleet_layout.POSITION
        elif name == RAW:
            yield lake, name
        elif is_ingested:
            lake.declare(name)
            yield lake, name


def table_reports(lake: Lake, run: RunTasks = map, *, recompute: bool = False) -> list[GapReport]:
    """Return a report for each table, but only one for a fleet's. Raises PipelineError."""
    if not lake.root.is_dir():
        raise LakeError(f"there is no lake at {lake.root}; check the path, or ingest a topic first")
    reports = []
    checked = set()
    for home, table in ingests_of(lake):
        report = table_report(home, table, run, recompute=recompute)
        reports.append(report)
        if home is lake and report != GapReport():
            checked.add(table)
    return [*reports, *unchecked_reports(lake, checked)]


def table_report(
    home: Lake, table: str, run: RunTasks = map, *, recompute: bool = False
) -> GapReport:
    """Return the report for one result of `ingests_of`. Raises PipelineError."""
    for _ in range(READ_ATTEMPTS_MAX):
        try:
            return _table_report(home, table, run, recompute)
        except (FileNotFoundError, FencedError, InterferenceError) as error:
            cause = str(error)
    raise LakeError(f"cannot read the account of table {table}: {cause}")


def combined(reports: Sequence[GapReport]) -> GapReport:
    """Merge several reports into one."""
    coverage = [each for report in reports for each in report.coverage]
    return GapReport(
        gaps=tuple(in_order(gap for report in reports for gap in report.gaps)),
        coverage=tuple(sorted(coverage, key=lambda each: (each.source, each.topic, each.table))),
        as_of_ns=min((each.as_of_ns for each in reports if each.as_of_ns), default=None),
        warnings=tuple(dict.fromkeys(each for report in reports for each in report.warnings)),
        assumptions=tuple(dict.fromkeys(each for report in reports for each in report.assumptions)),
        unchecked=tuple(name for report in reports for name in report.unchecked),
    )


def _table_report(lake: Lake, table: str, run: RunTasks, recompute: bool) -> GapReport:
    # The status comes first, so that a running ingest has passed its end offsets.
    stores = [ReadingFiles(folder) for folder in status_folder(lake.path(table)).glob("*")]
    readings = {store.folder.name: store.load() for store in stores}
    holdings = Holdings(CommitJournal(lake, table))
    if not (readings or holdings.states or table == RAW):
        return GapReport()  # one of a fleet's tables
    announced = (stream for reading in readings.values() for stream in reading.streams())
    contents = IngestContents(holdings, run, announced, recompute=recompute)
    left = {*holdings.states, *(series.kafka_topic for series in contents.arrived)} - {""}
    left.update(topic for reading in readings.values() for topic in reading.logs)
    parts: list[GapReport] = []
    # Each topic takes the newest reading that has it.
    for selection, reading in sorted(readings.items(), key=lambda each: -each[1].serial):
        if (topics := left & reading.logs.keys()) or not parts:
            parts.append(_derived(topics, selection, reading, holdings, contents))
            left -= topics
    report = combined(
        [*parts, _derived(left, horizon.WHOLE_TABLE, StatusReading(), holdings, contents)]
    )
    warnings = [*contents.warnings, *report.warnings]
    warnings += [store.corruption for store in stores if store.corruption]
    name = "" if fleet_layout.is_position(holdings.journal) else table
    subject = f"table {name}" if name else "the fleet's tables"
    return replace(
        report,
        gaps=tuple(replace(g, table=name) for g in (*report.gaps, *_unlocated(report, contents))),
        coverage=tuple(replace(each, table=name) for each in report.coverage),
        warnings=tuple(f"{subject}: {warning}" for warning in warnings),
        unchecked=(name,) if name and contents.is_unchecked else (),
    )


def _derived(
    topics: Iterable[str],
    selection: str,
    reading: StatusReading,
    holdings: Holdings,
    contents: IngestContents,
) -> GapReport:
    logs = {}
    exclusion = Exclusion(reading.excluded)
    for topic in sorted(topics):
        state = holdings.states.get(topic)
        surveyed = reading.logs.get(topic)
        is_filtered = state is not None and state.subset.excluded == reading.excluded
        if exclusion.has(topic) and not is_filtered:
            continue
        logs[topic] = TopicLog(
            {number: at.end for number, at in state.partitions.items()} if state else {},
            surveyed.ends if surveyed else None,
            contents.may_be_compacted or Series("compacted", topic) in contents.arrived,
            surveyed is not None and surveyed.is_deleted,
            surveyed.settled if surveyed else None,
        )
    if not logs and not reading.serial:
        return GapReport()
    matchers = [matcher(pattern) for pattern in reading.patterns]
    evidence = Evidence(
        logs=logs,
        arrived=contents.arrived,
        withheld=contents.withheld,
        dead_letters=contents.dead_letters.runs,
        rows=contents.rows,
        sources=reading.sources(),
        read_ms=reading.read_ms,
        clock_offset_ms=reading.clock_offset_ms,
        selects=cache(lambda name: any(each(kafka_name(name), name) for each in matchers)),
        excludes=cache(exclusion.covers),
        expired_ms=horizon.before_ms(holdings.root, selection),
        backfills=holdings.backfills,
        topic_tables=holdings.topic_tables,
        has_upserts=holdings.has_upserts,
        rereads_batches=holdings.journal.is_typed and not holdings.has_upserts,
    )
    report = restricted(derive(evidence), evidence, holdings.states)
    gaps = list(report.gaps)
    warnings = []
    if reading.problem:
        gaps += unread_sources(report.coverage)
        unread = f"the ingest cannot read status records ({reading.problem})"
        warnings.append(reading.problem if reading.problem.startswith(STOPPED) else unread)
    if silent := _without_status(report.coverage):
        gaps += [gap for gap in unlisted_streams(evidence) if gap.source in silent]
        others = f" and {len(silent) - 1} more" if len(silent) > 1 else ""
        warnings.append(
            f"status records of source {min(silent)}{others} are missing, so its losses are "
            "unknown. It needs Orderwire 0.5 and Write on its topic _orderwire_status*, and the "
            "ingest needs Read"
        )
    as_of_ns = reading.read_ms * NS_PER_MS or None
    return replace(report, gaps=tuple(gaps), as_of_ns=as_of_ns, warnings=tuple(warnings))


def _without_status(coverage: Sequence[Coverage]) -> set[str]:
    """Return the sources that have no status records.

    The names that a writer had before an upgrade are left out. Release 0.4.0 chose a random one.
    """
    upgraded_ns = {each.topic: each.start_ns or 0 for each in coverage if each.has_status}
    return {
        each.source
        for each in coverage
        if each.source and not each.has_status
        if (each.end_ns or 0) >= upgraded_ns.get(each.topic, 0)
    }


def _unlocated(report: GapReport, contents: IngestContents) -> Iterator[Gap]:
    """Yield a gap if another program has removed rows, and the remaining rows do not show which."""
    changes = contents.changes
    if contents.rows is not None:
        is_located = any(gap.reason == DELETED for gap in report.gaps)
        changes = [each for each in changes if each.removed_rows and not is_located]
    if not changes:
        return
    end_ns = max(each.changed_ms or 0 for each in changes) * NS_PER_MS
    for topic in sorted({each.topic for each in report.coverage} or {"**"}):
        yield unknown(ANY_SOURCE, topic, start_ns=None, end_ns=end_ns, reason=DELETED)
