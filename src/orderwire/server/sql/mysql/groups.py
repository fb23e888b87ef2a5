"""The keys of GROUP BY, and what a grouped query may select under ONLY_FULL_GROUP_BY."""

from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from sqlglot import exp

from orderwire.server.sql.errors import SqlError
from orderwire.server.sql.mysql import decimals
from orderwire.server.sql.mysql.aggregates import AGGREGATES
from orderwire.server.sql.mysql.comparisons import equality_key, ordered
from orderwire.server.sql.mysql.values import Bound, Value, unsupported


class GroupKey(NamedTuple):
    """A key of GROUP BY, with the expression that it stands for."""

    value: Value
    node: exp.Expr | None


class QueryGroups:
    """The groups of a query that has GROUP BY or an aggregate.

    `bounds` are those of WHERE, and `of_row` translates an expression before the grouping.
    """

    def __init__(
        self,
        keys: Sequence[GroupKey],
        bounds: Sequence[Bound],
        of_row: Callable[[exp.Expr], Value],
        *,
        rolls_up: bool,
    ) -> None:
        self.keys = keys
        self._of_row = of_row
        self._rolls_up = rolls_up
        fixed = (each for each in bounds if each.operator == "=" and len(each.values) == 1)
        self._fixed = set() if rolls_up else {each.column for each in fixed}
        """The columns that WHERE sets equal to one constant, which need not be keys."""
        self._grouped = [equality_key(each.value) for each in keys]
        """The SQL by which each key is grouped."""
        has_repeats = len(set(self._grouped)) < len(keys)
        if rolls_up and (has_repeats or any(each.value.is_constant for each in keys)):
            raise unsupported("ROLLUP with a repeated or a constant key")

    def sql(self) -> str:
        """Return what follows GROUP BY."""
        listed = ", ".join(self._grouped)
        return f"ROLLUP ({listed})" if self._rolls_up else listed or "()"

    def order(self) -> list[str]:
        """Return the order without ORDER BY, in which ROLLUP puts each total after its groups."""
        items = []
        for key, grouped in zip(self.keys, self._grouped, strict=True) if self._rolls_up else ():
            items += [f"grouping({grouped})", ordered(self._shared(key.value), descends=False)]
        return items

    def is_key(self, column: Value) -> bool:
        """Return whether the rows are grouped by a column."""
        return any(each.value.stored == column.stored for each in self.keys)

    def column(self, column: Value, name: str) -> Value:
        """Return the value that a column has in each group. Raises SqlError if it may vary."""
        if self.is_key(column):
            return self._shared(column)
        if column.stored in self._fixed:
            return column.typed(f"first({column.stored})")
        raise SqlError(
            f"the column {name!r} is neither in GROUP BY nor in an aggregate such as MAX"
        )

    def whole(self, node: exp.Expr) -> Value | None:
        """Return an expression's value if it is a key. MySQL finds none within a larger one."""
        alike = [each for each in self.keys if type(each.node) is type(node)]
        if isinstance(node, exp.Column) or not alike:
            return None
        found = [each.value for each in alike if each.node == node]
        if not found and not any(map(depends_on_group, node.walk())):
            try:  # the key may be spelled otherwise
                stored = self._of_row(node).stored
            except SqlError:
                return None
            found = [each.value for each in alike if each.value.stored == stored]
        return self._shared(found[0]) if found else None

    def _shared(self, key: Value) -> Value:
        """Return a key in its group, where texts may differ in their trailing spaces."""
        if key.is_constant:
            return key
        key = decimals.shown(key)
        grouped = equality_key(key)
        if grouped == key.stored:
            return key.typed(grouped)
        first = f"first({key.stored})"
        return key.typed(f"if(grouping({grouped}) = 0, {first}, NULL)" if self._rolls_up else first)


def is_aggregate(node: exp.Expr | None) -> bool:
    """Return whether a node is an aggregate of a group, rather than of a window."""
    if not isinstance(node, exp.Anonymous) or node.name.lower() not in AGGREGATES:
        return False
    return not (isinstance(node.parent, exp.Window) and node.parent.this is node)


def depends_on_group(node: exp.Expr) -> bool:
    """Return whether a node's value may depend on other rows."""
    return is_aggregate(node) or isinstance(node, exp.Window | exp.Query)


def grouped_nodes(select: exp.Select) -> Iterator[exp.Expr]:
    """Yield the nodes of the clauses that follow the grouping, without those of subqueries."""
    windows = select.args.get("windows") or ()
    later = (select.args.get("having"), select.args.get("order"), *windows)
    for root in filter(None, (*select.expressions, *later)):
        yield from root.walk(prune=lambda each: isinstance(each, exp.Query))
