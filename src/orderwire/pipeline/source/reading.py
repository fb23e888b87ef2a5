"""What the batch and stream readers share: from ranges to tasks, and from those to Arrow."""

import logging
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from math import ceil
from typing import Any, TypeAlias

import pyarrow as pa
from pyspark.sql.datasource import InputPartition
from pyspark.sql.types import StructType

from orderwire.pipeline.errors import DataLossError, PipelineError
from orderwire.pipeline.log import offsets as plan
from orderwire.pipeline.log import shares
from orderwire.pipeline.log.anchors import Anchors
from orderwire.pipeline.log.arrow import RAW_RECORD, check_columns, sliced
from orderwire.pipeline.log.client import ReadLimits, TopicClient
from orderwire.pipeline.log.corruption import lost_ranges
from orderwire.pipeline.log.kafka_client import CLIENTS, Epochs, KafkaClient
from orderwire.pipeline.log.offsets import Bounds, OffsetRange
from orderwire.pipeline.log.outages import despite_outages
from orderwire.pipeline.source.open_ends import OpenEnds
from orderwire.pipeline.source.options import SourceOptions
from orderwire.pipeline.source.subscription import Subscription
from orderwire.pipeline.spark.compat import arrow_schema

_LOG = logging.getLogger(__name__)

OWN_TASKS_MAX = 64
"""Without the option `topics`, this many partitions get a task each, as in Spark's connector."""
_SHOWN_MAX = 10

Connect: TypeAlias = Callable[[SourceOptions], TopicClient]


@dataclass(frozen=True)
class Work:
    """Ranges of different partitions, and what a task needs to know about them."""

    ranges: Sequence[OffsetRange]
    epochs: Epochs = field(default_factory=dict)
    shared: frozenset[str] = frozenset()
    """The Kafka topics that are keyed by the names of topics."""
    contexts: Mapping[str, Any] = field(default_factory=dict)
    """See `PayloadFormat.read_contexts`."""
    outage_s: float = 0.0
    """See `ReadLimits.outage_s`."""

    @property
    def topics(self) -> set[str]:
        """The Kafka topics of the ranges."""
        return {each.topic for each in self.ranges}

    def part(self, ranges: Sequence[OffsetRange]) -> "Work":
        """Return the part of this work that concerns these ranges."""
        topics = {each.topic for each in ranges}
        return replace(
            self,
            ranges=ranges,
            epochs={each.where: self.epochs.get(each.where) for each in ranges},
            shared=self.shared & topics,
            contexts={topic: self.contexts[topic] for topic in topics & self.contexts.keys()},
        )


class RangePartition(InputPartition):
    """The ranges of offsets that one task reads."""

    def __init__(self, work: Work) -> None:
        self.work = work
        self.open_ends: OpenEnds | None = None
        super().__init__(", ".join(map(str, work.ranges[:_SHOWN_MAX])))


def task_of(partition: InputPartition | None) -> RangePartition | None:
    """Return None for Spark's stand-in for an empty plan. Raises PipelineError."""
    if partition is None or partition.value is None:
        return None
    if not isinstance(partition, RangePartition):
        raise PipelineError(
            f"cannot read {partition!r} of {type(partition).__module__}: driver and workers "
            "run different versions of Orderwire"
        )
    return partition


def connect(options: SourceOptions) -> KafkaClient:
    """Take a client of this configuration from the process's cache."""
    return CLIENTS.borrow(options.client)


class SourceReading:
    """Plans and reads tasks. The schema is None for a subclass that has other columns."""

    def __init__(
        self, options: SourceOptions, schema: StructType | None, connect: Connect = connect
    ) -> None:
        self.options = options
        self.subscription = Subscription(options)
        self.skipped = 0
        """Missing records that the driver has skipped (`failOnDataLoss=false`)."""
        self.inferred_columns: Mapping[str, str] | None = None
        """The definition of each column that was inferred from records, which may change."""
        self.connect = partial(connect, options)
        if schema is not None:
            self._schema = arrow_schema(schema)
            check_columns(self._schema, headers=options.headers)

    def check_stream(self) -> None:
        """Raise OptionError if the columns suit only a batch."""

    def release(self, client: TopicClient) -> None:
        """Return a client to the process's cache, and drop what planning has collected."""
        self.subscription.close()
        if isinstance(client, KafkaClient):
            CLIENTS.give_back(client, self.options.idle_ms)

    @contextmanager
    def connected(self) -> Iterator[TopicClient]:
        """Yield a client, and release it."""
        client = self.connect()
        try:
            yield client
        finally:
            self.release(client)

    def existing(self, wanted: Sequence[OffsetRange], bounds: Bounds) -> list[OffsetRange]:
        """Remove missing records from the ranges. Raises DataLossError with `failOnDataLoss`."""
        gone = plan.losses(wanted, bounds)
        if not gone:
            return list(wanted)
        losses = "; ".join(map(str, gone[:_SHOWN_MAX]))
        if self.options.fail_on_data_loss:
            raise DataLossError(
                f"{losses}. Start from offsets that exist, or set failOnDataLoss=false to skip them"
            )
        self.skipped += sum(loss.end - loss.start for loss in gone)
        _LOG.warning("skipped (failOnDataLoss=false): %s", losses)
        return plan.clip(wanted, bounds)

    def work(self, client: TopicClient, wanted: Sequence[OffsetRange]) -> Work:
        """Describe ranges for the tasks."""
        return Work(wanted, shared=self.subscription.shared(client))

    def tasks(
        self, client: TopicClient, wanted: Sequence[OffsetRange], last: Anchors, outage_s: float = 0
    ) -> list[RangePartition]:
        """Divide the ranges, which end with the `last` records, among input partitions."""
        if not wanted:
            return []
        epochs = {where: anchor.epoch for where, anchor in last.items()}
        work = replace(self.work(client, wanted), epochs=epochs, outage_s=outage_s)
        divided = self._divided(client, wanted)
        return [RangePartition(work.part(own)) for own in divided]

    def _divided(
        self, client: TopicClient, wanted: Sequence[OffsetRange]
    ) -> Sequence[Sequence[OffsetRange]]:
        options = self.options
        sizes = client.record_bytes if isinstance(client, KafkaClient) else {}
        is_small = shares.fits_one_task(wanted, sizes)
        if options.partitions_min is not None or options.task_rows_max is not None:
            limited = plan.limit_size(wanted, options.task_rows_max)
            pieces = plan.split(limited, options.partitions_min, None if is_small else sizes)
            return [[each] for each in pieces]
        # A source does not know the cluster, so it assumes as many cores as the records can use.
        # One unusually large record makes a partition's estimated size far too large.
        by_bytes = plan.estimated_bytes(wanted, sizes) / shares.ONE_TASK_BYTES_MAX
        cores = ceil(
            max(plan.size(wanted) / shares.ONE_TASK_ROWS_MAX, min(by_bytes, OWN_TASKS_MAX))
        )
        if options.decode is not None and not is_small:
            return plan.balance(wanted, shares.TASKS_MIN * ceil(cores / shares.TASKS_MIN), sizes)
        # As in Spark's connector, a job that copies records keeps the order of each partition.
        if not options.named and len(wanted) <= OWN_TASKS_MAX:
            return [[each] for each in wanted]
        return [wanted] if is_small else shares.unsplit(wanted, cores)

    def batches(self, client: TopicClient, work: Work) -> Iterator[pa.RecordBatch]:
        """Yield the rows of a task."""
        names = self._schema.names
        filtered_by = ("topic", "key") if work.shared else ()
        more = [RAW_RECORD.field(name) for name in filtered_by if name not in names]
        for batch in self.records(client, work, pa.schema([*self._schema, *more])):
            yield from sliced(batch.select(range(len(names))))

    def records(
        self, client: TopicClient, work: Work, columns: pa.Schema
    ) -> Generator[pa.RecordBatch, None, None]:
        """Yield these columns of the records, without those of topics that are not wanted."""
        options = self.options
        limits = ReadLimits(
            chunk_messages=options.batch_rows,
            stuck_ms=options.stuck_ms,
            fail_on_data_loss=options.fail_on_data_loss,
            outage_s=work.outage_s,
        )
        epochs = work.epochs if options.fail_on_data_loss else {}
        record_filter = self.subscription.record_filter(work.shared)
        count = 0
        with closing(shares.read_ranges(client, work.ranges, columns, limits, epochs)) as batches:
            for batch in batches:
                count += len(batch)
                if len(kept := record_filter(batch)):
                    yield kept
        if options.checks_corruption and count < plan.size(work.ranges):
            despite_outages(partial(self._report_corruption, client, work), work.outage_s)

    def _report_corruption(self, client: TopicClient, work: Work) -> None:
        """Report losses that `log repair` has accepted. A consumer skips them like markers."""
        existing = set(client.partitions(sorted(work.topics)))
        read = [each for each in work.ranges if each.where in existing]
        if not (lost := read and lost_ranges(client.offsets_for_times, read)):
            return
        losses = "; ".join(
            f"{each.where}: offsets {each.start} to {each.end - 1} were lost to corruption"
            for each in lost[:_SHOWN_MAX]
        )
        if self.options.fail_on_data_loss:
            raise DataLossError(
                f"{losses}. Start after them, or set failOnDataLoss=false to skip them"
            )
        _LOG.warning("skipped (failOnDataLoss=false): %s", losses)
