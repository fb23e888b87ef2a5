"""Divide a file into entries, each with all that is needed to read it without the others."""

import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import NamedTuple

from orderwire.pipeline.ingestion.history import quoting
from orderwire.pipeline.ingestion.history.dialects import (
    SEPARATOR_LINE,
    Dialect,
    could_be_header,
    header_names,
)
from orderwire.pipeline.ingestion.history.findings import FileError, LineError, LineTally
from orderwire.pipeline.ingestion.history.text_files import check_text
from orderwire.pipeline.ingestion.history.times import has_date

Entry = tuple[int, int, str]
"""The number of its first line, the count of its lines, and its text."""
_ANNOTATIONS = ("#group", "#datatype", "#default")
_STATEMENT = re.compile(r"CREATE (DATABASE|RETENTION POLICY) ")
_DATABASE = "# CONTEXT-DATABASE:"
_POLICY = "# CONTEXT-RETENTION-POLICY:"


class EntryContext(NamedTuple):
    """The header and the annotations that earlier lines specify for an entry."""

    header: tuple[str, ...] = ()
    grouped: tuple[str, ...] = ()
    """The columns that InfluxDB's CSV marks as part of a series."""
    defaults: tuple[str, ...] = ()
    """Its values for the empty cells of each column."""
    database: str = ""
    retention_policy: str = ""


class EntrySplitter:
    """Finds the entries with data, and counts the other lines."""

    def __init__(self, dialect: Dialect, tally: LineTally) -> None:
        self.line = 1
        """The number of the next line."""
        self._dialect = dialect
        self._tally = tally
        self._context = EntryContext()
        self._group_flags: list[str] = []
        self._defaults: tuple[str, ...] = ()

    def entries(self, lines: Iterable[str]) -> Iterator[tuple[EntryContext, Entry]]:
        """Yield the file's entries that have data. Raises FileError."""
        quotes = None
        is_data = self._is_json_data
        if self._dialect.syntax == "csv":
            quotes = quoting.csv_quoting(self._dialect.delimiter)
            is_data = self._is_csv_data
        elif self._dialect.syntax == "line protocol":
            quotes = quoting.LINE_PROTOCOL_QUOTING
            is_data = self._is_point
        for span, text in quoting.joined(lines, quotes):
            try:
                if text.strip(" \t\r\n\x1a") and is_data(text):
                    check_text(text)
                    yield self._context, (self.line, span, text)
                else:
                    self._tally.skipped += span
            except LineError as error:
                self._tally.refused.add(error, self.line, span)
            self.line += span

    def _is_json_data(self, text: str) -> bool:
        return not text.startswith("#")

    def _is_point(self, text: str) -> bool:
        if text.startswith(_DATABASE):
            self._context = EntryContext(database=_checked(text).removeprefix(_DATABASE).strip())
        elif text.startswith(_POLICY):
            policy = _checked(text).removeprefix(_POLICY).strip()
            self._context = self._context._replace(retention_policy=policy)
        return not text.lstrip().startswith("#") and not _STATEMENT.match(text)

    def _is_csv_data(self, text: str) -> bool:
        dialect = self._dialect
        if text.startswith(_ANNOTATIONS):
            if text.startswith("#group"):
                self._group_flags = text.strip().split(dialect.delimiter)
            elif text.startswith("#default"):
                cells = _checked(text).removeprefix("#default")
                self._defaults = tuple(map(str.strip, quoting.cells_of(cells, dialect.delimiter)))
            return False
        if self.line < dialect.header_line:
            if has_date(text):
                raise LineError("{} precedes the header; move the header above it", text.strip())
            if not text.startswith("#") and not SEPARATOR_LINE.fullmatch(text):
                title = LineError("{} precedes the header and was skipped", text.strip())
                self._tally.warnings.add(title, self.line)
            return False
        if self.line == dialect.header_line or self._is_later_header(text):
            names = header_names(_checked(text), dialect.delimiter)
            flags = zip(names, self._group_flags, strict=False)
            grouped = tuple(name for name, on in flags if on == "true")
            self._context = EntryContext(tuple(names), grouped, self._defaults)
            return False
        if text.startswith("#"):  # a tag's name may start like a comment, and so does Excel's ####
            return text.count(dialect.delimiter) + 1 >= len(self._context.header)
        return True

    def _is_later_header(self, text: str) -> bool:
        """Return whether a line is another header.

        Joined files and restarted loggers repeat the header, perhaps with other columns.
        """
        name = self._dialect.time_name
        header = self._context.header
        if name.lower() not in text.lower():
            return False
        with suppress(LineError):
            names = header_names(text, self._dialect.delimiter)
            lowered = [each.lower() for each in names]
            if not could_be_header(names) or name.lower() not in lowered:
                return False
            # A tag or a value may equal the time's name, but not in the time's own column.
            is_in_place = (name.lower(), name) in zip(lowered, header, strict=False)
            return (
                bool(name and is_in_place) or len({*lowered} & {*map(str.lower, header)} - {""}) > 1
            )
        return False


def _checked(text: str) -> str:
    """Return a line that later lines depend on. Raises FileError, as its fault ends the file."""
    try:
        check_text(text)
    except LineError as error:
        raise FileError(str(error)) from None
    return text
