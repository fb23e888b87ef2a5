"""Count the error codes in responses, for metrics.

The count is per process, because responses are encoded without access to their broker. Successful
produce requests on the fast paths are never inspected.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from functools import cache
from operator import attrgetter
from typing import Any, get_args, get_type_hints

import msgspec


class ResponseErrors:
    """Counts one error per response, topic or partition, once `enabled`."""

    def __init__(self) -> None:
        self.enabled = False
        self.counts: Counter[tuple[int, int]] = Counter()
        """By API key and error code."""

    def count(self, key: int, items: Sequence[Any]) -> None:
        """Count the errors in structs of one type and in their lists."""
        if not items:
            return
        kind: type = type(items[0])
        errors, lists = _fields(kind)
        for error_of in errors:
            for code in filter(None, map(error_of, items)):
                self.counts[key, code] += 1
        for list_of in lists:
            for item in items:
                self.count(key, list_of(item))


RESPONSE_ERRORS = ResponseErrors()


@cache
def _fields(kind: type) -> tuple[list["attrgetter[Any]"], list["attrgetter[Any]"]]:
    """Return getters for a struct's error codes, and for its lists that can hold more."""
    hints = get_type_hints(kind)
    return (
        [attrgetter(name) for name in hints if name.endswith("error_code")],
        [
            attrgetter(name)
            for name, hint in hints.items()
            if any(any(_fields(item)) for item in _structs(hint))
        ],
    )


def _structs(hint: Any) -> Iterator[type]:
    for argument in get_args(hint):
        if isinstance(argument, type) and issubclass(argument, msgspec.Struct):
            yield argument
        else:
            yield from _structs(argument)
