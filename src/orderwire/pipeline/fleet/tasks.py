"""What executors run. Each record is read once and staged by topic or schema for its table."""

import uuid
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import pyarrow as pa

from orderwire.persistence.records import SCHEMA_HEADER
from orderwire.persistence.schemas import reference_of
from orderwire.pipeline.account.arrivals import Parcel
from orderwire.pipeline.account.numbering import Collector
from orderwire.pipeline.errors import LakeError, OptionError
from orderwire.pipeline.ingestion.shares import Share
from orderwire.pipeline.lake_files import NOT_SHARED
from orderwire.pipeline.typed.inputs import Input
from orderwire.pipeline.typed.kinds import NAME_COLUMNS
from orderwire.pipeline.typed.name_columns import header_arrays
from orderwire.trace.locations import Location, open_input, open_output

TABLES_MAX = 500
"""Tables of one fleet. A task keeps a file open for each."""


class Group(NamedTuple):
    """What decides a record's table: its schema's id, or else its topic without the prefix."""

    schema: str
    topic: str


@dataclass(frozen=True)
class Staged:
    """The files that one task decodes."""

    files: tuple[Location, ...]

    def records(self) -> Iterator[pa.RecordBatch]:
        """See `Stored.records`."""
        for path in self.files:
            with open_input(path) as file:
                yield from pa.ipc.open_stream(file)


@dataclass(frozen=True)
class Divide:
    """Stages ranges of offsets."""

    folder: Location
    by_schema: bool
    shared: frozenset[str]
    """The Kafka topics that are keyed by name."""

    def __call__(self, share: Share) -> tuple[dict[Group, tuple[Location, int]], list[Parcel]]:
        """Return each group's file and its size before compression, and the records' numbers."""
        if isinstance(self.folder, Path) and not self.folder.is_dir():
            raise LakeError(f"an executor cannot see {self.folder}. {NOT_SHARED}")
        paths: dict[Group, Location] = {}
        writers: dict[Group, Any] = {}
        sizes: dict[Group, int] = defaultdict(int)
        options = pa.ipc.IpcWriteOptions(compression="lz4")
        arrivals = Collector()
        with ExitStack() as held:
            for group, records in self._groups(share, arrivals):
                if group not in writers:
                    if len(writers) >= TABLES_MAX:
                        raise too_many_tables(group.topic or group.schema)
                    paths[group] = self.folder / f"{uuid.uuid4().hex}.arrow"
                    output = held.enter_context(open_output(paths[group]))
                    writer = pa.ipc.new_stream(output, records.schema, options=options)
                    writers[group] = held.enter_context(writer)
                writers[group].write_batch(records)
                sizes[group] += records.nbytes
        return {group: (path, sizes[group]) for group, path in paths.items()}, arrivals.parcels()

    def _groups(self, share: Share, arrivals: Collector) -> Iterator[tuple[Group, pa.RecordBatch]]:
        for records in Input(share, self.shared).records():
            arrivals.add(records)
            headers: dict[int, bytes] = {}
            if self.by_schema:
                found = header_arrays(records, SCHEMA_HEADER)
                headers = dict(zip(*(each.to_pylist() for each in found), strict=True))
            ids = {each: reference_of(each) for each in set(headers.values())}
            rows: dict[tuple[str, str], list[int]] = defaultdict(list)
            columns = records.select(["topic", *(column.name for column in NAME_COLUMNS)]).columns
            names = zip(*(each.to_pylist() for each in columns), strict=True)
            for row, (topic, name, robot) in enumerate(names):
                if schema := headers and ids.get(headers.get(row, b"")):
                    rows[schema, ""].append(row)
                else:
                    rows["", name[len(robot) + 1 :] if robot else name or topic].append(row)
            for group, chosen in rows.items():
                yield Group(*group), records if len(rows) == 1 else records.take(chosen)


def too_many_tables(example: str) -> OptionError:
    """Return the error for exceeding `TABLES_MAX`."""
    return OptionError(
        f"these topics need more than {TABLES_MAX} tables, such as one for {example!r}; select "
        "fewer, give each bridge a --prefix, or put them into one table with --table"
    )
