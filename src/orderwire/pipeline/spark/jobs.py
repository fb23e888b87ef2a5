"""The Spark jobs of an ingest."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, TypeVar

from pyspark.sql import SparkSession

from orderwire.pipeline.spark import compat
from orderwire.pipeline.spark.sizes import TASKS_PER_CORE
from orderwire.pipeline.spark.workers import run_task

_DESCRIPTION = "spark.job.description"

T = TypeVar("T")


def map_tasks(spark: SparkSession, task: Callable[[Any], T], items: Sequence[Any]) -> list[T]:
    """Return a task's result for each item, from one Spark job. Without items there is no job."""
    if not items:
        return []
    context = spark.sparkContext
    slices = min(len(items), TASKS_PER_CORE * context.defaultParallelism)
    return context.parallelize(items, slices).map(partial(run_task, task)).collect()


@contextmanager
def described(spark: SparkSession, description: str) -> Iterator[None]:
    """Name this thread's jobs in Spark's UI, and restore the caller's description afterwards."""
    if not compat.has_jvm(spark):  # Spark Connect has no descriptions
        yield
        return
    context = spark.sparkContext
    before = context.getLocalProperty(_DESCRIPTION)
    context.setLocalProperty(_DESCRIPTION, description)
    try:
        yield
    finally:
        context.setLocalProperty(_DESCRIPTION, before)  # type: ignore[arg-type]
