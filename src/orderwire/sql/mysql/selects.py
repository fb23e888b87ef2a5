"""Translates one SELECT, with MySQL's rules for aliases and for ONLY_FULL_GROUP_BY.

| Clause   | A name means                                                |
| -------- | ----------------------------------------------------------- |
| GROUP BY | A column, or else an alias                                  |
| HAVING   | A grouped column, or else a selected one or an alias        |
| ORDER BY | An alias if it stands alone; otherwise a column comes first |
"""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from sqlglot import exp

from orderwire.sql.errors import SqlError
from orderwire.sql.mysql import decimals
from orderwire.sql.mysql.aggregates import AGGREGATES
from orderwire.sql.mysql.comparisons import equality_key, ordered
from orderwire.sql.mysql.conversions import as_test
from orderwire.sql.mysql.expressions import Clause
from orderwire.sql.mysql.joins import Joins
from orderwire.sql.mysql.parsing import SPELLING, only, spelling, unwrapped
from orderwire.sql.mysql.predicates import operands
from orderwire.sql.mysql.scopes import Outside, Scope
from orderwire.sql.mysql.sources import Relation, Stored
from orderwire.sql.mysql.values import Kind, Value
from orderwire.sql.mysql.windows import descends

_PARTS = ("expressions", "distinct", "from_", "joins", "where", "group", "having", "windows")
_NAME_CHARACTERS_MAX = 255
_SERIES_COLUMNS = {"topic", "tag", "_time"}


class _Item(NamedTuple):
    """A selected expression, or a column of `*`."""

    name: str
    source: exp.Expr | Value


class Select:
    """The translation of a SELECT, without its LIMIT. Raises SqlError."""

    def __init__(self, node: exp.Select, outside: Outside) -> None:
        only(node, *_PARTS, "order", "limit", "offset", "with_")
        self._node = node
        self._outside = outside
        self._scope = Scope()
        self._rows = Clause(outside, self._row_column)
        self._joins = Joins(node, outside, self._scope, self._rows.value)
        self._items = [each for given in node.expressions for each in self._expanded(given)]
        where = operands(node.args["where"].this, exp.And) if node.args.get("where") else ()
        self._filters = [(each, self._rows.value(each)) for each in where]
        self._bounds = [bound for _, each in self._filters for bound in each.bounds]
        self._is_grouped = bool(node.args.get("group")) or any(self._aggregates())
        self._keys = self._group_keys()
        self._named = {each.name.lower(): each for each in node.args.get("windows") or ()}
        clause = Clause(outside, self._group_column, self._rows, self._named, self._whole_key)
        self._values = [
            clause.whole(each.source)
            if isinstance(each.source, exp.Expr)
            else self._of_group(each.source, each.name)
            for each in self._items
        ]

    def relation(self) -> Relation:
        """Return the query. Raises SqlError."""
        values = [decimals.shown(each) for each in self._values]
        columns = ", ".join(f"{each.stored} AS c{at}" for at, each in enumerate(values))
        where = [as_test(each) for _, each in self._filters]
        having = [as_test(self._having())] if self._node.args.get("having") else []
        clauses = {
            "WHERE": " AND ".join(where if self._is_grouped else where + having),
            "GROUP BY": ", ".join(equality_key(key) for key, _ in self._keys),
            "HAVING": " AND ".join(having if self._is_grouped else []),
            "ORDER BY": ", ".join(self._order()),
        }
        if self._is_grouped and not self._keys:
            clauses["GROUP BY"] = "()"
        distinct = ""
        if given := self._node.args.get("distinct"):
            only(given)
            distinct = distinct_on(values)
        tables = self._joins.sql(self._bounds, only_extremes=self._needs_only_extremes())
        rest = " ".join(f"{name} {text}" for name, text in clauses.items() if text)
        names = [each.name for each in self._items]
        return Relation(f"SELECT {distinct} {columns} {tables} {rest}", names, values)

    def _expanded(self, node: exp.Expr) -> Iterator[_Item]:
        if node.is_star and isinstance(node, exp.Star | exp.Column):
            only(node.this if isinstance(node, exp.Column) else node)
            yield from (_Item(*each) for each in self._scope.expanded(node))
        elif isinstance(node, exp.Alias):
            yield _Item(node.alias.lstrip(" "), node.this)
        else:
            bare = unwrapped(node)
            is_named = isinstance(bare, exp.Column | exp.Literal) and (
                bare is node or not bare.is_number
            )
            name = bare.name if is_named and not bare.is_number else node.meta[SPELLING]
            if isinstance(bare, exp.Null):
                name = "NULL"
            yield _Item(name.lstrip(" ")[:_NAME_CHARACTERS_MAX], node)

    def _own_nodes(self) -> Iterator[exp.Expr]:
        """Yield the nodes of the clauses that follow the grouping, without those of subqueries."""
        args = self._node.args
        for root in (
            *args["expressions"],
            args.get("having"),
            args.get("order"),
            *(args.get("windows") or ()),
        ):
            if root is not None:
                yield from root.walk(prune=lambda each: isinstance(each, exp.Query))

    def _aggregates(self) -> Iterator[exp.Anonymous]:
        return (each for each in self._own_nodes() if _is_aggregate(each))

    def _row_column(self, node: exp.Column) -> Value:
        return self._scope.find(node) or self._outer_column(node)

    def _outer_column(self, node: exp.Column) -> Value:
        if (found := self._outside.column(node)) is None:
            raise self._scope.unknown(node)
        return found

    def _position(self, node: exp.Expr) -> int | None:
        if not (isinstance(node, exp.Literal) and node.is_int):
            return None
        if not 1 <= int(node.name) <= len(self._items):
            raise SqlError(f"the query selects no column {node.name}")
        return int(node.name) - 1

    def _aliased(self, node: exp.Expr) -> int | None:
        """Return the position of the selected expression that a name refers to."""
        if not isinstance(node, exp.Column) or node.table:
            return None
        found = [
            at for at, each in enumerate(self._items) if each.name.lower() == node.name.lower()
        ]
        if any(self._items[at].source != self._items[found[0]].source for at in found):
            raise SqlError(f"the query selects several columns named {node.name!r}")
        return found[0] if found else None

    def _row_item(self, at: int) -> Value:
        source = self._items[at].source
        return self._rows.value(source) if isinstance(source, exp.Expr) else source

    def _column_or_row_item(self, node: exp.Column) -> Value:
        if found := self._scope.find(node):
            return found
        at = self._aliased(node)
        return self._outer_column(node) if at is None else self._row_item(at)

    def _group_keys(self) -> list[tuple[Value, exp.Expr | None]]:
        """Return each key, with the selected expression that it is, if it names one."""
        if not (group := self._node.args.get("group")):
            return []
        only(group, "expressions")
        clause = Clause(self._outside, self._column_or_row_item)
        keys: list[tuple[Value, exp.Expr | None]] = []
        for node in map(unwrapped, group.expressions):
            at = self._position(node)
            if at is None and isinstance(node, exp.Column) and not self._scope.find(node):
                at = self._aliased(node)
            if at is None:
                keys.append((clause.value(node), node))
            else:
                source = self._items[at].source
                keys.append(
                    (
                        self._row_item(at),
                        unwrapped(source) if isinstance(source, exp.Expr) else None,
                    )
                )
        return keys

    def _whole_key(self, node: exp.Expr) -> Value | None:
        alike = [(key, given) for key, given in self._keys if type(given) is type(node)]
        if isinstance(node, exp.Column) or not alike:
            return None
        found = next((key for key, given in alike if given == node), None)
        if found is None and not any(map(_depends_on_group, node.walk())):
            try:  # the key may be spelled otherwise
                stored = self._rows.value(node).stored
            except SqlError:
                return None
            found = next((key for key, _ in alike if key.stored == stored), None)
        return None if found is None else _representative(found)

    def _group_column(self, node: exp.Column) -> Value:
        found = self._scope.find(node)
        return self._outer_column(node) if found is None else self._of_group(found, node.name)

    def _is_key(self, column: Value) -> bool:
        return any(key.stored == column.stored for key, _ in self._keys)

    def _of_group(self, column: Value, name: str) -> Value:
        if not self._is_grouped:
            return column
        if self._is_key(column):
            return _representative(column)
        for bound in self._bounds:
            if (bound.column, bound.operator, len(bound.values)) == (column.stored, "=", 1):
                return column.typed(f"first({column.stored})")
        raise SqlError(
            f"the column {name!r} is neither in GROUP BY nor in an aggregate such as MAX"
        )

    def _having(self) -> Value:
        rows = Clause(self._outside, self._column_or_row_item)
        return Clause(self._outside, self._having_column, rows).value(
            self._node.args["having"].this
        )

    def _having_column(self, node: exp.Column) -> Value:
        column = (
            self._scope.find(node)
            if node.table or self._aliased(node) is None or self._keys
            else None
        )
        if column is not None and self._is_key(column):
            return _representative(column)
        if (at := self._aliased(node)) is not None:
            source = self._items[at].source
            if isinstance(source, exp.Expr) and source.find(exp.Window):
                raise SqlError("HAVING cannot use a window function; use a subquery")
            return self._values[at]
        if column is None:
            return self._outer_column(node)
        value = self._of_group(column, node.name)
        if all(each.stored != value.stored for each in self._values):
            raise SqlError(f"HAVING can use {node.name!r} only if it is selected or grouped")
        return value

    def _order(self) -> list[str]:
        if not (order := self._node.args.get("order")):
            return []
        only(order, "expressions")
        rows = Clause(self._outside, self._column_or_row_item)
        clause = Clause(self._outside, self._order_column, rows, self._named, self._whole_key)
        items = []
        for item in order.expressions:
            node = unwrapped(item.this)
            at = self._aliased(node) if isinstance(node, exp.Column) else self._position(node)
            value = clause.whole(node) if at is None else self._values[at]
            if at is None and self._node.args.get("distinct"):
                self._check_selected(node, value)
            if value.in_file and not self._node.args.get("distinct"):
                value = Value(value.in_file, value.kind)
            if not value.is_constant:
                items.append(ordered(value, descends=descends(item)))
        return items

    def _order_column(self, node: exp.Column) -> Value:
        at = None if self._scope.find(node) else self._aliased(node)
        return self._group_column(node) if at is None else self._values[at]

    def _check_selected(self, node: exp.Expr, value: Value) -> None:
        selected = {each.stored for each in self._values}
        if value.stored in selected:
            return
        parts = list(node.walk())
        columns = (self._order_column(each) for each in parts if isinstance(each, exp.Column))
        if any(map(_depends_on_group, parts)) or any(v.stored not in selected for v in columns):
            raise SqlError(
                f"a SELECT DISTINCT can be sorted by {spelling(node)} only if it selects it"
            )

    def _needs_only_extremes(self) -> bool:
        """Whether each series' first and last rows give the same result as all of its rows."""
        match self._scope.sources:
            case [Stored(used=used)] if set(used) <= _SERIES_COLUMNS:
                pass
            case _:
                return False
        is_distinct = self._is_grouped or self._node.args.get("distinct")
        if (
            not is_distinct
            or self._node.find(exp.Window)
            or len(list(self._node.find_all(exp.Select))) > 1
        ):
            return False
        for call in self._aggregates():
            is_extreme = call.name.lower() in ("min", "max")
            if not is_extreme and not (
                call.expressions and isinstance(call.expressions[0], exp.Distinct)
            ):
                return False
        if "_time" not in used:
            return True
        time = used["_time"].stored
        if any(time in key.stored for key, _ in self._keys) or any(
            isinstance(each.source, Value) for each in self._items
        ):
            return False
        for node, value in self._filters:
            is_range = (
                isinstance(node, exp.Predicate)
                and value.bounds
                and all(each.is_exact and each.column == time for each in value.bounds)
            )
            if time in value.sql and not is_range:
                return False
        times = (
            each
            for each in self._own_nodes()
            if isinstance(each, exp.Column) and each.name.lower() == "_time"
        )
        return all(
            _is_aggregate(each.parent) and each.parent.name.lower() in ("min", "max")
            for each in times
        )


def distinct_on(values: Sequence[Value]) -> str:
    """Return the DISTINCT of a SELECT with these columns."""
    keys = [equality_key(each) for each in values]
    if all(key == each.stored for key, each in zip(keys, values, strict=True)):
        return "DISTINCT"
    return f"DISTINCT ON ({', '.join(f'({key})' for key in keys)})"


def _representative(key: Value) -> Value:
    """Return a key's value in its group, whose texts may differ in trailing spaces."""
    if key.is_constant:
        return key
    return key.typed(f"first({key.sql})" if key.kind is Kind.TEXT else key.stored)


def _is_aggregate(node: exp.Expr | None) -> bool:
    if not isinstance(node, exp.Anonymous) or node.name.lower() not in AGGREGATES:
        return False
    return not (isinstance(node.parent, exp.Window) and node.parent.this is node)


def _depends_on_group(node: exp.Expr) -> bool:
    return _is_aggregate(node) or isinstance(node, exp.Window | exp.Query)
