"""What a split audit needs of an engine: tasks that hold tables and exchange rows."""

from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import reduce
from typing import Any, Protocol, TypeVar

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from orderwire.base.tabular.arrays import I64

VIOLATIONS_TABLE = "violations"
Tables = Mapping[str, pa.Table]
Parcel = tuple[int, str, pa.Table]
"""The receiving task, the name of its table, and rows for that table."""
SummaryT = TypeVar("SummaryT")


class UnsplittableError(Exception):
    """Only an audit in one piece gives the right result for this input."""


class Spread(Protocol):
    """Named tables, spread over numbered tasks. A task lacks a table that got no parcel."""

    def run(
        self, work: Callable[[int, Tables], tuple[Tables, SummaryT]]
    ) -> tuple["Spread", list[SummaryT]]:
        """Run `work` in each task. Its tables stay there; its summary comes to the caller."""
        ...

    def exchange(self, route: Callable[[int, Tables], Iterable[Parcel]], tasks: int) -> "Spread":
        """Send parcels to new tasks, which concatenate them in the order of the senders."""
        ...

    def union(self, other: Any) -> "Spread":
        """Return these tasks, followed by those of another spread of the same engine."""
        ...


def joined(spreads: Iterable[Spread]) -> Spread:
    """Return the tasks of all these spreads."""
    return reduce(lambda one, other: one.union(other), spreads)


def hashed(tasks: int, *keys: npt.NDArray[Any]) -> I64:
    """Return a task for each row, the same for equal keys."""
    mixed = np.zeros(len(keys[0]), np.uint64)
    for key in keys:
        mixed = (mixed + key.astype(np.uint64)) * np.uint64(0x9E3779B97F4A7C15)
        mixed ^= mixed >> np.uint64(29)
    return (mixed % np.uint64(tasks)).astype(np.int64)


def parcels(name: str, rows: pa.Table, task: I64, at_least: int = 0) -> Iterator[Parcel]:
    """Divide rows by their task, in order. The first `at_least` tasks get even empty parcels."""
    sizes = np.bincount(task, minlength=at_least)
    task_type = np.min_scalar_type(len(sizes))  # Narrow integers sort faster.
    rows = rows.take(np.argsort(task.astype(task_type), kind="stable"))
    starts = np.cumsum(sizes) - sizes
    always_sent = np.arange(len(sizes)) < at_least
    receivers = np.flatnonzero((sizes > 0) | always_sent)
    for number in receivers.tolist():
        yield number, name, rows.slice(starts[number], sizes[number])
