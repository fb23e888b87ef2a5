"""Payloads that are lines of CSV with the declared fields, perhaps after a header."""

import csv
import io
from collections.abc import Iterable

from orderwire.base.text import csv_rows
from orderwire.pipeline.decoding.kinds import Notation
from orderwire.pipeline.decoding.values import UndecodableError

REORDERED = "a header without data has another order than --schema: "
"""The start of a dead letter's reason, which the header follows."""
_SHOWN_MAX = 200


def record_of(text: str, notation: Notation) -> dict[str, str]:
    """Return the fields of a payload with one line of data. Raises UndecodableError."""
    header, lines = _parsed(text, notation)
    if header and not lines and _folded(header) != _folded(notation.csv_fields):
        raise UndecodableError(REORDERED + notation.csv_delimiter.join(header)[:_SHOWN_MAX])
    if len(lines) != 1:
        raise UndecodableError(f"expected one line of CSV data, but the payload has {len(lines)}")
    fields = zip(header or notation.csv_fields, lines[0], strict=False)
    return {name: cell for name, cell in fields if cell}


def separated(text: str, notation: Notation) -> list[str]:
    """Return a payload for each line of data. Raises UndecodableError."""
    header, lines = _parsed(text, notation)
    payloads = []
    for line in lines:
        output = io.StringIO()
        writer = csv.writer(output, delimiter=notation.csv_delimiter)
        writer.writerows([header, line] if header else [line])
        payloads.append(output.getvalue())
    return payloads


def reorders(first_line: str, text: str, notation: Notation) -> bool:
    """Return whether a payload needs its file's first line. Raises UndecodableError.

    A header that only renames fields changes nothing, and a payload's own header wins.
    """
    header, _ = _parsed(first_line, notation)
    declared = _folded(notation.csv_fields)
    is_moved = any(
        name in declared and declared.index(name) != at for at, name in enumerate(_folded(header))
    )
    return is_moved and not _has_header(text, notation)


def _has_header(text: str, notation: Notation) -> bool:
    try:
        return bool(_parsed(text.partition("\n")[0], notation)[0])
    except UndecodableError:
        return False


def _parsed(text: str, notation: Notation) -> tuple[list[str], list[list[str]]]:
    """Return the header, which may be empty, and the other lines."""
    delimiter = notation.csv_delimiter
    reader = csv_rows(io.StringIO(text, newline=""), delimiter)
    try:
        lines = [[cell.strip() for cell in line] for line in reader]
    except csv.Error as error:
        raise UndecodableError(f"invalid CSV: {error}") from None
    lines = [line for line in lines if any(line)]
    header = lines.pop(0) if lines and _is_header(lines[0], notation) else []
    while header and not header[-1]:
        header.pop()
    if len({name.lower() for name in header}) < len(header):
        raise UndecodableError("invalid CSV: its header has a name twice")
    count = len(header or notation.csv_fields)
    for line in lines:
        if len(line) < count or any(line[count:]):
            raise UndecodableError(
                f"a line has {len(line)} fields with the delimiter {delimiter!r}, but "
                f"{'the header' if header else '--schema'} has {count}; see --csv-delimiter"
            )
    return header, lines


def _folded(names: Iterable[str]) -> list[str]:
    return [name.lower() for name in names]


def _is_header(line: list[str], notation: Notation) -> bool:
    """Return whether a line is a CSV header.

    A value may equal a field's name, so a header must have most of the names.
    """
    names = {name.lower() for name in notation.csv_fields}
    return 2 * len(names.intersection(map(str.lower, line))) > len(names)
