"""The executors' tasks for a fleet. Each record is read once and staged for its table."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from contextlib import closing
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

import numpy as np
import pyarrow as pa

from orderwire.base.tabular.locations import Location
from orderwire.pipeline.decoding.kinds import NAME_COLUMNS
from orderwire.pipeline.decoding.name_columns import header_arrays
from orderwire.pipeline.decoding.records import REFUSAL
from orderwire.pipeline.errors import LakeError, OptionError
from orderwire.pipeline.ingestion.typed.inputs import TaskInput
from orderwire.pipeline.log.arrays import by_row, distinct_rows
from orderwire.pipeline.sequences.arrivals import Parcel
from orderwire.pipeline.sequences.numbering import Collector
from orderwire.pipeline.spark.sizes import BATCH_BYTES
from orderwire.pipeline.storage.lake_files import NOT_SHARED
from orderwire.pipeline.storage.staged_files import Extent, StagedSizes, StagedWriter, read_extents
from orderwire.records.enrolled import owner_of
from orderwire.records.records import SCHEMA_HEADER
from orderwire.records.schema_topic import reference_of

TABLES_MAX = 500
"""Tables that each enrolled source may add to a fleet, and that all other writers may add."""
GROUPS_MAX = 10_000
"""Groups without a table that a task reports for each source."""
DIVIDED_BYTES = 32 << 20
"""Records that a task divides at once. Each table gets one extent of them."""
REFUSED = "orderwire_refused"
"""A table without rows. Its dead letters are the records that have no table, for these reasons:"""
TOO_MANY_TABLES = "too_many_tables"
TABLE_IN_USE = "table_in_use"


class TableKey(NamedTuple):
    """The key that decides a record's table: its schema's id, or else its unprefixed topic."""

    schema: str
    topic: str


@dataclass(frozen=True)
class StagedRecords:
    """Records of one table that are decoded together."""

    extents: tuple[Extent, ...]
    loaded: Mapping[Extent, pa.Buffer] = field(default_factory=dict, compare=False)
    """See `download_small`."""

    @property
    def size_bytes(self) -> int:
        """See `Tasks.items`."""
        return sum(each.size_bytes for each in self.extents)

    def records(self) -> Iterator[pa.RecordBatch]:
        """See `Stored.records`."""
        return _joined(read_extents(self.extents, self.loaded), BATCH_BYTES)


class DividedRecords(NamedTuple):
    """A task's report on the records that it has staged."""

    files: StagedSizes
    unrouted: dict[str, set[TableKey]]
    """The groups that went to `REFUSED`, by enrolled source; "" for all other writers."""
    arrivals: list[Parcel]


@dataclass(frozen=True)
class Divide:
    """Stages records for their tables, and those without one for `REFUSED`."""

    folder: Location
    by_schema: bool
    routes: Mapping[TableKey, str]
    in_use: frozenset[TableKey] = frozenset()
    """The groups whose table belongs to another program."""

    def __call__(self, part: TaskInput | StagedRecords) -> DividedRecords:
        """Divide new records, dead letters, or the files that an earlier task had no table for."""
        if isinstance(self.folder, Path) and not self.folder.is_dir():
            raise LakeError(f"an executor cannot see {self.folder}. {NOT_SHARED}")
        unrouted: dict[str, set[TableKey]] = defaultdict(set)
        arrivals = Collector()
        with closing(StagedWriter(self.folder)) as file:
            for records in _joined(_counted(part, arrivals), DIVIDED_BYTES):
                self._write(records, file, unrouted)
        return DividedRecords(file.sizes(), unrouted, arrivals.parcels())

    def _write(
        self, records: pa.RecordBatch, file: StagedWriter, unrouted: dict[str, set[TableKey]]
    ) -> None:
        origins, origin_of_row = self._origins(records)
        tables = []
        reasons = []
        for topic, group in origins:
            tables.append(self.routes.get(group, REFUSED))
            reasons.append(TABLE_IN_USE if group in self.in_use else TOO_MANY_TABLES)
            if (
                group not in self.routes
                and len(own := unrouted[owner_of(topic) or ""]) < GROUPS_MAX
            ):
                own.add(group)
        encoded = pa.array(tables).dictionary_encode()
        table_of_row = encoded.indices.to_numpy()[origin_of_row]
        order = np.argsort(table_of_row, kind="stable")
        if len(encoded.dictionary) > 1:
            records = records.take(order)
        bounds = pairwise([0, *np.cumsum(np.bincount(table_of_row))])
        for table, (start, end) in zip(encoded.dictionary.to_pylist(), bounds, strict=True):
            chosen = records[start:end]
            if table == REFUSED:
                own_reasons = pa.array(reasons).take(origin_of_row[order[start:end]])
                chosen = chosen.append_column(REFUSAL, own_reasons)
            file.write(table, chosen)

    def _origins(self, records: pa.RecordBatch) -> tuple[list[tuple[str, TableKey]], np.ndarray]:
        """Return the Kafka topics and groups of the records, and each one's index among them."""
        headers = _schema_headers(records) if self.by_schema else pa.nulls(len(records), "binary")
        columns = [records["topic"], *(records[each.name] for each in NAME_COLUMNS), headers]
        examples, origin_of_row = distinct_rows(columns)
        values = (column.take(examples).to_pylist() for column in columns)
        origins = []
        for topic, name, robot, header in zip(*values, strict=True):
            if header and (schema := reference_of(header)):
                group = TableKey(schema, "")
            else:
                group = TableKey("", name[len(robot) + 1 :] if robot else name or topic)
            origins.append((topic, group))
        return origins, origin_of_row


def _counted(part: TaskInput | StagedRecords, arrivals: Collector) -> Iterator[pa.RecordBatch]:
    """Count the records that are new, and yield those that are not excluded."""
    for records in part.records():
        if isinstance(part, StagedRecords):
            yield records.drop_columns(REFUSAL)
        elif part.is_new:
            arrivals.add(records)
            yield part.kept(records)
        else:
            yield records


def _joined(batches: Iterable[pa.RecordBatch], bytes_max: int) -> Iterator[pa.RecordBatch]:
    """Join small batches, because each one has a fixed cost."""
    waiting: list[pa.RecordBatch] = []
    total = 0
    for batch in filter(len, batches):
        size = batch.nbytes
        if waiting and total + size > bytes_max:
            yield _drained(waiting)
            total = 0
        waiting.append(batch)
        total += size
    if waiting:
        yield _drained(waiting)


def _drained(batches: list[pa.RecordBatch]) -> pa.RecordBatch:
    """Empty the list into one batch."""
    (joined,) = pa.Table.from_batches(batches).combine_chunks().to_batches()
    batches.clear()
    return joined


def _schema_headers(records: pa.RecordBatch) -> pa.Array:
    """Return each record's `SCHEMA_HEADER`, or null."""
    return by_row(len(records), *header_arrays(records, SCHEMA_HEADER))


def too_many_tables(example: str) -> OptionError:
    """Return the error for exceeding `TABLES_MAX`."""
    return OptionError(
        f"these topics need more than {TABLES_MAX} tables, such as one for {example!r}; select "
        "fewer or --exclude some, give each bridge a --prefix, or put them into one table with "
        "--table"
    )
