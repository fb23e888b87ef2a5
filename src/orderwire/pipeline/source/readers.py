"""The readers of the data source `orderwire`: adapters from Spark to `offsets` and `client`."""

import logging
import math
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, TypeAlias

import pyarrow as pa
from pyspark.sql.datasource import DataSourceReader, DataSourceStreamReader, InputPartition
from pyspark.sql.pandas.types import to_arrow_schema
from pyspark.sql.streaming.datasource import (
    ReadAllAvailable,
    ReadLimit,
    ReadMaxRows,
    SupportsTriggerAvailableNow,
)
from pyspark.sql.types import StructType

from orderwire.pipeline.errors import (
    DataLossError,
    OffsetsWentBackError,
    OptionError,
    PipelineError,
    UnknownTopicError,
)
from orderwire.pipeline.source import anchors
from orderwire.pipeline.source import offsets as plan
from orderwire.pipeline.source.arrow import check_columns, record_batches, sliced
from orderwire.pipeline.source.client import ReadLimits, TopicClient, fewer_collections, replaced
from orderwire.pipeline.source.corruption import lost_ranges
from orderwire.pipeline.source.kafka_client import CLIENTS, KafkaClient
from orderwire.pipeline.source.offsets import Bounds, OffsetRange, Offsets, TopicPartition
from orderwire.pipeline.source.offsets import refuse_unanswered as refuse_unanswered
from orderwire.pipeline.source.options import SourceOptions
from orderwire.pipeline.source.positions import StreamPosition

_LOG = logging.getLogger(__name__)

MISSING_ANSWERS_MAX = 5
"""Consecutive micro-batches in which a known partition may be missing before it counts as lost."""

Connect: TypeAlias = Callable[[SourceOptions], TopicClient]
_Nested: TypeAlias = dict[str, Any]


class RangePartition(InputPartition):
    """The range of offsets that one task reads."""

    def __init__(self, wanted: OffsetRange, epoch_max: int | None = None) -> None:
        super().__init__(str(wanted))
        self.wanted, self.epoch_max = wanted, epoch_max


def connect(options: SourceOptions) -> KafkaClient:
    """Take a client of this configuration from the process's cache."""
    return CLIENTS.borrow(options.client)


def _offsets_at(client: TopicClient, side: str, times_ms: int | Offsets, bounds: Bounds) -> Offsets:
    if isinstance(times_ms, int):
        times_ms = dict.fromkeys(bounds, times_ms)
    plan.require_all(f"{side}OffsetsByTimestamp", times_ms, bounds)
    found = client.offsets_for_times(times_ms) if times_ms else {}
    refuse_unanswered(bounds, found)
    if side == "starting":
        return found
    # The log may have grown since `bounds` was read.
    return {p: min(offset, bounds[p].high) for p, offset in found.items()}


def _limits(wanted: Sequence[OffsetRange]) -> tuple[Offsets, Offsets]:
    by_name = {TopicPartition(r.topic, r.partition): r for r in wanted}
    return {p: r.start for p, r in by_name.items()}, {p: r.end for p, r in by_name.items()}


class _Reading:
    """The logic that the batch and stream readers share, from options to Arrow batches."""

    def __init__(
        self, options: SourceOptions, schema: StructType, connect: Connect = connect
    ) -> None:
        self.options = options
        self.skipped = 0
        """Missing records that the driver has skipped (`failOnDataLoss=false`)."""
        self._connect = connect
        self._schema: pa.Schema = to_arrow_schema(schema, timezone="UTC")
        check_columns(self._schema, headers=options.headers)

    def read_range(self, partition: InputPartition) -> Iterator[pa.RecordBatch]:
        """Read one range; runs in a worker and uses nothing but its argument and the options."""
        if partition.value is None:
            return  # Spark's stand-in for "no partitions"
        if not isinstance(partition, RangePartition):
            raise PipelineError(
                f"cannot read {partition!r} of {type(partition).__module__}: driver and workers "
                "run different versions of Orderwire"
            )
        options, wanted = self.options, partition.wanted
        limits = ReadLimits(
            chunk_messages=options.batch_rows,
            stuck_ms=options.stuck_ms,
            fail_on_data_loss=options.fail_on_data_loss,
            epoch_max=partition.epoch_max if options.fail_on_data_loss else None,
        )
        client, count = self._connect(options), 0
        try:
            with fewer_collections(limits):
                for messages in client.read(wanted, limits):
                    count += len(messages)
                    for batch in record_batches(
                        wanted.topic, wanted.partition, messages, self._schema
                    ):
                        yield from sliced(batch)
            if options.checks_corruption and count < wanted.end - wanted.start:
                self._report_corruption(client, wanted)
        finally:
            self.release(client)

    def _report_corruption(self, client: TopicClient, read: OffsetRange) -> None:
        """Report losses that `log repair` has accepted. A consumer skips them like markers."""
        where = TopicPartition(read.topic, read.partition)
        if not self.options.fail_on_data_loss and where not in client.partitions([read.topic]):
            return  # it was deleted
        if not (lost := lost_ranges(client.offsets_for_times, [read])):
            return
        losses = "; ".join(
            f"{where}: offsets {each.start} to {each.end - 1} were lost to corruption"
            for each in lost[:10]
        )
        if self.options.fail_on_data_loss:
            raise DataLossError(
                f"{losses}. Start after them, or set failOnDataLoss=false to skip them"
            )
        _LOG.warning("skipped (failOnDataLoss=false): %s", losses)

    def release(self, client: TopicClient) -> None:
        """Return a client to the process's cache."""
        if isinstance(client, KafkaClient):
            CLIENTS.give_back(client, self.options.idle_ms)

    def subscribed(self, client: TopicClient) -> list[TopicPartition]:
        """Return the existing partitions that `subscribe`, `subscribePattern` or `assign` name."""
        options = self.options
        if options.pattern is not None:
            return client.partitions(list(filter(options.pattern.fullmatch, client.topics())))
        names = client.partitions(options.topics)
        return [p for p in names if options.assigned is None or p in options.assigned]

    def start(self, client: TopicClient, bounds: Bounds, default: plan.Wanted) -> Offsets:
        """Return the first offsets to read. Raises OptionError."""
        options = self.options
        wanted = options.starting or default
        if options.starting_ms is not None:
            wanted = found = _offsets_at(client, "starting", options.starting_ms, bounds)
            unmatched = sorted(p for p in found if found[p] == plan.LATEST)
            if unmatched and not options.unmatched_starts_at_end:
                raise OptionError(
                    f"{unmatched[0]} has no record at or after the starting timestamp; give "
                    "milliseconds since 1970, or set startingOffsetsByTimestampStrategy=latest"
                )
        return plan.resolve("startingOffsets", wanted, bounds)

    def end(self, client: TopicClient, bounds: Bounds) -> Offsets:
        """Return the offsets at which a batch ends. Raises OptionError."""
        wanted = self.options.ending
        if self.options.ending_ms is not None:
            wanted = _offsets_at(client, "ending", self.options.ending_ms, bounds)
        return plan.resolve("endingOffsets", wanted, bounds)

    def known_bounds(self, client: TopicClient) -> Bounds:
        """Watermarks of every partition of the topics.  Raises UnknownTopicError."""
        names = self.subscribed(client)
        if absent := sorted(set(self.options.assigned or ()) - set(names)):
            raise UnknownTopicError(f"option assign names {absent[0]}, which does not exist")
        missing = set(self.options.topics) - {p.topic for p in names}
        if missing:
            raise UnknownTopicError(
                f"topic {', '.join(sorted(missing))} does not exist on "
                f"{dict(self.options.client)['bootstrap.servers']}; create it first"
            )
        bounds = client.bounds(names)
        refuse_unanswered(names, bounds)
        return bounds

    def there(self, wanted: Sequence[OffsetRange], bounds: Bounds) -> list[OffsetRange]:
        """Remove missing records from the ranges. Raises DataLossError with `failOnDataLoss`."""
        gone = plan.losses(wanted, bounds)
        if not gone:
            return list(wanted)
        told = "; ".join(map(str, gone[:10]))
        if self.options.fail_on_data_loss:
            raise DataLossError(
                f"{told}. Start from offsets that exist, or set failOnDataLoss=false to skip them"
            )
        self.skipped += sum(loss.end - loss.start for loss in gone)
        _LOG.warning("skipped (failOnDataLoss=false): %s", told)
        return plan.clip(wanted, bounds)

    def tasks(self, wanted: Sequence[OffsetRange], last: anchors.Anchors) -> list[InputPartition]:
        """One input partition for each piece of the ranges, which end with the `last` records."""
        pieces = plan.limit_size(wanted, self.options.task_rows_max)
        epochs: dict[tuple[str, int], int | None] = {p: anchor.epoch for p, anchor in last.items()}
        pieces = plan.split(pieces, self.options.partitions_min)
        return [RangePartition(r, epochs.get((r.topic, r.partition))) for r in pieces]


class OrderwireReader(DataSourceReader):
    """Reads a batch: the range between two offsets of each partition."""

    def __init__(
        self, options: SourceOptions, schema: StructType, connect: Connect = connect
    ) -> None:
        if options.starting == "latest" and options.starting_ms is None:
            raise OptionError("option startingOffsets=latest reads nothing in a batch")
        if options.ending == "earliest" and options.ending_ms is None:
            raise OptionError("option endingOffsets=earliest reads nothing in a batch")
        self.reading = _Reading(options, schema, connect)

    def partitions(self) -> Sequence[InputPartition]:
        """Resolve the offsets and cut them into tasks."""
        reading, options = self.reading, self.reading.options
        client = reading._connect(options)
        try:
            bounds = reading.known_bounds(client)
            start, end = reading.start(client, bounds, "earliest"), reading.end(client, bounds)
            wanted = reading.there(plan.ranges(start, end), bounds)
            last = anchors.find(client.last_records, *_limits(wanted))
        finally:
            reading.release(client)
        return reading.tasks(wanted, last)

    def read(self, partition: InputPartition) -> Iterator[pa.RecordBatch]:
        """Read one range as Arrow batches."""
        return self.reading.read_range(partition)


class OrderwireStreamReader(DataSourceStreamReader, SupportsTriggerAvailableNow):
    """Reads a stream, with checkpointed offsets, `maxOffsetsPerTrigger` and availableNow.

    One process on the driver holds the reader and its state for the whole query. `read` runs in the
    workers.
    """

    def __init__(
        self, options: SourceOptions, schema: StructType, connect: Connect = connect
    ) -> None:
        if options.ending != "latest" or options.ending_ms is not None:
            raise OptionError("an ending timestamp or endingOffsets applies only to batch queries")
        self.reading = _Reading(options, schema, connect)
        self._client: TopicClient | None = None
        self._target: dict[TopicPartition, int] | None = None
        self._latest: Offsets = {}
        self._missing_answers = 0
        self._triggered_at = -math.inf
        self._planned: StreamPosition | None = None

    @property
    def skipped(self) -> int:
        """Missing records that were skipped (`failOnDataLoss=false`)."""
        return self.reading.skipped

    def initialOffset(self) -> _Nested:
        """Where a query without a checkpoint begins."""
        bounds = self.reading.known_bounds(self._open())
        start = self.reading.start(self._open(), bounds, "latest")
        return self._advance(StreamPosition({}, {}, {}), start, bounds).encode()

    def getDefaultReadLimit(self) -> ReadLimit:
        """The limit of `maxOffsetsPerTrigger`."""
        rows_max = self.reading.options.rows_max
        return ReadAllAvailable() if rows_max is None else ReadMaxRows(rows_max)

    def prepareForTriggerAvailableNow(self) -> None:
        """Fix the query's target offsets on the first call."""
        if self._target is None:
            bounds = self.reading.known_bounds(self._open())
            self._target = {partition: marks.high for partition, marks in bounds.items()}

    def latestOffset(self, start: _Nested, limit: ReadLimit) -> _Nested:
        """Return the next micro-batch's end: never below `start`, and with all its partitions."""
        position = StreamPosition.decode(start)
        begin = dict(position.offsets)
        bounds = self._bounds(begin)
        if self._planned is None:
            self._check(position, begin, bounds)
        latest: dict[TopicPartition, int] = {p: marks.high for p, marks in bounds.items()}
        if self._target is not None:
            self._check_target(begin, latest)
            latest = plan.cap(latest, self._target)
        end = plan.merge(begin, latest)
        self._latest = end
        begin |= {p: bounds[p].low for p in end if p not in begin}  # new ones start at `low`
        if self._delays(sum(end[p] - begin[p] for p in end)):
            return start
        match limit:
            case ReadAllAvailable():
                pass
            case ReadMaxRows(max_rows=rows_max):
                end = plan.admit(begin, end, rows_max)
            case _:
                raise OptionError(f"the source cannot limit a micro-batch by {limit!r}")
        if end == position.offsets:
            self._planned = position
            return start
        # In this order, a truncation at any moment contradicts the old anchors or the new ones.
        self._planned = self._advance(position, end, bounds)
        self._check(position, {p: at for p, at in position.offsets.items() if at < end[p]}, bounds)
        return self._planned.encode()

    def reportLatestOffset(self) -> _Nested | None:
        """Return the topics' latest offsets, for the query's progress report."""
        return plan.encode(self._latest) if self._latest else None

    def partitions(self, start: Mapping[str, Any], end: Mapping[str, Any]) -> list[InputPartition]:
        """Cut a micro-batch into tasks; the same offsets give the same records, also on replay."""
        planned = StreamPosition.decode(end)
        begin, until = plan.decode(start), planned.offsets
        dropped = set(begin) - set(until)
        assert not dropped, f"end offset without {sorted(dropped)}"
        client = self._open()
        moved = [p for p, offset in until.items() if offset != begin.get(p)]
        bounds = client.bounds(moved)
        for new in sorted(set(until) - set(begin)):
            first = bounds[new].low if new in bounds else 0
            if first > 0 and self.reading.options.fail_on_data_loss:
                raise DataLossError(
                    f"new partition {new} begins at offset {first} instead of 0; "
                    "set failOnDataLoss=false to begin there"
                )
            begin[new] = min(first, until[new])
        wanted = plan.ranges(begin, {p: max(begin[p], offset) for p, offset in until.items()})
        for _ in range(self.reading.options.offset_retries):
            if not plan.losses(wanted, bounds):
                break
            time.sleep(self.reading.options.offset_retry_ms / 1000)
            bounds = client.bounds(moved)
        wanted = self.reading.there(wanted, bounds)
        if planned != self._planned:  # a replay after a restart
            self._check(planned, until, bounds)
        return self.reading.tasks(wanted, planned.anchors)

    def read(self, partition: InputPartition) -> Iterator[pa.RecordBatch]:
        """Read one range as Arrow batches."""
        return self.reading.read_range(partition)

    def stop(self) -> None:
        """Return the driver's client to the cache."""
        if self._client is not None:
            self.reading.release(self._client)
            self._client = None

    def _advance(self, old: StreamPosition, ends: Offsets, bounds: Bounds) -> StreamPosition:
        """Return the position at `ends`, with the ids and anchors that the logs have now."""
        client = self._open()
        ids = client.topic_ids({p.topic for p in bounds})
        stale = {
            p: end
            for p, end in ends.items()
            if p in bounds and end <= bounds[p].high
            if p not in old.anchors or end != old.offsets[p]
        }
        floors = {p: max(bounds[p].low, old.offsets[p] if p in old.anchors else 0) for p in stale}
        found = anchors.find(client.last_records, floors, stale)
        return StreamPosition(ends, {**old.topic_ids, **ids}, {**old.anchors, **found})

    def _check(self, position: StreamPosition, ends: Offsets, bounds: Bounds) -> None:
        """Raise OffsetsWentBackError if the logs before `ends` are not those that were read."""
        client, known = self._open(), position.topic_ids
        ids = client.topic_ids(known)
        changed = {
            p: f"belongs to topic id {ids[p.topic]}, not {known[p.topic]}"
            for p in position.offsets
            if ids.get(p.topic) not in (None, known.get(p.topic))
        } or anchors.changes(client.last_records, position.anchors, ends, bounds)
        if changed:
            where, why = min(changed.items())
            if self.reading.options.fail_on_data_loss:
                raise replaced(where, why)
            _LOG.warning("records are skipped (failOnDataLoss=false): %s %s", where, why)

    def _delays(self, backlog: int) -> bool:
        """Whether to wait for `minOffsetsPerTrigger`. availableNow never waits: it would stop."""
        options, now = self.reading.options, time.monotonic()
        in_time = now - self._triggered_at < options.trigger_delay_s
        if backlog < options.rows_min and in_time and self._target is None:
            return True
        self._triggered_at = now
        return False

    def _open(self) -> TopicClient:
        if self._client is None:
            self._client = self.reading._connect(self.reading.options)
        return self._client

    def _bounds(self, begin: Offsets) -> Bounds:
        """Return the watermarks, retrying while they are incomplete or contradict `begin`."""
        client, options = self._open(), self.reading.options
        for attempt in range(options.offset_retries + 1):
            if attempt:
                time.sleep(options.offset_retry_ms / 1000)
            names = self.reading.subscribed(client)
            bounds = client.bounds(names)
            missing = sorted(set(begin) - set(names))
            back = plan.went_back(begin, bounds)
            if not missing and not back and len(bounds) == len(names):
                self._missing_answers = 0
                return bounds
        if back and options.fail_on_data_loss:
            where, high = min(back.items())
            raise OffsetsWentBackError(
                f"{where} ends at {high}, but offset {begin[where]} was read before "
                f"({len(back)} such partitions). The topic was recreated or its "
                "log was truncated; start with a new checkpoint, or set failOnDataLoss=false to "
                "wait until it is past that offset"
            )
        self._missing_answers = self._missing_answers + 1 if missing else 0
        if (
            missing
            and options.fail_on_data_loss
            and (self._target is not None or self._missing_answers > MISSING_ANSWERS_MAX)
        ):
            raise DataLossError(
                f"{len(missing)} known partitions are gone, first {missing[0]}; "
                f"checked {self._missing_answers * (options.offset_retries + 1)} times"
            )
        if self._target is not None:
            refuse_unanswered(names, bounds)  # or the query would end before its target
        return bounds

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
