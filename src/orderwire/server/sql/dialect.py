"""Splits a statement into MySQL's tokens, and spells values as its literals."""

import math
import re
from collections.abc import Iterator, Sequence
from datetime import date, datetime, timedelta
from decimal import Decimal

from orderwire.server.sql.errors import SqlError

_TOKEN = re.compile(
    r"""
    (?P<space> (?: \s | --(?!\S)[^\n]* | \#[^\n]* | /\*(?!\+).*?\*/ )*+ )
    (?: (?P<text>
            [rx]'[^']*' | [rx]"[^"]*" | `(?:``|[^`])*+` | /\*\+.*?\*/
          | (?:_binary\s*)? '(?:\\.|''|[^'\\])*+' | "(?:\\.|""|[^"\\])*+"
          | @@[\w.]+ | \w+ | (?!/\*)[^'"`] )
      | (?P<unclosed> . ) | \Z )
    """,
    re.VERBOSE | re.DOTALL | re.IGNORECASE,
)
_COMMENT = re.compile(r"(?:--|#)[^\n]*|/\*(?:!(\d{5,6})?(.*?)|.*?)\*/", re.DOTALL)
_VERSION = 80029
"""The release of MySQL that the service claims to be, as comments spell it."""
_ESCAPES = {"0": "\0", "b": "\b", "n": "\n", "r": "\r", "t": "\t", "Z": "\x1a"}
_ESCAPES |= {"%": r"\%", "_": r"\_"}
_DECIMAL_DIGITS_MAX = 81


class Token:
    """A word, a symbol or a quoted text, with the white space and comments before it."""

    __slots__ = ("space", "text", "value")

    def __init__(self, space: str, text: str, value: str | None = None) -> None:
        self.space = space
        self.text = text
        self.value = value
        """The content of a string."""

    @property
    def word(self) -> str:
        """The text in lower case."""
        return self.text.lower()


def uncommented(statement: str) -> str:
    """Return a statement with the contents of comments that MySQL executes, like `/*! FULL */`."""

    def content(comment: re.Match[str]) -> str:
        if int(comment[1] or 0) > _VERSION:
            raise SqlError(f"the comment {comment[0][:40]} is for a newer MySQL than 8.0.29")
        return comment[0] if comment[2] is None else f" {comment[2]} "

    def replaced(token: re.Match[str]) -> str:
        return _COMMENT.sub(content, token["space"]) + token[0][len(token["space"]) :]

    return _TOKEN.sub(replaced, statement) if "/*!" in statement else statement


def tokens(statement: str) -> list[Token]:
    """Split a statement by MySQL's rules, without its final semicolon. Raises SqlError."""
    found = []
    for match in _TOKEN.finditer(statement):
        if match["unclosed"]:
            start = match.start("unclosed")
            raise SqlError(f"a quote or a comment is not closed: {statement[start : start + 40]}")
        if text := match["text"]:
            space = re.sub(r"[^\n\t]", " ", match["space"])  # errors keep their positions
            found.append(Token(space, text, _unquoted(text) if text[0] in "'\"" else None))
    while found and found[-1].text == ";":
        found.pop()
    return found


def _unquoted(text: str) -> str:
    quote = text[0]
    return re.sub(
        rf"(?s)\\(.)|{quote}{quote}",
        lambda found: _ESCAPES.get(found[1], found[1] or quote),
        text[1:-1],
    )


def joined(parts: Sequence[Token]) -> str:
    """Return the text of tokens."""
    return "".join(each.space + each.text for each in parts)


def quoted_name(name: str) -> str:
    """Return an identifier in backquotes."""
    return "`" + name.replace("`", "``") + "`"


def literal(value: object) -> str:
    """Return an expression with exactly this value. Raises ValueError if MySQL lacks the number."""
    match value:
        case None:
            return "NULL"
        case int():
            text = str(value)
        case float() if math.isfinite(value):
            text = repr(value) if "e" in repr(value) else f"{value!r}e0"
        case Decimal() if abs(value.adjusted()) <= _DECIMAL_DIGITS_MAX:
            text = format(value, "f")
        case float() | Decimal():
            raise ValueError(f"MySQL has no number {value}")
        case timedelta():
            seconds, micros = divmod(abs(value) // timedelta(microseconds=1), 1_000_000)
            clock = f"{seconds // 3_600:02}:{seconds // 60 % 60:02}:{seconds % 60:02}"
            fraction = f".{micros:06}" if micros else ""
            return f"TIME '{'-' if value < timedelta() else ''}{clock}{fraction}'"
        case bytes():
            return f"X'{value.hex()}'"
        case datetime():
            return f"TIMESTAMP '{value}'"
        case date():
            return f"DATE '{value}'"
        case _:
            return _text_literal(str(value))
    return f"({text})" if text.startswith("-") else text


def _text_literal(text: str) -> str:
    try:
        text.encode()
    except UnicodeError:  # drivers send bytes as strings
        return literal(text.encode(errors="surrogateescape"))
    return "'" + text.replace("\\", "\\\\").replace("'", "\\'") + "'"


def bound(statement: Sequence[Token], literals: Iterator[str]) -> str:
    """Return a prepared statement with a literal in place of each question mark."""
    return "".join(
        each.space + (f" {next(literals)} " if each.text == "?" else each.text)
        for each in statement
    )


def items(inner: Sequence[Token]) -> Iterator[Sequence[Token]]:
    """Split a list at its commas."""
    start = 0
    for at, token in enumerate(inner):
        if token.text == ",":
            yield inner[start:at]
            start = at + 1
    if inner:
        yield inner[start:]
