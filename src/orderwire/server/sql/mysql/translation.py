"""The entry point: from a statement to DuckDB's SQL and the types of its result."""

from collections.abc import Sequence

from orderwire.pipeline.queries.rows import Columns
from orderwire.server.sql.dialect import Token
from orderwire.server.sql.errors import SqlError
from orderwire.server.sql.mysql.context import SqlContext
from orderwire.server.sql.mysql.conversions import spelled
from orderwire.server.sql.mysql.parsing import parsed
from orderwire.server.sql.mysql.queries import query
from orderwire.server.sql.mysql.scopes import Outside, StatementScope
from orderwire.server.sql.mysql.values import SqlKind, Value

_TYPES = {
    SqlKind.NULL: "void",
    SqlKind.INTEGER: "bigint",
    SqlKind.DECIMAL: "decimal(38,{})",
    SqlKind.FLOAT: "float",
    SqlKind.DOUBLE: "double",
    SqlKind.TEXT: "string",
    SqlKind.BINARY: "binary",
    SqlKind.DATE: "date",
    SqlKind.DATETIME: "timestamp({})",
    SqlKind.TIME: "time({})",
    SqlKind.JSON: "json",
}


def translate(tokens: Sequence[Token], context: SqlContext) -> tuple[str, Columns]:
    """Return a query in DuckDB's SQL, which spells values as MySQL's text protocol does.

    The columns' types are Spark's, with `timestamp(N)` and `time(N)` for N digits of a second.
    Raises SqlError, and what the context's tables raise.
    """
    statement = StatementScope(context, query)
    try:
        relation = query(parsed(tokens), Outside(statement))
    except RecursionError:
        raise SqlError("the query is too deeply nested; move a part into a WITH clause") from None
    alias = statement.alias()
    texts = ", ".join(f"{_shown(each)} AS c{at}" for at, each in enumerate(relation.columns(alias)))
    columns = list(zip(relation.names, map(_type, relation.values), strict=True))
    return f"SELECT {texts} FROM ({relation.sql}) AS {alias}", columns


def _shown(value: Value) -> str:
    """Return a column of `text_rows.Batch`. A FLOAT keeps the digits that identify it."""
    if value.kind is SqlKind.FLOAT:
        return f"CAST(CAST({value.sql} AS VARCHAR) AS DOUBLE)"
    return f"CAST({value.sql} AS DOUBLE)" if value.kind is SqlKind.DOUBLE else spelled(value)


def _type(value: Value) -> str:
    if value.test and value.is_column:
        return "boolean"
    return _TYPES[value.kind].format(value.scale)
