"""How work is divided into tasks and batches."""

from collections.abc import Iterable, Iterator
from typing import TypeVar

BATCH_BYTES = 16 << 20
"""Most bytes in a batch that is decoded, passed to the JVM or stored as one row group."""

TASKS_PER_CORE = 4

T = TypeVar("T")


def groups_of(items: Iterable[T], sizes: Iterable[int], limit: int) -> Iterator[tuple[T, ...]]:
    """Yield consecutive items, ending each group once it reaches the limit."""
    group: list[T] = []
    total = 0
    for item, size in zip(items, sizes, strict=True):
        group.append(item)
        if (total := total + size) >= limit:
            yield tuple(group)
            group = []
            total = 0
    if group:
        yield tuple(group)
