"""Splits a statement into tokens, and respells for Spark the parts of MySQL that tools generate.

The rest stays as it is, because Spark's dialect keeps the meaning of Spark's own SQL.
Nothing here is a safeguard: the plan of the resulting text is checked.
"""

import math
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import date, datetime, timedelta
from decimal import Decimal
from typing import NamedTuple

from orderwire.sql.errors import SqlError
from orderwire.sql.limits import NESTING_MAX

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
_CASTS = {"signed": "BIGINT", "unsigned": "BIGINT", "char": "STRING", "datetime": "TIMESTAMP"}
_COLLATION = re.compile(r"utf8(?:mb[34])?_\w*?(ci|cs|bin)")
_ODBC_LITERALS = {"d": "DATE", "ts": "TIMESTAMP"}
_DATE_FIELDS = {
    "Y": "yyyy",
    "y": "yy",
    "m": "MM",
    "c": "M",
    "b": "MMM",
    "M": "MMMM",
    "d": "dd",
    "e": "d",
    "j": "DDD",
    "a": "EEE",
    "W": "EEEE",
    "H": "HH",
    "k": "H",
    "h": "hh",
    "I": "hh",
    "l": "h",
    "p": "a",
    "i": "mm",
    "s": "ss",
    "S": "ss",
    "f": "SSSSSS",
    "T": "HH:mm:ss",
    "r": "hh:mm:ss a",
    "%": "%",
}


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


class Statement(NamedTuple):
    """A query, with what it may use of its connection."""

    tokens: Sequence[Token]
    variable: Callable[[str], object]
    """Returns the value of a reference such as `@@version`."""
    functions: Mapping[str, object]
    """The results of calls such as `DATABASE()`, by their names in lower case."""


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
            space = re.sub(r"[^\n\t]", " ", match["space"])  # Spark's errors keep their positions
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
    """Return an identifier that MySQL and Spark read alike."""
    return "`" + name.replace("`", "``") + "`"


def literal(value: object) -> str:
    """Return Spark's expression with exactly this value, whatever characters it has."""
    match value:
        case None:
            return "NULL"
        case int() | Decimal():
            return f"({value})" if str(value).startswith("-") else str(value)
        case float():
            return f"double('{value!r}')"
        case bytes():
            return f"X'{value.hex()}'"
        case datetime():
            return f"TIMESTAMP '{value}'"
        case date():
            return f"DATE '{value}'"
        case timedelta():
            raise ValueError("Spark has no type TIME; send text")
    text = str(value)
    try:
        text.encode()
    except UnicodeError:  # drivers send bytes as strings
        return literal(text.encode(errors="surrogateescape"))
    return "'" + text.replace("\\", "\\\\").replace("'", "\\'") + "'"


def mysql_literal(value: object) -> str:
    """Like `literal`, in MySQL's dialect. Raises ValueError for a number that MySQL lacks."""
    match value:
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
        case _:
            return literal(value)
    return f"({text})" if text.startswith("-") else text


def bound(statement: Sequence[Token], literals: Iterator[str]) -> str:
    """Return a prepared statement with a literal in place of each question mark."""
    return "".join(
        each.space + (f" {next(literals)} " if each.text == "?" else each.text)
        for each in statement
    )


def for_spark(
    statement: Sequence[Token], variable: Callable[[str], object], functions: Mapping[str, object]
) -> str:
    """Return Spark's SQL. `functions` has the results of calls such as `DATABASE()`."""
    levels: list[list[Token]] = [[]]
    for token in statement:
        if token.text == "(":
            if len(levels) > NESTING_MAX:
                raise SqlError(f"the query has over {NESTING_MAX} levels of parentheses")
            levels.append([token])
        elif token.text == ")" and len(levels) > 1:
            opening, *inner = levels.pop()
            outer = levels[-1]
            if outer and (call := _call(outer[-1].word, inner, functions)):
                outer[-1] = Token(outer[-1].space, call)
            else:
                outer.append(Token(opening.space, f"({joined(inner)}{token.space})"))
        else:
            _append(levels[-1], token, variable)
    text = "".join(map(joined, levels))
    try:
        text.encode()
    except UnicodeError:
        raise SqlError("the query is not UTF-8; use the character set utf8mb4") from None
    return text


def _append(before: list[Token], token: Token, variable: Callable[[str], object]) -> None:
    text = token.text
    last = before[-1].word if before else ""
    if token.value is not None:
        is_alias = last == "as" or last.endswith(")")
        text = quoted_name(token.value) if is_alias else literal(token.value)
    elif text.startswith("@@"):
        text = literal(variable(text))
    elif token.word.startswith("_binary") and text.endswith("'"):
        text = literal(_unquoted(text[text.index("'") :]).encode(errors="surrogateescape"))
    elif last == "_binary" and token.word.startswith("x'"):
        before[-1] = Token(before[-1].space, "")
    elif last == "," and len(before) > 2 and before[-3].word == "limit" and text.isdigit():
        text = f" {text} OFFSET {before[-2].text}"
        del before[-2:]
    elif last == "collate" and (found := _COLLATION.fullmatch(token.word)):
        text = "UTF8_LCASE" if found[1] == "ci" else "UTF8_BINARY"
    elif text == "}" and _is_odbc_literal(before[-3:]):
        text = f" {_ODBC_LITERALS[before[-2].word]} {before[-1].text}"
        del before[-3:]
    elif (last, token.word) == ("from", "dual"):
        before.pop()
        return
    elif text == last.strip() == "-":
        text = " -"  # Spark would take the rest of `1--2` for a comment
    elif text == "?":
        raise SqlError("a question mark needs a prepared statement and a parameter")
    before.append(Token(token.space, text, token.value))


def _is_odbc_literal(start: Sequence[Token]) -> bool:
    """Whether these tokens are like `{ts '2026-01-31 08:00:00'`."""
    return len(start) == 3 and start[0].text == "{" and start[1].word in _ODBC_LITERALS


def items(inner: Sequence[Token]) -> Iterator[Sequence[Token]]:
    """Split a list at its commas."""
    start = 0
    for at, token in enumerate(inner):
        if token.text == ",":
            yield inner[start:at]
            start = at + 1
    if inner:
        yield inner[start:]


def _call(name: str, inner: Sequence[Token], functions: Mapping[str, object]) -> str | None:
    """Return the replacement of a function's name and arguments, if it needs one."""
    match name, list(items(inner)):
        case _, [] if name in functions:
            return literal(functions[name])
        case "now" | "current_timestamp", [_]:
            return "now()"
        case "utc_timestamp", [] | [_]:
            return "convert_timezone('UTC', localtimestamp())"
        case "convert_tz", [time, source, target]:
            return f"convert_timezone({joined(source)}, {joined(target)}, {joined(time)})"
        case "from_unixtime", [seconds]:
            # Spark's returns text, which is ambiguous in the hour that ends summer time.
            return f"timestamp_seconds({joined(seconds)})"
        case "date_add" | "date_sub", [time, [first, *_] as span] if first.word == "interval":
            return f"(({joined(time)}) {'+' if name == 'date_add' else '-'} {joined(span)})"
        case "date_format" | "from_unixtime" | "str_to_date", [time, [Token(value=str(form))]]:
            if "%" in form:
                function = "try_to_timestamp" if name == "str_to_date" else name
                return f"{function}({joined(time)}, {literal(_date_pattern(form))})"
        case "convert", [value, [first, *_]] if first.word in _CASTS:
            return f"CAST({joined(value)} AS {_CASTS[first.word]})"
        case "convert", [[*value, using, _]] if using.word == "using":
            return f"CAST({joined(value)} AS STRING)"
        case "cast", [_]:
            for at, token in enumerate(inner[:-1]):
                if token.word == "as" and (kind := _CASTS.get(inner[at + 1].word)):
                    return f"CAST({joined(inner[:at])} AS {kind})"
    return None


def _date_pattern(form: str) -> str:
    """Spark would read `%m` as a percent sign and the minute."""

    def respelt(found: re.Match[str]) -> str:
        if found[1] is None:
            is_plain = re.fullmatch(r"[-:./ ]+", found[0])
            return found[0] if is_plain else "'" + found[0].replace("'", "''") + "'"
        if found[1] not in _DATE_FIELDS:
            raise SqlError(f"{found[0]} in {form!r} is not supported; use date_trunc or extract")
        return _DATE_FIELDS[found[1]]

    return re.sub(r"%(.)|[^%]+", respelt, form)
