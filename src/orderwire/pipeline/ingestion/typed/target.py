"""The typed table that an ingest writes: its settings, and the commits that rewrite its files."""

import logging
import sys
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import NamedTuple, Protocol, TypeVar

import msgspec
import pyarrow as pa
from deltalake import DeltaTable, Metadata

from orderwire.pipeline.decoding import evolution, kinds, remembered
from orderwire.pipeline.decoding.conversion import FROM_STRAYS, ColumnPath
from orderwire.pipeline.decoding.formats.tags.columns import is_tag_table
from orderwire.pipeline.decoding.inference import ownership
from orderwire.pipeline.decoding.kinds import Kind
from orderwire.pipeline.errors import InterferenceError, LakeError, OptionError
from orderwire.pipeline.ingestion.shares import make_folder
from orderwire.pipeline.ingestion.typed.rewrites import Rewritten, StoredFile, Widen, added_files
from orderwire.pipeline.log.order_columns import CAUSAL
from orderwire.pipeline.storage.features import check_removable
from orderwire.pipeline.storage.lake import Lake
from orderwire.pipeline.storage.snapshot import Snapshot
from orderwire.pipeline.storage.tables import DECLARED, SHIFTS, UPSERT

_LOG = logging.getLogger(__name__)
WIDENING = "widen"
"""The application id of the commits that change types."""

_Changes = dict[str, tuple[Kind, Kind]]
"""The old and the new type of each column that changes."""
_Item = TypeVar("_Item")
_Result = TypeVar("_Result")


class RunTasks(Protocol):
    """Runs tasks on the executors."""

    def __call__(
        self, task: Callable[[list[_Item]], _Result], items: Sequence[_Item]
    ) -> list[_Result]:
        """Divide the items into groups, and return the result for each group."""
        ...


class Widening(NamedTuple):
    """A rewrite that waits for its tasks."""

    task: Widen
    table: Snapshot
    """The version whose files it replaces."""
    batch: int


class TargetTable:
    """One typed table."""

    def __init__(
        self, lake: Lake, name: str, run: RunTasks, partition_by: Sequence[str], upsert: bool
    ) -> None:
        self.lake = lake
        self.name = name
        self.run = run
        self.partition_by = tuple(partition_by)
        self.upsert = upsert
        self.columns = pa.schema([])
        self.declared = kinds.EMPTY
        self.shifts: Sequence[str] = ()
        """If there are any, `create` stores them."""
        self.remembered = remembered.Remembered(remembered.FORMAT_VERSION)
        """`create` stores it."""
        self.is_legacy = False
        """The table is older than what it remembers."""
        self._expected: dict[str, str] = {}
        """The `ownership.column_types` of the table, unless another program has changed it."""
        self._checked = self.columns
        self._foreign: frozenset[str] = frozenset()
        self._about: Metadata | None = None
        """The definition that the attributes were read from."""
        self._properties: Mapping[str, str] = {}
        if (table := lake.snapshot(name)) is None:
            return
        about = table.metadata()
        self.columns = table.columns
        self._about = about
        self._properties = about.configuration
        self.partition_by = tuple(about.partition_columns)
        if about.configuration.get(UPSERT) == "true":
            self.upsert = True
        elif upsert and lake.rows(name):
            raise OptionError(f"table {name} was written without upserts; ingest into a new table")
        if DECLARED in about.configuration:
            self.declared = msgspec.json.decode(about.configuration[DECLARED], type=Kind)
        self._check_partitions(partition_by)
        self.is_legacy = remembered.PROPERTY not in about.configuration
        if not self.is_legacy:
            self.remembered = remembered.decode(about.configuration[remembered.PROPERTY], name)
        self._expect(self.columns)
        own = self.remembered.own
        if self.is_legacy and "_raw" not in self.columns.names:
            own = None if any((lake.path(name) / "data").glob("*")) else {}
        if own is not None:
            self._foreign = ownership.foreign_paths(self._expected, own)

    def _check_partitions(self, names: Sequence[str]) -> None:
        """Raise OptionError if these differ from the partition columns and from their fields."""
        stored = [column.lower() for column in self.partition_by]
        column_of = {field.lower(): column for field, (column, _) in self.declared.fields.items()}
        given = [
            name if name in stored else column_of.get(name, name).lower()
            for name in map(str.lower, names)
        ]
        if given and given != stored:
            raise OptionError(
                f"table {self.name} is partitioned by {', '.join(self.partition_by) or 'nothing'}, "
                f"not by {', '.join(names)}; omit the option, or ingest into a new table"
            )

    def check_layout(self, *, as_tags: bool) -> None:
        """Raise OptionError if readings would go into a wide table, or fields into a tag table."""
        if not self.columns or as_tags == is_tag_table(self.columns.names):
            return
        if as_tags:
            raise OptionError(
                f"table {self.name} has a column per field, but --format tags stores a row per "
                "reading; name a new table with --table"
            )
        raise OptionError(
            f"table {self.name} has a row per reading; pass --format tags, or name another table"
        )

    def is_current(self) -> bool:
        """Return True only if the table's columns and properties are those that were read."""
        table = self.lake.snapshot(self.name)
        return table is not None and table.metadata() is self._about

    def _expect(self, columns: pa.Schema) -> None:
        self._expected = ownership.column_types(columns)
        self._checked = columns

    def check_columns(self, version: int | None = None) -> None:
        """Raise InterferenceError if another program has changed the columns.

        Records must then be decoded again, with a new `TargetTable`.
        """
        if (table := self.lake.snapshot(self.name, version)) is None:
            return
        if (columns := table.columns).equals(self._checked):
            return
        found = ownership.column_types(columns)
        if not (changed := found.items() ^ self._expected.items()):
            self._checked = columns
            return
        if self.remembered.own is None and self._expected:  # or the new ones would pass as ours
            self._store(columns, self._owned({}))
        raise InterferenceError(
            f"another program has changed column {min(changed)[0]} of table {self.name}; run again"
        )

    def stored_kind(self) -> Kind:
        """Return the type of the records that the columns hold."""
        if is_tag_table(self.columns.names):
            return kinds.declare(kinds.EMPTY, self.declared)
        stored = self._kind_of(self.columns)
        if "_raw" not in self.columns.names:  # another program has created the table
            return kinds.as_declared(stored)
        stored = kinds.as_inferred(ownership.with_foreign_declared(stored, self._foreign))
        declared = kinds.declare(stored, ownership.still_declared(self.declared, stored))
        return evolution.annotated(declared, self.remembered.written)

    def occupied_names(self) -> frozenset[str]:
        """Return the names that `SOURCE_COLUMNS` must leave to the table's fields."""
        present = kinds.SOURCE_SPELLINGS & {name.lower() for name in self.columns.names}
        return present - kinds.source_names(self.columns)

    def with_own_names(self, kind: Kind) -> Kind:
        """Let a field such as `_time` keep its name, unless the table already uses the name."""
        displaced = [
            name
            for name, (column, each) in kind.fields.items()
            if name != column and name.lower() in kinds.SOURCE_SPELLINGS and kinds.is_stored(each)
        ]
        if not displaced or self.lake.rows(self.name):
            return kind
        taken = {column.lower() for column, _ in kind.fields.values()}
        if self.lake.version(self.name) is not None:
            stored = self.lake.schema(self.name)
            taken |= kinds.source_names(stored)
            displaced = [name for name in displaced if kind.fields[name][0] not in stored.names]
        fields = dict(kind.fields)
        for name in displaced:
            if name.lower() not in taken:
                taken.add(name.lower())
                fields[name] = name, fields[name][1]
        return msgspec.structs.replace(kind, fields=fields)

    def _kind_of(self, columns: pa.Schema) -> Kind:
        derived = {
            *{*kinds.RECORD_METADATA.names} - {column.name for column in kinds.TYPE_COLUMNS},
            *kinds.source_names(columns),
            *(column.name for column in columns if kinds.is_marked(column)),
            *(column.name for column in kinds.FILE_COLUMNS),
            *{kinds.DATE.name} & set(self.partition_by),
        }
        if kinds.KEY_JSON.name in columns.names:
            derived |= {kinds.KEY_JSON.name, kinds.KEY_IDENTITY.name}
        causes = [c.type for c in columns if c.name == "_causes"]
        if causes != [CAUSAL.field("_causes").type]:  # in an older table, these names are fields
            derived -= {*CAUSAL.names}
        if {*columns.names} >= (named := {column.name for column in kinds.NAME_COLUMNS}):
            derived |= named
        if "_raw" in columns.names:
            derived |= {c.name for c in columns if c.name in self._foreign and not _is_decodable(c)}
        stored = kinds.from_arrow(pa.struct(c for c in columns if c.name not in derived))
        return evolution.annotated(stored, self.remembered.written)

    def create(self, schema: pa.Schema, declared: Kind) -> None:
        """Create the table or add columns, and record its settings. Raises InterferenceError."""
        version = self.lake.version(self.name)
        self.check_columns(version)
        properties = {UPSERT: "true"} if self.upsert else {}
        if self.shifts:
            properties[SHIFTS] = ",".join(self.shifts)
        if declared.fields or declared.notation:
            properties[DECLARED] = self._encoded(DECLARED, declared)
        wanted = ownership.column_types(schema)
        try:
            table = self._store(schema, self._owned(wanted), properties)
        except LakeError:
            self.check_columns()
            raise
        if version is not None and not wanted.keys() <= self._expected.keys():
            self._check_added(version, table)
        if not table.columns.equals(self._checked):
            known = wanted | self._expected
            found = ownership.column_types(table.columns)
            self._expected = {path: name for path, name in found.items() if path in known}

    def _check_added(self, version: int, table: Snapshot) -> None:
        """Give up the columns that another program has added after a version, just before us."""
        ours = table.metadata().configuration[remembered.PROPERTY]
        later = (self.lake.existing(self.name, v) for v in range(version + 1, table.version()))
        theirs = {
            path
            for each in later
            if each.metadata().configuration.get(remembered.PROPERTY) != ours
            for path in ownership.column_types(each.columns).keys() - self._expected.keys()
        }
        if theirs:
            self._foreign |= theirs
            self._store(table.columns, self._owned(self.remembered.own or {}))
            self.check_columns()

    def save_settings(self) -> None:
        """Store `remembered` without a batch."""
        self.check_columns()
        self._store(self.lake.schema(self.name), self._owned({}))

    def _owned(self, changes: dict[str, str]) -> dict[str, str]:
        columns = self._expected | changes
        return {path: columns[path] for path in sorted(columns) if path not in self._foreign}

    def _store(
        self, schema: pa.Schema, own: dict[str, str], properties: dict[str, str] | None = None
    ) -> Snapshot:
        self.remembered = msgspec.structs.replace(self.remembered, own=own)
        settings = {remembered.PROPERTY: self._encoded(remembered.PROPERTY, self.remembered)}
        settings |= properties or {}
        table = self.lake.prepare(
            self.name, schema, partition_by=self.partition_by, properties=settings
        )
        self._properties = {**self._properties, **settings}
        return table

    def _encoded(self, key: str, value: msgspec.Struct) -> str:
        """Keep a property's text if it has this value, because another spelling takes a commit."""
        stored = self._properties.get(key)
        if stored and msgspec.json.decode(stored, type=type(value)) == value:
            return stored
        return msgspec.json.encode(value).decode()

    def widen(
        self,
        wanted: pa.Schema,
        *,
        to_text: bool = True,
        kind: Kind = kinds.EMPTY,
        before: Kind | None = None,
    ) -> ColumnPath:
        """Rewrite the table if these columns have wider types than the stored ones.

        One commit replaces all files and the schema. It loses no value and changes no position, so
        the batch that needs it can follow after a crash too. Returns a field instead if its values
        prevent that.

        Args:
            wanted: The columns of the next batch.
            to_text: Whether a column may become text.
            kind: The type of the batch's records. The columns of its fields take any of its types.
            before: The type of the earlier records, if a transform has stored them.
        """
        with self.widening(wanted, to_text=to_text, kind=kind, before=before) as widening:
            if widening is None:
                return ()
            reports = self.run(widening.task, self.files(widening.table))
            return self.commit_widening(widening, reports)

    @contextmanager
    def widening(
        self,
        wanted: pa.Schema,
        *,
        to_text: bool = True,
        kind: Kind = kinds.EMPTY,
        before: Kind | None = None,
    ) -> Iterator[Widening | None]:
        """Plan the rewrite of `widen` and lock the table's files; None if no type changes."""
        lake = self.lake
        name = self.name

        def plan(schema: pa.Schema) -> tuple[pa.Schema, _Changes, Kind]:
            old = before or (self._kind_of(schema) if kind.fields else kinds.EMPTY)
            passed = _passed_on(old, schema)
            allowed = wanted if before is None else self._without_foreign(wanted)
            wider, changes = _changes(schema, allowed, to_text, passed, _passed_on(kind, allowed))
            for path in evolution.rescaled(old, kind):
                if not _has_field(wider, kind, path[0]) and lake.rows(name):
                    raise LakeError(
                        f"field {'.'.join(path)} has changed its unit of time, and the transform "
                        f"does not pass it on to table {name} unchanged. Declare it as int to keep "
                        "milliseconds, or ingest into a new table"
                    )
            return wider, changes, passed

        self.check_columns()
        if lake.version(name) is None or not (planned := plan(lake.schema(name)))[1]:
            yield None
            return
        self._begin_rewrite(*planned[:2])
        with lake.files_lock(name):
            table = lake.existing(name)
            self.check_columns(table.version())
            schema = lake.schema(name, table.version())
            wider, changes, record = plan(schema)
            _LOG.warning(
                "rewriting table %s to change the type of %s. A stream that reads the table fails "
                "at this commit, and needs a new checkpoint. With --freeze-types, no record "
                "changes a stored type",
                *(name, ", ".join(changes)),
            )
            used = (lake.path(name) / "data" / WIDENING).glob("[0-9]*")  # the log may forget them
            batch = 1 + max(
                [table.transaction_version(WIDENING) or 0, *(int(f.name) for f in used)]
            )
            folder = lake.batch_folder(name, WIDENING, batch)
            make_folder(folder)
            task = Widen(folder, schema, self.partition_by, wider, changes, record)
            yield Widening(task, table, batch)

    def commit_widening(self, widening: Widening, reports: Sequence[Rewritten]) -> ColumnPath:
        """Commit what the tasks of a rewrite have written; see `widen`."""
        task, table, batch = widening
        if inexact := max((report.inexact for report in reports), default=()):
            return inexact
        if inexact := _too_narrow(self.name, reports):
            return inexact
        files = added_files(task.folder, reports)
        done = self.lake.rewrite(self.name, table, files, WIDENING, batch, schema=task.wider)
        self._expect(self.lake.schema(self.name, done.version))
        return ()

    def _without_foreign(self, columns: pa.Schema) -> pa.Schema:
        """Leave out the columns with a type that another program has chosen."""
        return pa.schema(
            column
            for column in columns
            if self._foreign.isdisjoint(ownership.column_types(pa.schema([column])))
        )

    def _begin_rewrite(self, wider: pa.Schema, changes: _Changes) -> None:
        """Check that types may change, and keep the columns ours if a crash follows the rewrite."""
        if self.remembered.frozen:
            raise OptionError(
                f"the types of table {self.name} are frozen, so that of column {min(changes)} "
                "cannot change; keep its type, or pass --no-freeze-types to rewrite the table"
            )
        try:
            check_removable(self.name, self.lake.existing(self.name))
        except LakeError as error:
            raise LakeError(f"{error}. With --freeze-types, no record changes a type") from None
        if self.remembered.own is not None:
            changed = dict(ownership.column_types(wider).items() - self._expected.items())
            own = self._owned(dict.fromkeys(changed, ownership.ANY_TYPE))
            self._store(self.lake.schema(self.name), own)

    def files(self, table: DeltaTable | Snapshot) -> list[StoredFile]:
        """Return the files of this version."""
        return sorted(self.lake.partitions(self.name, table.version()).items())


def _is_decodable(column: pa.Field) -> bool:
    try:
        kinds.from_arrow(pa.struct([column]))
    except OptionError:
        return False
    return True


def _passed_on(record: Kind, schema: pa.Schema) -> Kind:
    """Leave out the fields that have no column of their name and type."""
    types = dict(zip(schema.names, schema.types, strict=True))
    fields = {
        name: (column, kind)
        for name, (column, kind) in record.fields.items()
        if column in types and kinds.arrow_type(kind) == types[column]
    }
    return Kind("struct", fields=fields)


def _has_field(schema: pa.Schema, record: Kind, column: str) -> bool:
    """Return whether a column has been converted to a field's type, including its unit."""
    if column not in schema.names:
        return False
    ((_, stored),) = kinds.from_arrow(pa.struct([schema.field(column)])).fields.values()
    return kinds.conflict(dict(record.fields.values())[column], stored, columns=False) is None


def _changes(
    stored: pa.Schema, wanted: pa.Schema, to_text: bool, before: Kind, after: Kind
) -> tuple[pa.Schema, _Changes]:
    """Return the new schema. `before` and `after` have the types of the records' own columns."""
    changes = {}
    others = {field.name: field for field in wanted}
    names = {column: name for name, (column, _) in before.fields.items()}
    for at, column in enumerate(list(stored)):
        other = others.get(column.name, column)
        if (name := names.get(column.name)) is not None and name in after.fields:
            old = before.fields[name][1]
            # The batch may lack nested fields that are not declared.
            new = kinds.widen(after.fields[name][1], old, sys.maxsize, [""])
            if not (kinds.conflict(old, new, columns=False) or [*evolution.rescaled(old, new)]):
                continue
        elif column.equals(other, check_metadata=True):
            continue
        else:
            try:
                own, given = (kinds.from_arrow(pa.struct([each])) for each in (column, other))
            except OptionError:  # a transform's type that no record has
                continue
            ((name, (_, old)),) = own.fields.items()
            ((_, new),) = given.fields.values()
            if (new := kinds.retyped(old, new, to_text=to_text)) == old:
                continue
        (field,) = kinds.arrow_fields(Kind("struct", fields={name: (column.name, new)}))
        field = ownership.with_comments(field, column)
        if not field.equals(column, check_metadata=True):  # or a crash followed the rewrite
            stored = stored.set(at, field)
            changes[column.name] = (old, new)
    return stored, changes


def _too_narrow(table: str, reports: Sequence[Rewritten]) -> ColumnPath:
    """Return a column whose new type is probably a mistake; or else report the misfits."""
    counts = sum((report.narrowed for report in reports), Counter[tuple[ColumnPath, str, bool]]())
    misfits = {(path, old): count for (path, old, fits), count in counts.items() if not fits}
    for (path, old), count in misfits.items():
        needed = 0 if counts[path, FROM_STRAYS, True] else 1 if old == "json" else count
        if counts[path, old, True] < needed:
            return path
    for (path, _), count in misfits.items():
        _LOG.warning(
            "table %s: %d values of column %s do not fit its new type. They are now null, and "
            "their rows' fields are in _raw",
            *(table, count, ".".join(path)),
        )
    return ()
