"""LIKE, and regular expressions."""

from collections.abc import Callable

from orderwire.sql.mysql.values import Value, unsupported


def like(value: Value, pattern: Value, escape: Value | None = None) -> Value:
    """Return the result of LIKE. Raises SqlError."""
    raise unsupported("LIKE")


def regexp_like(value: Value, pattern: Value) -> Value:
    """Return the result of REGEXP. Raises SqlError."""
    raise unsupported("REGEXP")


FUNCTIONS: dict[str, Callable[..., Value]] = {"regexp_like": regexp_like}
