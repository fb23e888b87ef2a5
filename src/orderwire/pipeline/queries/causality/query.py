"""Finds the causes of the selected rows of a table."""

import logging
from collections.abc import Iterable
from functools import reduce
from typing import NamedTuple

import pyarrow as pa
from msgspec.structs import replace
from pyspark.errors import AnalysisException
from pyspark.sql import Column, DataFrame, SparkSession
from pyspark.sql import functions as F

from orderwire.base import NS_PER_S
from orderwire.pipeline.account.filters import select
from orderwire.pipeline.account.lakes import find_gaps
from orderwire.pipeline.account.report import GapReport
from orderwire.pipeline.errors import OptionError
from orderwire.pipeline.log.exclusion import Exclusion
from orderwire.pipeline.queries.causality.findings import (
    UNSEEN,
    Basis,
    CauseFindings,
    CauseLink,
    Caveat,
    LeftOut,
    scope_notes,
    small_frame,
)
from orderwire.pipeline.queries.causality.inferred import InferredSearch
from orderwire.pipeline.queries.causality.messages import (
    GRAPHED,
    REQUIRED,
    CausalRow,
    TimeWindows,
    as_messages,
)
from orderwire.pipeline.queries.causality.recorded import RecordedSearch
from orderwire.pipeline.storage.lake import Lake
from orderwire.records.status.gaps import Gap

_LOG = logging.getLogger(__name__)

EFFECTS_MAX = 100
WITHIN_MAX_S = 366 * 86_400
_TIME = "timestamp_micros(time_ns div 1000) as time"
_COLUMNS = ("table", "topic", _TIME, "hops", "basis", "row", "node", "id", "effect", "input_of")


class CausesAnswer(NamedTuple):
    """The result of `find_causes`."""

    effects: DataFrame
    """The selected rows, with the columns of `causes`. Their basis is that of their inputs."""
    causes: DataFrame
    caveats: list[Caveat]
    gaps: GapReport
    """Of the upstream topics, within the windows."""
    start_ns: int
    end_ns: int
    """The record times that enclose the windows."""
    left_out: list[LeftOut]
    unseen: tuple[str, ...]
    """The kinds of input that the search cannot see. Empty unless it has inferred."""
    latched: list[str]
    """The ids of the causes that are latched messages from before a window."""

    @property
    def notes(self) -> list[str]:
        """`left_out` and `unseen` as sentences."""
        return scope_notes(self.left_out, self.unseen)


def causes(
    spark: SparkSession,
    lake: Lake,
    table: str,
    where: Column | str,
    *,
    all: bool = False,
    within_s: float = 10.0,
    exclude: Iterable[str] | str = (),
) -> DataFrame:
    """Return the causes of some rows: each node's latest inputs, hop by hop, from all typed tables.

    The `basis` of a cause is `recorded` if Orderwire's writers logged it, and `inferred` if it
    follows from a ROS 2 or DDS bridge's node graph and the source timestamps. The other columns are
    `table`, `topic`, `time`, `hops`, `row` (JSON text), `node`, `id`, `effect` and `input_of`.

    It searches when it is called. It logs a warning for rows that have no basis, such as MQTT's,
    and for each upstream topic that is not recorded, has no message in the window, or has a gap.
    Another names the topics that it has left out, such as shared heartbeats, and the kinds of input
    that it cannot see.

    Args:
        spark: The session.
        lake: The lake.
        table: A typed table with its metadata columns.
        where: A condition that selects 1 to 100 of its rows, as a Column or in SQL.
        all: Return every message of the upstream writers in the window, not only the latest.
        within_s: The length of the window that ends at each selected row. A latched input may be
            older.
        exclude: Topics or patterns not to follow, with or without the bridge's prefix.

    Raises:
        PipelineError: An argument is invalid, or the lake cannot be read.
    """
    answer = find_causes(
        spark, lake, table, where, is_exhaustive=all, within_s=within_s, exclude=exclude
    )
    for caveat in answer.caveats:
        _LOG.warning("%r", caveat.text)
    if answer.notes:
        _LOG.warning("%r", " ".join(answer.notes))
    return answer.causes


def find_causes(
    spark: SparkSession,
    lake: Lake,
    table: str,
    where: Column | str,
    *,
    is_exhaustive: bool,
    within_s: float,
    exclude: Iterable[str] | str = (),
) -> CausesAnswer:
    """Like `causes`, but also return the selected rows and what may be missing."""
    if not (isinstance(within_s, int | float) and 0 < within_s <= WITHIN_MAX_S):
        raise OptionError(
            f"the window is {within_s!r} seconds; give a number above 0 and up to {WITHIN_MAX_S}"
        )
    findings = CauseFindings(Exclusion(exclude))
    effects = _selected(spark, lake, table, where)
    windows = TimeWindows(spark, lake, effects, round(within_s * NS_PER_S))
    for effect in effects:
        basis: Basis = "recorded" if effect.kind == "orderwire" else "none"
        link = CauseLink(effect, effect, hops=0, basis=basis, node=effect.writer)
        findings.links[effect.id, effect.id] = link
    roots = list(findings.links.values())

    recorded = RecordedSearch(windows, findings, is_exhaustive=is_exhaustive)
    recorded.follow([link for link in roots if link.message.kind == "orderwire"])
    for link in findings.links.values():
        if link.message.kind not in ("orderwire", GRAPHED):
            findings.warn(link.message.topic, link.message.kind)
    inferred = InferredSearch(windows, findings, is_exhaustive=is_exhaustive)
    bridged = [link for link in findings.links.values() if link.message.kind == GRAPHED]
    inferred.follow(bridged)

    if is_exhaustive and (frames := [*recorded.all_rows(), *inferred.all_rows()]):
        rows = _each_once(frames)
    else:
        rows = _rows_of(windows, [link for link in findings.links.values() if link.hops])
    gaps = _upstream_gaps(lake, findings, windows.within_ns)
    return CausesAnswer(
        effects=_rows_of(windows, roots),
        causes=rows,
        caveats=findings.caveats(),
        gaps=gaps,
        start_ns=max(0, min(each.record_ns for each in effects) - windows.within_ns),
        end_ns=max(each.record_ns for each in effects),
        left_out=sorted(findings.left_out),
        unseen=UNSEEN if bridged else (),
        latched=sorted(findings.latched),
    )


def _selected(spark: SparkSession, lake: Lake, table: str, where: Column | str) -> list[CausalRow]:
    if not isinstance(where, Column | str):
        raise OptionError(f"expected a condition as a Column or in SQL, not {type(where).__name__}")
    rows = lake.read(spark, table)
    if missing := [name for name in REQUIRED if name not in rows.columns]:
        raise OptionError(
            f"table {table} lacks the column {missing[0]}; name a table of `orderwire ingest "
            "--table` or `--table-per` that has its metadata columns"
        )
    try:
        chosen = as_messages(rows.where(where), table).select(*CausalRow._fields)
    except AnalysisException as error:
        problem = str(error).strip().partition("\n")[0].removesuffix(";")  # the plan follows
        raise OptionError(f"invalid condition {where!r}: {problem}") from None
    found = chosen.limit(EFFECTS_MAX + 1).collect()
    if not found:
        raise OptionError(
            f"no row of table {table} matches {where!r}; look for it with `orderwire lake sql`"
        )
    if len(found) > EFFECTS_MAX:
        raise OptionError(
            f"over {EFFECTS_MAX} rows of table {table} match {where!r}; add a condition on _time"
        )
    return sorted({CausalRow(*row) for row in found})


def _rows_of(windows: TimeWindows, links: list[CauseLink]) -> DataFrame:
    values = [
        (
            link.message.table,
            link.message.id,
            link.effect.id,
            link.basis,
            link.node,
            link.message.time_ns,
            link.hops,
            sorted(link.input_of),
        )
        for link in links
    ]
    texts = dict.fromkeys(("table", "id", "effect", "basis", "node"), "string")
    ids = pa.list_(pa.string())
    chain = small_frame(windows.spark, values, **texts, time_ns="int64", hops="int32", input_of=ids)
    rows = windows.of_tables({link.message.table for link in links})
    # Unlike the join, this filter applies before the rows are converted to JSON.
    rows = rows.where(F.col("id").isin([link.message.id for link in links]))
    return rows.join(chain, ["table", "id", "time_ns"]).selectExpr(*_COLUMNS)


def _each_once(frames: list[DataFrame]) -> DataFrame:
    """Keep the best path to each row: a recorded one, and then the shortest."""
    no_ids = F.array().cast("array<string>")
    frames = [each.withColumn("input_of", no_ids).selectExpr(*_COLUMNS) for each in frames]
    rank = "row_number() over (partition by effect, id, row order by basis desc, hops, table)"
    rows = reduce(lambda one, other: one.union(other), frames)
    return rows.withColumn("rank", F.expr(rank)).where("rank = 1").drop("rank")


def _upstream_gaps(lake: Lake, findings: CauseFindings, within_ns: int) -> GapReport:
    """Return the gaps that may hide a cause, and add a caveat for each of their topics."""
    if not findings.topics:
        return GapReport()
    report = find_gaps(lake, topics={topic for _, topic in findings.topics})
    relevant: set[Gap] = set()
    for effect, topic in findings.topics:
        end_ns = effect.record_ns
        part = select(report, topics=topic, start_ns=end_ns - within_ns, end_ns=end_ns)
        for gap in part.gaps:
            if gap.state == "startup":
                continue
            relevant.add(gap)
            if gap.state == "kept":
                findings.warn(topic, "kept")
            elif gap.state not in ("duplicate", "late"):
                # The gap of a shared Kafka topic has a pattern that may match every input.
                findings.warn(gap.topic if "*" in gap.topic else topic, "gap")
    return replace(report, gaps=tuple(gap for gap in report.gaps if gap in relevant))
