"""The readers of the data source `orderwire`: adapters from Spark to the package `log`."""

import logging
import math
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, TypeAlias, TypeVar

import pyarrow as pa
from msgspec.structs import replace
from pyspark.sql.datasource import DataSourceReader, DataSourceStreamReader, InputPartition
from pyspark.sql.types import StructType

from orderwire.pipeline.errors import OffsetsWentBackError, OptionError
from orderwire.pipeline.log import anchors
from orderwire.pipeline.log import offsets as plan
from orderwire.pipeline.log.offsets import Offsets
from orderwire.pipeline.log.outages import despite_outages
from orderwire.pipeline.source.column_changes import check_columns
from orderwire.pipeline.source.open_ends import OpenEnds, has_open_end, open_ends, resolve
from orderwire.pipeline.source.options import SourceOptions
from orderwire.pipeline.source.positions import StreamPosition
from orderwire.pipeline.source.reading import (
    Connect,
    SourceReading,
    Work,
    connect,
    task_of,
)
from orderwire.pipeline.source.tracking import Tracker
from orderwire.pipeline.spark import compat
from orderwire.pipeline.spark.compat import ReadAllAvailable, ReadLimit, ReadMaxRows

_LOG = logging.getLogger(__name__)

OUTAGE_SECONDS_MAX = 24 * 3_600
"""How long a stream waits for its brokers."""

MakeReading: TypeAlias = Callable[[SourceOptions, StructType, Connect], SourceReading]
_Nested: TypeAlias = dict[str, Any]
_T = TypeVar("_T")


class OrderwireReader(DataSourceReader):
    """Reads a batch: the range between two offsets of each partition."""

    def __init__(
        self,
        options: SourceOptions,
        schema: StructType,
        connect: Connect = connect,
        reading: MakeReading = SourceReading,
    ) -> None:
        if options.starting == "latest" and options.starting_ms is None:
            raise OptionError("option startingOffsets=latest reads nothing in a batch")
        if options.ending == "earliest" and options.ending_ms is None:
            raise OptionError("option endingOffsets=earliest reads nothing in a batch")
        self.reading = reading(options, schema, connect)

    def partitions(self) -> Sequence[InputPartition]:
        """Resolve the offsets and cut them into tasks."""
        reading = self.reading
        subscription = self.reading.subscription
        with reading.connected() as client:
            bounds = subscription.bounds(client)
            subscription.check_matches(may_appear=False)
            wanted = reading.existing(subscription.ranges(client, bounds), bounds)
            starts = {each.where: each.start for each in wanted}
            ends = {each.where: each.end for each in wanted}
            tasks = reading.tasks(client, wanted, anchors.find(client.last_records, starts, ends))
        for task, own in zip(tasks, open_ends([each.work.ranges for each in tasks]), strict=True):
            task.open_ends = own
        return tasks

    def read(self, partition: InputPartition) -> Iterator[pa.RecordBatch]:
        """Read a task's ranges as Arrow batches, up to their present ends; see `open_ends`."""
        reading = self.reading
        task = task_of(partition)
        work = task.work if task else Work([])
        ends = task.open_ends if task else OpenEnds(all_except=frozenset())
        with reading.connected() as client:
            if ends is None or not has_open_end(reading.options):
                yield from reading.batches(client, work)
                return
            now = resolve(reading.options, client, work.ranges, ends)
            yield from reading.batches(client, work.part(reading.existing(now.planned, now.bounds)))
            if added := reading.existing(now.added, now.bounds):
                yield from reading.batches(client, reading.work(client, added))


class OrderwireStreamReader(DataSourceStreamReader, compat.SupportsTriggerAvailableNow):
    """Reads a stream, with checkpointed offsets, `maxOffsetsPerTrigger` and availableNow.

    One process on the driver holds the reader and its state for the whole query. `read` runs in the
    workers.

    A restarted query first calls `partitions` with its latest offset as both start and end. Before
    4.2, Spark reveals the position in no other way.

    Spark's calls therefore take a reader through these states:

    - *New*: `initialOffset` chooses where the query begins.
    - *Restored*: that call of `partitions` has set `_restored`. A new query skips this state.
    - *Running*: `latestOffset` has checked the position's columns, and set `_planned`. Before 4.2,
      availableNow gets here before it is restored, so `_restore` repeats the checks.
    """

    def __init__(
        self,
        options: SourceOptions,
        schema: StructType,
        connect: Connect = connect,
        reading: MakeReading = SourceReading,
    ) -> None:
        if options.ending != "latest" or options.ending_ms is not None:
            raise OptionError("an ending timestamp or endingOffsets applies only to batch queries")
        if options.rows_max is not None and not compat.HAS_ADMISSION_CONTROL:
            raise OptionError(
                f"option maxOffsetsPerTrigger={options.rows_max} needs Spark 4.2 or later; remove "
                "it, and limit the size of a task with maxRecordsPerPartition"
            )
        self.reading = reading(options, schema, connect)
        self.reading.check_stream()
        self._tracker: Tracker | None = None
        """Holds the driver's client, from its first use until `stop`."""
        self._target: Offsets | None = None
        """Where a query with availableNow ends; None with any other trigger."""
        self._latest: Offsets = {}
        """The ends of the logs at the last planning, limited to `_target`."""
        self._triggered_at = -math.inf
        """The monotonic time of the last planning that `minOffsetsPerTrigger` did not delay."""
        self._initial: _Nested | None = None
        """The start that `initialOffset` has chosen."""
        self._restored: _Nested | None = None
        """The latest offset in the checkpoint of a restarted query."""
        self._planned: _Nested | None = None
        """The last result of `latestOffset`."""
        self._tasks: tuple[object, list[InputPartition]] = None, []
        """The last arguments and result of `partitions`, which Spark calls several times."""

    @property
    def skipped(self) -> int:
        """Missing records that were skipped (`failOnDataLoss=false`)."""
        return self.reading.skipped

    def initialOffset(self) -> _Nested:
        """Return where the first micro-batch begins. Spark asks again to repeat that batch."""
        if self._restored and (first := StreamPosition.decode(self._restored).first) is not None:
            return plan.encode(first)
        if self._initial is None:
            options = self.reading.options
            default: plan.Wanted = "earliest" if options.named or options.decode else "latest"
            self._initial = self._with_columns(self._track().initial(default)).encode()
        return self._initial

    def getDefaultReadLimit(self) -> ReadLimit:
        """The limit of `maxOffsetsPerTrigger`."""
        rows_max = self.reading.options.rows_max
        return ReadAllAvailable() if rows_max is None else ReadMaxRows(rows_max)

    def prepareForTriggerAvailableNow(self) -> None:
        """Fix the query's target offsets on the first call."""
        if self._target is None:
            bounds = self.reading.subscription.bounds(self._track().client)
            self._target = {partition: marks.high for partition, marks in bounds.items()}

    def latestOffset(self, start: _Nested | None = None, limit: ReadLimit | None = None) -> _Nested:
        """Return the next micro-batch's end. Before 4.2, Spark passes no arguments."""
        if start is None:
            known = self._restored if self._planned is None else self._planned
            start = self.initialOffset() if known is None else known
        position = StreamPosition.decode(start)
        if self._planned is None:
            check_columns(position.columns, self.reading.inferred_columns or {})
        end = None
        while end is None:
            end = self._despite_outages(partial(self._end_after, position, _rows_max(limit)))
        self._planned = start if end is position else end.encode()
        return self._planned

    def reportLatestOffset(self) -> _Nested | None:
        """Return the topics' latest offsets, for the query's progress report."""
        return plan.encode(self._latest) if self._latest else None

    def partitions(self, start: Mapping[str, Any], end: Mapping[str, Any]) -> list[InputPartition]:
        """Cut a micro-batch into tasks; the same offsets give the same records, also on replay."""
        if start == end:
            if self._restored is None and end != self._planned:
                self._restore(dict(end))
            return []
        arguments, tasks = self._tasks
        if arguments != (start, end):
            positions = StreamPosition.decode(start), StreamPosition.decode(end)
            tasks = self._despite_outages(partial(self._tasks_between, *positions))
            self._tasks = (start, end), tasks
        return tasks

    def read(self, partition: InputPartition) -> Iterator[pa.RecordBatch]:
        """Read a task's ranges as Arrow batches."""
        if task := task_of(partition):
            with self.reading.connected() as client:
                yield from self.reading.batches(client, task.work)

    def stop(self) -> None:
        """Return the driver's client to the cache."""
        if self._tracker is not None:
            self.reading.release(self._tracker.client)
            self._tracker = None

    def _restore(self, stored: _Nested) -> None:
        self._restored = stored
        if self._planned is None:
            return
        # Before 4.2, Spark's wrapper for availableNow fixes the query's end before it opens the
        # checkpoint. That call of `latestOffset` could neither check this position nor extend it.
        position = StreamPosition.decode(stored)
        check_columns(position.columns, self.reading.inferred_columns or {})
        tracker = Tracker(self.reading.subscription, self._track().client)
        if paused := tracker.resume(position, needs_all=True).paused:
            _LOG.warning(
                "before Spark 4.2, availableNow drops the offsets of unselected partitions, such "
                "as %s; if they were selected again, they would be read from their start",
                min(paused),
            )

    def _track(self) -> Tracker:
        if self._tracker is None:
            self._tracker = Tracker(self.reading.subscription, self.reading.connect())
        return self._tracker

    @property
    def _outage_s(self) -> float:
        """A query with availableNow fails instead of waiting, as a single run of an ingest does."""
        return OUTAGE_SECONDS_MAX if self._target is None else 0

    def _despite_outages(self, call: Callable[[], _T]) -> _T:
        return despite_outages(call, self._outage_s, has_connected=self._planned is not None)

    def _end_after(self, position: StreamPosition, rows_max: int | None) -> StreamPosition | None:
        """Plan the micro-batch after a position, and return its end.

        Returns `position` itself if there is no batch, and None if planning must start again.
        """
        tracker = self._track()
        resumed = tracker.resume(position, needs_all=self._target is not None)
        latest = {where: marks.high for where, marks in tracker.bounds.items()}
        if self._target is not None:
            self._check_target(resumed.offsets, latest)
            latest = plan.cap(latest, self._target)
        end = self._latest = plan.merge(resumed.offsets, latest)
        begin = {where: marks.low for where, marks in tracker.bounds.items()} | {**resumed.offsets}
        is_delayed = self._delays(sum(end[where] - begin[where] for where in end))
        if resumed == position and (is_delayed or end == position.offsets):
            return position
        if rows_max is not None:
            end = plan.admit(begin, end, rows_max)
        first = position.first if position.first == position.offsets else None
        return tracker.advance(self._with_columns(replace(resumed, first=first)), end)

    def _tasks_between(self, start: StreamPosition, end: StreamPosition) -> list[InputPartition]:
        if end.first is not None and start.offsets != end.first:
            # Spark may repeat the first batch without revealing the checkpoint beforehand. Its
            # start is then a new `initialOffset`, which may be earlier or later than the original.
            start = StreamPosition(end.first, {}, {})
        tracker = self._track()
        reading = self.reading
        is_replay = self._planned is None or end != StreamPosition.decode(self._planned)
        if is_replay:
            check_columns(end.columns, reading.inferred_columns or {})
        wanted = reading.existing(*tracker.ranges(start, end, is_replay=is_replay))
        return list(reading.tasks(tracker.client, wanted, end.anchors, self._outage_s))

    def _with_columns(self, position: StreamPosition) -> StreamPosition:
        inferred = self.reading.inferred_columns
        return replace(
            position, columns={} if inferred is None else {**position.columns, **inferred}
        )

    def _delays(self, backlog: int) -> bool:
        """Whether to wait for `minOffsetsPerTrigger`. availableNow never waits: it would stop."""
        options = self.reading.options
        now = time.monotonic()
        in_time = now - self._triggered_at < options.trigger_delay_s
        if backlog < options.rows_min and in_time and self._target is None:
            return True
        self._triggered_at = now
        return False

    def _check_target(self, begin: Offsets, latest: Offsets) -> None:
        """Fail if a topic ends below the availableNow target, which it would never reach."""
        assert self._target is not None
        if self.reading.options.fail_on_data_loss:
            for where, target in sorted(self._target.items()):
                high = latest.get(where, 0)
                if high < target and begin.get(where, 0) < target:
                    raise OffsetsWentBackError(
                        f"{where} ends at {high}, below {target}, where it ended when this "
                        "availableNow query began: it was deleted or recreated"
                    )


def _rows_max(limit: ReadLimit | None) -> int | None:
    if limit is None or isinstance(limit, ReadAllAvailable):
        return None
    if isinstance(limit, ReadMaxRows):
        return limit.max_rows
    raise OptionError(f"the source cannot limit a micro-batch by {limit!r}")
