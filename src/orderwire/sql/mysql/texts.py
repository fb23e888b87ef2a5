"""The functions of texts."""

from collections.abc import Callable

from orderwire.sql.mysql.conversions import as_text
from orderwire.sql.mysql.values import Kind, Value


def _concat(first: Value, *others: Value) -> Value:
    values = (first, *others)
    sql = f"({' || '.join(map(as_text, values))})"
    return Value(sql, Kind.TEXT, ignores_case=any(each.ignores_case for each in values))


FUNCTIONS: dict[str, Callable[..., Value]] = {"concat": _concat}
