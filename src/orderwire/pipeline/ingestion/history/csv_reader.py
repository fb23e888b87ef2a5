"""The readings of a line of CSV."""

import re
from functools import lru_cache

from orderwire.base.text import csv_field
from orderwire.pipeline.decoding.formats.tags.values import bare_value, number_and_text
from orderwire.pipeline.ingestion.history.entries import EntryContext
from orderwire.pipeline.ingestion.history.findings import LineError
from orderwire.pipeline.ingestion.history.headers import HeaderColumns, time_columns
from orderwire.pipeline.ingestion.history.numbers import respelled
from orderwire.pipeline.ingestion.history.quoting import cells_of
from orderwire.pipeline.ingestion.history.reader import Row
from orderwire.pipeline.ingestion.history.row_reader import RowReader, Value
from orderwire.pipeline.ingestion.history.split_times import check_time_is_whole
from orderwire.pipeline.ingestion.history.templates import CACHE_SIZE
from orderwire.pipeline.ingestion.history.times import has_date

_is_short_number = re.compile(r"-?(?:0|[1-9][0-9]{0,7})(?:\.[0-9]{1,7})?").fullmatch
"""A double holds it exactly."""
_ROW_NAME = re.compile(r'"\d+"')
"""R numbers the rows without giving the header a column for that."""
_DECORATED = re.compile(r"[-+($€£]{0,2}\d[\d.,]*+\s?[^\d\s]{0,6}")


class CsvReader(RowReader):
    """Reads lines of CSV according to their header."""

    def __post_init__(self) -> None:
        super().__post_init__()
        self._context: EntryContext | None = None
        """The context of the last line, from whose header `_columns` comes."""
        self._columns = HeaderColumns((), [])
        self._has_points = not self.options.decimal_comma and "," not in self.dialect.decimal_marks
        """Whether a comma is never a decimal mark in this file."""
        self._cached_value = lru_cache(CACHE_SIZE)(self._any_value)

    def read(self, context: EntryContext, text: str) -> list[Row]:
        """See `EntryReader.read`."""
        if context is not self._context:
            self._columns = self._columns_of(context)
            self._context = context
        columns = self._columns
        written = cells_of(text, self.dialect.delimiter)
        if (
            len(written) > len(columns.names)
            and columns.time == [0]
            and _is_numbered(text, written)
        ):
            del written[0]
        cells = [cell.strip() or None for cell in written]
        if not any(cells):
            return []
        if len(cells) != len(columns.names):
            self._fit(cells)
        if columns.measurement is not None:  # in any other file, `#default` starts a comment
            for at, default in enumerate(context.defaults[: len(cells)]):
                cells[at] = cells[at] or default or None
        for at in columns.unnamed:
            if (cell := cells[at]) and (at or not cell.isdigit()):  # pandas numbers its rows
                raise LineError("{} is in a column without a name; complete the header", cell)
        if not self.options.time_field:
            check_time_is_whole(columns.names, cells, columns.time, columns.others, can_join=True)
        if columns.stored:
            for exact in (columns.topic, columns.tag, *map(columns.stored.get, ("text", "bytes"))):
                if exact is not None:
                    cells[exact] = _unprotected(written[exact]) or None
        return self.read_row(columns, cells)

    def value_of(self, cell: str | None) -> Value:
        """Read a cell like a bare payload, once a spreadsheet's number is in plain form."""
        if cell is None:
            return None, None
        if self._has_points and _is_short_number(cell):
            return float(cell), None
        return self._cached_value(cell)

    def _any_value(self, cell: str) -> Value:
        marks = self.dialect.decimal_marks
        comma = self.options.decimal_comma
        is_text = self._columns.measurement is not None and self.dialect.delimiter == ","
        plain = cell if is_text else respelled(cell, marks, decimal_comma=comma)
        number, text = number_and_text(bare_value(plain))
        if number is None and _DECORATED.fullmatch(cell) and cell.count(".") < 2:
            warning = "the value {} is more than a number, so it was stored as text"
            self.warnings.append(LineError(warning, cell))
        # `100,200,255` may be a colour, so only a plain number loses its spelling.
        is_plain = plain == (cell if self._has_points else cell.replace(",", "."))
        return number, None if text is None and is_plain else cell

    def _columns_of(self, context: EntryContext) -> HeaderColumns:
        names = context.header
        time = time_columns(names, self.options.time_field)
        time = time or time_columns(names, [self.dialect.time_name])
        if not time:
            raise LineError("no header with the time's column precedes it; add one")
        return self.assigned(names, time, context.grouped)

    def _fit(self, cells: list[str | None]) -> None:
        """Pad a line's cells to the header's columns. Raises LineError if they do not fit.

        Home Assistant leaves out the cells of attributes that an entity does not have.
        """
        columns = self._columns
        count = len(self._columns.names)
        missing = range(len(cells), count)
        are_optional = columns.value is not None and set(missing) <= set(columns.others)
        if any(cells[count:]) or (missing and not are_optional):
            raise LineError(
                "its fields do not match the header's columns ({}); complete the line or the "
                "header, and quote values that contain the delimiter",
                f"{len(cells)} instead of {count}",
            )
        cells += [None] * len(missing)


def _is_numbered(text: str, cells: list[str]) -> bool:
    return _ROW_NAME.match(text) is not None and has_date(cells[1])


def _unprotected(cell: str) -> str:
    """Remove the apostrophe that Orderwire's own CSV has before a formula."""
    is_protected = cell.startswith("'") and csv_field(cell[1:]) == csv_field(cell)
    return cell[1:] if is_protected else cell
