"""LIKE, and regular expressions.

MySQL matches with ICU, and DuckDB with RE2, which never backtracks. A pattern is respelled piece by
piece. Where a piece differs only for rare characters, a text that has one of them is an error.
"""

import re
from collections.abc import Callable
from typing import NamedTuple

from orderwire.pipeline.storage.reader.spelling import literal
from orderwire.server.sql.errors import SqlError
from orderwire.server.sql.mysql.conversions import as_text
from orderwire.server.sql.mysql.templates import failure, fill
from orderwire.server.sql.mysql.texts import searched
from orderwire.server.sql.mysql.values import (
    Bound,
    SqlKind,
    Value,
    condition,
    literal_text,
    unsupported,
)

_LINE_ENDS = r"\n-\r\x{85}\x{2028}\x{2029}"
_CIRCLED = r"\x{24b6}-\x{24e9}\x{1f130}-\x{1f149}\x{1f150}-\x{1f169}\x{1f170}-\x{1f189}"
_LETTERS = {"[:alpha:]": r"\pL", "[:alnum:]": r"\pL\p{Nd}", "[:lower:]": r"\p{Ll}"}
_LETTERS |= {"[:upper:]": r"\p{Lu}"}
_CLASSES = {
    **_LETTERS,
    **dict.fromkeys((r"\d", "[:digit:]"), r"\p{Nd}"),
    **dict.fromkeys((r"\s", "[:space:]"), r"\t-\r\x{85}\pZ"),
    r"\w": rf"\pL\pM\p{{Nd}}\p{{Nl}}\p{{Pc}}\x{{200c}}\x{{200d}}{_CIRCLED}",
    "[:blank:]": r"\t\p{Zs}",
    "[:punct:]": r"\pP",
}
_RARE = {
    # A piece, the texts in which it would differ, and what to do.
    "$": (f"[{_LINE_ENDS}]$", "ends with a line break, so $ cannot match it; TRIM it"),
    **dict.fromkeys((r"\b", r"\B"), (r"[^\x00-\x7f]", r"is not ASCII, so use \W in place of \b")),
    **dict.fromkeys(
        _LETTERS,
        (rf"[\pM\p{{Lm}}\p{{Nl}}ªº{_CIRCLED}]", r"has rare letters, so use \w or list the letters"),
    ),
}
_ESCAPED = r"\\[^\w\x7f-\U0010ffff]|\\[_fnrt]"
_IN_SET = rf"(?:{_ESCAPED}|[^-\\\[\]&])"
_MEMBER = re.compile(rf"\[:\w+:\]|\\[dsw]|{_IN_SET}(?:-{_IN_SET})?|-")
_PIECE = re.compile(
    rf"(?P<set>\[\^?+(?!:)-?(?:\[:\w+:\]|\\[dsw]|{_IN_SET}(?:-{_IN_SET})?+)*+-?(?<![\[^])\])"
    rf"|(?P<atom>{_ESCAPED}|\\[dDsSwW]|[^\\\[\]{{}}()|^$*+?])"
    r"|(?P<anchor>[$^]|\\[bB])|(?P<open>\((?:\?:)?)|(?P<close>\))"
    r"|(?P<repeat>(?:[*+?]|\{[0-9]{1,3}(?:,[0-9]{0,3})?\})\??)|\||(?P<other>.)",
    re.DOTALL,
)
_CHARACTERS_MAX = 100_000


def like(value: Value, pattern: Value, escape: Value | None = None) -> Value:
    """Return the result of LIKE. Raises SqlError."""
    mark = "\\" if escape is None else literal_text(escape, "ESCAPE")
    if len(mark.encode()) != 1 or mark in "%_":
        raise unsupported(f"ESCAPE {mark[:10]!r}", "use one character, such as '|'")
    subject, form = searched(value, pattern)
    given = pattern.literal if isinstance(pattern.literal, str) else "_"
    if "_" in given or mark in given:  # DuckDB's LIKE would backtrack
        pieces = f"regexp_extract_all({form}, {literal(f'(?s){re.escape(mark)}.|.')})"
        one = "CASE c WHEN '%' THEN '.*' WHEN '_' THEN '.' ELSE regexp_escape(right(c, 1)) END"
        whole = f"array_to_string(list_transform({pieces}, lambda c: {one}), '')"
        test = f"regexp_full_match({subject}, {whole}, 's')"
    else:
        test = f"{subject} LIKE {form}"
    prefix = re.split(f"[%_{re.escape(mark)}\ud7ff-\U0010ffff]", given)[0]
    if not (prefix and value.is_column and subject == value.sql):
        return condition(test)
    end = literal(prefix[:-1] + chr(ord(prefix[-1]) + 1))
    bounds = [Bound(subject, ">=", [literal(prefix)], False), Bound(subject, "<=", [end], False)]
    return condition(test, bounds)


class _Search(NamedTuple):
    text: str
    """The text in DuckDB's SQL."""
    pattern: str
    """The pattern as a literal for RE2."""
    outline: re.Pattern[str]
    """The pattern with `a` for each character, which has its groups and its shortest match."""


def _search(value: Value, pattern: Value) -> _Search:
    given = literal_text(pattern, "a regular expression")
    if not 0 < len(given) <= _CHARACTERS_MAX:
        raise SqlError(f"a regular expression must have 1 to {_CHARACTERS_MAX:,} characters")
    pieces = list(_PIECE.finditer(given))
    try:
        outline = _outline(pieces)
    except (re.error, IndexError):
        raise unsupported(
            f"the regular expression {given[:60]!r}",
            "leave out flags, lookarounds and back-references, and escape lone brackets",
        ) from None
    text = as_text(value)
    members = (_MEMBER.findall(each[0][1:]) if each["set"] else [each[0]] for each in pieces)
    for rare, problem in {_RARE[m]: None for each in members for m in each if m in _RARE}:
        error = failure(f"a text for a regular expression {problem}")
        text = fill(f"if(regexp_matches($0, '{rare}'), {error}, $0)", text)
    return _Search(text, literal("(?i)" * value.ignores_case + "".join(map(_re2, pieces))), outline)


def _outline(pieces: list[re.Match[str]]) -> re.Pattern[str]:
    """Raise re.error or IndexError if the pattern is invalid, or repeats what may be empty."""
    parts: list[str] = []
    opened = []
    repeatable = None
    for piece in pieces:
        kind = piece.lastgroup
        is_empty = piece[0] != "?" and kind == "repeat" and re.fullmatch(repeatable or "", "")
        if kind == "other" or is_empty or (kind == "repeat" and repeatable is None):
            raise re.error(piece[0])
        parts.append({"set": "a", "atom": "a", "anchor": ""}.get(kind or "", piece[0]))
        repeatable = "a" if kind in ("set", "atom") else None
        if kind == "open":
            opened.append(len(parts) - 1)
        elif kind == "close":
            repeatable = "".join(parts[opened.pop() :])
    return re.compile("".join(parts))


def _re2(piece: re.Match[str]) -> str:
    given = piece[0]
    if piece["set"]:
        start = "[^" if given[1] == "^" else "["
        return start + _MEMBER.sub(_member, given[len(start) : -1]) + "]"
    if members := _CLASSES.get(given.lower()):
        return f"[{'^' * given.isupper()}{members}]"
    return f"[^{_LINE_ENDS}]" if given == "." else given


def _member(found: re.Match[str]) -> str:
    if found[0].startswith("[:") and found[0] not in _CLASSES:
        raise unsupported(f"the class {found[0][:20]}", "list its characters")
    return _CLASSES.get(found[0], r"\-" if found[0] == "-" else found[0])


def regexp_like(value: Value, pattern: Value) -> Value:
    """Return the result of REGEXP. Raises SqlError."""
    search = _search(value, pattern)
    return condition(f"regexp_matches({search.text}, {search.pattern})")


def _regexp_substr(value: Value, pattern: Value) -> Value:
    search = _search(value, pattern)
    return Value(f"regexp_extract_all({search.text}, {search.pattern})[1]", SqlKind.TEXT)


def _regexp_replace(value: Value, pattern: Value, replacement: Value) -> Value:
    search = _search(value, pattern)
    if search.outline.fullmatch(""):
        raise unsupported("replacing a match that may be empty", "write + in place of *")

    def respelled(found: re.Match[str]) -> str:
        if found[1] and int(found[1]) <= search.outline.groups:
            return f"\\{found[1]}"
        if found[2]:
            return found[2].replace("\\", "\\\\")
        raise unsupported(f"{found[0]!r} in this replacement", r"write $1 for a group, \$ for $")

    given = literal_text(replacement, "the replacement of REGEXP_REPLACE")
    new = literal(re.sub(r"\$([0-9])(?![0-9])|\\([^uU])|[$\\]", respelled, given))
    return Value(f"regexp_replace({search.text}, {search.pattern}, {new}, 'g')", SqlKind.TEXT)


FUNCTIONS: dict[str, Callable[..., Value]] = {
    "regexp_like": regexp_like,
    "regexp_replace": _regexp_replace,
    "regexp_substr": _regexp_substr,
}
