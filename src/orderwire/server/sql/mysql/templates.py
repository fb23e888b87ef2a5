"""Composes DuckDB's SQL from templates, which may end a query with a message."""

import re

from orderwire.pipeline.storage.reader.spelling import literal

_PLACE = re.compile(r"\$(\d+)")
_REPEATED_CHARACTERS_MAX = 300


def failure(message: str) -> str:
    """Return an expression of any type that ends the query if a row reaches it.

    DuckDB's `error` is volatile, so a window could not be ordered by an expression that has it.
    """
    return f"(CASE WHEN CAST({literal(message)} AS BOOLEAN) THEN NULL END)"


def failure_message(error: str) -> str | None:
    """Return the message of a `failure`, if that has caused DuckDB's error."""
    found = re.search("Could not convert string '(.*)' to BOOL", error)
    return found[1] if found else None


def fill(template: str, *arguments: str) -> str:
    """Return a template with the arguments in place of `$0`, `$1` and so on.

    A template must contain no text of the statement. Nested calls that repeat their arguments
    would grow exponentially, so a long argument is evaluated once, and bound to a variable.
    """
    places = _PLACE.findall(template)
    if not any(
        len(each) > _REPEATED_CHARACTERS_MAX and places.count(str(at)) > 1
        for at, each in enumerate(arguments)
    ):
        return "(" + _PLACE.sub(lambda found: arguments[int(found[1])], template) + ")"
    fields = ", ".join(f"a{at} := {each}" for at, each in enumerate(arguments))
    body = _PLACE.sub(r"v['a\1']", template)  # in HAVING, DuckDB takes `v.a0` for a column
    return f"(list_transform([struct_pack({fields})], lambda v: {body})[1])"
