"""Reads a query with sqlglot, but keeps each call as it was written.

sqlglot would turn functions into those that all dialects share, and lose their differences. Here
every call becomes an `Anonymous` node, whose keywords are arguments of the type `Var`.
"""

import re
from collections.abc import Callable, Sequence
from itertools import accumulate, pairwise
from typing import Any, ClassVar

from sqlglot import Token, TokenType, exp
from sqlglot.dialects.mysql import MySQL
from sqlglot.errors import ParseError, SqlglotError
from sqlglot.parsers.mysql import MySQLParser

from orderwire.server.sql import dialect
from orderwire.server.sql.errors import OTHER_DIALECT, SqlError
from orderwire.server.sql.mysql.values import unsupported

SPELLING = "spelling"
"""The key in a selected expression's `meta` that has its text, after which MySQL names it."""
TYPED_LITERAL = "typed literal"
RECODED = "CHAR CHARACTER SET"
"""The type of a cast that names a character set, and so selects its default collation."""
_MYSQL = MySQL()
_WITHOUT_PARENTHESES = frozenset(
    ("current_date", "current_time", "current_timestamp", "current_user", "localtime")
) | {"localtimestamp", "utc_date", "utc_time", "utc_timestamp"}
_QUOTED = (TokenType.STRING, TokenType.IDENTIFIER)
_ODBC_LITERALS = {"d": "DATE", "t": "TIME", "ts": "TIMESTAMP"}
_CLAUSES = ("select", "from", "where", "group", "having", "window", "order", "limit")
_FOREIGN = ("==", "nulls first", "nulls last", "(from", "( from")
_OPERATORS = frozenset("+-*/%=<>^")
_UTF8 = ("UTF8", "UTF8MB4")
_SIGNS = {"+": TokenType.PLUS, "-": TokenType.DASH}
_EXPONENT = re.compile(r"\d*e\d+", re.IGNORECASE)


def _call(name: str, *arguments: exp.Expr) -> exp.Anonymous:
    return exp.Anonymous(this=name, expressions=list(arguments))


class _Parser(MySQLParser):
    FUNCTIONS: ClassVar[dict[str, Any]] = {}
    NO_PAREN_FUNCTIONS: ClassVar[dict[Any, Any]] = {}
    NO_PAREN_FUNCTION_PARSERS: ClassVar[dict[str, Any]] = {
        name: MySQLParser.NO_PAREN_FUNCTION_PARSERS[name] for name in ("ANY", "CASE")
    }
    FUNCTION_PARSERS: ClassVar[dict[str, Callable[..., Any]]] = {
        "CAST": lambda self: self._cast(),
        "CONVERT": lambda self: self._convert(),
        "EXTRACT": lambda self: self._extract(),
        "GROUP_CONCAT": lambda self: self._group_concat(),
        "POSITION": lambda self: self._position(),
        "SUBSTR": lambda self: self._substring(),
        "SUBSTRING": lambda self: self._substring(),
        "TIMESTAMPADD": lambda self: self._after_unit("timestampadd"),
        "TIMESTAMPDIFF": lambda self: self._after_unit("timestampdiff"),
        "TRIM": lambda self: self._trim(),
    }
    COLUMN_OPERATORS: ClassVar[dict[Any, Any]] = {
        TokenType.DOT: None,
        TokenType.ARROW: lambda _, column, path: _call("json_extract", column, path),
        TokenType.DARROW: lambda _, column, path: _call(
            "json_unquote", _call("json_extract", column, path)
        ),
    }
    # In MySQL, all comparisons have the same precedence.
    EQUALITY: ClassVar[dict[Any, Any]] = MySQLParser.EQUALITY | MySQLParser.COMPARISON
    COMPARISON: ClassVar[dict[Any, Any]] = {}

    def _parse_projections(self) -> tuple[list[exp.Expr], None]:
        return self._parse_csv(self._projection), None

    def _projection(self) -> exp.Expr:
        first = self._curr
        found = self._required(self._parse_expression())
        found.meta[SPELLING] = self._find_sql(first, self._prev)
        return found

    def _parse_function_args(self, alias: bool = False, name: str = "") -> list[exp.Expr]:
        if self._curr.token_type == TokenType.R_PAREN:
            return []
        if self._match(TokenType.DISTINCT):
            return [exp.Distinct(expressions=self._parse_csv(self._argument))]
        self._match(TokenType.ALL)
        return self._parse_csv(self._argument)

    def _parse_type(
        self, parse_interval: bool = True, fallback_to_identifier: bool = False
    ) -> exp.Expr | None:
        word = "" if self._curr.token_type in _QUOTED else self._curr.text.lower()
        following = self._next.token_type
        if word == "interval":
            self._advance()
            return exp.Interval(this=self._argument(), unit=self._word())
        if word in ("date", "time", "timestamp") and following == TokenType.STRING:
            target = self._word()
            return _call(TYPED_LITERAL, self._required(self._parse_string()), target)
        if word == "{" and self._next.text.lower() in _ODBC_LITERALS:
            self._advance()
            target = exp.var(_ODBC_LITERALS[self._word().name.lower()])
            spelled = self._required(self._parse_string())
            self._expect(TokenType.R_BRACE, "}")
            return _call(TYPED_LITERAL, spelled, target)
        if word == "binary":
            self._advance()
            return _call("cast", self._required(self._parse_unary()), exp.var("BINARY"))
        if word in _WITHOUT_PARENTHESES and following != TokenType.L_PAREN:
            self._advance()
            return _call(word)
        return self._parse_atom() or self._parse_column()

    def _required(self, found: exp.Expr | None) -> exp.Expr:
        if found is None:
            self.raise_error("Expected an expression")
        assert found is not None
        return found

    def _expect(self, kind: TokenType, spelled: str) -> None:
        if not self._match(kind):
            self.raise_error(f"Expected {spelled}")

    def _argument(self) -> exp.Expr:
        return self._required(self._parse_disjunction())

    def _word(self) -> exp.Var:
        if not self._curr.text[:1].isalpha() or self._curr.token_type in _QUOTED:
            self.raise_error("Expected a keyword")
        self._advance()
        return exp.var(self._prev.text.upper().removeprefix("SQL_TSI_"))

    def _type(self) -> list[exp.Expr]:
        name = self._word().name.removesuffix(" INTEGER").removesuffix(" PRECISION")
        if name in ("SIGNED", "UNSIGNED"):
            self._match(TokenType.INT)
        sizes = []
        if self._curr.token_type == TokenType.L_PAREN:
            sizes = self._parse_wrapped_csv(self._parse_number)
        if name == "CHAR" and (
            self._match(TokenType.CHARACTER_SET) or self._match_text_seq("CHARACTER", "SET")
        ):
            name = self._character_set()
        return [exp.var(name), *sizes]

    def _character_set(self) -> str:
        if (name := self._word().name) not in _UTF8:
            raise unsupported(f"the character set {name.lower()}", "use utf8mb4")
        return RECODED

    def _cast(self) -> exp.Expr:
        value = self._argument()
        self._expect(TokenType.ALIAS, "AS")
        return self._closed("cast", value, *self._type())

    def _convert(self) -> exp.Expr:
        value = self._argument()
        if self._match(TokenType.USING):
            return self._closed("cast", value, exp.var(self._character_set()))
        self._expect(TokenType.COMMA, ",")
        return self._closed("cast", value, *self._type())

    def _extract(self) -> exp.Expr:
        unit = self._word()
        self._expect(TokenType.FROM, "FROM")
        return self._closed("extract", unit, self._argument())

    def _after_unit(self, name: str) -> exp.Expr:
        unit = self._word()
        self._expect(TokenType.COMMA, ",")
        return self._closed(name, unit, *self._parse_csv(self._argument))

    def _group_concat(self) -> exp.Expr:
        arguments = self._parse_function_args()
        order = self._parse_order()
        has_separator = self._match(TokenType.SEPARATOR)
        separator = self._required(self._parse_string()) if has_separator else None
        found = self._closed("group_concat", *arguments)
        found.set("order", order)
        found.set("separator", separator)
        return found

    def _position(self) -> exp.Expr:
        needle = self._required(self._parse_bitwise())
        self._expect(TokenType.IN, "IN")
        return self._closed("locate", needle, self._argument())

    def _substring(self) -> exp.Expr:
        arguments = self._parse_csv(self._argument)
        if len(arguments) == 1 and self._match(TokenType.FROM):
            arguments.append(self._argument())
            if self._match(TokenType.FOR):
                arguments.append(self._argument())
        return self._closed("substring", *arguments)

    def _trim(self) -> exp.Expr:
        """Return a call with the side, the text to remove and the text itself."""
        has_side = self._match_texts(("BOTH", "LEADING", "TRAILING"))
        side = exp.var(self._prev.text.upper() if has_side else "BOTH")
        space = exp.Literal.string(" ")
        if has_side and self._match(TokenType.FROM):
            return self._closed("trim", side, space, self._argument())
        first = self._argument()
        if not has_side and self._curr.token_type == TokenType.R_PAREN:
            return self._closed("trim", side, space, first)
        self._expect(TokenType.FROM, "FROM")
        return self._closed("trim", side, first, self._argument())

    def _closed(self, name: str, *arguments: exp.Expr) -> exp.Expr:
        if self._curr.token_type != TokenType.R_PAREN:
            self.raise_error("Expected )")
        return _call(name, *arguments)


def parsed(tokens: Sequence[dialect.Token]) -> exp.Expr:
    """Return the tree of one statement. Raises SqlError, RecursionError."""
    _check_words(tokens)
    text = dialect.joined(tokens)
    try:
        text.encode()
    except UnicodeError:
        raise SqlError("the query is not UTF-8; use utf8mb4, and X'ff' for bytes") from None
    try:
        first, *others = _Parser(dialect=_MYSQL).parse(_tokenized(tokens), text)
    except ParseError as error:
        where = error.errors[0] if error.errors else {}
        near = f"{where.get('highlight') or ''}{where.get('end_context') or ''}"[:60]
        line = where.get("line", 1)
        raise SqlError(f"syntax error near {near!r} in line {line}; {OTHER_DIALECT}") from None
    except SqlglotError as error:
        raise SqlError(f"syntax error: {str(error)[:200]}") from None
    if first is None or others:
        raise SqlError("send one statement at a time")
    return first


def _tokenized(tokens: Sequence[dialect.Token]) -> list[Token]:
    """Return sqlglot's tokens. It would take the + of `1e3+1` into the number, so it sees a *."""
    parts = [each.space + each.text for each in tokens]
    signs = {}
    for at, end in enumerate(accumulate(map(len, parts[:-1]))):
        is_between = at and _EXPONENT.fullmatch(tokens[at - 1].text) and parts[at + 1][0].isdigit()
        if is_between and parts[at] in _SIGNS:
            signs[end - 1], parts[at] = parts[at], "*"
    found = _MYSQL.tokenize("".join(parts))
    for token in found:
        if sign := signs.get(token.start):
            token.token_type, token.text = _SIGNS[sign], sign
    return found


def _check_words(tokens: Sequence[dialect.Token]) -> None:
    """Refuse what sqlglot reads from other dialects, or ignores."""
    levels = [0]
    """How far the query at each level of parentheses has come."""
    for before, token in pairwise([dialect.Token("", "("), *tokens]):
        word = "" if before.text == "." else token.word
        pair = f"{before.word}{' ' * bool(token.space)}{word}"
        if word.startswith("/*+"):
            raise unsupported("optimizer hints")
        if word == "(":
            levels.append(0)
        elif word == ")" and len(levels) > 1:
            levels.pop()
        elif word in ("union", "intersect", "except"):
            levels[-1] = 0
        elif word in _CLAUSES:
            if _CLAUSES.index(word) < levels[-1]:
                raise SqlError(f"syntax error: {word.upper()} comes too late in its query")
            levels[-1] = _CLAUSES.index(word)
        is_operand = word == "not" and before.text in _OPERATORS
        if pair in _FOREIGN or word == "notnull" or is_operand:
            raise SqlError(f"syntax error near {pair!r}")


def spelling(node: exp.Expr) -> str:
    """Return a node's text for an error message."""
    return node.sql(_MYSQL)[:60] or node.key.upper()


def only(node: exp.Expr, *parts: str) -> None:
    """Raise SqlError if a node has any part but these, which would otherwise be ignored."""
    for name, part in node.args.items():
        if name not in parts and part not in (None, False, []):
            first = part[0] if isinstance(part, list) else part
            raise unknown_syntax(first if isinstance(first, exp.Expr) else node)


def unknown_syntax(node: exp.Expr) -> SqlError:
    """Return the refusal of a part of a statement that has no translation."""
    return unsupported(f"this syntax: {spelling(node)}", OTHER_DIALECT)


def unwrapped(node: exp.Expr) -> exp.Expr:
    """Return an expression without its parentheses."""
    while isinstance(node, exp.Paren):
        node = node.this
    return node
