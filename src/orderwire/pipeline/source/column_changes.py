"""Compares the columns that a restarted stream has inferred with those in its checkpoint."""

import logging
import re
from collections.abc import Mapping

from orderwire.pipeline.errors import OptionError

_LOG = logging.getLogger(__name__)
_TOKEN = re.compile(r"`(?:[^`]|``)*`|map<string, |\w+<|\w+(?:\([\d, ]+\))?|>")
_ELEMENT = "[]"


def check_columns(before: Mapping[str, str], now: Mapping[str, str]) -> None:
    """Raise OptionError if a field has another type, which a sink might silently cast.

    The arguments have each column's definition in DDL. Fields may come and go at any depth.
    """
    added = []
    for name, definition in now.items():
        old = _types(before.get(name, ""))
        new = _types(definition)
        if any(old[path] != new[path] for path in old.keys() & new.keys()):
            raise OptionError(
                f"the records now suggest the column {definition}, but this checkpoint's query had "
                f"{before[name]}. Change the table's column, and set the option schema to "
                f"{', '.join({**before, **now}.values())!r}. To keep the table as it is, set it to "
                f"{', '.join(before.values())!r}; a value that does not fit is then only in _raw"
            )
        if new.keys() - old.keys():
            added.append(definition)
    if before and added:
        _LOG.warning(
            "the records have new fields in %r. Add them to the table, or for Delta, set the "
            "writer's option mergeSchema",
            ", ".join(added),
        )


def _types(definition: str) -> dict[tuple[str, ...], str]:
    """Return the type at each path in a result of `as_ddl`. Spark's parser would need a JVM."""
    types = {}
    parents: list[str] = []
    name = _ELEMENT
    for token in _TOKEN.findall(definition):
        if token.startswith("`"):
            name = token
        elif token == ">":
            parents.pop()
        else:
            types[*parents, name] = token
            if "<" in token:
                parents.append(name)
            name = _ELEMENT
    return types
