"""The functions of JSON, which is how a client sees structs, arrays and maps."""

from collections.abc import Callable

from orderwire.sql.mysql.values import Value

FUNCTIONS: dict[str, Callable[..., Value]] = {}
