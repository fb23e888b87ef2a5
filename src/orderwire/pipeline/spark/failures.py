"""Reduces a Spark failure to its cause, in one sentence."""

import re
from collections.abc import Iterator
from contextlib import contextmanager

from deltalake.exceptions import DeltaError
from py4j.protocol import Py4JJavaError  # type: ignore[import-untyped]
from pyspark.errors import PySparkException

from orderwire.base import OrderwireError
from orderwire.pipeline import errors
from orderwire.pipeline.errors import OUT_OF_MEMORY, PipelineError, SparkMemoryError

_OURS = re.compile(r"^\s*(?:\w+: )?orderwire(?:\.\w+)*\.(\w+): (.+)$", re.MULTILINE)
_PYTHON = re.compile(r"^\s*(?:\w+\.)*(\w+(?:Error|Exception)): (.+)$", re.MULTILINE)
_SLOW_WORKER = re.compile(
    "Python worker failed to connect back|Timed out while waiting for the Python worker"
)

FAILURES = (OrderwireError, PySparkException, Py4JJavaError, DeltaError, OSError)
"""The exceptions that Spark work may raise because of its environment rather than a bug."""

MISUSED = (
    "OptionError",
    "UnknownTableError",
    "UnknownTopicError",
    "LocalProtocolError",
    "LakeLocationError",
    "UnsupportedLocationError",
)
"""Usage errors, which the caller can fix by changing the arguments."""


WORKER_TIMEOUT = "WorkerStartTimeout"
"""The kind that `cause_of` reports when a Python worker did not start within Spark's limit."""


def cause_of(error: BaseException) -> tuple[str, str]:
    """Return the class name and message of the Orderwire error that made Spark fail.

    Spark wraps a worker's error in several of its own, with their stack traces. If they contain no
    Orderwire error, return the innermost Python error, or else the first line of Spark's message.
    """
    if isinstance(error, OrderwireError):
        return type(error).__name__, str(error)
    text = str(error)
    found = _OURS.findall(text)
    if found:
        name, sentence = found[-1]
        return name, sentence.strip()
    if "OutOfMemoryError" in text:
        return SparkMemoryError.__name__, OUT_OF_MEMORY
    if _SLOW_WORKER.search(text):
        return WORKER_TIMEOUT, (
            "a Python worker did not start within Spark's time limit, probably because the "
            "machine is overloaded. Reduce the load and run again; committed data is kept"
        )
    if "Traceback (most recent call last)" in text:
        for name, sentence in reversed(_PYTHON.findall(text)):
            if "Traceback" not in sentence:
                return name, sentence.strip()
    if isinstance(error, Py4JJavaError):  # its own first line only names the method
        text = str(error.java_exception)
    first = text.strip().splitlines()[0] if text.strip() else ""
    return type(error).__name__, first


@contextmanager
def unwrapped_task_errors() -> Iterator[None]:
    """Raise a task's PipelineError instead of Spark's exception. Other failures pass unchanged."""
    try:
        yield
    except (PySparkException, Py4JJavaError) as error:
        kind, message = cause_of(error)
        error_class = getattr(errors, kind, None)
        if error_class is None or not issubclass(error_class, PipelineError):
            raise
        raise error_class(message) from error
