"""Which runs get the split audit of `audit.split`, and how their events reach it.

The cheapest way to divide a run is into slices of time that read their rows straight from files.
That does not work for total order, for a DataFrame, or if the files are far from the order of time.
The split audit shuffles the events of such a run instead.

It refuses some malformed traces, such as one with two different events at one position. The run is
then audited in one task, with a warning.
"""

import logging
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from typing import Any

import numpy as np
import pyarrow as pa
from pyspark.sql import DataFrame, SparkSession

from orderwire.audit.batch.audit import AuditOptions
from orderwire.audit.batch.source import RowGroup
from orderwire.audit.kernels.slices import EVENTS_TARGET
from orderwire.audit.split.run import SPLIT_NEEDED, audit_split
from orderwire.audit.split.tasks import VIOLATIONS_TABLE, Tables, UnsplittableError
from orderwire.audit.split.timelines import EVENTS
from orderwire.pipeline.analysis.audit.rounds import (
    VIOLATIONS_DDL,
    AuditPlan,
    SplitResult,
    unpacked_frame,
)
from orderwire.pipeline.analysis.audit.spread import (
    BLOCK_ROWS,
    AuditEngine,
    SparkSpread,
    compressed,
)
from orderwire.pipeline.analysis.audit.tasks import Files, opened
from orderwire.pipeline.spark.sizes import groups_of
from orderwire.trace.schema import arrow_schema

SLICES_MIN = 4
EVENTS_MIN = 20_000
"""A run with fewer slices or events than these is audited sooner without shuffles."""
TASK_EVENTS_MAX = 400_000
READ_SLICES_MAX = 10
"""A slice of time may read this many slices' worth of rows, and an eighth of the run, at most."""
_SPLIT_SCHEMA = pa.schema([(name, arrow_schema().field(name).type) for name in SPLIT_NEEDED])
_log = logging.getLogger(__name__)


class LargeRuns:
    """Implements `rounds.RunSplitter`."""

    def __init__(
        self,
        spark: SparkSession,
        engine: AuditEngine,
        options: AuditOptions,
        trace: Files | DataFrame,
    ) -> None:
        self._spark, self._engine, self._options, self._trace = spark, engine, options, trace
        self._target = options.slice_events or EVENTS_TARGET

    def is_large(self, plan: AuditPlan) -> bool:
        """Return whether a run is worth splitting."""
        return plan.extent.events >= max(EVENTS_MIN, SLICES_MIN * self._target)

    def time_slices_suit(self, plan: AuditPlan) -> bool:
        """Return whether the slices of a large run can read their few rows straight from files."""
        if plan.total or len(plan.slices) == 1 or not isinstance(self._trace, Files):
            return False
        spans = opened(self._trace).spans(plan.extent.run_id)
        rows, first, last = np.array([(it.events, *times) for it, times in spans.items()]).T
        most = max(
            int(rows[(first < it.view_high) & (last >= it.view_low)].sum()) for it in plan.slices
        )
        share = min(plan.extent.events // 8, READ_SLICES_MAX * self._target)
        if most > max(share, (SLICES_MIN - 1) * self._target):
            return False
        self._engine.task_rows.add(most)
        return True

    def audit(self, plan: AuditPlan) -> SplitResult | None:
        """Audit a run. Return None if it must be audited in one piece."""
        run_id, events = plan.extent.run_id, plan.extent.events
        target = self._options.slice_events or self._engine.task_size(events, TASK_EVENTS_MAX)
        try:
            found = audit_split(
                self._events(run_id, target),
                run_id,
                plan.assumed,
                plan.lives,
                events=events,
                total=plan.total,
                target=target,
            )
        except UnsplittableError as error:
            _log.warning("run %r is audited in one task, because %s", run_id, error)
            return None
        return SplitResult(found, partial(self._violations, found.violations))

    def _events(self, run_id: str, target: int) -> SparkSpread:
        trace = self._trace
        if isinstance(trace, Files):
            groups = list(opened(trace).spans(run_id))
            shares = shares_of(groups, -(-sum(it.events for it in groups) // target))
            return self._engine.read(shares, partial(_read, trace, run_id))
        events = trace.where(trace.run_id == run_id).select(*SPLIT_NEEDED)
        packed = events.mapInArrow(_packed, "payload binary").rdd
        return self._engine.stream(EVENTS, packed.map(lambda row: bytes(row[0])))

    def _violations(self, spreads: Sequence[Any]) -> DataFrame:
        blocks = self._engine.context.union([it.packed(VIOLATIONS_TABLE) for it in spreads])
        return unpacked_frame(self._spark, blocks.map(lambda block: (block,)), VIOLATIONS_DDL)


def shares_of(groups: Sequence[RowGroup], count: int) -> list[list[RowGroup]]:
    """Divide the row groups into contiguous shares with about equal numbers of events."""
    target = sum(group.events for group in groups) / count
    shares: dict[int, list[RowGroup]] = {}
    before = 0
    for group in groups:
        shares.setdefault(int((before + group.events / 2) // target), []).append(group)
        before += group.events
    return list(shares.values())


def _read(files: Files, run_id: str, groups: Sequence[RowGroup]) -> Tables:
    return {EVENTS: opened(files).part(groups).read(run_id, columns=SPLIT_NEEDED)}


def _packed(batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    """Join Spark's small batches, each of which would become a parcel for every task."""
    for table in map(pa.Table.from_batches, groups_of(batches, len, BLOCK_ROWS)):
        blocks = compressed(table.cast(_SPLIT_SCHEMA))
        yield pa.record_batch({"payload": pa.array(blocks, pa.binary())})
