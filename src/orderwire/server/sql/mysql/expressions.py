"""Translates the expressions of one clause. Only the kinds of node in `NODES` are admitted."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from sqlglot import exp

from orderwire.server.sql.errors import SqlError
from orderwire.server.sql.mysql import (
    casts,
    choices,
    functions,
    literals,
    numbers,
    predicates,
    windows,
)
from orderwire.server.sql.mysql.aggregates import AGGREGATES, Aggregation
from orderwire.server.sql.mysql.clocks import CLOCK_FUNCTIONS
from orderwire.server.sql.mysql.comparisons import ordered
from orderwire.server.sql.mysql.conversions import as_test
from orderwire.server.sql.mysql.groups import QueryGroups
from orderwire.server.sql.mysql.intervals import shifted
from orderwire.server.sql.mysql.parsing import (
    RECODED,
    TYPED_LITERAL,
    only,
    unknown_syntax,
    unwrapped,
)
from orderwire.server.sql.mysql.scopes import Outside
from orderwire.server.sql.mysql.sources import Relation
from orderwire.server.sql.mysql.values import NULL, SqlKind, Value, integer, unsupported

_SQL_CHARACTERS_MAX = 8 << 20
_ARITHMETIC: Mapping[type[exp.Expr], str] = {
    exp.Add: "+",
    exp.Sub: "-",
    exp.Mul: "*",
    exp.Div: "/",
    exp.IntDiv: "DIV",
    exp.Mod: "%",
    exp.BitwiseAnd: "&",
    exp.BitwiseOr: "|",
    exp.BitwiseXor: "^",
    exp.BitwiseLeftShift: "<<",
    exp.BitwiseRightShift: ">>",
}
_WITH_INTERVAL = ("adddate", "date_add", "date_sub", "subdate")


class Clause:
    """Translates expressions in which names mean what `column` says.

    Aggregates are allowed if `rows` is there to translate their arguments, and windows if `named`
    has the query's WINDOW clause.
    """

    def __init__(
        self,
        outside: Outside,
        column: Callable[[exp.Column], Value],
        rows: "Clause | None" = None,
        named: Mapping[str, exp.Window] | None = None,
        groups: QueryGroups | None = None,
    ) -> None:
        self.statement = outside.statement
        self._defined = outside.defined
        self._column = column
        self._rows = rows
        self._named = named
        self._groups = groups
        self._variables = 0
        """Counts what depends on a row. An expression that adds nothing to it is constant."""

    def whole(self, node: exp.Expr) -> Value:
        """Translate an expression that may be a key of GROUP BY. Raises SqlError."""
        return (self._groups and self._groups.whole(unwrapped(node))) or self.value(node)

    def value(self, node: exp.Expr) -> Value:
        """Translate an expression. Raises SqlError."""
        if (translate := NODES.get(type(node))) is None:
            raise unknown_syntax(node)
        before = self._variables
        value = translate(self, node)
        if len(value.sql) > _SQL_CHARACTERS_MAX:
            raise SqlError("an expression is too deeply nested; move a part into a subquery")
        is_constant = self._variables == before
        return (
            value if value.is_constant == is_constant else value._replace(is_constant=is_constant)
        )

    def subquery(self, node: exp.Expr) -> Relation:
        """Translate a query that may refer to this clause's columns. Raises SqlError."""
        self._variables += 1
        return self.statement.query(node, Outside(self.statement, self._defined, self._column))

    def folded(self, value: Value) -> Value:
        """Turn a constant text into a literal, so that it is known whether it spells a time."""
        if value.kind is not SqlKind.TEXT or not value.is_constant or value.moment or value.literal:
            return value
        zone = self.statement.clock.zone
        return literals.of(zone.evaluate(value.sql), zone)

    def _values(self, nodes: Sequence[exp.Expr]) -> list[Value]:
        return [self.value(each) for each in nodes]

    def _reference(self, node: exp.Column) -> Value:
        if not isinstance(node.this, exp.Identifier):
            raise unknown_syntax(node)
        self._variables += 1
        return self._column(node)

    def _literal(self, node: exp.Literal) -> Value:
        only(node, "this", "is_string")
        if node.is_string:
            return literals.string(node.this, self.statement.clock.zone)
        return literals.number(node.this)

    def _bytes(self, node: exp.HexString) -> Value:
        if len(node.this) % 2:
            raise unsupported("an odd number of hexadecimal digits")
        content = bytes.fromhex(node.this)
        return Value(f"unhex('{content.hex()}')", SqlKind.BINARY, literal=content)

    def _introduced(self, node: exp.Introducer) -> Value:
        value = self.value(node.expression)
        if node.name.lower() != "_binary":
            raise unsupported(f"the prefix {node.name}", "leave it out")
        return casts.cast(value, Value("", SqlKind.WORD, literal="BINARY"))

    def _variable(self, node: exp.SessionParameter) -> Value:
        name = ".".join(filter(None, (node.text("kind"), node.name)))
        return literals.of(self.statement.context.variable(f"@@{name}"), self.statement.clock.zone)

    def _collated(self, node: exp.Collate) -> Value:
        value = self.value(node.this)
        name = node.expression.name.lower()
        if value.kind is SqlKind.TEXT and name == "utf8mb4_bin":
            return value._replace(ignores_case=False)
        if value.ignores_case and name.endswith("_ci"):
            return value
        raise unsupported(f"the collation {name} here", "text is utf8mb4_bin; LOWER ignores case")

    def _arithmetic(self, node: exp.Binary) -> Value:
        operator = _ARITHMETIC[type(node)]
        left, right = node.left, node.right
        if isinstance(left, exp.Interval) and operator == "+":
            left, right = right, left
        if isinstance(right, exp.Interval) and operator in "+-":
            return shifted(operator, *self._values([left, right.this, right.args["unit"]]))
        return numbers.OPERATORS[operator](self.value(left), self.value(right))

    def _negative(self, node: exp.Neg) -> Value:
        if node.this.is_int and isinstance(node.this, exp.Literal):
            return literals.number(f"-{node.this.name}")
        return numbers.negative(self.value(node.this))

    def _case(self, node: exp.Case) -> Value:
        branches = node.args["ifs"]
        tests = self._values([each.this for each in branches])
        if node.this is not None:
            subject = self.value(node.this)
            tests = predicates.each_equal(subject, tests)
        results = self._values([each.args["true"] for each in branches])
        default = node.args.get("default")
        otherwise = NULL if default is None else self.value(default)
        return choices.case([as_test(each) for each in tests], results, otherwise)

    def _scalar(self, node: exp.Subquery) -> Value:
        relation = self.subquery(node)
        if len(relation.values) != 1:
            raise SqlError("a subquery that stands for a value must select one column")
        return relation.values[0].typed(f"({relation.sql})")

    def _call(self, node: exp.Anonymous) -> Value:
        name = node.name.lower()
        if name in AGGREGATES:
            if self._rows is None:
                raise SqlError(f"{name.upper()} is not allowed here; use a subquery or HAVING")
            self._variables += 1
            return self._rows._aggregate(node, "")
        only(node, "this", "expressions")
        nodes = node.expressions
        if name in _WITH_INTERVAL and len(nodes) == 2 and isinstance(nodes[1], exp.Interval):
            nodes = [nodes[0], nodes[1].this, nodes[1].args["unit"]]
        elif name in _WITH_INTERVAL and len(nodes) != 2:
            raise SqlError(f"{name.upper()} needs a time and an INTERVAL")
        clock = self.statement.clock
        if name == TYPED_LITERAL:
            return casts.typed_literal(*self._values(nodes))
        if name in self.statement.context.functions and not nodes:
            return literals.of(self.statement.context.functions[name], clock.zone)
        if name == "unix_timestamp":
            return functions.call(name, CLOCK_FUNCTIONS[name], clock, *map(self._seconds_of, nodes))
        if name in CLOCK_FUNCTIONS:
            return functions.call(name, CLOCK_FUNCTIONS[name], clock, *self._values(nodes))
        if name not in functions.FUNCTIONS:
            raise functions.unknown(name)
        result = functions.call(name, functions.FUNCTIONS[name], *self._values(nodes))
        is_recoded = name == "cast" and nodes[1].name == RECODED
        if is_recoded and not (result.ignores_case or _is_never_compared(node)):
            raise unsupported("a cast to a character set here", "add COLLATE utf8mb4_bin")
        return result

    def _seconds_of(self, node: exp.Expr) -> Value:
        """Translate the argument of UNIX_TIMESTAMP. MySQL counts the digits of a fixed text."""
        has_clock = any(it.name.lower() in CLOCK_FUNCTIONS for it in node.find_all(exp.Anonymous))
        return self.value(node) if has_clock else self.folded(self.value(node))

    def _aggregate(self, node: exp.Anonymous, over: str) -> Value:
        name = node.name.lower()
        nodes = node.expressions
        rows = Aggregation(over=over)
        if nodes and isinstance(nodes[0], exp.Distinct):
            if over:
                raise unsupported("DISTINCT over a window")
            rows = rows._replace(is_distinct=True)
            nodes = nodes[0].expressions
        elif name == "count" and nodes == [exp.Star()]:
            return Value(rows.of("count", "*"), SqlKind.INTEGER)
        if separator := node.args.get("separator"):
            rows = rows._replace(separator=separator.name)
        if order := node.args.get("order"):
            if any(unwrapped(each.this).is_int for each in order.expressions):
                raise unsupported("a position in GROUP_CONCAT's order", "repeat the expression")
            items = [(self.value(each.this), windows.descends(each)) for each in order.expressions]
            rows = rows._replace(order=[ordered(key, descends=down) for key, down in items])
        return functions.call(name, AGGREGATES[name], rows, *self._values(nodes))

    def _window(self, node: exp.Window) -> Value:
        if self._named is None:
            raise SqlError("a window function is not allowed here; use a subquery")
        if not isinstance(node.this, exp.Anonymous):
            raise unknown_syntax(node.this)
        self._variables += 1
        inner = Clause(
            Outside(self.statement, self._defined), self._column, self._rows, None, self._groups
        )
        over = windows.over(node, self._named, inner.whole)
        name = node.this.name.lower()
        if name in AGGREGATES:
            return inner._aggregate(node.this, over)
        if name not in windows.WINDOW_FUNCTIONS:
            raise unsupported(f"{name.upper()} over a window")
        arguments = inner._values(node.this.expressions)
        return functions.call(name, windows.WINDOW_FUNCTIONS[name], over, *arguments)


def _is_never_compared(node: exp.Expr) -> bool:
    """Whether a text's collation does not matter."""
    parent = node.parent.parent if isinstance(node.parent, exp.Alias) else node.parent
    if not isinstance(parent, exp.Select) or parent.parent is not None:
        return isinstance(parent, exp.Collate)
    return not any(map(parent.args.get, ("distinct", "group", "having", "order")))


NODES: Mapping[type[exp.Expr], Callable[[Clause, Any], Value]] = {
    **dict.fromkeys(_ARITHMETIC, Clause._arithmetic),
    **predicates.NODES,
    exp.Anonymous: Clause._call,
    exp.Boolean: lambda _, node: integer(int(node.this)),
    exp.Case: Clause._case,
    exp.Collate: Clause._collated,
    exp.Column: Clause._reference,
    exp.HexString: Clause._bytes,
    exp.Introducer: Clause._introduced,
    exp.Literal: Clause._literal,
    exp.Neg: Clause._negative,
    exp.Null: lambda _, node: NULL,
    exp.Paren: lambda clause, node: clause.value(node.this),
    exp.SessionParameter: Clause._variable,
    exp.Subquery: Clause._scalar,
    exp.Var: lambda _, node: Value("", SqlKind.WORD, literal=node.name),
    exp.Window: Clause._window,
}
