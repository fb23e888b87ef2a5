"""The gaps of a lake or of any other table, as a DataFrame."""

import logging
from collections.abc import Iterable
from functools import partial
from typing import Any

import msgspec
import pyarrow as pa
from pyspark.sql import DataFrame, SparkSession

from orderwire.pipeline.account.amendments.explanations import EXPLANATIONS, explained
from orderwire.pipeline.account.lakes import combined, table_reports
from orderwire.pipeline.account.report import GapReport
from orderwire.pipeline.account.unchecked import unchecked_gap
from orderwire.pipeline.errors import OptionError
from orderwire.pipeline.ingestion.topic_source import TopicSource
from orderwire.pipeline.queries.completeness.comparison import frame_report
from orderwire.pipeline.queries.completeness.local_frames import local_frame
from orderwire.pipeline.queries.completeness.survey import GapsJob
from orderwire.pipeline.spark.compat import has_jvm
from orderwire.pipeline.spark.jobs import map_tasks
from orderwire.pipeline.spark.shipping import prepare_executors
from orderwire.pipeline.storage.lake import Lake
from orderwire.records.status.gaps import Gap

_LOG = logging.getLogger(__name__)
_NS_PER_US = 1_000
_COLUMNS = pa.schema(
    [
        ("source", pa.string()),
        ("topic", pa.string()),
        ("start", pa.timestamp("us", "UTC")),
        ("end", pa.timestamp("us", "UTC")),
        ("state", pa.string()),
        ("count", pa.int64()),
        ("reason", pa.string()),
        ("table", pa.string()),
        ("is_lower_bound", pa.bool_()),
        ("explanation", pa.string()),
    ]
)


def gaps(
    spark: SparkSession,
    lake: Lake | DataFrame,
    *,
    recompute: bool = False,
    log: TopicSource | str | None = None,
    topics: Iterable[str] | str | None = None,
    exclude: Iterable[str] | str = (),
    caught_up: bool = False,
) -> DataFrame:
    """Return a row for each `Gap` of a lake or a table, with the timestamps `start` and `end`.

    Warnings and assumptions are logged. The arguments from `log` on are only for a DataFrame.

    Args:
        spark: Its executors read the rows. With Spark Connect, this process reads a lake's files.
        lake: A lake, or a DataFrame with the metadata columns of the source `orderwire`.
        recompute: Look for every sample in a lake's rows, even if its history shows no change.
            The rows of upserts and transforms cannot show that, so their account is used as it is.
        log: The brokers that the rows came from, as `HOST:PORT`. A `TopicSource` can add client
            settings, and the position or time at which the table begins.
        topics: The names and patterns that the table takes. By default it must hold all topics.
        exclude: The names and patterns that it leaves out.
        caught_up: Whether the table's job has read the whole log. The records after a partition's
            last row are then `lost` instead of `pending`.

    Raises:
        OptionError: An argument or a column is missing or unusable.
        PipelineError: The lake does not exist, or the lake or the log cannot be read.
    """
    prepare_executors(spark)
    if isinstance(lake, DataFrame):
        wanted = None if topics is None else _listed(topics)
        report = frame_report(lake, GapsJob(_source(log), wanted, _listed(exclude), caught_up))
    elif not isinstance(lake, Lake):
        raise OptionError(f"cannot check {lake!r}; pass Lake(PATH) or spark.table(NAME)")
    elif log is not None or topics is not None or exclude or caught_up:
        raise OptionError(
            "log, topics, exclude and caught_up apply only to a DataFrame; leave them out, or pass "
            "lake.read(spark, TABLE)"
        )
    else:
        report = _lake_report(spark, lake, recompute)
    for warning in report.warnings:
        _LOG.warning("%s", warning)
    for text in sorted({each.text for each in report.assumptions}):
        _LOG.warning("assumed: %s", text)
    return local_frame(spark, map(_row, report.gaps), _COLUMNS)


def _lake_report(spark: SparkSession, lake: Lake, recompute: bool) -> GapReport:
    run = partial(map_tasks, spark) if has_jvm(spark) else map
    report = combined(table_reports(lake, run, recompute=recompute))
    # A DataFrame has no other place for these tables, and an empty one would look complete.
    unlisted = sorted(set(report.unchecked) - {gap.table for gap in report.gaps})
    report = combined([report, GapReport(gaps=tuple(map(unchecked_gap, unlisted)))])
    return explained(report, EXPLANATIONS.load(lake).values())


def _source(log: object) -> TopicSource:
    if isinstance(log, TopicSource):
        return log
    if isinstance(log, str) and log.strip():
        return TopicSource(bootstrap=log)
    given = repr(log) if log is None or isinstance(log, str) else f"a {type(log).__name__}"
    raise OptionError(
        f"a DataFrame is checked against its brokers, but log is {given}; pass log='HOST:PORT' or "
        "a TopicSource"
    )


def _listed(names: Iterable[str] | str) -> tuple[str, ...]:
    """Return names as a tuple. In a text, commas separate them, as in the source's options."""
    if isinstance(names, str):
        names = filter(None, map(str.strip, names.split(",")))
    return tuple(names)


def _row(gap: Gap) -> dict[str, Any]:
    return msgspec.structs.asdict(gap) | {
        "start": _micros(gap.start_ns),
        "end": _micros(gap.end_ns),
        "explanation": gap.explanation and gap.explanation.reason,
    }


def _micros(time_ns: int | None) -> int | None:
    return None if time_ns is None else time_ns // _NS_PER_US
