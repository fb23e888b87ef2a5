"""All functions by their names, and the check of a call's arguments."""

import difflib
import inspect
from collections.abc import Callable
from functools import cache

from orderwire.server.sql.errors import OTHER_DIALECT, SqlError
from orderwire.server.sql.mysql import (
    calendar,
    casts,
    choices,
    clocks,
    formats,
    intervals,
    jsons,
    numbers,
    patterns,
    texts,
)
from orderwire.server.sql.mysql.aggregates import AGGREGATES
from orderwire.server.sql.mysql.values import Value, unsupported
from orderwire.server.sql.mysql.windows import WINDOW_FUNCTIONS

FUNCTIONS: dict[str, Callable[..., Value]] = {
    name: function
    for module in (
        calendar,
        casts,
        choices,
        clocks,
        formats,
        intervals,
        jsons,
        numbers,
        patterns,
        texts,
    )
    for name, function in module.FUNCTIONS.items()
}
NAMES = frozenset({*FUNCTIONS, *clocks.CLOCK_FUNCTIONS, *AGGREGATES, *WINDOW_FUNCTIONS})
_signature = cache(inspect.signature)


def call(name: str, function: Callable[..., Value], *arguments: object) -> Value:
    """Return a function's result. Raises SqlError."""
    try:
        _signature(function).bind(*arguments)
    except TypeError:
        raise unsupported(f"{name.upper()} with this number of arguments") from None
    return function(*arguments)


def unknown(name: str) -> SqlError:
    """Return the error for a function that has no translation."""
    if name in WINDOW_FUNCTIONS:
        return SqlError(f"{name.upper()} needs an OVER clause")
    similar = ", ".join(difflib.get_close_matches(name, NAMES)).upper()
    hints = f"similar names: {similar}; {OTHER_DIALECT}" if similar else OTHER_DIALECT
    return unsupported(f"the function {name.upper()}", hints)
