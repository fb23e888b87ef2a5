"""Copy a file's entries into blocks that tasks can decode independently. Executors run it.

One task reads a whole file, because gzip, quotes and headers make a line depend on earlier ones.
"""

import uuid
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass, field
from itertools import chain, islice
from typing import NamedTuple

import msgspec
import pyarrow as pa

from orderwire.base.tabular.locations import Location, open_input, put
from orderwire.pipeline.ingestion.history.dialects import Dialect, dialect_of
from orderwire.pipeline.ingestion.history.entries import Entry, EntryContext, EntrySplitter
from orderwire.pipeline.ingestion.history.findings import FileError, LineError, LineTally
from orderwire.pipeline.ingestion.history.options import ImportOptions
from orderwire.pipeline.ingestion.history.text_files import read_lines
from orderwire.pipeline.storage.lake_files import check_shared

BLOCK_CHARACTERS = 4 << 20
HEAD_LINES = 1_000
HEAD_CHARACTERS = 256 << 10
"""With `HEAD_LINES`, the part of a file that shows its format."""
IDENTIFYING_BYTES = 4_096
_CODEC = "zstd"

Sections = list[tuple[EntryContext, list[Entry]]]


class TextFile(NamedTuple):
    """A file as the driver has found it."""

    path: Location
    size_bytes: int


class HistoryBlock(NamedTuple):
    """A staged part of a file."""

    staged: Location
    size_bytes: int
    """Before compression."""
    file: Location
    dialect: Dialect
    earlier: tuple[ImportOptions, ...] = ()
    """Other options with which the file may have been imported."""

    def sections(self) -> Sections:
        """Read the block's entries."""
        content = pa.decompress(self.staged.read_bytes(), self.size_bytes, _CODEC, asbytes=True)
        return msgspec.msgpack.decode(content, type=Sections)


@dataclass
class DividedFile:
    """A task's report on one file."""

    head: bytes = b""
    """Its first text, by which the ledger knows it."""
    blocks: list[HistoryBlock] = field(default_factory=list)
    tally: LineTally = field(default_factory=LineTally)
    """The lines that are in no block."""
    damage: str = ""
    """Why the rest of the file is in no block."""


def divide(folder: Location, options: ImportOptions, file: TextFile) -> DividedFile:
    """Stage a file's entries. Raises LakeError."""
    check_shared(folder)
    report = DividedFile()
    with closing(read_lines(file.path, options.charset)) as lines:
        try:
            head = _head(lines)
            dialect = dialect_of(head, options)
        except FileError as error:
            return DividedFile(damage=f"{file.path} was not imported: {error}")
        text = "\n".join(line.rstrip() for line in head)
        report.head = text.encode(errors="surrogateescape")[:IDENTIFYING_BYTES]
        for sections in _in_blocks(_entries(file, dialect, chain(head, lines), report)):
            content = msgspec.msgpack.encode(sections)
            staged = folder / uuid.uuid4().hex
            put(staged, pa.compress(content, _CODEC, asbytes=True), sync=False)
            report.blocks.append(HistoryBlock(staged, len(content), file.path, dialect))
    return report


def _head(lines: Iterator[str]) -> list[str]:
    head = []
    characters = 0
    for line in islice(lines, HEAD_LINES):
        head.append(line)
        characters += len(line)
        if characters >= HEAD_CHARACTERS and len(head) > 1:
            break
    return head


def _entries(
    file: TextFile, dialect: Dialect, lines: Iterator[str], report: DividedFile
) -> Iterator[tuple[EntryContext, Entry]]:
    """Yield the entries before any damage. Only JSON shows whether a last line is complete."""
    splitter = EntrySplitter(dialect, report.tally)
    try:
        for context, entry in splitter.entries(lines):
            line, span, text = entry
            if not text.endswith(("\n", "\r")) and dialect.syntax != "json":
                if _has_grown(file):
                    unfinished = LineError("it is still being written; import the file again later")
                    report.tally.refused.add(unfinished, line, span)
                    return
                warning = "the last line {} has no line end; check that it is complete"
                report.tally.warnings.add(LineError(warning, text), line)
            yield context, entry
    except FileError as error:
        report.damage = f"{file.path} was not imported from line {splitter.line} on: {error}"


def _has_grown(file: TextFile) -> bool:
    with open_input(file.path) as opened:
        return bool(opened.size() != file.size_bytes)


def _in_blocks(entries: Iterator[tuple[EntryContext, Entry]]) -> Iterator[Sections]:
    sections: Sections = []
    characters = 0
    for context, entry in entries:
        if not sections or sections[-1][0] is not context:
            sections.append((context, []))
            characters += sum(map(len, context.header))
        sections[-1][1].append(entry)
        characters += len(entry[2])
        if characters >= BLOCK_CHARACTERS:
            yield sections
            sections = []
            characters = 0
    if sections:
        yield sections
