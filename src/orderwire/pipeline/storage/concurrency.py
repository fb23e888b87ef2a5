"""Overlaps the requests to an object store. On a local disk, threads would only compete."""

from collections.abc import Callable, Collection
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from pathlib import Path
from typing import TypeVar

from orderwire.base.tabular.locations import Location

TABLES_AT_ONCE = 32
FILES_AT_ONCE = 16
"""Of one table, which may be one of `TABLES_AT_ONCE`."""

Item = TypeVar("Item")
Result = TypeVar("Result")


def concurrently(
    place: Location,
    function: Callable[[Item], Result],
    items: Collection[Item],
    threads: int = TABLES_AT_ONCE,
) -> list[Result]:
    """Return the result for each item, in their order. `place` is where the function does I/O.

    After an error, the calls that have begun are awaited, and the others are dropped. Every call
    sees the caller's context variables.
    """
    if isinstance(place, Path) or len(items) < 2:
        return list(map(function, items))
    context = copy_context()
    with ThreadPoolExecutor(threads) as pool:
        return list(pool.map(lambda item: context.copy().run(function, item), items))
