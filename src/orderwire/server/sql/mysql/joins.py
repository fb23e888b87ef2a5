"""Translates a FROM clause."""

from collections.abc import Callable, Sequence

from sqlglot import exp

from orderwire.server.sql.errors import SqlError
from orderwire.server.sql.mysql.comparisons import rows_equal
from orderwire.server.sql.mysql.conversions import as_test
from orderwire.server.sql.mysql.parsing import only, spelling
from orderwire.server.sql.mysql.scopes import Outside, Scope, unqualified
from orderwire.server.sql.mysql.sources import Derived, Relation, Source, StoredTable
from orderwire.server.sql.mysql.values import Bound, Value, unsupported

_KINDS = ("", "INNER", "CROSS", "OUTER", "STRAIGHT_JOIN")


def renamed(relation: Relation, alias: exp.TableAlias | None) -> Relation:
    """Return a query with the column names of an alias such as `days (day)`. Raises SqlError."""
    if alias is None or not alias.columns:
        return relation
    if len(alias.columns) != len(relation.names):
        raise SqlError(f"{alias.name!r} names more or fewer columns than its query has")
    return relation._replace(names=[each.name for each in alias.columns])


class Joins:
    """Adds the tables of a SELECT to a scope. `translate` sees those that are there so far."""

    def __init__(
        self,
        select: exp.Select,
        outside: Outside,
        scope: Scope,
        translate: Callable[[exp.Expr], Value],
    ) -> None:
        self._outside = outside
        self._scope = scope
        self._translate = translate
        self._joined: list[tuple[str, Source, str]] = []
        """Each table, with the text before and after it."""
        first = select.args["from_"].this if select.args.get("from_") else None
        joins = select.args.get("joins") or []
        if first is None and joins:
            raise SqlError("JOIN needs a FROM clause")
        if first is None or (_is_dual(first) and not joins):
            return
        source = self._source(first)
        scope.add(source, {})
        self._joined.append(("FROM", source, ""))
        for join in joins:
            self._join(join)

    def sql(self, bounds: Sequence[Bound], *, only_extremes: bool) -> str:
        """Return the clause, once all columns have been used. `bounds` are those of WHERE."""
        return " ".join(
            f"{before} {source.sql(bounds, only_extremes=only_extremes)} {after}"
            for before, source, after in self._joined
        )

    def _join(self, join: exp.Join) -> None:
        only(join, "this", "side", "kind", "on", "using")
        if join.side not in ("", "LEFT", "RIGHT") or join.kind not in _KINDS:
            raise unsupported(f"a {join.side or join.kind} JOIN")
        on, using = join.args.get("on"), join.args.get("using")
        # A comma binds less tightly than JOIN, which matters only to these joins.
        if (using or join.side == "RIGHT") and any(
            each[0] == "CROSS JOIN" for each in self._joined
        ):
            raise unsupported("RIGHT JOIN or USING after a join without a condition")
        source = self._source(join.this)
        shared = {}
        pairs = []
        for name in (each.name for each in using or ()):
            left = self._scope.owner(name)
            pair = (left and left.column(name), source.column(name))
            if left is None or pair[0] is None or pair[1] is None:
                raise SqlError(f"the column {name!r} of USING is not in both tables")
            pairs.append((pair[0], pair[1]))
            shared[name.lower()] = source if join.side == "RIGHT" else left
        self._scope.add(source, shared, is_first=bool(using) and join.side == "RIGHT")
        if on is not None or using:
            test = rows_equal(*zip(*pairs, strict=True)) if on is None else self._translate(on)
            self._joined.append((f"{join.side} JOIN", source, f"ON {as_test(test)}"))
        elif join.side:
            raise SqlError(f"a {join.side} JOIN needs ON or USING")
        else:
            self._joined.append(("CROSS JOIN", source, ""))

    def _source(self, node: exp.Expr) -> Source:
        statement = self._outside.statement
        alias = statement.alias()
        if isinstance(node, exp.Subquery):
            only(node, "this", "alias")
            if not isinstance(node.this, exp.Query):
                raise unsupported("tables in parentheses", "join them one after another")
            if not node.alias:
                raise SqlError("a subquery in FROM needs an alias")
            relation = statement.query(node.this, self._outside)
            return Derived(node.alias, alias, renamed(relation, node.args["alias"]))
        if not isinstance(node, exp.Table) or not isinstance(node.this, exp.Identifier):
            raise unsupported(f"{spelling(node)} in FROM", "it reads only the lake's tables")
        only(node, "this", "db", "catalog", "alias")
        if node.alias_column_names:
            raise SqlError("only a subquery's alias can name columns")
        name = ".".join(each.name for each in node.parts)
        if defined := self._outside.defined.get(name):
            return Derived(node.alias_or_name, alias, defined)
        tables = statement.context.tables
        return StoredTable(
            node.alias or unqualified(name), alias, name, tables, statement.clock.zone
        )


def _is_dual(node: exp.Expr) -> bool:
    return isinstance(node, exp.Table) and node.name.lower() == "dual" and not node.db
