"""The columns `number`, `text` and `quality` of a single value."""

import math
import re
from collections.abc import Container
from decimal import Decimal
from typing import Any

from orderwire.pipeline.decoding.formats.tags.documents import Numeral, as_json
from orderwire.pipeline.decoding.spellings import parse_number

NUMERAL = r"-?(?:0|[1-9][0-9]*)(?:\.[0-9]+)?(?:[eE][-+]?[0-9]+)?"
EXACT_CHARACTERS_MAX = 15
"""A double holds every number of this length that has no exponent."""
GOOD = ("true", "good", "ok")
_QUALITY_CHARACTERS_MAX = 256
_BOOLEANS = {"true": 1.0, "false": 0.0}
_is_numeral = re.compile(NUMERAL).fullmatch


def bare_value(text: str) -> str | None:
    """Return the value of text that stands by itself, such as `21.5` or `ON`."""
    word = text.strip(" \t\r\n")
    if word == "null":
        return None
    if word in _BOOLEANS:
        return word
    return Numeral(word) if _is_numeral(word) else text


def number_and_text(value: Any, *, comma: bool = False) -> tuple[float | None, str | None]:
    """Convert a value of a document. With `comma`, a string may have a decimal comma."""
    if value is None:
        return None, None
    if type(value) is Numeral:
        number = float(value)
        if not math.isfinite(number):
            return None, str(value)
        return number, None if _is_exact(number, value) else str(value)
    if isinstance(value, bool):
        return float(value), "true" if value else "false"
    if isinstance(value, str):
        return _number_in(value, comma), storable(value)
    return None, storable(as_json(value))


def _is_exact(number: float, sent: str) -> bool:
    """Return whether a double holds the number that was sent.

    A fraction such as 0.1 counts as exact if the double prints as the same number.
    """
    if len(sent) <= EXACT_CHARACTERS_MAX and "e" not in sent and "E" not in sent:
        return True
    try:
        exact = Decimal(sent)
    except ArithmeticError:  # the exponent is out of range
        return False
    is_integer = sent.lstrip("-").isdigit()
    return (not is_integer and exact == Decimal(repr(number))) or exact == Decimal(number)


def _number_in(text: str, comma: bool) -> float | None:
    if text[:1].isalpha():
        return _BOOLEANS.get(text.rstrip().lower())
    try:
        number = float(parse_number(text, comma=comma))
    except ValueError:
        return _BOOLEANS.get(text.strip().lower())
    return number if math.isfinite(number) else None


def storable(text: str) -> str:
    """Escape lone surrogates as JSON does, because UTF-8 cannot hold them."""
    return text if text.isascii() else text.encode(errors="backslashreplace").decode()


def quality_of(value: Any, good: Container[str] = GOOD) -> str | None:
    """Return a source's word for a quality, or None if its lower case is among `good`."""
    if value is None or value == "":
        return None
    word = str(value) if isinstance(value, str) else as_json(value)
    if word.lower() in good:
        return None
    return "bad" if isinstance(value, bool) else storable(word[:_QUALITY_CHARACTERS_MAX])
