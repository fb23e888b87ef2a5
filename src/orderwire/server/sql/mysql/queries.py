"""Translates a query: its WITH clauses, its set operations and its LIMIT."""

from collections.abc import Sequence

from sqlglot import exp

from orderwire.server.sql.errors import SqlError
from orderwire.server.sql.mysql.comparisons import equality_key, ordered
from orderwire.server.sql.mysql.conversions import unified
from orderwire.server.sql.mysql.expressions import Clause
from orderwire.server.sql.mysql.joins import renamed
from orderwire.server.sql.mysql.parsing import only, spelling, unwrapped
from orderwire.server.sql.mysql.scopes import Outside
from orderwire.server.sql.mysql.selects import Select, distinct_on, selected
from orderwire.server.sql.mysql.sources import Relation
from orderwire.server.sql.mysql.values import SqlKind, Value, unsupported
from orderwire.server.sql.mysql.windows import descends

_MODIFIERS = ("with_", "order", "limit", "offset")
_ROWS_MAX = 2**62 - 1
_RECURSION_MAX = 1_000
"""MySQL's `cte_max_recursion_depth`."""


def query(node: exp.Expr, outside: Outside) -> Relation:
    """Translate a query. Raises SqlError."""
    definitions = []
    if clause := node.args.get("with_"):
        only(clause, "expressions", "recursive")
        if len({each.alias for each in clause.expressions}) < len(clause.expressions):
            raise SqlError("WITH defines a name twice")
        for definition in clause.expressions:
            name = outside.statement.alias()
            relation = _defined(definition, name, outside, bool(clause.args.get("recursive")))
            definitions.append(f"{name} AS ({relation.sql})")
            reference = relation._replace(sql=f"SELECT * FROM {name}")
            outside = outside._replace(defined={**outside.defined, definition.alias: reference})
    relation = _body(node, outside)
    sql = relation.sql + _limit(node)
    if definitions:
        sql = f"WITH RECURSIVE {', '.join(definitions)} {sql}"
    return relation._replace(sql=sql)


def _body(node: exp.Expr, outside: Outside) -> Relation:
    if isinstance(node, exp.Select):
        return Select(node, outside).relation()
    if isinstance(node, exp.Subquery):
        only(node, "this", *_MODIFIERS)
        return _sorted(query(node.this, outside), node, outside)
    if isinstance(node, exp.SetOperation):
        only(node, "this", "expression", "distinct", *_MODIFIERS)
        return _sorted(_combined(node, outside), node, outside)
    raise unsupported(f"the statement {spelling(node)}", "it only reads the lake's tables")


def _limit(node: exp.Expr) -> str:
    clauses = ""
    for name in ("limit", "offset"):
        if (clause := node.args.get(name)) is None:
            continue
        only(clause, "expression")
        rows = clause.expression
        if not (isinstance(rows, exp.Literal) and rows.is_int and node.args.get("limit")):
            raise SqlError("LIMIT and OFFSET need whole numbers, and OFFSET needs a LIMIT")
        clauses += f" {name.upper()} {min(int(rows.name), _ROWS_MAX)}"
    return clauses


def _sorted(relation: Relation, node: exp.Expr, outside: Outside) -> Relation:
    """Apply the ORDER BY that follows a set operation or parentheses."""
    alias = outside.statement.alias()
    columns = relation.columns(alias)
    sql = f"SELECT {selected(columns)} FROM ({relation.sql}) AS {alias}"

    def column(name: exp.Column) -> Value:
        pairs = zip(relation.names, columns, strict=True)
        found = [value for each, value in pairs if each.lower() == name.name.lower()]
        if name.table or len(found) != 1:
            raise SqlError(f"ORDER BY needs one column of the result, not {spelling(name)}")
        return found[0]

    items = []
    for item in node.args["order"].expressions if node.args.get("order") else ():
        key = unwrapped(item.this)
        if not (isinstance(key, exp.Literal) and key.is_int):
            value = Clause(outside, column).value(key)
        elif 1 <= int(key.name) <= len(columns):
            value = columns[int(key.name) - 1]
        else:
            raise SqlError(f"the query selects no column {key.name}")
        if not value.is_constant:
            items.append(ordered(value, descends=descends(item)))
    return relation._replace(sql=f"{sql} ORDER BY {', '.join(items)}" if items else sql)


def _members(node: exp.SetOperation) -> list[exp.Expr]:
    """Return the operands of a chain of the same operation, whose columns get one type."""
    members = [node.expression]
    while (
        isinstance(node, exp.Union)
        and isinstance(node.this, exp.Union)
        and node.this.args.get("distinct") == node.args.get("distinct")
    ):
        node = node.this
        only(node, "this", "expression", "distinct")
        members.append(node.expression)
    return [node.this, *reversed(members)]


def _combined(node: exp.SetOperation, outside: Outside) -> Relation:
    members = _members(node)
    for each in members:
        if not isinstance(each, exp.Subquery) and any(map(each.args.get, _MODIFIERS)):
            raise SqlError(
                f"put a query with ORDER BY or LIMIT in parentheses for {node.key.upper()}"
            )
    relations = [query(each, outside) for each in members]
    if len({len(each.values) for each in relations}) > 1:
        raise SqlError(f"the queries of {node.key.upper()} select different numbers of columns")
    aliases = [outside.statement.alias() for _ in relations]
    columns = (each.columns(alias) for each, alias in zip(relations, aliases, strict=True))
    rows = list(zip(*map(_united, zip(*columns, strict=True)), strict=True))
    tables = [f"({each.sql}) AS {alias}" for each, alias in zip(relations, aliases, strict=True)]
    values = [each._replace(has_mixed_scales=False) for each in rows[0]]
    first = relations[0]._replace(values=values)
    if isinstance(node, exp.Union):
        parts = (
            f"SELECT {selected(row)} FROM {table}" for row, table in zip(rows, tables, strict=True)
        )
        united = first._replace(sql=" UNION ALL ".join(parts))
        if not node.args.get("distinct"):
            return united
        alias = outside.statement.alias()
        merged = united.columns(alias)
        sql = f"SELECT {distinct_on(merged)} {selected(merged)} FROM ({united.sql}) AS {alias}"
        return united._replace(sql=sql)
    if not node.args.get("distinct"):
        raise unsupported(f"{node.key.upper()} ALL")
    pairs = zip(*rows, strict=True)
    test = " AND ".join(
        f"{equality_key(a)} IS NOT DISTINCT FROM {equality_key(b)}" for a, b in pairs
    )
    join = "SEMI" if isinstance(node, exp.Intersect) else "ANTI"
    listed = f"{distinct_on(rows[0])} {selected(rows[0])}"
    return first._replace(sql=f"SELECT {listed} FROM {tables[0]} {join} JOIN {tables[1]} ON {test}")


def _defined(definition: exp.CTE, name: str, outside: Outside, may_recur: bool) -> Relation:
    only(definition, "this", "alias")
    body, alias = definition.this, definition.args["alias"]
    tables = (each for each in body.find_all(exp.Table) if not each.db)
    if not may_recur or all(each.name != definition.alias for each in tables):
        return renamed(query(body, outside), alias)
    step = body.expression
    if (
        not isinstance(body, exp.Union)
        or body.args.get("distinct")
        or not isinstance(step, exp.Select)
    ):
        raise unsupported("this recursion", "join a start and one SELECT with UNION ALL")
    only(body, "this", "expression")
    only(step, "expressions", "from_", "where")
    if step.find(exp.Window) or len(list(step.find_all(exp.Select))) > 1:
        raise unsupported("a subquery or a window in a recursion")
    start = renamed(query(body.this, outside), alias)
    return _recursion(start, step, definition.alias, name, outside)


def _recursion(
    start: Relation, step: exp.Select, given_name: str, name: str, outside: Outside
) -> Relation:
    """The columns have the types of the start. A further one counts the steps."""
    previous = start._replace(sql=f"SELECT * FROM {name}")
    following = query(step, outside._replace(defined={**outside.defined, given_name: previous}))
    if len(following.values) != len(start.values):
        raise SqlError("the queries of UNION select different numbers of columns")
    alias = outside.statement.alias()
    for first, later in zip(start.values, following.values, strict=True):
        is_alike = (first.kind, first.scale) == (later.kind, later.scale)
        if (
            not is_alike
            or first.kind in (SqlKind.TEXT, SqlKind.BINARY)
            or first.instant
            or later.instant
        ):
            raise unsupported(
                "a recursion over texts, or over different types",
                "CAST each column of the start AS DATE, DATETIME(6), SIGNED or DOUBLE",
            )
    columns = ", ".join(
        f"CAST({alias}.c{at} AS {each.kind.value}) AS c{at}" for at, each in enumerate(start.values)
    )
    # Unlike a `failure`, this is volatile, so DuckDB computes the column although it is not used.
    endless = f"error('a recursion has more than {_RECURSION_MAX:,} steps')"
    depth = f"(SELECT max(depth) + 1 FROM {name})"
    counted = f"CASE WHEN {depth} >= {_RECURSION_MAX} THEN {endless} ELSE {depth} END"
    sql = (
        f"SELECT {columns}, 0 AS depth FROM ({start.sql}) AS {alias} UNION ALL "
        f"SELECT {columns}, {counted} FROM ({following.sql}) AS {alias}"
    )
    return start._replace(sql=sql)


def _united(alternatives: Sequence[Value]) -> list[Value]:
    if {SqlKind.DECIMAL, SqlKind.TEXT} <= {each.kind for each in alternatives}:
        raise unsupported("a column of both decimals and texts", "CAST them to one type")
    return unified(alternatives)
