"""How work is divided into tasks and batches."""

from collections.abc import Callable, Iterable, Iterator
from typing import TypeVar

BATCH_BYTES = 16 << 20
"""Most bytes in a batch that is decoded, passed to the JVM or stored as one row group."""

TASKS_PER_CORE = 4

T = TypeVar("T")


def groups_of(
    items: Iterable[T], size_of: Callable[[T], int], limit: int
) -> Iterator[tuple[T, ...]]:
    """Yield consecutive items, ending each group once it reaches the limit."""
    group: list[T] = []
    total = 0
    for item in items:
        group.append(item)
        if (total := total + size_of(item)) >= limit:
            yield tuple(group)
            group = []
            total = 0
    if group:
        yield tuple(group)
