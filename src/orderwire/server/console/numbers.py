"""The numeric fields of a decoded value, with paths such as `pose.position.x` and `ranges[3]`."""

import json
import math
import re
from collections import deque
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Any

from orderwire.base import LocalProtocolError

WHOLE_VALUE = "(value)"
"""The path of a payload that is a bare number."""
FIELDS_MAX = 500
ITEMS_MAX = 32
"""How many fields, and items of one array, are offered. Any other can be named too."""
PATH_CHARACTERS_MAX = 1_024
_NODES_MAX = 5_000

_PLAIN_KEY = re.compile(r"[\w-]+")
_STEP = re.compile(r'\.?([\w-]+)|\[([0-9]{1,9}|"(?:[^"\\]|\\.)*")\]')
_DECIMAL = re.compile(r"\s*[-+]?([0-9]+(\.[0-9]*)?|\.[0-9]+)([eE][-+]?[0-9]+)?\s*")


def parse_path(path: str) -> list[str | int]:
    """Return the keys and indexes of a path. Raises LocalProtocolError."""
    if path == WHOLE_VALUE:
        return []
    steps = list(_STEP.finditer(path))
    invalid = LocalProtocolError(
        f'invalid field {path!r}; write it like pose.x, ranges[3], ["a b"] or {WHOLE_VALUE}'
    )
    if "".join(step[0] for step in steps) != path:
        raise invalid
    try:
        return [step[1] or json.loads(step[2]) for step in steps]
    except ValueError:
        raise invalid from None


def path_of(steps: Iterable[str | int]) -> str:
    """Internal: invert `parse_path`."""
    return "".join(map(_step, steps)).removeprefix(".") or WHOLE_VALUE


def number_at(value: Any, steps: Iterable[str | int] = ()) -> float | None:
    """Return a field if it is a finite number, such a number as text, or a boolean."""
    for step in steps:
        if isinstance(value, dict):
            value = value.get(step)
        elif isinstance(value, list) and isinstance(step, int) and step < len(value):
            value = value[step]
        else:
            return None
    is_decimal = isinstance(value, str) and _DECIMAL.fullmatch(value)
    if not (is_decimal or isinstance(value, int | float)):
        return None
    try:
        number = float(value)
    except (OverflowError, ValueError):
        return None
    return number if math.isfinite(number) else None


def numeric_fields(values: Iterable[Any]) -> list[str]:
    """Return the paths at which any of these values has a number, the least nested first."""
    return list(dict.fromkeys(path for value in values for path in _paths(value)))[:FIELDS_MAX]


def _paths(whole: Any) -> Iterator[str]:
    pending = deque([("", whole)])
    for _ in range(_NODES_MAX):
        if not pending:
            return
        path, value = pending.popleft()
        if len(path) > PATH_CHARACTERS_MAX:
            continue
        if isinstance(value, dict):
            pending += ((path + _step(key), value[key]) for key in islice(value, FIELDS_MAX))
        elif isinstance(value, list):
            pending += ((path + _step(at), item) for at, item in enumerate(value[:ITEMS_MAX]))
        elif number_at(value) is not None:
            yield path.removeprefix(".") or WHOLE_VALUE


def _step(key: str | int) -> str:
    if not isinstance(key, str):
        return f"[{key:d}]"
    if _PLAIN_KEY.fullmatch(key):
        return f".{key}"
    return f"[{json.dumps(key, ensure_ascii=not key.isprintable())}]"
