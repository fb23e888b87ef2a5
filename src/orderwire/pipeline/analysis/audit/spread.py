"""The engine of split audits: RDDs of compressed Arrow tables, which the JVM never decodes."""

import logging
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack
from functools import partial
from operator import itemgetter
from typing import Any

import pyarrow as pa
from pyspark import RDD, AccumulatorParam, StorageLevel
from pyspark.sql import SparkSession

from orderwire.audit.split.tasks import Parcel, SummaryT, Tables, UnsplittableError
from orderwire.pipeline.log.arrays import pack, unpack
from orderwire.pipeline.spark.workers import run_partition

BLOCK_ROWS = 250_000
"""Most rows of one element of an RDD."""
Block = tuple[str | None, int, Any]
"""A table's name, the sending task and packed rows; or None, the task and its summary."""
_log = logging.getLogger(__name__)


class _Largest(AccumulatorParam[int]):
    def zero(self, value: int) -> int:
        return 0

    def addInPlace(self, value1: int, value2: int) -> int:
        return max(value1, value2)


class AuditEngine(ExitStack):
    """Owns the tables that tasks keep on the executors' disks, until it is closed."""

    def __init__(self, spark: SparkSession) -> None:
        super().__init__()
        self.context = spark.sparkContext
        self.task_rows = self.context.accumulator(0, _Largest())
        """The most rows that one task has read."""
        self.callback(lambda: _log.debug("the largest task read %d rows", self.task_rows.value))

    def task_size(self, rows: int, most: int) -> int:
        """Return the rows per task that keep all cores busy, from a quarter of `most` to `most`.

        Tasks are few, because a shuffle costs time for each pair of them.
        """
        cores: int = self.context.defaultParallelism
        tasks = -(-rows // (most * cores)) * cores
        return max(most // 4, -(-rows // tasks))

    def read(self, pieces: list[Any], load: Callable[[Any], Tables]) -> "SparkSpread":
        """Return a task for each piece, with the tables that `load` reads for it."""
        tasks = self.context.parallelize(pieces, len(pieces))
        return SparkSpread(self, tasks, partial(map, load))

    def stream(self, name: str, packed: RDD[bytes]) -> "SparkSpread":
        """Return packed tables that are only to be exchanged, one at a time."""
        return SparkSpread(self, packed, partial(map, partial(_named, name)))


class SparkSpread:
    """Implements `Spread`."""

    def __init__(
        self,
        engine: AuditEngine,
        rdd: RDD[Any],
        load: Callable[[Iterable[Any]], Iterable[Tables]] | None = None,
    ) -> None:
        self._engine = engine
        self._rdd = rdd
        self._load = partial(_counted, load or _assembled, engine.task_rows)

    def run(
        self, work: Callable[[int, Tables], tuple[Tables, SummaryT]]
    ) -> tuple["SparkSpread", list[SummaryT]]:
        """Run a Spark job, and keep its tables."""
        done = self._rdd.mapPartitionsWithIndex(partial(run_partition, _run, self._load, work))
        self._engine.callback(done.persist(StorageLevel.DISK_ONLY).unpersist)
        summaries = done.filter(lambda block: block[0] is None).map(itemgetter(2)).collect()
        for summary in summaries:
            if isinstance(summary, UnsplittableError):
                raise summary
        return SparkSpread(self._engine, done), summaries

    def exchange(
        self, route: Callable[[int, Tables], Iterable[Parcel]], tasks: int
    ) -> "SparkSpread":
        """Shuffle the tables to `tasks` tasks as `route` directs, once a job needs the result."""
        sent = self._rdd.mapPartitionsWithIndex(partial(run_partition, _send, self._load, route))
        return SparkSpread(self._engine, sent.partitionBy(tasks, int).values())

    def union(self, other: "SparkSpread") -> "SparkSpread":
        """Join the results of two `run`s."""
        return SparkSpread(self._engine, self._rdd.union(other._rdd))

    def packed(self, name: str) -> RDD[bytes]:
        """Return the blocks of one table of a `run`, as Arrow IPC streams."""
        return self._rdd.filter(lambda block: block[0] == name).map(itemgetter(2))


def compressed(table: pa.Table) -> Iterator[bytes]:
    """Yield a table as at least one Arrow IPC stream."""
    for start in range(0, len(table) or 1, BLOCK_ROWS):
        yield pack(table.slice(start, BLOCK_ROWS).combine_chunks(), "lz4")


def _named(name: str, block: bytes) -> Tables:
    return {name: unpack(block)}


def _assembled(blocks: Iterable[Block]) -> Iterator[Tables]:
    parts: dict[str, list[pa.Table]] = {}
    for name, _, block in sorted(blocks, key=itemgetter(1)):
        if name is not None:
            parts.setdefault(name, []).append(unpack(block))
    yield {name: pa.concat_tables(parts.pop(name)).combine_chunks() for name in list(parts)}


def _counted(
    load: Callable[[Iterable[Any]], Iterable[Tables]], task_rows: Any, items: Iterable[Any]
) -> Iterator[Tables]:
    rows = 0
    for tables in load(items):
        rows += sum(map(len, tables.values()))
        yield tables
    task_rows.add(rows)


def _run(load: Any, work: Any, number: int, items: Iterable[Any]) -> Iterator[Block]:
    try:
        (tables,) = load(items)
        kept, summary = work(number, tables)
    except UnsplittableError as error:  # Spark would retry the task, and raise another type.
        yield None, number, error
        return
    yield None, number, summary
    for name, table in kept.items():
        for block in compressed(table):
            yield name, number, block


def _send(load: Any, route: Any, number: int, items: Iterable[Any]) -> Iterator[tuple[int, Block]]:
    for tables in load(items):
        for task, name, table in route(number, tables):
            for block in compressed(table):
                yield task, (name, number, block)
