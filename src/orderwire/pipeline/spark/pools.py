"""Checks whether a session of Spark can still run jobs."""

import os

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
