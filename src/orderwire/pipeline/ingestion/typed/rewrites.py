"""Tasks that rewrite a table's files with other types."""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from orderwire.base.tabular.locations import Location
from orderwire.pipeline.decoding import kinds
from orderwire.pipeline.decoding.conversion import (
    ColumnPath,
    InexactError,
    Narrowing,
    converted,
    plain,
    with_strays,
)
from orderwire.pipeline.decoding.encodings import columns
from orderwire.pipeline.decoding.json_text import to_json
from orderwire.pipeline.decoding.kinds import Kind
from orderwire.pipeline.storage.lake_files import reported_files
from orderwire.pipeline.storage.parts import PartitionValues, PartitionWriter, file_batches

StoredFile = tuple[str, PartitionValues]


@dataclass
class Rewritten:
    """A task's report on the files that it has rewritten."""

    removed: list[str] = field(default_factory=list)
    added: dict[str, int] = field(default_factory=dict)
    upserted: int = 0
    """The rows among those added that come from the batch."""
    inexact: ColumnPath = ()
    """A field with a value that the new type cannot hold. The task has stopped there."""
    narrowed: Counter[tuple[ColumnPath, str, bool]] = field(default_factory=Counter)
    """The number of values by narrowed column, its old type, and whether they fit the new one."""


def added_files(folder: Location, reports: Iterable[Rewritten]) -> list[Location]:
    """Sync and return the files that the tasks wrote."""
    return reported_files(folder, {n: rows for each in reports for n, rows in each.added.items()})


@dataclass(frozen=True)
class Rewrite:
    """Reads stored files, and writes new ones into a folder."""

    folder: Location
    schema: pa.Schema
    partition_by: tuple[str, ...]

    def batches(self, file: str, values: PartitionValues) -> Iterator[pa.RecordBatch]:
        """Yield the rows of a file."""
        return file_batches(file, self.schema, values)


@dataclass(frozen=True)
class Widen(Rewrite):
    """Converts stored rows to other types."""

    wider: pa.Schema
    changes: Mapping[str, tuple[Kind, Kind]]
    """The old and the new type of each column that changes."""
    record: Kind = kinds.EMPTY
    """The old type of the fields. A row keeps them in `_raw` if a narrower type lacks a value."""

    def __call__(self, files: Iterable[StoredFile]) -> Rewritten:
        """Rewrite these files."""
        writer = PartitionWriter(self.folder, self.partition_by)
        report = Rewritten()
        try:
            for file, values in files:
                for batch in self.batches(file, values):
                    writer.write(self._converted(batch, report))
        except InexactError as error:
            report.inexact = error.args[0]
        report.added = writer.close()
        return report

    def _converted(self, batch: pa.RecordBatch, report: Rewritten) -> pa.Table:
        rows = columns.ValueRows(np.arange(len(batch)), np.zeros(len(batch), bool))
        arrays = dict(zip(self.schema.names, batch.columns, strict=True))
        narrowing = Narrowing(rows, report.narrowed) if "_raw" in arrays else None
        stored = {key: (arrays[column], kind) for key, (column, kind) in self.record.fields.items()}
        keys = {column: key for key, (column, _) in self.record.fields.items()}
        for name, (old, new) in self.changes.items():
            arrays[name] = converted(arrays[name], old, new, (name,), narrowing)
            if name in keys:
                arrays[name] = with_strays(
                    arrays[name], stored, keys[name], new, (name,), narrowing
                )
        if rows.lossy.any():
            wanted = pc.and_(rows.lossy, arrays["_raw"].is_null())
            fields = batch.select([column for column, _ in self.record.fields.values()])
            texts = [to_json(plain(row, self.record)) for row in fields.filter(wanted).to_pylist()]
            arrays["_raw"] = pc.replace_with_mask(arrays["_raw"], wanted, pa.array(texts, "binary"))
        return pa.table(list(arrays.values()), self.wider)
