"""A pool of Spark's fair scheduler, whose jobs another thread can cancel."""

import os
import uuid

from py4j.protocol import Py4JError  # type: ignore[import-untyped]
from pyspark import SparkFiles
from pyspark.sql import SparkSession

from orderwire.pipeline.errors import PipelineError
from orderwire.pipeline.spark import compat

JVM_ERRORS = (Py4JError, OSError)
"""Any call may raise these once the JVM has ended."""


def is_stopped(spark: SparkSession) -> bool:
    """Return whether Spark has stopped, as it does after some internal errors."""
    return bool(compat.java_context(spark).isStopped())


def check_usable(spark: SparkSession) -> None:
    """Raise PipelineError if only a restart can make a session work again. It runs no job."""
    if not compat.should_be_running(spark):
        return
    try:
        folder = None if is_stopped(spark) else SparkFiles.getRootDirectory()
    except JVM_ERRORS:
        folder = None
    if folder is None:
        raise PipelineError("Spark has stopped; start this service again")
    if not os.path.isdir(folder):
        raise PipelineError(f"Spark's folder {folder} has been removed; start this service again")


class JobGroup:
    """The jobs of one query, in a pool that no other query uses meanwhile."""

    def __init__(self, spark: SparkSession, pool: str) -> None:
        self._spark = spark
        self._pool = pool
        self._name = uuid.uuid4().hex

    def enter(self) -> None:
        """Add the jobs that the calling thread starts from now on."""
        context = self._spark.sparkContext
        context.setLocalProperty("spark.scheduler.pool", self._pool)
        context.setJobGroup(self._name, self._pool, interruptOnCancel=True)

    def cancel(self) -> None:
        """Cancel the jobs, including those that have not started yet."""
        compat.java_context(self._spark).cancelJobGroupAndFutureJobs(self._name)

    def has_tasks(self) -> bool:
        """Return whether tasks still run, which they may after their job has been cancelled."""
        pool = compat.java_context(self._spark).getPoolForName(self._pool)
        return bool(pool.isDefined() and pool.get().runningTasks())
