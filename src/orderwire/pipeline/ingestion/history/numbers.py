"""Numbers as spreadsheets write them: with decimal commas, and with marks between thousands."""

import re
from collections.abc import Iterable

from orderwire.pipeline.ingestion.history.findings import LineError

_SPACES = " \u00a0\u202f'\u2019"
_EITHER = re.compile(r"[-+]?[1-9]\d{0,2}([.,])\d{3}", re.ASCII)
"""Its mark may precede a fraction, or the last three digits."""
_NEGATIVE = re.compile(r"\((\d[^()]*)\)|(\d[^-]*)-")
_FULL_WIDTH_OFFSET = 0xFEE0
_TO_ASCII = {ord(each) + _FULL_WIDTH_OFFSET: each for each in "0123456789.,+-"}
_TO_ASCII[ord("\N{MINUS SIGN}")] = "-"
_ADDRESS = re.compile(r"\d{1,3}(\.[012]\d\d){3}", re.ASCII)


def _written_with(mark: str, grouping: str) -> re.Pattern[str]:
    whole = rf"(?:\d*|[1-9]\d{{0,2}}([{grouping}{_SPACES}])\d{{3}}(?:\1\d{{3}})*)"
    return re.compile(rf"[-+]?{whole}(?:[{mark}]\d+)?(?:[eE][-+]?\d+)?", re.ASCII)


_PATTERNS = {".": _written_with(".", ","), ",": _written_with(",", ".")}
_TO_PLAIN = {
    ".": str.maketrans("", "", "," + _SPACES),
    ",": str.maketrans(",", ".", "." + _SPACES),
}


def decimal_marks(cells: Iterable[str]) -> str:
    """Return the decimal marks that some of these cells have beyond doubt."""
    marks = {
        mark
        for cell in cells
        for mark, pattern in _PATTERNS.items()
        if mark in cell and pattern.fullmatch(cell) and not _EITHER.fullmatch(cell)
    }
    return "".join(sorted(marks))


def respelled(cell: str, marks: str, *, decimal_comma: bool) -> str:
    """Return a number as JSON would write it, and other text as it is. Raises LineError.

    `marks` are the `decimal_marks` of the file's first lines.
    """
    text = cell.translate(_TO_ASCII)
    if found := _NEGATIVE.fullmatch(text):
        text = f"-{found[1] or found[2]}"
    if found := _EITHER.fullmatch(text):
        return text.translate(_TO_PLAIN[_decimal_mark(found, marks, decimal_comma)])
    for mark, pattern in _PATTERNS.items():
        if pattern.fullmatch(text) and not _ADDRESS.fullmatch(text):
            return text.translate(_TO_PLAIN[mark])
    return cell


def _decimal_mark(number: re.Match[str], marks: str, decimal_comma: bool) -> str:
    if decimal_comma:
        if number[1] == "," or "." not in marks:
            return ","
    elif marks == "." or number[1] == (marks or "."):
        return marks or "."
    raise LineError(
        "the number {} may have a fraction or thousands; pass --decimal-comma if all the file's "
        "fractions follow a comma, or save it without marks between thousands",
        number[0],
    )
