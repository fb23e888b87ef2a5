"""`Parts` on Spark. A value travels as pickled chunks, so the JVM never converts its rows."""

import pickle
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any, Self, TypeAlias
from uuid import uuid4

import pyarrow as pa
from pyspark import StorageLevel
from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from orderwire.pipeline.queries.order.parts import DRIVER, Keyed, Step, apply_step
from orderwire.pipeline.spark import compat
from orderwire.pipeline.spark.workers import run_partition

_CHUNK_BYTES = 1 << 20
_CHUNKS = pa.schema(
    [("key", pa.int32()), ("value", pa.binary()), ("start", pa.int64()), ("data", pa.binary())]
)
_CHUNKS_DDL = "key int, value binary, start long, data binary"

Batches: TypeAlias = Iterable[pa.RecordBatch]


def _encoded(values: Keyed) -> Iterator[pa.RecordBatch]:
    for key, value in values:
        value_id = uuid4().bytes
        data = pickle.dumps(value, pickle.HIGHEST_PROTOCOL)
        for start in range(0, len(data), _CHUNK_BYTES):
            end = start + _CHUNK_BYTES
            yield pa.record_batch([[key], [value_id], [start], [data[start:end]]], _CHUNKS)


def _decoded(batches: Batches) -> Iterator[tuple[int, Any]]:
    chunks: dict[tuple[int, bytes], dict[int, bytes]] = {}
    for batch in batches:
        for key, value_id, start, data in zip(*batch.to_pydict().values(), strict=True):
            chunks.setdefault((key, value_id), {})[start] = data
    while chunks:
        (key, _), pieces = chunks.popitem()
        # No local holds the bytes, so they are freed before the caller processes the value.
        yield key, pickle.loads(b"".join([pieces.pop(start) for start in sorted(pieces)]))


class SparkParts:
    """Keyed values in the partitions of a DataFrame."""

    def __init__(self, chunks: DataFrame) -> None:
        self._chunks = chunks

    @classmethod
    def of(cls, rows: DataFrame, read: Callable[[int, pa.Table], Keyed]) -> Self:
        """Call `read` with the number and the rows of each partition that is not empty."""

        def task(batches: Batches) -> Iterator[pa.RecordBatch]:
            received = [batch for batch in batches if len(batch)]
            if received:
                table = pa.Table.from_batches(received)
                part = table["part"][0].as_py()
                yield from _encoded(read(part, table.drop_columns("part")))

        numbered = rows.withColumn("part", F.spark_partition_id())
        return cls(numbered.mapInArrow(partial(run_partition, task), _CHUNKS_DDL))

    def map(self, step: Step) -> Self:
        """See `Parts`."""

        def task(batches: Batches) -> Iterator[pa.RecordBatch]:
            return _encoded(apply_step(step, _decoded(batches)))

        return type(self)(self._chunks.mapInArrow(partial(run_partition, task), _CHUNKS_DDL))

    def shuffle(self, count: int, *others: Self) -> Self:
        """See `Parts`."""
        chunks = self._chunks
        for other in others:
            chunks = chunks.union(other._chunks)
        return type(self)(compat.repartition_by_id(chunks, count, F.col("key")))

    def keep(self) -> tuple[Self, list[Any]]:
        """See `Parts`. Spark deletes the stored values when no DataFrame needs them any more."""
        kept = self._chunks.localCheckpoint(eager=False, storageLevel=StorageLevel.DISK_ONLY)
        for_driver = kept.where(F.col("key") == DRIVER)
        reports = _decoded(for_driver.toArrow().to_batches())
        remaining = kept.where(F.col("key") != DRIVER)
        return type(self)(remaining), [value for _, value in reports]

    def rows(self, keys: list[int], convert: Callable[[int, Any], Batches], ddl: str) -> DataFrame:
        """Convert the values of some keys into rows."""

        def task(batches: Batches) -> Iterator[pa.RecordBatch]:
            for key, value in _decoded(batches):
                yield from convert(key, value)

        chosen = self._chunks.where(F.col("key").isin(keys))
        return chosen.mapInArrow(partial(run_partition, task), ddl)
