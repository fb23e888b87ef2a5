"""Recognise a file's format from its first lines."""

import re
from collections.abc import Sequence
from contextlib import suppress
from typing import Literal, NamedTuple

from orderwire.pipeline.decoding.spellings import is_number
from orderwire.pipeline.ingestion.history.findings import FileError, LineError, shown
from orderwire.pipeline.ingestion.history.headers import time_columns
from orderwire.pipeline.ingestion.history.numbers import decimal_marks
from orderwire.pipeline.ingestion.history.options import ImportOptions
from orderwire.pipeline.ingestion.history.quoting import cells_of, csv_quoting, joined
from orderwire.pipeline.ingestion.history.times import has_date

TITLE_LINES_MAX = 100
"""How many lines may precede a header."""
SEPARATOR_LINE = re.compile(r'"?sep=(.)"?\s*', re.IGNORECASE)
_DELIMITERS = "\t;,|"
_EXPORT_MARKS = ("# INFLUXDB EXPORT", "# DDL", "# DML")
_JSON = re.compile(r'(\[\s*)?\{\s*["}]')
_POINT = re.compile(r'(?:[^ \\]|\\.)++ +(?:[^ =,\\]|\\.)++=[-+.\d"tTfF]')


class Dialect(NamedTuple):
    """How a file is written. All but `syntax` describes CSV."""

    syntax: Literal["csv", "json", "line protocol"]
    delimiter: str = ""
    header_line: int = 0
    time_name: str = ""
    """The name of the time's column, by which a later header is recognised."""
    decimal_marks: str = ""


def dialect_of(head: Sequence[str], options: ImportOptions) -> Dialect:
    """Return the format of a file, given its first lines. Raises FileError."""
    if any(line.startswith(_EXPORT_MARKS) for line in head):
        return Dialect("line protocol")
    data = [line for line in map(str.strip, head) if line and not line.startswith("#")]
    first = data[0] if data else ""
    if first in ("[", "{", "[{"):
        raise FileError(
            "it is one JSON document, not JSON Lines; convert an array with: jq -c '.[]' FILE"
        )
    if _JSON.match(first):
        return Dialect("json")
    if found := _csv_dialect(head, options):
        return found
    for line in data[:TITLE_LINES_MAX]:
        if _JSON.match(line):
            return Dialect("json")
        if _POINT.match(line):
            return Dialect("line protocol")
    if not data:
        return Dialect("json")
    wanted = " or ".join(map(repr, options.time_field)) or "for the time"
    raise FileError(
        f"it is neither JSON Lines, line protocol, nor CSV whose header has a column {wanted}. It "
        f"starts with {shown(first)}; add a header, or check --time-field and --csv-delimiter"
    )


def header_names(text: str, delimiter: str) -> list[str]:
    """Split a header, which some loggers write as a comment. Raises LineError."""
    names = [" ".join(cell.split()) for cell in cells_of(text.removeprefix("#"), delimiter)]
    while names and not names[-1]:
        names.pop()
    return names


def could_be_header(names: Sequence[str]) -> bool:
    """Return whether cells can be a header, unlike data or a title like `Date:,2026-10-24`."""
    return len(names) > 1 and not any(map(has_date, names))


def _csv_dialect(head: Sequence[str], options: ImportOptions) -> Dialect | None:
    announced = SEPARATOR_LINE.fullmatch(head[0]) if head else None
    delimiters = options.csv_delimiter or (announced[1] if announced else _DELIMITERS)
    found = [each for mark in delimiters if (each := _with_delimiter(head, mark, options))]
    return max(found, key=lambda each: each[0])[1] if found else None


def _with_delimiter(
    head: Sequence[str], delimiter: str, options: ImportOptions
) -> tuple[bool, Dialect] | None:
    """Find the header before the first data. Also return whether the time has a known name."""
    rows: list[tuple[int, list[str]]] = []
    line = 1
    for span, text in joined(head, csv_quoting(delimiter)):
        with suppress(LineError):
            if not text.startswith("#datatype") and (names := header_names(text, delimiter)):
                rows.append((line, names))
        line += span
    found = _named_header([names for _, names in rows], options.time_field)
    is_named = found is not None
    if found is None and not options.time_field:
        found = _header_above_dates([names for _, names in rows])
    if found is None:
        return None
    row, time = found
    line, names = rows[row]
    values = (cell for _, cells in rows[row + 1 :] for at, cell in enumerate(cells) if at != time)
    marks = decimal_marks(values)
    if delimiter == "," and "." in marks:
        marks = "."
    elif delimiter == ";" and marks == ".":
        marks = ""  # with this delimiter, one version number does not make `1,234` a thousand
    return is_named, Dialect("csv", delimiter, line, names[time], marks)


def _named_header(rows: list[list[str]], time_fields: Sequence[str]) -> tuple[int, int] | None:
    """Return the indexes of the header and of its time. A title may have such a name too."""
    found = None
    width = 0
    for at, names in enumerate(rows[: TITLE_LINES_MAX + 1]):
        if found and any(has_date(cell) or is_number(cell) for cell in names[found[1] :][:1]):
            break
        time = time_columns(names, time_fields) if could_be_header(names) else []
        if time and (len(names) > width or width == 2):
            found = (at, time[0])
            width = len(names)
    return found


def _header_above_dates(rows: list[list[str]]) -> tuple[int, int] | None:
    """Return the indexes of the header above a first column of dates, and of that column.

    Such a column is the time, whatever its name. Of two headers, none is chosen.
    """
    for at, cells in enumerate(rows[: TITLE_LINES_MAX + 2]):
        if at and has_date(cells[0]) and could_be_header(rows[at - 1]):
            has_units = at > 1 and len(rows[at - 2]) >= max(3, len(rows[at - 1]))
            return None if has_units else (at - 1, 0)
    return None
