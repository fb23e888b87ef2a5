"""Finds the messages of a bag that a table has already. Tasks use this module.

A bag has no sequence numbers. A message and a row are the same sample if their fields are equal and
their `_time` is close. Equal messages, such as a constant status, are paired in order.

Tasks pass rows to each other in staged files with unique names. The driver sees only those names.
"""

import hashlib
import sys
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise
from statistics import median
from typing import NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from orderwire.base.tabular.locations import Location
from orderwire.pipeline.decoding.kinds import FILE_COLUMNS, METADATA, NAME_COLUMNS, RESERVED, TIME
from orderwire.pipeline.ingestion.bags.tasks import LISTED
from orderwire.pipeline.journal.bag_positions import INDEX_BITS
from orderwire.pipeline.storage.parts import PartitionValues, PartWriter, file_batches

TOLERANCE_MIN_US = 5_000
TOLERANCE_MAX_US = 1_000_000
"""Between these two limits, times may differ by half the usual distance of equal messages."""
_POSITION = "_mcap_file", "_offset"
"""Two files can have the same `_partition`."""


class Print(NamedTuple):
    """The fingerprint of a row: the time and the digest of its sample, and the row's position."""

    time_us: int
    digest: bytes
    file: str
    offset: int


_PRINTS = pa.schema(
    [
        ("time_us", pa.int64()),
        ("digest", pa.binary()),
        ("file", pa.string()),
        ("offset", pa.int64()),
        ("hash", pa.int32()),
    ]
)
"""The fields of `Print`, and a part of the digest that assigns it to a `MatchBucket`."""


class BagDataFile(NamedTuple):
    """A file with rows of a table."""

    path: str
    partition: PartitionValues | None
    size_bytes: int


class Prints(NamedTuple):
    """A staged file of prints."""

    path: str
    rows: int
    first_us: int
    last_us: int


@dataclass(frozen=True)
class StagePrints:
    """A task that stages the prints of one robot's rows in a file."""

    folder: Location
    columns: pa.Schema
    robot: str
    live_us: tuple[int, int] | None = None
    """Selects the rows of this interval that came from the log."""

    def __call__(self, file: BagDataFile) -> Prints | None:
        """Return None if the file has no such row."""
        writer = PartWriter(self.folder)
        bounds: list[int] = []
        for prints in filter(len, self._read(file)):
            writer.write(prints)
            bounds += pc.min_max(prints["time_us"]).as_py().values()
        if not bounds:
            return None
        ((name, rows),) = writer.close().items()
        return Prints(str(self.folder / name), rows, min(bounds), max(bounds))

    def _read(self, file: BagDataFile) -> Iterator[pa.Table]:
        fields = [each for each in self.columns if each.name not in RESERVED - {"_raw"}]
        schema = pa.schema([*fields, TIME, METADATA.field("_offset"), *FILE_COLUMNS, *NAME_COLUMNS])
        wanted = (pc.field("_robot") == self.robot) & pc.field(TIME.name).is_valid()
        if self.live_us is not None:
            time_us = pc.field(TIME.name).cast(pa.int64())
            (first, last) = self.live_us
            wanted &= pc.field("_log_time_ns").is_null() & (time_us >= first) & (time_us <= last)
        for batch in file_batches(file.path, schema, file.partition):
            rows = pa.table(batch).filter(wanted)
            values = rows.select([each.name for each in fields]).to_pylist()
            digests = [hashlib.sha256(repr(each).encode()).digest()[:12] for each in values]
            hashes = [int.from_bytes(digest[:2]) for digest in digests]
            times = rows[TIME.name].cast(pa.int64())
            positions = rows.select(_POSITION).columns
            yield pa.table([times, digests, *positions, hashes], schema=_PRINTS)


class MatchBucket(NamedTuple):
    """The share of a table's prints that one task pairs. Equal messages are in the same one."""

    number: int
    buckets: int
    size_bytes: int


def pair_prints(
    folder: Location, messages: Sequence[Prints], live: Sequence[Prints], bucket: MatchBucket
) -> list[str]:
    """List the messages that have a live row, by the path of their bag. Return the new files."""
    found = recorded_live(_prints_in(messages, bucket), _prints_in(live, bucket))
    positions = sorted((each.file, each.offset) for each in found)
    keys = [file for file, _ in positions]
    offsets = [offset for _, offset in positions]
    return _stage_list(folder, [pa.table([keys, offsets], schema=LISTED)])


def _prints_in(staged: Sequence[Prints], bucket: MatchBucket) -> Iterator[Print]:
    for each in staged:
        for batch in file_batches(each.path, _PRINTS):
            own = batch.filter(batch["hash"].to_numpy() % bucket.buckets == bucket.number)
            times, digests, files, offsets = (own[name].to_pylist() for name in Print._fields)
            yield from map(Print, times, digests, (sys.intern(it or "") for it in files), offsets)


def _stage_list(folder: Location, tables: Iterable[pa.Table]) -> list[str]:
    writer = PartWriter(folder)
    for table in tables:
        writer.write(table)
    return [str(folder / name) for name in writer.close()]


def recorded_live(messages: Iterable[Print], live: Iterable[Print]) -> Iterator[Print]:
    """Yield the messages that have a live row. Each row matches at most one message."""
    times: dict[bytes, list[int]] = defaultdict(list)
    for row in sorted(live, reverse=True):
        times[row.digest].append(row.time_us)
    groups: dict[bytes, list[Print]] = defaultdict(list)
    for message in sorted(each for each in messages if each.digest in times):
        groups[message.digest].append(message)
    for digest, equal in groups.items():
        unpaired = times[digest]
        tolerance_us = _tolerance_us(equal)
        for message in equal:
            while unpaired and unpaired[-1] < message.time_us - tolerance_us:
                unpaired.pop()
            if unpaired and unpaired[-1] <= message.time_us + tolerance_us:
                unpaired.pop()
                yield message


def _tolerance_us(equal: list[Print]) -> float:
    if len(equal) == 1:
        return TOLERANCE_MAX_US
    distance_us = median(later.time_us - earlier.time_us for earlier, later in pairwise(equal))
    return min(max(distance_us / 2, TOLERANCE_MIN_US), TOLERANCE_MAX_US)


class BlockSearch(NamedTuple):
    """A search of one file for the rows that an earlier ingest has made of some blocks."""

    table: str
    file: BagDataFile
    columns: pa.Schema
    """The columns with a row's partition, offset and log time."""
    blocks: pa.Table
    """Each one's digest as `key`, its `partition` and `block`, and its `first` and `last` time."""

    @property
    def size_bytes(self) -> int:
        """The size of the file."""
        return self.file.size_bytes


def count_block_rows(search: BlockSearch) -> Counter[str]:
    """Return the rows per digest."""
    counts = Counter[str]()
    for found in _block_rows(search):
        for each in found["key"].value_counts().to_pylist():
            counts[each["values"]] += each["counts"]
    return counts


def list_block_rows(folder: Location, search: BlockSearch) -> list[str]:
    """List the rows by digest, and return the new files."""
    return _stage_list(folder, _block_rows(search))


def _block_rows(search: BlockSearch) -> Iterator[pa.Table]:
    is_within = (pc.field("first") <= pc.field("time")) & (pc.field("time") <= pc.field("last"))
    for batch in file_batches(search.file.path, search.columns, search.file.partition):
        rows = pa.table(batch.columns, ["partition", "offset", "time"])
        rows = rows.append_column("block", pc.shift_right(rows["offset"], INDEX_BITS))
        joined = rows.join(
            search.blocks, ["partition", "block"], join_type="inner", use_threads=False
        )
        yield joined.filter(is_within).select(LISTED.names)
