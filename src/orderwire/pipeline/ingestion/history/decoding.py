"""Decode a block into files of readings, which wait for `matching`. Executors run it."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from operator import itemgetter
from pathlib import PurePath

import pyarrow as pa

from orderwire.base.tabular.locations import Location
from orderwire.pipeline.decoding.formats.tags.documents import LimitError
from orderwire.pipeline.ingestion.history.blocks import HistoryBlock
from orderwire.pipeline.ingestion.history.csv_reader import CsvReader
from orderwire.pipeline.ingestion.history.entries import EntryContext
from orderwire.pipeline.ingestion.history.findings import LineError, LineTally
from orderwire.pipeline.ingestion.history.json_reader import JsonReader
from orderwire.pipeline.ingestion.history.live_edge import Edges, ahead_of
from orderwire.pipeline.ingestion.history.matching import READINGS, WaitingFile, write_waiting
from orderwire.pipeline.ingestion.history.options import ImportOptions
from orderwire.pipeline.ingestion.history.point_reader import PointReader
from orderwire.pipeline.ingestion.history.reader import EntryReader, Row, UntimedError

FILE_ROWS = 131_072
READERS: dict[str, Callable[..., EntryReader]] = {
    "csv": CsvReader,
    "json": JsonReader,
    "line protocol": PointReader,
}
_IMPORTED_BEFORE = (
    "the table has this line as an import with other options read it ({}), and it was not added "
    "again. Keep those options, or first erase the earlier readings"
)
_compared = itemgetter(0, 2, 3, 6)
"""Time, tag, number and quality."""


@dataclass
class DecodedBlock:
    """A task's report on one block."""

    waiting: list[WaitingFile] = field(default_factory=list)
    tally: LineTally = field(default_factory=LineTally)
    former: dict[ImportOptions, WaitingFile] = field(default_factory=dict)
    """Readings that only earlier options give. Their lines were refused."""


@dataclass
class _EarlierImport:
    """Finds the lines that other options read differently."""

    reader: EntryReader
    has_same_tags: bool
    """Otherwise a reading may get another tag or become a quality, if it keeps its time."""
    former: list[Row] = field(default_factory=list)
    """One reading of each such line."""
    replacements: set[Row] = field(default_factory=set)

    def differs(self, context: EntryContext, text: str, rows: Sequence[Row]) -> bool:
        kept = set(map(_compared, rows))
        times = () if self.has_same_tags else {new[0] for new in rows}
        for old in _read(self.reader, context, text)[0]:
            if _compared(old) not in kept:
                if old[0] in times and all(new[2] != old[2] for new in rows):
                    continue
                self.former.append(old)
                self.replacements.add(next((new for new in rows if new[2] == old[2]), rows[0]))
                return True
        return False

    def evidence(self) -> list[Row]:
        """Return the former readings whose presence in the table shows the earlier import.

        In another time zone, a constant tag has mostly the same readings, which prove nothing.
        """
        return [each for each in self.former if each not in self.replacements] or self.former


def decode(
    folder: Location, options: ImportOptions, now_us: int, edges: Edges, block: HistoryBlock
) -> DecodedBlock:
    """Stage the readings of each line, or else refuse it."""
    stem = PurePath(block.file.name.removesuffix(".gz")).stem
    reader, *others = (
        READERS[block.dialect.syntax](each, block.dialect, stem, now_us)
        for each in (options, *block.earlier)
    )
    earlier = [_EarlierImport(each, each.options.naming() == options.naming()) for each in others]
    report = DecodedBlock()
    collected: list[Row] = []
    for context, entries in block.sections():
        for line, span, text in entries:
            rows, error = _read(reader, context, text)
            if edges and (early := ahead_of(edges, rows)):
                rows, error = [], early
            for each in earlier:
                if rows and each.differs(context, text, rows):
                    rows = []
                    error = LineError(_IMPORTED_BEFORE, each.reader.options.as_flags())
            if error:
                report.tally.refused.add(error, line, span)
            elif rows:
                report.tally.imported += span
            else:
                report.tally.skipped += span
            for warning in reader.warnings:
                report.tally.warnings.add(warning, line)
            collected += rows
            if len(collected) >= FILE_ROWS:
                report.waiting.append(_write(collected, folder, block.file))
                collected = []
    if collected:
        report.waiting.append(_write(collected, folder, block.file))
    report.tally.has_good = reader.qualities.has_good
    report.tally.first_bad = reader.qualities.first_bad
    report.tally.used_rules = reader.tags.used
    for each in earlier:
        if each.former:
            report.former[each.reader.options] = _write(each.evidence(), folder, block.file)
    return report


def _read(
    reader: EntryReader, context: EntryContext, text: str
) -> tuple[list[Row], LineError | None]:
    reader.warnings.clear()
    try:
        return reader.read(context, text), None
    except UntimedError as error:
        return error.rows, error
    except LineError as error:
        return [], error
    except LimitError:
        return [], LineError("it is nested too deeply; correct or remove it")


def _write(rows: Sequence[Row], folder: Location, origin: Location) -> WaitingFile:
    columns = [list(map(itemgetter(at), rows)) for at in range(len(READINGS))]
    return write_waiting(pa.table(columns, READINGS), folder, origin)
