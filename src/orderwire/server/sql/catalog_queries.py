"""Rewrites queries of `information_schema`, where drivers use MySQL's less common rules.

JDBC and ODBC drivers send such queries to list tables, columns and keys. Queries of the lake's own
tables are never rewritten here, because some of these steps are exact only for what drivers send.
"""

from collections.abc import Sequence
from contextlib import suppress

import sqlglot
from sqlglot import exp
from sqlglot.errors import SqlglotError

from orderwire.server.sql import dialect
from orderwire.server.sql.dialect import Token
from orderwire.server.sql.limits import PARSED_CHARACTERS_MAX

_TOKENS_MAX = 10_000
"""Variables that are defined by each other could otherwise double a query many times."""


def rewritten(statement: Sequence[Token]) -> Sequence[Token]:
    """Return a statement that the translation reads as MySQL does, which is usually the same."""
    if not any(each.word.strip("`") == "information_schema" for each in statement):
        return statement
    if len(dialect.joined(statement)) > PARSED_CHARACTERS_MAX:
        return statement
    with suppress(SqlglotError, RecursionError):  # the translation then reports the mistake
        inlined = _without_variables(statement)
        given = sqlglot.parse_one(dialect.joined(inlined), "mysql")
        if isinstance(given, exp.Select) and _reads_only_catalog(given):
            select = given.copy()
            _filter_by_having(select)
            _order_by_aliases(select)
            _simplify_literals(select)
            return inlined if select == given else dialect.tokens(select.sql("mysql"))
    return statement


def _reads_only_catalog(select: exp.Select) -> bool:
    return all(table.db.lower() == "information_schema" for table in select.find_all(exp.Table))


def _without_variables(statement: Sequence[Token]) -> list[Token]:
    """Remove each `@name :=`, and replace a later `@name` with the column that has assigned it."""
    values: dict[str, list[Token]] = {}
    assigned: list[str] = []
    result = [statement[0]]
    column_start = 1
    depth = 0
    at = 1
    while at < len(statement):
        match [each.word for each in statement[at : at + 4]]:
            case ["@", name, ":", "="]:
                assigned.append(name)
                result.append(Token(" ", ""))
                at += 4
            case ["@", name, *_] if name in values and len(result) < _TOKENS_MAX:
                result += [Token(" ", "("), *values[name], Token("", ")")]
                at += 2
            case [word, *_]:
                depth += (word == "(") - (word == ")")
                if word == "," and depth == 0:
                    values |= dict.fromkeys(assigned, _without_alias(result[column_start:]))
                    assigned = []
                    column_start = len(result) + 1
                result.append(statement[at])
                at += 1
    return result


def _without_alias(column: list[Token]) -> list[Token]:
    return column[:-2] if len(column) > 2 and column[-2].word == "as" else column


def _filter_by_having(select: exp.Select) -> None:
    """Turn HAVING into WHERE if the query has no group and no aggregate.

    Without a group, HAVING is a filter that may use the aliases.
    """
    having = select.args.get("having")
    if not having or select.args.get("group") or select.find(exp.AggFunc):
        return
    sources = {each.alias.lower(): each.unalias() for each in select.expressions if each.alias}
    for column in list(having.find_all(exp.Column)):
        if not column.table and column.name.lower() in sources:
            column.replace(exp.paren(sources[column.name.lower()]))
    select.where(having.pop().this, copy=False)


def _order_by_aliases(select: exp.Select) -> None:
    """Replace the keys of ORDER BY with their aliases in a SELECT DISTINCT.

    After DISTINCT, a column is known only by its alias.
    """
    if select.args.get("distinct") and (order := select.args.get("order")):
        aliases = {each.unalias(): each.args["alias"] for each in select.expressions if each.alias}
        for key in order.expressions:
            if key.this in aliases:
                key.set("this", exp.column(aliases[key.this]))


def _simplify_literals(select: exp.Select) -> None:
    """Replace the condition `1`, the quote `CHAR(39)`, and the text in `BINARY 'text'`."""
    for literal in list(select.find_all(exp.Literal)):
        parent = literal.parent
        if isinstance(parent, exp.Cast) and parent.is_type("binary") and literal.is_string:
            parent.replace(literal)
        elif isinstance(parent, exp.Chr) and parent.expressions == [exp.Literal.number(39)]:
            parent.replace(exp.Literal.string("'"))
        elif isinstance(parent, exp.And | exp.Where) and literal == exp.Literal.number(1):
            literal.replace(exp.true())
