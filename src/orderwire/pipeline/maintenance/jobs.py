"""Runs the planned work of many tables in one job, and estimates how long that takes."""

import os
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from itertools import islice
from typing import TYPE_CHECKING, Any, Generic, TypeGuard, TypeVar

import pyarrow as pa
from deltalake.exceptions import DeltaError

from orderwire.pipeline.errors import PipelineError
from orderwire.pipeline.maintenance.tasks import StoredFile, Task, outcome_of
from orderwire.pipeline.storage.snapshot import Snapshot

if TYPE_CHECKING:
    from pyspark.sql import SparkSession

TABLE_ERRORS = (PipelineError, DeltaError, pa.ArrowException, OSError)
"""The failures of one table or its storage, which must not stop the work on others."""
THREADS_MAX = 4
STEP_BYTES = 32 << 20
STEP_ROWS = 1_000_000
STEP_FILES = 500
"""One core rewrites this many bytes, rows or files in a few seconds. That is a cost of 1."""

T = TypeVar("T")


@dataclass
class MaintenanceWork(Generic[T]):
    """A planned change of one table. Hold `operations.exclusively` until it is finished."""

    tasks: Sequence[Task]
    commit: Callable[[list[Any]], T]
    """Takes the results of the tasks, on the driver."""
    files: frozenset[str] = frozenset()
    """The files that it may replace or remove."""
    cost: float = 0.0
    outcomes: list[Any] = field(init=False)
    """The result or the error of each task, after `run`."""

    def finish(self) -> T:
        """Commit the results, or raise the error of a task."""
        for outcome in self.outcomes:
            if isinstance(outcome, Exception):
                raise outcome
        return self.commit(self.outcomes)


def run(spark: "SparkSession | None", works: Sequence[MaintenanceWork[Any]]) -> None:
    """Run all tasks in one Spark job. Without a session that has a JVM, they run in threads."""
    tasks = [task for work in works for task in work.tasks]
    if _has_jvm(spark):
        outcomes = _on_spark(spark, tasks) if tasks else []
    else:
        with ThreadPoolExecutor(min(THREADS_MAX, os.cpu_count() or 1)) as pool:
            outcomes = list(pool.map(outcome_of, tasks))
    remaining = iter(outcomes)
    for work in works:
        work.outcomes = list(islice(remaining, len(work.tasks)))


def complete(spark: "SparkSession | None", work: MaintenanceWork[T]) -> T:
    """Run and finish the work of a single table."""
    run(spark, [work])
    return work.finish()


def _on_spark(spark: "SparkSession", tasks: Sequence[Task]) -> list[Any]:
    # Imported here, because the commands that start no session do without PySpark.
    from orderwire.pipeline.spark.failures import FAILURES, cause_of
    from orderwire.pipeline.spark.jobs import described, map_tasks, stage_of
    from orderwire.pipeline.spark.shipping import prepare_executors

    try:
        prepare_executors(spark)
        with described(spark, "maintenance of tables"):
            return map_tasks(spark, outcome_of, tasks, stage_of(tasks))
    except FAILURES as error:
        _, cause = cause_of(error)
        return [PipelineError(f"the Spark job of maintenance failed: {cause}")] * len(tasks)


def _has_jvm(spark: "SparkSession | None") -> "TypeGuard[SparkSession]":
    if spark is None:  # the commands without a session do not import PySpark
        return False
    from orderwire.pipeline.spark import compat

    return compat.has_jvm(spark)


def cores(spark: "SparkSession | None") -> int:
    """Return how many tasks can run at full speed at the same time."""
    if not _has_jvm(spark):
        return 1
    context = spark.sparkContext
    if str(context.master).startswith("local") and hasattr(os, "sched_getaffinity"):
        return min(context.defaultParallelism, len(os.sched_getaffinity(0)))
    return context.defaultParallelism


def cost_of(table: Snapshot, files: Iterable[str], share: float = 1.0) -> float:
    """Estimate the cost of rewriting files, or of opening them for a share of that work."""
    entries = [table.files[file] for file in files]
    size: int = sum(entry["size_bytes"] for entry in entries)
    rows: int = sum(entry["num_records"] or 0 for entry in entries)
    return len(entries) / STEP_FILES + share * max(size / STEP_BYTES, rows / STEP_ROWS)


def stored_file(table: Snapshot, path: str) -> StoredFile:
    """Describe a table's file to a task."""
    return StoredFile(path, table.partition(path), table.files[path]["modification_time"])
