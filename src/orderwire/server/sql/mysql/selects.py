"""Translates one SELECT, with MySQL's rules for the names in each clause.

| Clause   | A name means                                                |
| -------- | ----------------------------------------------------------- |
| GROUP BY | A column, or else an alias                                  |
| HAVING   | A grouped column, or else a selected one or an alias        |
| ORDER BY | An alias if it stands alone; otherwise a column comes first |
"""

from collections.abc import Sequence

from sqlglot import exp

from orderwire.server.sql.errors import SqlError
from orderwire.server.sql.mysql import decimals
from orderwire.server.sql.mysql.comparisons import equality_key, ordered
from orderwire.server.sql.mysql.conversions import as_test
from orderwire.server.sql.mysql.expressions import Clause
from orderwire.server.sql.mysql.extremes import needs_only_extremes
from orderwire.server.sql.mysql.groups import (
    GroupKey,
    QueryGroups,
    depends_on_group,
    grouped_nodes,
    is_aggregate,
)
from orderwire.server.sql.mysql.items import SelectItems
from orderwire.server.sql.mysql.joins import Joins
from orderwire.server.sql.mysql.parsing import only, spelling, unwrapped
from orderwire.server.sql.mysql.predicates import operands
from orderwire.server.sql.mysql.scopes import Outside, Scope
from orderwire.server.sql.mysql.sources import Relation
from orderwire.server.sql.mysql.values import Value
from orderwire.server.sql.mysql.windows import descends

_PARTS = ("expressions", "distinct", "from_", "joins", "where", "group", "having", "windows")


class Select:
    """The translation of a SELECT, without its WITH and its LIMIT. Raises SqlError."""

    def __init__(self, node: exp.Select, outside: Outside) -> None:
        only(node, *_PARTS, "order", "limit", "offset", "with_")
        self._node = node
        self._outside = outside
        self._scope = Scope()
        self._rows = Clause(outside, self._row_column)
        self._rows_with_aliases = Clause(outside, self._row_column_or_item)
        self._joins = Joins(node, outside, self._scope, self._rows.value)
        self._items = SelectItems(node, self._scope)
        where = operands(node.args["where"].this, exp.And) if node.args.get("where") else ()
        self._filters = [self._rows.value(each) for each in where]
        """The operands of WHERE's outermost AND."""
        self._bounds = [bound for each in self._filters for bound in each.bounds]
        self._groups = self._grouping()
        self._named = {each.name.lower(): each for each in node.args.get("windows") or ()}
        """The windows of the WINDOW clause, by lower-case name."""
        clause = Clause(outside, self._group_column, self._rows, self._named, self._groups)
        self._values = [
            self._in_group(source, name) if isinstance(source, Value) else clause.whole(source)
            for name, source in self._items
        ]
        """The translation of each of `_items`."""

    def relation(self) -> Relation:
        """Return the query. Raises SqlError."""
        groups = self._groups
        values = [decimals.shown(each) for each in self._values]
        where = [as_test(each) for each in self._filters]
        having = self._having()
        clauses = {
            "WHERE": " AND ".join(where if groups else where + having),
            "GROUP BY": groups and groups.sql(),
            "HAVING": groups and " AND ".join(having),
            "ORDER BY": ", ".join(self._order()),
        }
        distinct = ""
        if given := self._node.args.get("distinct"):
            only(given)
            distinct = distinct_on(values)
        only_extremes = needs_only_extremes(self._node, self._scope.sources, groups, self._filters)
        tables = self._joins.sql(self._bounds, only_extremes=only_extremes)
        rest = " ".join(f"{name} {text}" for name, text in clauses.items() if text)
        names = [each.name for each in self._items]
        return Relation(f"SELECT {distinct} {selected(values)} {tables} {rest}", names, values)

    def _row_column(self, node: exp.Column) -> Value:
        return self._scope.find(node) or self._outer_column(node)

    def _outer_column(self, node: exp.Column) -> Value:
        if (found := self._outside.column(node)) is None:
            raise self._scope.unknown(node)
        return found

    def _row_item(self, at: int) -> GroupKey:
        source = self._items[at].source
        if isinstance(source, Value):
            return GroupKey(source, None)
        return GroupKey(self._rows.value(source), source)

    def _row_column_or_item(self, node: exp.Column) -> Value:
        at = None if self._scope.find(node) else self._items.named(node)
        return self._row_column(node) if at is None else self._row_item(at).value

    def _grouping(self) -> QueryGroups | None:
        if not (group := self._node.args.get("group")):
            has_aggregate = any(map(is_aggregate, grouped_nodes(self._node)))
            return (
                QueryGroups([], self._bounds, self._rows.value, rolls_up=False)
                if has_aggregate
                else None
            )
        only(group, "expressions", "rollup")
        rollups = group.args.get("rollup") or ()
        for each in rollups:
            only(each)
        keys = [self._key(unwrapped(each)) for each in group.expressions]
        return QueryGroups(keys, self._bounds, self._rows.value, rolls_up=bool(rollups))

    def _key(self, node: exp.Expr) -> GroupKey:
        at = self._items.position(node)
        if isinstance(node, exp.Column) and not self._scope.find(node):
            at = self._items.named(node)
        return (
            GroupKey(self._rows_with_aliases.value(node), node)
            if at is None
            else self._row_item(at)
        )

    def _in_group(self, column: Value, name: str) -> Value:
        return self._groups.column(column, name) if self._groups else column

    def _group_column(self, node: exp.Column) -> Value:
        found = self._scope.find(node)
        return self._outer_column(node) if found is None else self._in_group(found, node.name)

    def _having(self) -> list[str]:
        if not (having := self._node.args.get("having")):
            return []
        clause = Clause(self._outside, self._having_column, self._rows_with_aliases)
        return [as_test(clause.value(having.this))]

    def _having_column(self, node: exp.Column) -> Value:
        for column in self._scope.candidates(node):
            if self._groups and self._groups.is_key(column):
                return self._in_group(column, node.name)
        if (at := self._items.named(node)) is not None:
            source = self._items[at].source
            if isinstance(source, exp.Expr) and source.find(exp.Window):
                raise SqlError("HAVING cannot use a window function; use a subquery")
            return self._values[at]
        value = self._group_column(node)
        if self._scope.find(node) and all(each.stored != value.stored for each in self._values):
            raise SqlError(f"HAVING can use {node.name!r} only if it is selected or grouped")
        return value

    def _order(self) -> list[str]:
        is_distinct = bool(self._node.args.get("distinct"))
        if not (order := self._node.args.get("order")):
            return self._groups.order() if self._groups and not is_distinct else []
        only(order, "expressions")
        rows = self._rows_with_aliases
        clause = Clause(self._outside, self._order_column, rows, self._named, self._groups)
        items = []
        for item in order.expressions:
            node = unwrapped(item.this)
            is_name = isinstance(node, exp.Column)
            at = self._items.named(node) if is_name else self._items.position(node)
            value = clause.whole(node) if at is None else self._values[at]
            if is_distinct:
                self._check_selected(node, value)
            if value.instant and (is_distinct or self._groups):  # by local time, as it is grouped
                value = Value(equality_key(value), value.kind)
            elif value.in_file:
                value = Value(value.in_file, value.kind)
            if not value.is_constant:
                items.append(ordered(value, descends=descends(item)))
        return items

    def _order_column(self, node: exp.Column) -> Value:
        at = None if self._scope.find(node) else self._items.named(node)
        return self._group_column(node) if at is None else self._values[at]

    def _check_selected(self, node: exp.Expr, value: Value) -> None:
        stored = {each.stored for each in self._values}
        if value.stored in stored:
            return
        parts = list(node.walk())
        columns = (self._order_column(each) for each in parts if isinstance(each, exp.Column))
        if any(map(depends_on_group, parts)) or any(each.stored not in stored for each in columns):
            raise SqlError(f"a SELECT DISTINCT must select {spelling(node)} to be sorted by it")


def selected(values: Sequence[Value]) -> str:
    """Return the list of a SELECT, with the names that a `Relation` has."""
    return ", ".join(f"{each.stored} AS c{at}" for at, each in enumerate(values))


def distinct_on(values: Sequence[Value]) -> str:
    """Return the DISTINCT of a SELECT with these columns."""
    varying = [each for each in values if not each.is_constant]
    keys = [equality_key(each) for each in varying]
    if all(key == each.stored for key, each in zip(keys, varying, strict=True)):
        return "DISTINCT"
    return f"DISTINCT ON ({', '.join(f'({key})' for key in keys)})"
