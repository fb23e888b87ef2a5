"""The Spark jobs of an ingest."""

import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import partial
from typing import Any, TypeVar

from pyspark.sql import SparkSession

from orderwire.pipeline.spark import compat
from orderwire.pipeline.spark.pools import JVM_ERRORS
from orderwire.pipeline.spark.sizes import TASKS_PER_CORE
from orderwire.pipeline.spark.workers import run_task

_DESCRIPTION = "spark.job.description"
_descriptions: ContextVar[tuple[str, ...]] = ContextVar("descriptions", default=())

T = TypeVar("T")


def map_tasks(
    spark: SparkSession, task: Callable[[Any], T], items: Sequence[Any], stage: str = ""
) -> list[T]:
    """Return a task's result for each item, from one Spark job. Without items there is no job.

    The job's description ends with `stage`, which by default is the task's name.
    """
    if not items:
        return []
    context = spark.sparkContext
    slices = min(len(items), TASKS_PER_CORE * context.defaultParallelism)
    with described(spark, stage or stage_of([task])):
        return context.parallelize(items, slices).map(partial(run_task, task)).collect()


def stage_of(tasks: Iterable[Callable[..., Any]]) -> str:
    """Name functions and callable objects in words: `merge_files` gives "merge files"."""
    functions = (each.func if isinstance(each, partial) else each for each in tasks)
    names = {getattr(each, "__name__", type(each).__name__) for each in functions}
    words = (re.findall("[A-Z]?[a-z0-9]+", name.removesuffix("Task")) for name in sorted(names))
    return ", ".join(map(" ".join, words)).lower()


@contextmanager
def described(spark: SparkSession, description: str) -> Iterator[None]:
    """Name this thread's jobs in Spark's UI, after the names of the enclosing blocks.

    The caller's description is restored afterwards, and its job group is not changed.
    """
    if not compat.has_jvm(spark):  # Spark Connect has no descriptions
        yield
        return
    context = spark.sparkContext
    before = context.getLocalProperty(_DESCRIPTION)
    parts = (*_descriptions.get(), description)
    context.setLocalProperty(_DESCRIPTION, "; ".join(parts))
    token = _descriptions.set(parts)
    try:
        yield
    finally:
        _descriptions.reset(token)
        with suppress(*JVM_ERRORS, AttributeError):  # the JVM has ended, or the session is stopped
            context.setLocalProperty(_DESCRIPTION, before)  # type: ignore[arg-type]
