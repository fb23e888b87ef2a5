"""One topic's commits to a table.

They are part of the table's records (`journal.records`). Up to 0.4.0 each topic had its own
application id, and a copy of each commit in `<table>/_ingest/<application>/<batch>.json`. These
count until the table's records include the topic.
"""

import hashlib
import re
from collections.abc import Iterator, Mapping
from functools import cached_property
from typing import Any

import msgspec

from orderwire.base.tabular.locations import Location, S3Path, put
from orderwire.pipeline.errors import OptionError
from orderwire.pipeline.journal.records import RECORDS, CommitRecords, decode_versioned
from orderwire.pipeline.journal.state import (
    FORMAT_VERSION,
    IngestCommit,
)
from orderwire.pipeline.storage.delta_log import COMMIT_KEY
from orderwire.pipeline.storage.lake import Lake

_TOPIC = re.compile(r"[A-Za-z0-9._-]{1,249}")
_NAME_CHARACTERS_MAX = 242


def decode_commit(content: bytes, origin: str) -> IngestCommit:
    """Decode a commit record. Raises LakeError."""
    return decode_versioned(content, origin, IngestCommit, FORMAT_VERSION)


class IngestLog:
    """The commits of one topic's ingest; `table` names a typed table."""

    def __init__(self, lake: Lake, topic: str, *, trace: bool, table: str | None = None) -> None:
        if not _TOPIC.fullmatch(topic):
            raise OptionError(
                f"invalid topic name {topic!r}; expected 1 to 249 letters, digits, '.', '_' or '-'"
            )
        self.lake = lake
        self.topic = topic
        self.trace = trace
        self.tables = ("events", "dests") if trace else (table or "raw_messages",)
        self.typed = table is not None
        self.table = self.tables[0]
        self.name = f"{'trace' if trace else 'json' if table else 'raw'}.{topic}"
        if len(self.name) > _NAME_CHARACTERS_MAX:  # it must fit into a file name
            self.name = self.name[:200] + hashlib.sha256(topic.encode()).hexdigest()[:16]
        self.application = f"ingest.{self.name}"

    @cached_property
    def _folder(self) -> Location:
        return self.lake.path(self.table) / RECORDS / self.application

    def commits(self) -> Iterator[IngestCommit]:
        """Yield the commits, newest first. Raises LakeError."""
        newer = None
        for record in CommitRecords(self.lake, self.table).committed():
            if (commit := record.topics.get(self.topic)) and commit != newer:
                yield (newer := commit)
        yield from self.own_commits()

    def own_commits(self) -> Iterator[IngestCommit]:
        """Yield the commits under the topic's own application id, newest first."""
        last = self.lake.recorded(self.table, self.application)
        if last is None:
            return
        if commit := self._read(last):
            yield self._confirmed(commit) if isinstance(self._folder, S3Path) else commit
        numbers = [int(file.stem) for file in self._folder.glob("*.json") if file.stem.isdigit()]
        for batch in sorted(numbers, reverse=True):
            if batch < last and (commit := self._read(batch)):
                yield commit

    def commit_in(self, info: Mapping[str, Any]) -> IngestCommit | None:
        """Return the record in an entry of the table's history, if this ingest wrote it."""
        ours = info.get(COMMIT_KEY, {})
        if ours.get("application") != self.application or "ingest" not in ours:
            return None
        origin = f"version {info['version']} of table {self.table}"
        return decode_commit(msgspec.json.encode(ours["ingest"]), origin)

    def _read(self, batch: int) -> IngestCommit | None:
        path = self._folder / f"{batch}.json"
        try:
            return decode_commit(path.read_bytes(), str(path))
        except FileNotFoundError:
            return None

    def _confirmed(self, copy: IngestCommit) -> IngestCommit:
        """Return the record in the Delta commit, or else its stored copy.

        A writer whose lease expired may have overwritten the copy.
        """
        version = copy.read_versions[self.table] + 1
        while info := self.lake.commit_info(self.table, version):
            if commit := self.commit_in(info):
                return commit
            version += 1
        return copy

    def was_used(self) -> bool:
        """Return whether this ingest may ever have committed to the table."""
        return self.lake.recorded(self.table, self.application) is not None or self._folder.exists()

    def last_batch(self, *more_tables: str) -> int:
        """Return the highest batch number in use; -1 if there is none.

        Folders count too, because a table may be configured to expire transaction versions.
        """
        tables = (*self.tables, *more_tables)
        numbers = [self.lake.recorded(table, self.application) for table in tables]
        for table in tables:
            folders = (self.lake.path(table) / "data" / self.application).glob("*")
            numbers += [int(folder.name) for folder in folders if folder.name.isdigit()]
        return max((number for number in numbers if number is not None), default=-1)

    def prepare(self, batch: int, commit: IngestCommit) -> dict[str, Any]:
        """Persist the record of a batch, and return it as metadata for the Delta commit."""
        content = msgspec.json.encode(commit) + b"\n"
        put(self._folder / f"{batch}.json", content, sync=True)
        return {"ingest": msgspec.to_builtins(commit, str_keys=True)}
