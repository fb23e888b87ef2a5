"""Leave out the readings that the table has already. Executors run it.

Two readings are the same if they have the same topic, tag, time and value. Decoded readings wait in
files that are sorted by time. Each task takes one period from all these files, so it has every copy
of a reading, and compares them with the table's rows of that period.
"""

import uuid
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from orderwire.pipeline.decoding.formats.tags.columns import METADATA, SORT_ORDER, STORED
from orderwire.pipeline.decoding.kinds import TIME
from orderwire.pipeline.storage.parts import PartWriter, dataset
from orderwire.trace.locations import Location, open_output

READINGS = pa.schema(column for column in STORED if column.name not in METADATA.names)
PERIOD_BYTES = 24 << 20
"""The readings of one task, and the stored rows that it compares with them at a time."""
_GROUP_BYTES = 256 << 10
"""The size of a waiting file's row groups. A task reads only those of its period."""
_SAMPLE_BYTES = 16 << 10
_EXACT_MAX = float(2**53)
_PLACE = list(SORT_ORDER)
_IDENTITY = [*_PLACE, "number", "text", "bytes"]


class Waiting(NamedTuple):
    """A file of decoded readings."""

    path: str
    rows: int
    size_bytes: int
    times_us: np.ndarray
    """The times of evenly spaced rows, including the first and the last."""

    def period(self) -> "Period":
        """Return the period with exactly these readings."""
        return Period(int(self.times_us[0]), int(self.times_us[-1]), [self.path])


class Period(NamedTuple):
    """The input of one task."""

    first_us: int
    last_us: int
    waiting: list[str]
    stored: Sequence[str] = ()


class Matched(NamedTuple):
    """A task's report."""

    files: dict[str, int]
    expired: int = 0
    """The new rows from before the table's retention."""
    conflicts: int = 0
    """The new rows that share their topic, tag and time with another value."""
    example: str = ""


def write_waiting(readings: pa.Table, folder: Location) -> Waiting:
    """Write at least one row with the columns of `READINGS`."""
    readings = readings.sort_by(TIME.name)
    rows, size = len(readings), readings.nbytes
    path = folder / f"{uuid.uuid4().hex}.parquet"
    with open_output(path) as output:
        group_rows = max(1, rows * _GROUP_BYTES // size)
        pq.write_table(readings, output, group_rows, write_statistics=[TIME.name])
    sampled = np.linspace(0, rows - 1, 2 + size // _SAMPLE_BYTES).astype(int)
    return Waiting(str(path), rows, size, readings[TIME.name].cast(pa.int64()).to_numpy()[sampled])


def periods_of(files: Sequence[Waiting]) -> Iterator[Period]:
    """Divide the readings of at least one file into periods of about `PERIOD_BYTES`."""
    times = np.concatenate([each.times_us for each in files])
    counts = [len(each.times_us) for each in files]
    weights = np.repeat([each.size_bytes / len(each.times_us) for each in files], counts)
    order = np.argsort(times)
    shares = np.cumsum(weights[order]) // PERIOD_BYTES
    starts = np.unique(times[order][np.diff(shares, prepend=-1) > 0]).tolist()
    for start, end in zip(starts, [*starts[1:], int(times.max()) + 1], strict=True):
        own = [each.path for each in files if each.times_us[0] < end and start <= each.times_us[-1]]
        yield Period(start, end - 1, own)


def write_new(folder: Location, horizon_us: int, period: Period) -> Matched:
    """Write the readings of a period that the table lacks, each once."""
    readings = _waiting_rows(period)
    new = _distinct(readings)
    is_conflict = np.zeros(len(readings), bool)
    for stored in _stored_rows(period, new):
        new = new.join(stored, _IDENTITY, join_type="left anti", use_threads=False)
        if not len(new):
            return Matched({})
        same_place = new.join(stored, _PLACE, join_type="left semi", use_threads=False)
        is_conflict[same_place["row_min"].to_numpy()] = True
    kept = new.sort_by([(name, "ascending") for name in (*_PLACE, "row_min")])["row_min"]
    rows = readings.take(kept)
    is_conflict = is_conflict[kept.to_numpy()]
    is_conflict[1:] |= np.all([pc.equal(rows[name][1:], rows[name][:-1]) for name in _PLACE], 0)
    example = ""
    if is_conflict.any():
        topic, tag, time = (rows[name][int(is_conflict.argmax())].as_py() for name in _PLACE)
        example = f"tag {tag!r} of topic {topic!r} at {time.isoformat()}"
    writer = PartWriter(folder, compact=True)
    nulls = [pa.nulls(len(rows), column.type) for column in METADATA]
    writer.write(pa.table([*rows.columns, *nulls], STORED))
    expired = np.count_nonzero(rows[TIME.name].cast(pa.int64()).to_numpy() < horizon_us)
    return Matched(writer.close(), int(expired), int(is_conflict.sum()), example)


def is_mostly_stored(period: Period) -> bool:
    """Return whether the table has most of a period's readings. A few may match by chance."""
    missing = wanted = _distinct(_waiting_rows(period))
    for stored in _stored_rows(period, wanted):
        missing = missing.join(stored, _IDENTITY, join_type="left anti", use_threads=False)
    return 2 * len(missing) <= len(wanted)


def _within(period: Period) -> pc.Expression:
    first, last = (pa.scalar(each, TIME.type) for each in (period.first_us, period.last_us))
    return (pc.field(TIME.name) >= first) & (pc.field(TIME.name) <= last)


def _waiting_rows(period: Period) -> pa.Table:
    batches = _scan(period.waiting, _within(period))
    return pa.Table.from_batches(batches, READINGS).combine_chunks()


def _stored_rows(period: Period, wanted: pa.Table) -> Iterator[pa.Table]:
    """Yield the identities of the table's rows that have the wanted topics and tags."""
    condition = _within(period)
    for name in ("topic", "tag"):
        condition &= pc.field(name).isin(wanted[name].unique())
    batches, size = [], 0
    for batch in _scan(period.stored, condition):
        batches.append(batch)
        size += batch.nbytes
        if size >= PERIOD_BYTES:
            yield _identities(pa.Table.from_batches(batches))
            batches, size = [], 0
    if batches:
        yield _identities(pa.Table.from_batches(batches))


def _scan(files: Sequence[str], condition: pc.Expression) -> Iterator[pa.RecordBatch]:
    """Read one row group at a time, because a scanner reads ahead without a limit in bytes."""
    for file in dataset(files, READINGS).get_fragments() if files else ():
        for group in file.split_by_row_group(condition, READINGS):
            rows = group.to_table(READINGS, filter=condition, use_threads=False)
            yield from filter(len, rows.to_batches())


def _distinct(readings: pa.Table) -> pa.Table:
    """Return each identity, with the index of its first reading in `row_min`."""
    numbered = _identities(readings).append_column("row", pa.array(np.arange(len(readings))))
    return numbered.group_by(_IDENTITY, use_threads=False).aggregate([("row", "min")])


def _identities(rows: pa.Table) -> pa.Table:
    """The spelling of a number does not count, and no value is null, which a join would skip."""
    number = rows["number"].fill_null(float("inf"))
    text = pc.if_else(pc.less(pc.abs(number), _EXACT_MAX), "", rows["text"].fill_null(""))
    values = [number, text, rows["bytes"].fill_null(b"")]
    return pa.table([*rows.select(_PLACE).columns, *values], _IDENTITY)
