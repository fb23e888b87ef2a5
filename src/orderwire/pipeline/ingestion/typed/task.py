"""The executor's task that reads records, decodes them, and writes Parquet files.

The records and rows of an ingest do not pass through the JVM.
"""

from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Protocol

import pyarrow as pa

from orderwire.base.tabular.locations import Location
from orderwire.pipeline.decoding.encodings.framing import SchemaReference
from orderwire.pipeline.decoding.evolution import SchemaType
from orderwire.pipeline.decoding.formats.base import RefusedRecords
from orderwire.pipeline.decoding.kinds import Kind
from orderwire.pipeline.decoding.notes import Notes
from orderwire.pipeline.decoding.plan import Decoding
from orderwire.pipeline.decoding.records import RECORD
from orderwire.pipeline.decoding.rows import RowMaker
from orderwire.pipeline.log.exclusion import all_records
from orderwire.pipeline.log.trimmed_headers import trimmed
from orderwire.pipeline.sequences.arrivals import Parcel
from orderwire.pipeline.sequences.numbering import Collector
from orderwire.pipeline.storage.lake_files import check_shared
from orderwire.pipeline.storage.parts import FILE_PREFIX, PartitionWriter, PartWriter

DEAD_LETTERS = pa.schema([*RECORD, ("reason", pa.string()), ("batch", pa.int64())])


class Part(Protocol):
    """The records of one task, from a topic or a file. It is picklable and hashable."""

    def records(self) -> Iterator[pa.RecordBatch]:
        """Yield batches with the columns of `RECORD`. `SCHEMA_HEADER` names each schema.

        Further columns replace the metadata columns or `DecodeTask.extra` columns of their names.
        """
        ...


@dataclass(frozen=True)
class Decoded:
    """The report of a `DecodeTask`."""

    kinds: list[Kind]
    """The types that its records were decoded as, in order."""
    files: dict[str, int]
    dead_letters: dict[str, int]
    missing: frozenset[SchemaReference] = frozenset()
    """Schemas that the task lacked. It must run again with them."""
    writers: tuple[SchemaType, ...] = ()
    """The types in the writers' schemas."""
    inexact: frozenset[tuple[tuple[str, ...], str]] = frozenset()
    """The columns, with their types, that would have changed a value of such a writer."""
    notes: Notes = field(default_factory=Counter)
    """What the decoder and the format have counted."""
    arrivals: list[Parcel] = field(default_factory=list)
    """The numbers of its records, if the part has a true attribute `is_new`."""


@dataclass(frozen=True, kw_only=True)
class DecodeTask(Decoding):
    """Decodes the parts of one batch into files."""

    batch: int
    folder: Location
    dead_letter_folder: Location
    file_prefix: str = FILE_PREFIX
    trim_headers: bool = False

    def __call__(self, wanted: Part) -> Decoded:
        """Write each record of a part as a row or as a dead letter."""
        rows = self.row_writer()
        run = RowMaker(self)
        dead = PartWriter(self.dead_letter_folder, prefix=self.file_prefix)
        arrivals = Collector()
        for batch in run.sliced(self._counted(wanted, arrivals)):
            for piece in run.pieces(batch):
                if isinstance(piece, RefusedRecords):
                    dead.write(self._dead_letters(*piece))
                else:
                    rows.write(self.as_stored(piece))
            # Usually the first records name the only schema. Otherwise the task goes on to find
            # all others, so that one more run suffices.
            if run.grouper.missing and not self.schemas:
                break
        return Decoded(
            kinds=run.kinds,
            files=rows.close(),
            dead_letters=dead.close(),
            missing=frozenset(run.grouper.missing),
            writers=tuple(run.decoder.writers),
            inexact=frozenset(run.decoder.inexact),
            notes=run.notes,
            arrivals=arrivals.parcels(),
        )

    def row_writer(self) -> PartitionWriter:
        """Return a writer for the results of `as_stored`. Raises LakeError."""
        check_shared(self.folder)
        partition_by = () if self.upsert else self.partition_by
        return PartitionWriter(self.folder, partition_by, prefix=self.file_prefix)

    def as_stored(self, rows: pa.Table) -> pa.Table:
        """Return decoded rows as the table keeps them."""
        return trimmed(rows) if self.trim_headers else rows

    def discard(self, reports: Iterable[Decoded]) -> None:
        """Delete the files of tasks that must run again."""
        for report in reports:
            for name in report.files:
                (self.folder / name).unlink(missing_ok=True)
            for name in report.dead_letters:
                (self.dead_letter_folder / name).unlink(missing_ok=True)

    def _counted(self, wanted: Part, arrivals: Collector) -> Iterator[pa.RecordBatch]:
        """Count the records that are new, and yield those that are not excluded."""
        if not getattr(wanted, "is_new", False):
            yield from filter(len, wanted.records())
            return
        for batch in filter(len, wanted.records()):
            arrivals.add(batch)
            if len(kept := getattr(wanted, "kept", all_records)(batch)):
                yield kept

    def _dead_letters(self, records: pa.RecordBatch, reasons: list[str]) -> pa.Table:
        columns = [*records.columns[: len(RECORD)], reasons, [self.batch] * len(reasons)]
        return pa.table(columns, DEAD_LETTERS)
