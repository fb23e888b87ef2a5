"""Decode a block into files of readings, which wait for `matching`. Executors run it."""

import uuid
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from itertools import chain
from operator import itemgetter
from pathlib import PurePath

import msgspec
import pyarrow as pa

from orderwire.base.tabular.locations import Location, put
from orderwire.pipeline.decoding.formats.tags.documents import LimitError
from orderwire.pipeline.ingestion.history.blocks import HistoryBlock
from orderwire.pipeline.ingestion.history.csv_reader import CsvReader
from orderwire.pipeline.ingestion.history.entries import EntryContext
from orderwire.pipeline.ingestion.history.findings import LineError, LineTally
from orderwire.pipeline.ingestion.history.json_reader import JsonReader
from orderwire.pipeline.ingestion.history.matching import ROWS, WaitingFile, write_waiting
from orderwire.pipeline.ingestion.history.options import ImportOptions
from orderwire.pipeline.ingestion.history.point_reader import PointReader
from orderwire.pipeline.ingestion.history.reader import EntryReader, Row, UntimedError
from orderwire.pipeline.ingestion.history.repeated_hour import Unsettled, settled
from orderwire.pipeline.ingestion.history.series import Aliases
from orderwire.pipeline.ingestion.history.times import RepeatedTime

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
    unsettled: list[Location] = field(default_factory=list)
    """Files of the readings whose local times occur twice, which wait for `settle`."""


@dataclass
class _EarlierImport:
    """Finds the lines that other options read differently."""

    reader: EntryReader
    has_same_tags: bool
    """Otherwise a reading may get another tag or become a quality, if it keeps its time."""
    former: list[Row] = field(default_factory=list)
    """One reading of each such line."""
    replacements: set[tuple[object, ...]] = field(default_factory=set)
    """The rows that this import has for them, without their arrivals."""

    def differs(self, context: EntryContext, text: str, rows: Sequence[Row]) -> bool:
        kept = set(map(_compared, rows))
        times = () if self.has_same_tags else {new[0] for new in rows}
        for old in _read(self.reader, context, text)[0]:
            if _compared(old) not in kept:
                if old[0] in times and all(new[2] != old[2] for new in rows):
                    continue
                self.former.append(old)
                self.replacements.add(next((new for new in rows if new[2] == old[2]), rows[0])[:-1])
                return True
        return False

    def evidence(self) -> list[Row]:
        """Return the former readings whose presence in the table shows the earlier import.

        In another time zone, a constant tag has mostly the same readings, which prove nothing.
        """
        return [each for each in self.former if each[:-1] not in self.replacements] or self.former


def decode(
    folder: Location, options: ImportOptions, now_us: int, aliases: Aliases, block: HistoryBlock
) -> DecodedBlock:
    """Stage the readings of each line, or else refuse it."""
    stem = PurePath(block.file.name.removesuffix(".gz")).stem
    new_reader = READERS[block.dialect.syntax]
    reader = new_reader(options, block.dialect, stem, now_us)
    # Up to 0.8.0, an import without a zone read local times as UTC.
    others = [new_reader(each, block.dialect, stem, now_us, "Z") for each in block.earlier]
    earlier = [_EarlierImport(each, each.options.naming() == options.naming()) for each in others]
    report = DecodedBlock()
    collected: list[Row] = []
    unsettled: list[Unsettled] = []
    for context, entries in block.sections():
        for line, span, text in entries:
            rows, error = _read(reader, context, text)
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
            if rows:
                report.tally.add_time(int(rows[0][0]))
            for row in _with_live_tags(rows, aliases, report.tally) if aliases else rows:
                if isinstance(time := row[0], RepeatedTime):
                    unsettled.append(Unsettled(line, time.second_us, (int(time), *row[1:])))
                else:
                    collected.append(row)
            if len(collected) >= FILE_ROWS:
                report.waiting.append(_write(collected, folder, block.file))
                collected = []
    if collected:
        report.waiting.append(_write(collected, folder, block.file))
    if unsettled:
        report.unsettled.append(folder / uuid.uuid4().hex)
        put(report.unsettled[0], msgspec.msgpack.encode(unsettled), sync=False)
    report.tally.has_good = reader.qualities.has_good
    report.tally.first_bad = reader.qualities.first_bad
    report.tally.used_rules = reader.tags.used
    for each in earlier:
        if each.former:
            evidence = _with_live_tags(each.evidence(), aliases, LineTally())
            report.former[each.reader.options] = _write(evidence, folder, block.file)
    return report


def settle(folder: Location, file: tuple[Location, LineTally, list[Location]]) -> WaitingFile:
    """Stage the `unsettled` readings of a file's blocks, given its path and its tally."""
    origin, tally, staged = file
    parts = (msgspec.msgpack.decode(each.read_bytes(), type=list[Unsettled]) for each in staged)
    return _write([*settled(chain.from_iterable(parts), tally.rises, tally.falls)], folder, origin)


def _with_live_tags(rows: Iterable[Row], aliases: Aliases, tally: LineTally) -> list[Row]:
    renamed = []
    for row in rows:
        if tag := aliases.get(row[1:3]):
            tally.aliases[row[2]] = tag
        renamed.append((*row[:2], tag, *row[3:]) if tag else row)
    return renamed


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
    columns = [list(map(itemgetter(at), rows)) for at in range(len(ROWS))]
    return write_waiting(pa.table(columns, ROWS), folder, origin)
