"""Quoted text, within which a line break or a delimiter has no meaning."""

import csv
import re
from collections import deque
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from orderwire.base.text import csv_rows
from orderwire.pipeline.ingestion.history.findings import LineError
from orderwire.pipeline.ingestion.history.text_files import LINE_CHARACTERS_MAX

QUOTED_LINES_MAX = 1_000


class Quoting(NamedTuple):
    """Patterns for the lines of an entry that has several."""

    opens: re.Pattern[str]
    """A first line, which ends within quotes."""
    inside: re.Pattern[str]
    """The start of a later line, up to the closing quote."""
    closes: re.Pattern[str]
    """That quote, with the end of its field."""


def csv_quoting(delimiter: str) -> Quoting:
    """Return the patterns for CSV."""
    mark = re.escape(delimiter)
    inside = r'(?:[^"]++|"")*+'
    cell = rf'(?: *+"{inside}" *|(?! *+")[^{mark}]*+)'
    opens = rf'(?:{cell}{mark})*+ *+"{inside}'
    return Quoting(*map(re.compile, (opens, inside, rf'" *(?:{mark}|\s*+\Z)')))


_IN_STRING = r'(?:[^"\\]++|\\[\s\S])*+'
LINE_PROTOCOL_QUOTING = Quoting(
    re.compile(rf'(?:[^=\\]++|\\.|=(?!")|="{_IN_STRING}")*+="{_IN_STRING}'),
    re.compile(_IN_STRING),
    re.compile(r'"(?:,|(?: -?\d+)?\s*+\Z)'),
)


def joined(lines: Iterable[str], quoting: Quoting | None) -> Iterator[tuple[int, str]]:
    """Yield the number of lines and the text of each entry.

    A line whose quote is never closed properly stays alone, so that it costs no other line.
    """
    source = iter(lines)
    ahead: deque[str] = deque()
    while (line := ahead.popleft() if ahead else next(source, None)) is not None:
        if quoting and '"' in line and line[0] != "#" and quoting.opens.fullmatch(line):
            further = _further_lines(source, ahead, quoting)
            yield 1 + further, line + "".join(ahead.popleft() for _ in range(further))
        else:
            yield 1, line


def _further_lines(source: Iterator[str], ahead: deque[str], quoting: Quoting) -> int:
    characters = 0
    for at in range(QUOTED_LINES_MAX):
        if at == len(ahead):
            if characters > LINE_CHARACTERS_MAX or (read := next(source, None)) is None:
                break
            ahead.append(read)
        line = ahead[at]
        characters += len(line)
        inside = quoting.inside.match(line)
        assert inside is not None
        if inside.end() < len(line):
            if (closed := quoting.closes.match(line, inside.end())) is None:
                break
            if not quoting.opens.fullmatch(line, closed.end()):
                return at + 1
    return 0


def cells_of(text: str, delimiter: str) -> list[str]:
    """Split an entry of CSV. Raises LineError."""
    text = text.rstrip(" \r\n")
    if '"' not in text and delimiter != " ":
        return text.split(delimiter)
    try:
        return next(csv_rows([text], delimiter))
    except csv.Error:
        raise LineError(
            "the quotes in {} do not match; close them, and double those within a field", text
        ) from None
