"""Gathers the evidence for a table that has no stored account.

A sample has arrived if it has a row, or if the log still has its record. The executors therefore
read the offsets without a row from the log. That also distinguishes a missing row from a
transaction marker, and from a topic that the table does not take.
"""

from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack, closing
from functools import cache

from msgspec.structs import replace
from pyspark import StorageLevel
from pyspark.sql import DataFrame

from orderwire.base import NS_PER_MS
from orderwire.pipeline.account.derive import derive, in_order
from orderwire.pipeline.account.evidence import Evidence, TopicLog
from orderwire.pipeline.account.missing_status import STATUS_MISSING, unlisted_streams
from orderwire.pipeline.account.report import NO_ACCOUNT, GapReport, unknown
from orderwire.pipeline.account.subsets import within_subsets
from orderwire.pipeline.errors import BrokerUnavailableError
from orderwire.pipeline.log.exclusion import Exclusion
from orderwire.pipeline.log.kafka_client import KafkaClient
from orderwire.pipeline.queries.completeness import columns, offsets
from orderwire.pipeline.queries.completeness.log_records import read_metadata
from orderwire.pipeline.queries.completeness.samples import SampleFindings, findings_of, samples_of
from orderwire.pipeline.queries.completeness.survey import (
    BEFORE_ACCOUNT,
    EXPIRED,
    GapsJob,
    StatusSurvey,
)
from orderwire.pipeline.sequences.spans import Series, Span
from orderwire.pipeline.spark.failures import unwrapped_task_errors
from orderwire.records.names import topic_name
from orderwire.records.status.gaps import Gap
from orderwire.records.status.topics import source_of

ROWS_NOT_COUNTED = "rows_not_counted"
_NO_SOURCE = ""
TASK_OFFSETS = 250_000
TASKS_MAX = 2_000
"""These size the shuffles, because Spark does not coalesce the partitions of a stored result."""


def frame_report(table: DataFrame, job: GapsJob) -> GapReport:
    """Return the gaps of a DataFrame with the metadata columns. Raises PipelineError."""
    columns.check_frame(table)
    rows = columns.metadata_of(table)
    with unwrapped_task_errors():
        survey = _survey(rows, job)
        findings = _compare(rows, job, survey, has_keys="_key" in columns.names_of(table))
    since_ms = _since_ms(job, survey, findings)
    starts = {
        Series("start", *where): [Span(each.start, each.start, since_ms[where.topic])]
        for where, each in survey.partitions.items()
        if each.start
    }
    evidence = Evidence(
        logs=_logs(survey),
        arrived=findings.arrived | starts,
        faults=findings.faults,
        sources=survey.sources,
        read_ms=survey.read_ms,
        selects=cache(job.selects),
        excludes=cache(Exclusion(job.excluded).covers),
        expired_ms=job.source.starting_ms or 0,
    )
    report = derive(evidence)
    report = replace(report, gaps=(*report.gaps, *unlisted_streams(evidence)))
    report = within_subsets(report, evidence, survey.subsets)
    unchecked = list(_unchecked_offsets(job, survey, since_ms))
    for topic in survey.unreadable:
        unchecked.append(_at_any_time("**", STATUS_MISSING, source=source_of(topic) or ""))
    unchecked += [_at_any_time(each, NO_ACCOUNT) for each in survey.unmatched]
    if not (survey.topics or survey.unmatched):
        unchecked.append(_at_any_time("**", NO_ACCOUNT))
    warnings = [f"cannot read {topic}: {why}" for topic, why in survey.unreadable.items()]
    if findings.has_uncounted_rows:
        warnings.append(
            "records may have several rows, and the loss of only some would not show; read the "
            "source with includeRowNumbers=true, and keep _row_index and _row_count"
        )
        unchecked.append(_at_any_time("**", ROWS_NOT_COUNTED))
    return replace(
        report,
        gaps=tuple(in_order([*report.gaps, *dict.fromkeys(unchecked)])),
        warnings=tuple(warnings),
    )


def _at_any_time(topic: str, reason: str, source: str = _NO_SOURCE) -> Gap:
    """Return a gap of unknown size without a start or an end."""
    return unknown(source, topic, start_ns=None, end_ns=None, reason=reason)


def _survey(rows: DataFrame, job: GapsJob) -> StatusSurvey:
    with closing(KafkaClient(job.source.native_settings().items())) as client:
        try:
            client.topics()  # fails before the table is read
            return StatusSurvey(client, job, offsets.extents_of(rows, job.source.starting_ms))
        except BrokerUnavailableError as error:
            raise type(error)(
                f"cannot read the log at {job.source.bootstrap}: {error}; check the argument log, "
                "and that this process can reach the brokers"
            ) from None


def _compare(
    rows: DataFrame, job: GapsJob, survey: StatusSurvey, *, has_keys: bool
) -> SampleFindings:
    size = sum(max(0, each.high - each.start) for each in survey.partitions.values())
    tasks = min(TASKS_MAX, 1 + size // TASK_OFFSETS)
    with ExitStack() as stored:
        selected = offsets.with_partitions(rows, survey, has_keys=has_keys)
        records = offsets.records_of(selected, tasks)
        stored.callback(records.persist(StorageLevel.DISK_ONLY).unpersist)
        absent = offsets.absent_offsets(records, survey)
        logged = None
        if absent.ranges:
            settings = job.source.native_settings()
            read = read_metadata(rows.sparkSession, settings, absent.ranges, survey.subsets)
            logged = offsets.with_partitions(columns.metadata_of(read), survey, has_keys=has_keys)
        samples = samples_of(records, logged, tasks)
        stored.callback(samples.persist(StorageLevel.DISK_ONLY).unpersist)
        findings = findings_of(samples, survey.partitions)
    return findings._replace(arrived=findings.arrived | absent.skipped)


def _logs(survey: StatusSurvey) -> dict[str, TopicLog]:
    """Return each Kafka topic's read positions and end offsets, as evidence.

    The check itself has read each log, up to its first open transaction.
    """
    positions: dict[str, dict[int, int]] = defaultdict(dict)
    ends: dict[str, dict[int, int]] = defaultdict(dict)
    for where, each in survey.partitions.items():
        positions[where.topic][where.partition] = each.high
        ends[where.topic][where.partition] = survey.ends.get(where, each.high)
    return {
        topic: TopicLog(positions[topic], ends[topic], survey.compacted.get(topic, False))
        for topic in sorted(survey.topics)
    }


def _since_ms(job: GapsJob, survey: StatusSurvey, findings: SampleFindings) -> dict[str, int]:
    """Return the time from which each Kafka topic is checked, unless it is from offset 0."""
    times: dict[str, list[int]] = {}
    for where, each in survey.partitions.items():
        if not each.start:
            continue
        known = times.setdefault(where.topic, [])
        if job.source.starting_ms is not None and each.doubt is None:
            known.append(job.source.starting_ms)
        elif where in findings.first_ms:
            known.append(findings.first_ms[where])
    return {topic: max(known, default=survey.read_ms) for topic, known in times.items()}


def _unchecked_offsets(
    job: GapsJob, survey: StatusSurvey, since_ms: dict[str, int]
) -> Iterator[Gap]:
    start_ns = None if job.source.starting_ms is None else job.source.starting_ms * NS_PER_MS
    for (topic, _), each in survey.partitions.items():
        if each.doubt is not None:
            is_head = each.doubt in (EXPIRED, BEFORE_ACCOUNT)
            end_ns = since_ms[topic] * NS_PER_MS if is_head else None
            yield unknown(_NO_SOURCE, topic_name(topic) or topic, start_ns, end_ns, each.doubt)
