"""The list of a SELECT, with the names that MySQL gives to its columns."""

from collections.abc import Iterator
from typing import NamedTuple

from sqlglot import exp

from orderwire.server.sql.errors import SqlError
from orderwire.server.sql.mysql.parsing import SPELLING, only, unwrapped
from orderwire.server.sql.mysql.scopes import Scope
from orderwire.server.sql.mysql.values import Value

_NAME_CHARACTERS_MAX = 255


class Item(NamedTuple):
    """A selected expression without its parentheses, or a column of `*`."""

    name: str
    source: exp.Expr | Value


class SelectItems(list[Item]):
    """The columns of a result. Raises SqlError."""

    def __init__(self, select: exp.Select, scope: Scope) -> None:
        if any(isinstance(each, exp.Star) for each in select.expressions[1:]):
            raise SqlError("* must come first, or have its table's name before it")
        super().__init__(each for node in select.expressions for each in _items(node, scope))

    def position(self, node: exp.Expr) -> int | None:
        """Return the index of the column that a number such as that of `GROUP BY 1` means."""
        if not (isinstance(node, exp.Literal) and node.is_int):
            return None
        if not 1 <= int(node.name) <= len(self):
            raise SqlError(f"the query selects no column {node.name}")
        return int(node.name) - 1

    def named(self, node: exp.Expr) -> int | None:
        """Return the index of the column that a bare name means."""
        if not isinstance(node, exp.Column) or node.table:
            return None
        found = [at for at, each in enumerate(self) if each.name.lower() == node.name.lower()]
        if any(self[at].source != self[found[0]].source for at in found):
            raise SqlError(f"the query selects several columns named {node.name!r}")
        return found[0] if found else None


def _items(node: exp.Expr, scope: Scope) -> Iterator[Item]:
    if isinstance(node, exp.Star | exp.Column) and node.is_star:
        only(node.this if isinstance(node, exp.Column) else node)
        yield from (Item(*each) for each in scope.expanded(node))
    elif isinstance(node, exp.Alias):
        yield Item(node.alias.lstrip(" "), unwrapped(node.this))
    else:
        name = _name(unwrapped(node), node.meta[SPELLING], scope)
        yield Item(name.lstrip(" ")[:_NAME_CHARACTERS_MAX], unwrapped(node))


def _name(node: exp.Expr, spelled: str, scope: Scope) -> str:
    if isinstance(node, exp.Introducer):
        node = node.expression
    if isinstance(node, exp.Column):
        return scope.label(node)
    if isinstance(node, exp.Null):
        return "NULL"
    if isinstance(node, exp.Literal):
        return node.name if node.is_string else spelled.strip("(+) ")
    return spelled
