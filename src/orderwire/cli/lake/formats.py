"""Formats rows of JSON values, line by line. Nothing is shortened or left out."""

import json
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import chain, count

import msgspec
from rich.cells import cell_len

from orderwire.base.text import csv_field
from orderwire.cli.shell.output import escape_controls

MEASURED_ROWS = 1_000
MEASURED_CHARACTERS = 4 << 20
"""A table takes its column widths from its first rows, up to these limits."""
PADDED_WIDTH_MAX = 120

Rows = Iterable[Sequence[str]]


def _text(value: str) -> str:
    return msgspec.json.decode(value, type=str) if value.startswith('"') else value


def _cell(text: str) -> str:
    return escape_controls(text).replace("\t", "\\t")


def table_lines(columns: Sequence[str], rows: Rows) -> Iterator[str]:
    """Yield the rows as an aligned table.

    A value that is wider than its column moves the rest of its row to the right.
    """
    header = [_cell(name) for name in columns]
    body = (["NULL" if each == "null" else _cell(_text(each)) for each in row] for row in rows)
    measured = []
    characters = 0
    for cells in body:
        measured.append(cells)
        characters += sum(map(len, cells))
        if len(measured) >= MEASURED_ROWS or characters >= MEASURED_CHARACTERS:
            break
    widths = [
        min(max(map(cell_len, column)), PADDED_WIDTH_MAX)
        for column in zip(header, *measured, strict=True)
    ]

    def line(cells: list[str]) -> str:
        padded = [
            cell + " " * (width - cell_len(cell))
            for cell, width in zip(cells[:-1], widths, strict=False)
        ]
        return " | ".join(padded + cells[-1:])

    yield line(header)
    yield "-+-".join("-" * width for width in widths)
    total = 0
    for cells in chain(measured, body):
        total += 1
        yield line(cells)
    yield "(1 row)" if total == 1 else f"({total:,} rows)"


def csv_lines(columns: Sequence[str], rows: Rows) -> Iterator[str]:
    """Yield the rows as CSV.

    Null is an empty field and empty text is quoted. `csv.QUOTE_NOTNULL` would quote all text.
    """
    yield ",".join(map(csv_field, columns))
    for row in rows:
        line = ",".join("" if each == "null" else csv_field(_text(each)) for each in row)
        yield line or '""'  # readers skip an empty line


def _distinct(columns: Sequence[str]) -> list[str]:
    """Number repeated names, as of a join, because a JSON reader would keep only the last."""
    names: list[str] = []
    for given in columns:
        numbered = (f"{given}_{number}" for number in count(2))
        free = (each for each in numbered if each not in names and each not in columns)
        names.append(next(free) if given in names else given)
    return names


def jsonl_lines(columns: Sequence[str], rows: Rows) -> Iterator[str]:
    """Yield an object per row."""
    keys = [json.dumps(name) for name in _distinct(columns)]
    for row in rows:
        yield "{" + ",".join(f"{key}:{value}" for key, value in zip(keys, row, strict=True)) + "}"


def json_lines(columns: Sequence[str], rows: Rows) -> Iterator[str]:
    """Yield one object with `columns` and `rows`."""
    yield f'{{"columns":{json.dumps(_distinct(columns), separators=(",", ":"))},"rows":['
    previous = None
    for line in jsonl_lines(columns, rows):
        if previous is not None:
            yield previous + ","
        previous = line
    if previous is not None:
        yield previous
    yield "]}"


FORMATS: Mapping[str, Callable[[Sequence[str], Rows], Iterator[str]]] = {
    "table": table_lines,
    "csv": csv_lines,
    "json": json_lines,
    "jsonl": jsonl_lines,
}
