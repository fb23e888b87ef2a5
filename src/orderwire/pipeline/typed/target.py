"""The typed table that an ingest writes: its settings, and the commits that rewrite its files."""

import logging
import sys
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Protocol, TypeVar

import msgspec
import pyarrow as pa
from deltalake import DeltaTable, Schema, TableFeatures

from orderwire.pipeline.errors import LakeError, OptionError
from orderwire.pipeline.ingestion.shares import make_folder
from orderwire.pipeline.lake import Lake
from orderwire.pipeline.order.columns import CAUSAL
from orderwire.pipeline.storage.snapshot import Snapshot
from orderwire.pipeline.typed import evolution, kinds, remembered
from orderwire.pipeline.typed.kinds import Kind
from orderwire.pipeline.typed.rewrites import ColumnPath, Rewritten, StoredFile, Widen, added_files

_LOG = logging.getLogger(__name__)
DECLARED, UPSERT = "orderwire.declared", "orderwire.upsert"
"""Table properties: the declared fields as a `Kind` in JSON; `true` for one row per key."""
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


class Target:
    """One typed table. Its creator holds the table's lock."""

    def __init__(
        self, lake: Lake, name: str, run: RunTasks, partition_by: Sequence[str], upsert: bool
    ) -> None:
        self.lake, self.name, self.run = lake, name, run
        self.partition_by, self.upsert = tuple(partition_by), upsert
        self.columns = pa.schema([])
        self.declared = kinds.EMPTY
        self.remembered = remembered.Remembered(remembered.FORMAT_VERSION)
        """`create` stores it."""
        self.is_legacy = False
        """The table is older than what it remembers."""
        if lake.version(name) is None:
            return
        about, self.columns = lake.existing(name).metadata(), lake.schema(name)
        self.partition_by = tuple(about.partition_columns)
        if partition_by and list(map(str.lower, partition_by)) != [
            *map(str.lower, self.partition_by)
        ]:
            raise OptionError(
                f"table {name} is partitioned by {', '.join(self.partition_by) or 'nothing'}, not "
                f"by {', '.join(partition_by)}; omit the option, or ingest into a new table"
            )
        if about.configuration.get(UPSERT) == "true":
            self.upsert = True
        elif upsert and lake.rows(name):
            raise OptionError(f"table {name} was written without upserts; ingest into a new table")
        if DECLARED in about.configuration:
            self.declared = msgspec.json.decode(about.configuration[DECLARED], type=Kind)
        self.is_legacy = remembered.PROPERTY not in about.configuration
        if not self.is_legacy:
            self.remembered = remembered.decode(about.configuration[remembered.PROPERTY], name)

    def stored_kind(self) -> Kind:
        """Return the type of the records that the columns hold."""
        stored = self._kind_of(self.columns)
        if "_raw" not in self.columns.names:  # another program has created the table
            return kinds.as_declared(stored)
        declared = kinds.declare(kinds.as_inferred(stored), self.declared)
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
        stored = kinds.from_arrow(pa.struct(c for c in columns if c.name not in derived))
        return evolution.annotated(stored, self.remembered.written)

    def create(self, schema: pa.Schema, declared: Kind) -> None:
        """Create the table or add columns, and record its settings."""
        properties = {UPSERT: "true"} if self.upsert else {}
        properties[remembered.PROPERTY] = msgspec.json.encode(self.remembered).decode()
        if declared.fields or declared.notation:
            properties[DECLARED] = msgspec.json.encode(declared).decode()
        self.lake.prepare(self.name, schema, partition_by=self.partition_by, properties=properties)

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
        lake, name = self.lake, self.name

        def plan(schema: pa.Schema) -> tuple[pa.Schema, _Changes, Kind]:
            old = before or (self._kind_of(schema) if kind.fields else kinds.EMPTY)
            passed = _passed_on(old, schema)
            wider, changes = _changes(schema, wanted, to_text, passed, _passed_on(kind, wanted))
            for path in evolution.rescaled(old, kind):
                if not _has_field(wider, kind, path[0]) and lake.rows(name):
                    raise LakeError(
                        f"field {'.'.join(path)} has changed its unit of time, and the transform "
                        f"does not pass it on to table {name} unchanged. Declare it as int to keep "
                        "milliseconds, or ingest into a new table"
                    )
            return wider, changes, passed

        if lake.version(name) is None or not plan(lake.schema(name))[1]:
            return ()
        with lake.files_lock(name):
            table = lake.delta(name)
            schema = lake.schema(name, table.version())
            wider, changes, record = plan(schema)
            self._allow_types(table, wider)
            _LOG.warning("rewriting table %s to change the type of %s", name, ", ".join(changes))
            used = (lake.path(name) / "data" / WIDENING).glob("[0-9]*")  # the log may forget them
            batch = 1 + max(
                [table.transaction_version(WIDENING) or 0, *(int(f.name) for f in used)]
            )
            make_folder(folder := lake.batch_folder(name, WIDENING, batch))
            task = Widen(folder, schema, self.partition_by, wider, changes, record)
            reports = self.run(task, self.files(table))
            if inexact := max((report.inexact for report in reports), default=()):
                return inexact
            if inexact := _too_narrow(name, reports):
                return inexact
            lake.rewrite(name, table, added_files(folder, reports), WIDENING, batch, schema=wider)
        return ()

    def _allow_types(self, table: DeltaTable, schema: pa.Schema) -> None:
        """A commit of files does not add the table feature that `timestamp_ntz` needs."""
        has_feature = "timestampNtz" in (table.protocol().reader_features or ())
        if not has_feature and '"timestamp_ntz"' in Schema.from_arrow(schema).to_json():
            feature = TableFeatures.TimestampWithoutTimezone
            table.alter.add_feature(feature, allow_protocol_versions_increase=True)
            self.lake.sync_log(self.name, [table.version()])

    def files(self, table: DeltaTable | Snapshot) -> list[StoredFile]:
        """Return the files of this version."""
        return sorted(self.lake.partitions(self.name, table.version()).items())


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
    changes, others = {}, {field.name: field for field in wanted}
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
            ((name, (_, old)),), ((_, new),) = own.fields.items(), given.fields.values()
            if (new := kinds.retyped(old, new, to_text=to_text)) == old:
                continue
        (field,) = kinds.arrow_fields(Kind("struct", fields={name: (column.name, new)}))
        kept = {k: v for k, v in (column.metadata or {}).items() if not k.startswith(b"orderwire.")}
        field = field.with_metadata(kept | (field.metadata or {}))
        if not field.equals(column, check_metadata=True):  # or a crash followed the rewrite
            stored, changes[column.name] = stored.set(at, field), (old, new)
    return stored, changes


def _too_narrow(table: str, reports: Sequence[Rewritten]) -> ColumnPath:
    """Return a column whose new type is probably a mistake; or else report the misfits."""
    counts = sum((report.narrowed for report in reports), Counter[tuple[ColumnPath, str, bool]]())
    misfits = {(path, old): count for (path, old, fits), count in counts.items() if not fits}
    for (path, old), count in misfits.items():
        if counts[path, old, True] < (1 if old == "json" else count):
            return path
    for (path, _), count in misfits.items():
        _LOG.warning(
            "table %s: %d values of column %s do not fit its new type. They are now null, and "
            "their rows' fields are in _raw",
            *(table, count, ".".join(path)),
        )
    return ()
