"""Bounds for dictionaries whose keys come from outside. The oldest entries leave first.

Use an `OrderedDict` for a large cache that evicts often, because a plain dictionary scans the
slots of its removed entries to find its first one.
"""

from collections.abc import MutableMapping
from typing import TypeVar

_K = TypeVar("_K")
_V = TypeVar("_V")


def trim(cache: MutableMapping[_K, _V], size_max: int) -> list[tuple[_K, _V]]:
    """Remove the oldest entries beyond `size_max`, and return them."""
    evicted = []
    while len(cache) > size_max:
        oldest = next(iter(cache))
        evicted.append((oldest, cache.pop(oldest)))
    return evicted


def remember(
    cache: MutableMapping[_K, _V], key: _K, value: _V, size_max: int
) -> list[tuple[_K, _V]]:
    """Store an entry as the newest, also if its key is known. Return the evicted entries."""
    cache.pop(key, None)
    cache[key] = value
    return trim(cache, size_max)
