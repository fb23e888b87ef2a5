"""Translates the nodes whose result is true, false or null."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Protocol

from sqlglot import exp

from orderwire.server.sql.errors import SqlError
from orderwire.server.sql.mysql import comparisons, patterns
from orderwire.server.sql.mysql.conversions import as_test
from orderwire.server.sql.mysql.parsing import only, spelling, unwrapped
from orderwire.server.sql.mysql.scopes import StatementScope
from orderwire.server.sql.mysql.sources import Relation
from orderwire.server.sql.mysql.values import CALENDAR, Value, condition, unsupported

_COMPARISONS: Mapping[type[exp.Expr], str] = {
    exp.EQ: "=",
    exp.NEQ: "<>",
    exp.LT: "<",
    exp.LTE: "<=",
    exp.GT: ">",
    exp.GTE: ">=",
    exp.NullSafeEQ: "<=>",
}
_CHAINED = (exp.Between, exp.Escape, exp.In, exp.Like, exp.Not, exp.RegexpLike)
"""MySQL and sqlglot group these differently if one is the operand of another."""


class OperandTranslator(Protocol):
    """Translates the operands of a predicate. See `expressions.Clause`."""

    statement: StatementScope

    def value(self, node: exp.Expr) -> Value:
        """Translate an expression."""

    def subquery(self, node: exp.Expr) -> Relation:
        """Translate a query that may refer to the clause's columns."""

    def folded(self, value: Value) -> Value:
        """Turn a constant text into a literal."""


def operands(node: exp.Expr, kind: type[exp.Expr]) -> Iterator[exp.Expr]:
    """Yield the operands of a chain of AND or OR. It may be too long for recursion."""
    pending = [node]
    while pending:
        if isinstance(each := unwrapped(pending.pop()), kind):
            pending += [each.expression, each.this]
        else:
            yield each


def _and(clause: OperandTranslator, node: exp.And) -> Value:
    values = [clause.value(each) for each in operands(node, exp.And)]
    bounds = [bound for each in values for bound in each.bounds]
    return condition(" AND ".join(map(as_test, values)), bounds)


def _or(clause: OperandTranslator, node: exp.Or) -> Value:
    return condition(" OR ".join(as_test(clause.value(each)) for each in operands(node, exp.Or)))


def _xor(clause: OperandTranslator, node: exp.Xor) -> Value:
    only(node, "this", "expression")
    return condition(f"{as_test(clause.value(node.left))} <> {as_test(clause.value(node.right))}")


def _not(value: Value) -> Value:
    return condition(f"NOT {as_test(value)}")


def _is(clause: OperandTranslator, node: exp.Is) -> Value:
    only(node, "this", "expression")
    value = clause.value(node.this)
    if isinstance(node.expression, exp.Null):
        return condition(f"{value.stored} IS NULL")
    if not isinstance(node.expression, exp.Boolean):
        raise unsupported(f"IS {spelling(node.expression)}")
    return condition(f"{as_test(value)} IS {'TRUE' if node.expression.this else 'FALSE'}")


def _subject(clause: OperandTranslator, node: exp.Expr) -> Value:
    if isinstance(node.this, _CHAINED):
        raise unsupported("a chain of conditions without parentheses")
    return clause.value(node.this)


def _row(clause: OperandTranslator, node: exp.Expr) -> list[Value]:
    row = unwrapped(node)
    return [
        clause.value(each) for each in (row.expressions if isinstance(row, exp.Tuple) else [row])
    ]


def _compared(clause: OperandTranslator, node: exp.Binary) -> Value:
    operator = _COMPARISONS[type(node)]
    if isinstance(node.right, exp.Any | exp.All) and operator != "<=>":
        quantifier = f"{operator} {node.right.key.upper()}"
        return _quantified(clause, clause.value(node.left), quantifier, node.right.this)
    if isinstance(node.left, exp.Tuple) and isinstance(node.right, exp.Tuple) and operator == "=":
        return comparisons.rows_equal(_row(clause, node.left), _row(clause, node.right))
    return comparisons.compare(operator, *_folded(clause, clause.value(node.left), node.right))


def _folded(clause: OperandTranslator, first: Value, *others: exp.Expr) -> list[Value]:
    """Return the operands of a comparison, in which a computed text may stand for a time."""
    values = [first, *map(clause.value, others)]
    has_time = any(each.kind in CALENDAR for each in values)
    return list(map(clause.folded, values)) if has_time else values


def _quantified(clause: OperandTranslator, value: Value, quantifier: str, query: exp.Expr) -> Value:
    if query.unnest().args.get("limit"):
        raise SqlError("as in MySQL, this subquery cannot have a LIMIT; select from it once more")
    relation = clause.subquery(query)
    alias = clause.statement.alias()
    if len(relation.values) != 1:
        raise SqlError("a subquery that is compared with a value must select one column")
    in_order = quantifier.split()[0] not in ("=", "<>")
    left, right = comparisons.comparable([value, *relation.columns(alias)], in_order=in_order)
    return condition(f"{left} {quantifier} (SELECT {right} FROM ({relation.sql}) AS {alias})")


def _in(clause: OperandTranslator, node: exp.In) -> Value:
    only(node, "this", "expressions", "query")
    query = node.args.get("query")
    if not query and not node.expressions:
        raise SqlError("IN needs at least one value")
    if not isinstance(node.this, exp.Tuple):
        value = _subject(clause, node)
        if query:
            return _quantified(clause, value, "= ANY", query)
        return comparisons.among(value, [clause.value(each) for each in node.expressions])
    row = _row(clause, node.this)
    if not query:
        tests = (comparisons.rows_equal(row, _row(clause, each)) for each in node.expressions)
        return condition(" OR ".join(map(as_test, tests)))
    if not _only_filters(node):
        raise unsupported("a row IN a subquery here", "use it in WHERE without NOT, or use EXISTS")
    relation = clause.subquery(query)
    alias = clause.statement.alias()
    test = as_test(comparisons.rows_equal(row, relation.columns(alias)))
    return condition(f"EXISTS (SELECT 1 FROM ({relation.sql}) AS {alias} WHERE {test})")


def _only_filters(node: exp.Expr) -> bool:
    """Whether null and false have the same effect in a node's place."""
    parent = node.parent
    while isinstance(parent, exp.And | exp.Or | exp.Paren):
        parent = parent.parent
    return isinstance(parent, exp.Where)


def _between(clause: OperandTranslator, node: exp.Between) -> Value:
    only(node, "this", "low", "high")
    value = _subject(clause, node)
    return comparisons.between(*_folded(clause, value, node.args["low"], node.args["high"]))


def _pattern(clause: OperandTranslator, node: exp.Expr) -> Value:
    if isinstance(node.expression, exp.Binary) and not isinstance(node.expression, exp.Collate):
        raise unsupported("a computed pattern without parentheses")
    return clause.value(node.expression)


def _like(clause: OperandTranslator, node: exp.Expr, escape: Value | None = None) -> Value:
    if not isinstance(node, exp.Like):
        raise unsupported("ESCAPE without LIKE")
    only(node, "this", "expression", "negate")
    found = patterns.like(_subject(clause, node), _pattern(clause, node), escape)
    return _not(found) if node.args.get("negate") else found


def _regexp(clause: OperandTranslator, node: exp.RegexpLike) -> Value:
    only(node, "this", "expression")
    return patterns.regexp_like(_subject(clause, node), _pattern(clause, node))


def _exists(clause: OperandTranslator, node: exp.Exists) -> Value:
    only(node, "this")
    return condition(f"EXISTS ({clause.subquery(node.this).sql})")


def each_equal(subject: Value, options: Sequence[Value]) -> list[Value]:
    """Return the tests of `CASE subject WHEN`, for which all values get one type."""
    first, *others = comparisons.listed([subject, *options])
    return [condition(f"{first} = {each}") for each in others]


NODES: Mapping[type[exp.Expr], Callable[[OperandTranslator, Any], Value]] = {
    **dict.fromkeys(_COMPARISONS, _compared),
    exp.And: _and,
    exp.Between: _between,
    exp.Escape: lambda clause, node: _like(clause, node.this, clause.value(node.expression)),
    exp.Exists: _exists,
    exp.In: _in,
    exp.Is: _is,
    exp.Like: _like,
    exp.Not: lambda clause, node: _not(clause.value(node.this)),
    exp.Or: _or,
    exp.RegexpLike: _regexp,
    exp.Xor: _xor,
}
