"""The driver's part of mirroring a source table.

A mirror is a table of upserts whose records are Debezium's change events. Between decoding and the
commit, `Mirror.complete` checks that the keys still identify the source's rows, and fills in the
large values that the events leave out; see `unchanged`. For this it saves the deleted row of each
key change in `FOLDER`, which may be removed whenever the ingest has caught up.

Changed key columns and duplicate keys raise LakeError, so the batch is not committed. A value that
cannot be restored only causes a warning, and is marked in the column `_inexact`.
"""

import logging
from collections.abc import Sequence
from dataclasses import dataclass, field, replace

import msgspec
import pyarrow.compute as pc

from orderwire.base.tabular.locations import Location, locate
from orderwire.pipeline.decoding import kinds
from orderwire.pipeline.decoding.formats.base import PayloadFormat
from orderwire.pipeline.decoding.formats.by_schema import BySchema
from orderwire.pipeline.decoding.formats.debezium.format import Debezium
from orderwire.pipeline.decoding.formats.debezium.marks import CHANGE, INEXACT
from orderwire.pipeline.decoding.kinds import Kind
from orderwire.pipeline.decoding.notes import NoteKind, Notes, Remark, of_kind
from orderwire.pipeline.errors import OptionError
from orderwire.pipeline.ingestion.typed.dead_letters import SUFFIX
from orderwire.pipeline.ingestion.typed.debezium import duplicate_keys, key_columns
from orderwire.pipeline.ingestion.typed.debezium.unchanged import Complete, Fill, Find
from orderwire.pipeline.ingestion.typed.rewrites import StoredFile, added_files
from orderwire.pipeline.ingestion.typed.target import TargetTable
from orderwire.pipeline.ingestion.typed.task import Decoded, DecodeTask
from orderwire.pipeline.storage.lake_files import reported_files
from orderwire.pipeline.storage.parts import dataset

_LOG = logging.getLogger(__name__)
FOLDER = "_debezium/moved-1"
"""The deleted rows of key changes, in format version 1: a folder per topic."""
COMPLETING = "complete"
"""The application id of the commits that add values to stored rows."""
SAVED_MS = 7 * 86_400_000
"""How much later than its delete, by the records' timestamps, a key change's insert may be."""


def mirror_of(
    target: TargetTable, chosen: type[PayloadFormat], *, transform: bool
) -> "Mirror | None":
    """Return a mirror if the format or the table is one. Raises OptionError."""
    name = target.name
    columns = target.columns
    mirrored = target.upsert and any(
        (each.name, each.type) == (INEXACT.name, INEXACT.type) for each in columns
    )
    if chosen is not Debezium and not mirrored:
        return None
    if chosen not in (BySchema, Debezium):
        raise OptionError(f"table {name} mirrors a change feed; ingest into another table")
    if not target.upsert:
        raise OptionError(
            "format debezium mirrors a table, so it needs --upsert; to keep every change event, "
            "use --format json or avro"
        )
    if transform:
        raise OptionError(
            "format debezium takes no transform, because it reads unchanged values from the "
            "table; transform the table instead"
        )
    if not mirrored and columns and target.lake.rows(name):
        raise OptionError(
            f"table {name} was written without format debezium; ingest into a new table"
        )
    return Mirror(target)


def advise_format(table: str, kind: Kind) -> bool:
    """Warn, and return True, if plain upserts have the fields of Kafka Connect or Debezium."""
    payload = kind.fields.get("payload", ("", kinds.UNKNOWN))[1]
    wrapped = "after" in payload.fields or bool(payload.fields and "schema" in kind.fields)
    if found := wrapped or ("after" in kind.fields and bool({"before", "op"} & {*kind.fields})):
        _LOG.warning(
            "table %s: the records look like Kafka Connect's. Plain upserts ignore their schemas, "
            "so a changed column type can duplicate keys and mix scales and time units. For "
            "Debezium's change events, ingest into a new table with --format debezium",
            table,
        )
    return found


@dataclass
class Mirror:
    """A table with the rows of a source table."""

    target: TargetTable
    _warned: set[Remark] = field(default_factory=set)
    """The notes of earlier batches, so that a lasting condition is reported only once."""
    _key_columns: dict[str, set[key_columns.KeyColumns]] = field(default_factory=dict)
    """By topic, those that the last batch had."""
    _displacing: dict[str, set[str]] = field(default_factory=dict)
    """By topic, the transactions that have marked a row; see `duplicate_keys`."""

    def record_kind(self, stored: Kind) -> Kind:
        """Leave out the columns that are not the source's. Raises OptionError."""
        if stored.notation and stored.notation.charset:
            raise OptionError(f"table {self.target.name} mirrors a change feed; omit --charset")
        own = INEXACT.name, CHANGE.name
        fields = {name: each for name, each in stored.fields.items() if name not in own}
        return msgspec.structs.replace(stored, fields=fields)

    def task(self, plain: DecodeTask) -> DecodeTask:
        """Make a task decode change events, also if only the table implies that format."""
        return replace(plain, format=Debezium, extra=Debezium.extra_columns)

    def complete(
        self,
        task: DecodeTask,
        kind: Kind,
        done: Sequence[Decoded],
        topic: str,
        files: list[Location],
        *,
        retried: bool,
    ) -> list[Location]:
        """Return the staged files with their unchanged values, and report what they lack.

        Raises LakeError if the events' keys do not identify their rows.
        """
        notes = sum((each.notes for each in done), Notes())
        target = self.target
        lake = self.target.lake
        name = self.target.name
        dead = [str(task.dead_letter_folder / file) for each in done for file in each.dead_letters]
        with lake.files_lock(name):
            self._check_key_columns(topic, notes)
            if notes[Remark(NoteKind.KEYLESS)] and not retried:
                keyed = self._stored_files() + [(str(file), {}) for file in files]
                key_columns.check_not_dropped(name, topic, dead, keyed)
            if files and not retried:
                files = self._check_duplicate_keys(task, kind, topic, files)
        self._report(topic, notes, task.kind, kind)
        if not notes[Remark(NoteKind.INCOMPLETE)]:
            return files
        staged = tuple(map(str, files))
        folder = task.folder / "unchanged"
        step = folder, task.schema(kind), topic, staged
        saved = lake.path(name) / FOLDER / topic
        _remove_expired(saved, staged)
        with lake.files_lock(name), lake.files_lock(name + SUFFIX):
            reports = target.run(Find(*step), self._stored_files())
            copied = reported_files(folder, {n: rows for r in reports for n, rows in r.items()})
            dead += [] if retried else lake.files(name + SUFFIX)
            fill = Fill(*step, tuple(map(str, copied)), tuple(dead), _files(saved), saved, retried)
            filled = target.run(fill, staged)
            if any(each.moves for each in filled):
                self._complete_stored(_files(saved))
        if unavailable := sum(each.unavailable for each in filled):
            _LOG.warning(
                "%d rows of table %s lack a large value that their events left out and that no "
                "record has provided so far; see column %s. A snapshot of the source table "
                "restores such values, and REPLICA IDENTITY FULL prevents this",
                *(unavailable, name, INEXACT.name),
            )
        new = {old: reported_files(folder, rows) for r in filled for old, rows in r.files.items()}
        return [each for old in files for each in new.get(str(old), [old])]

    def _stored_files(self) -> list[StoredFile]:
        return sorted(self.target.lake.partitions(self.target.name).items())

    def _check_key_columns(self, topic: str, notes: Notes) -> None:
        """Check that a topic's events have the same key columns as its stored rows.

        The stored keys are read only for a run's first events, and when the columns change.
        """
        listed = of_kind(notes, NoteKind.KEYED_BY)
        found = {tuple(msgspec.json.decode(each)) for each in listed}
        if found and found != self._key_columns.get(topic):
            stored = self.target.run(key_columns.StoredKeyColumns(topic), self._stored_files())
            key_columns.check_same(self.target.name, topic, found.union(*stored))
            self._key_columns[topic] = found

    def _check_duplicate_keys(
        self, task: DecodeTask, kind: Kind, topic: str, files: list[Location]
    ) -> list[Location]:
        """Return the staged files, with the marks that the check of a later batch needs."""
        run = self.target.run
        staged = [str(file) for file in files]
        if topic not in self._displacing:
            stored = run(duplicate_keys.StoredRows(topic), self._stored_files())
            self._displacing[topic] = {t for r in stored for t in r["transaction"].to_pylist()}
        events = duplicate_keys.suspects(topic, staged, self._displacing[topic])
        if not len(events):
            return files
        stored = run(duplicate_keys.StoredRows(topic, events["key"].unique()), self._stored_files())
        if not (marked := duplicate_keys.check(self.target.name, topic, stored, events)):
            return files
        del self._displacing[topic]  # the next batch reads which marks were committed
        positions = frozenset((event["partition"], event["offset"]) for event in marked)
        folder = task.folder / "marked"
        reports = run(duplicate_keys.MarkTask(folder, task.schema(kind), positions), staged)
        return reported_files(folder, {name: n for each in reports for name, n in each.items()})

    def _report(self, topic: str, notes: Notes, before: Kind, after: Kind) -> None:
        table = self.target.name
        if notes[Remark(NoteKind.SCHEMALESS)] and Remark(NoteKind.SCHEMALESS) not in self._warned:
            _LOG.warning(
                "the events of %s have no schemas. Dates, times and decimals that --schema does "
                "not declare stay as Debezium encodes them, and a change of a column's scale or "
                "time unit cannot be detected. Set schemas.enable=true, or use Avro",
                topic,
            )
        if notes[Remark(NoteKind.ALTERED)]:
            _LOG.warning(
                "%d events of %s have a value that its column cannot hold, such as infinity; see "
                "columns %s and _raw of table %s",
                *(notes[Remark(NoteKind.ALTERED)], topic, INEXACT.name, table),
            )
        absent = {each for each in notes if each.kind is NoteKind.ABSENT}
        added = {
            Remark(NoteKind.ABSENT, c)
            for name, (c, _) in after.fields.items()
            if name not in before.fields
        }
        # Without schemas, a column that was always null is not remembered.
        if added and not notes[Remark(NoteKind.SCHEMALESS)] and self.target.lake.rows(table):
            absent |= added
        if changed := sorted(each.subject for each in absent - self._warned):
            _LOG.warning(
                "the source of table %s has gained or lost the columns %s. That sends no "
                "events, so rows keep what they had, without a new column's default, until they "
                "change or a snapshot sends them again",
                *(table, ", ".join(changed)),
            )
        self._warned |= absent | notes.keys()

    def _complete_stored(self, saved: tuple[str, ...]) -> None:
        """Complete the stored rows from the `saved` ones, in a commit of their own.

        This commit changes no position, so the batch can follow after a crash too.
        """
        target = self.target
        lake = self.target.lake
        name = self.target.name
        table = lake.delta(name)
        used = (lake.path(name) / "data" / COMPLETING).glob("[0-9]*")  # the log may forget them
        batch = 1 + max([table.transaction_version(COMPLETING) or 0, *(int(f.name) for f in used)])
        folder = lake.batch_folder(name, COMPLETING, batch)
        task = Complete(folder, lake.schema(name, table.version()), target.partition_by, saved)
        reports = target.run(task, target.files(table))
        if removed := [file for each in reports for file in each.removed]:
            added = added_files(folder, reports)
            lake.rewrite(name, table, added, COMPLETING, batch, removed=removed)


def _files(folder: Location) -> tuple[str, ...]:
    return tuple(sorted(map(str, folder.glob("*.parquet"))))


def _remove_expired(folder: Location, staged: Sequence[str]) -> None:
    """Remove the saved rows that all records of the batch have long passed."""
    if files := list(map(locate, _files(folder))):
        times = dataset(staged, kinds.METADATA).to_table(["_timestamp_ms"])["_timestamp_ms"]
        for file in files:
            if int(file.name.partition("_")[0]) < pc.min(times).as_py() - SAVED_MS:
                file.unlink(missing_ok=True)
