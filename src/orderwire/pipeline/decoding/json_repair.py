"""Text that is almost JSON, as firmware writes it with `printf`, to JSON."""

import re
from typing import NamedTuple

from orderwire.pipeline.decoding import spellings

_TOKEN = re.compile(
    r"""
      "(?P<double>(?:[^"\\]|\\.)*+)"
    | '(?P<single>(?:[^'\\]|\\.)*+)'
    | ["'].*                                                 # a string without an end
    | :\s*+(?P<comma>[-+]?\d++,\d++)(?=\s*+[,}])
    | :(?P<member>[^"'{}\[\],:]*+)(?=[,}])                   # a field's value without quotes
    | (?P<trailing>,)(?=\s*+[}\]])
    | (?P<word>[-+.\w()]++)
    """,
    re.DOTALL | re.VERBOSE,
)
_JSON_NUMBER = re.compile(r"-?(0|[1-9]\d*)(\.\d+)?([eE][-+]?\d+)?", re.ASCII)
_CONSTANTS = {"true": "true", "false": "false", "null": "null", "none": "null"}
_ESCAPES = {"\\'": "'", '"': '\\"'}


class RepairedJson(NamedTuple):
    """The result of `repaired`."""

    text: str
    """It may still be invalid."""
    unreadable: list[str]
    """The fields whose values were replaced by null, such as `t` in `{"t": ovf}`."""


def repaired(text: str, *, comma: bool = False) -> RepairedJson:
    """Correct quotes, the spelling of numbers and constants, trailing commas and a terminator."""
    bare = text.rstrip(" \t\r\n\0,;")
    is_container = bare.endswith(("}", "]"))
    unreadable: list[str] = []
    last_string = ""

    def corrected(found: re.Match[str]) -> str:
        nonlocal last_string
        match found.lastgroup:
            case "double" | "single":
                last_string = found[found.lastgroup]
                escaped = re.sub(r'\\.|"', lambda each: _ESCAPES.get(each[0], each[0]), last_string)
                return f'"{escaped}"'
            case "comma" if comma:
                return f":{spellings.parse_number(found['comma'], comma=True)}"
            case "trailing":
                return ""
            case "member":
                if (literal := _literal(found["member"].strip())) is None:
                    unreadable.append(last_string)
                return f":{literal or 'null'}"
            case "word" if is_container or spellings.is_non_finite(found[0]):
                return _literal(found[0]) or found[0]
        return found[0]

    return RepairedJson(_TOKEN.sub(corrected, bare if is_container else text), unreadable)


def _literal(word: str) -> str | None:
    if _JSON_NUMBER.fullmatch(word):
        return word
    try:
        return str(spellings.parse_number(word))
    except ValueError:
        return _CONSTANTS.get(word.lower())
