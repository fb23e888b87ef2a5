"""Keeps a reused Python worker's work between two tasks small.

Around every task PySpark collects all garbage, and makes Python read the directory of each archive
on its path again, once per imported package. Together these take longer than decoding 10,000
records.
"""

import gc
import sys
from collections.abc import Callable, Iterable, Iterator
from functools import cache
from typing import Any, TypeVar
from zipimport import zipimporter

import pyarrow as pa
from pyspark import TaskContext

T = TypeVar("T")


def run_task(task: Callable[[Any], T], item: Any) -> T:
    """Return the task's result, and prepare the worker for its next task."""
    result = task(item)
    _prepare_for_next_task()
    return result


def run_partition(task: Callable[..., Iterable[T]], *arguments: Any) -> Iterator[T]:
    """Like `run_task`, for a task that yields the items of a partition."""
    yield from task(*arguments)
    _prepare_for_next_task()


def _prepare_for_next_task() -> None:
    if TaskContext.get() is not None:
        _freeze_libraries()
        _forget_archives()
        pa.default_memory_pool().release_unused()


@cache
def _freeze_libraries() -> None:
    """Exclude what the first task has imported from later garbage collections."""
    gc.collect()
    gc.freeze()


def _forget_archives() -> None:
    """Remove the zip importers from Python's cache of path finders.

    Python creates these finders again when an import needs them.
    """
    for path, finder in list(sys.path_importer_cache.items()):
        if isinstance(finder, zipimporter):
            del sys.path_importer_cache[path]
