"""How devices write numbers and booleans as text. The parsers raise ValueError."""

import re
from decimal import Decimal

_FLAGS = re.ASCII | re.IGNORECASE
_FINITE = re.compile(r"[-+]?(\d+(\.\d*)?|\.\d+)(e[-+]?\d{1,9})?", _FLAGS)
_NON_FINITE = re.compile(r"[-+]?((?P<nan>nan(\(\w*\))?)|inf|infinity)", _FLAGS)
"""C libraries also print `-nan` and `-nan(ind)`."""
_THOUSANDS = re.compile("[. \u00a0\u202f]")
_GROUPED = re.compile(rf"[-+]?[1-9]\d{{0,2}}({_THOUSANDS.pattern}\d{{3}})+(,\d*)?", _FLAGS)
_POINT_OR_THOUSANDS = re.compile(r"[-+]?[1-9]\d{0,2}\.\d{3}", _FLAGS)
_BOOLEANS = {
    **dict.fromkeys(("true", "on", "yes", "1"), True),
    **dict.fromkeys(("false", "off", "no", "0"), False),
}


def is_non_finite(value: object) -> bool:
    """Return whether a value is text for NaN or an infinity."""
    return isinstance(value, str) and _NON_FINITE.fullmatch(value) is not None


def parse_number(text: str, *, comma: bool = False) -> Decimal:
    """Read a number. With a decimal comma, `1.234` is refused, because it has two meanings."""
    word = text.strip()
    if comma:
        if _POINT_OR_THOUSANDS.fullmatch(word):
            raise ValueError(text)
        if _GROUPED.fullmatch(word):
            word = _THOUSANDS.sub("", word)
        word = word.replace(",", ".")
    if _FINITE.fullmatch(word):
        return Decimal(word)
    if found := _NON_FINITE.fullmatch(word):
        return Decimal("NaN" if found["nan"] else word)
    raise ValueError(text)


def is_number(text: str, *, comma: bool = False) -> bool:
    """Return whether `parse_number` accepts this text."""
    try:
        parse_number(text, comma=comma)
    except ValueError:
        return False
    return True


def parse_boolean(value: bool | int | str) -> bool:
    """Read `true`, `on`, `yes`, `1` or an opposite, in any case."""
    if isinstance(value, bool):
        return value
    if (found := _BOOLEANS.get(str(value).strip().lower())) is None:
        raise ValueError(value)
    return found
