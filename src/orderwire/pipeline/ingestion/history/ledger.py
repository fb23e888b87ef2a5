"""The options with which files were imported: `<table>/_imports/<digest>.json`.

The table's rows show which readings it has. They cannot show that a line with another time zone is
the same line, and the ledger is only for that. An entry is stored before its rows are committed. It
recognises a file by its start, so that a renamed, compressed or grown copy matches.
"""

import hashlib
from collections import defaultdict
from collections.abc import Iterable
from typing import Literal

import msgspec
from msgspec.structs import replace

from orderwire.base import parsed
from orderwire.base.tabular.locations import Location, files_under, put
from orderwire.pipeline.errors import LakeError
from orderwire.pipeline.ingestion.history.options import ImportOptions

FOLDER = "_imports"


class Import(msgspec.Struct, frozen=True):
    """The content of one file of the ledger."""

    version: Literal[1, 2]
    """Version 2 adds the options for tags, for qualities and for the zones of topics."""
    options: ImportOptions
    """Without the topic, so that an erased device leaves no name here."""
    heads: dict[str, int]
    """For each file, a digest of the option `topic` and its first bytes, and their count."""


class PastImports:
    """The earlier imports into a table, as seen by an import with these options."""

    def __init__(self, table: Location, options: ImportOptions) -> None:
        """Read the ledger's files. Raises LakeError."""
        self._folder = table / FOLDER
        self._options = options
        self._known: dict[str, list[ImportOptions]] = defaultdict(list)
        """The options of the earlier imports, by the keys of `Import.heads`."""
        self._sizes: set[int] = set()
        """The numbers of first bytes that those digests cover."""
        decode = msgspec.json.Decoder(Import).decode
        for file in files_under(self._folder):
            if file.suffix == ".json":
                problem = f"{file} is corrupt, or a later release wrote it"
                self._include(parsed(decode, file.read_bytes(), problem, LakeError))

    def other_options(self, head: bytes) -> tuple[ImportOptions, ...]:
        """Return the options of earlier imports of the file that starts with these bytes."""
        digests = (self._digest(head[:size]) for size in sorted(self._sizes) if size <= len(head))
        found = (each for digest in digests for each in self._known.get(digest, ()))
        return tuple(each for each in dict.fromkeys(found) if each != self._options)

    def record(self, heads: Iterable[bytes]) -> None:
        """Store durably that these files are imported."""
        sizes = {self._digest(head): len(head) for head in heads}
        new = {key: size for key, size in sizes.items() if self._options not in self._known[key]}
        if new:
            entry = Import(version=2, options=replace(self._options, topic=""), heads=new)
            content = msgspec.json.encode(entry) + b"\n"
            put(self._folder / f"{self._digest(content)}.json", content, sync=True)
            self._include(entry)

    def _include(self, entry: Import) -> None:
        for digest, size in entry.heads.items():
            self._known[digest].append(replace(entry.options, topic=self._options.topic))
            self._sizes.add(size)

    def _digest(self, content: bytes) -> str:
        return hashlib.sha256(self._options.topic.encode() + b"\0" + content).hexdigest()[:32]
