"""Leave out the readings that the table has already. Executors run it.

Two readings are the same if they have the same topic, tag, time and value. Decoded readings wait in
files that are sorted by time. Each task takes one period from all these files, so it has every copy
of a reading, and compares them with the table's rows of that period.

With coarse times, a value can change and return within one time, as in ON, OFF, ON. The table then
gets the value as often as any one file has it, and `_offset` numbers the readings after the first.
"""

import uuid
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from orderwire.base.tabular.locations import Location, open_output
from orderwire.pipeline.decoding.formats.tags.columns import METADATA, SORT_ORDER, STORED
from orderwire.pipeline.decoding.kinds import TIME
from orderwire.pipeline.log.arrays import numbered
from orderwire.pipeline.spark.sizes import groups_of
from orderwire.pipeline.storage.parts import PartWriter, dataset

READINGS = pa.schema(column for column in STORED if column.name not in METADATA.names)
PERIOD_BYTES = 24 << 20
"""The readings of one task, and the stored rows that it compares with them at a time."""
_GROUP_BYTES = 256 << 10
"""The size of a waiting file's row groups. A task reads only those of its period."""
_SAMPLE_BYTES = 16 << 10
_EXACT_MAX = float(2**53)
_PLACE = list(SORT_ORDER)
_IDENTITY = [*_PLACE, "number", "text", "bytes"]


class WaitingFile(NamedTuple):
    """A file of decoded readings."""

    path: str
    origin: str
    """The file that the readings are from."""
    rows: int
    size_bytes: int
    times_us: np.ndarray
    """The times of evenly spaced rows, including the first and the last."""
    is_committed: bool = False
    """Whether they only show which values have preceded the following lines."""

    def period(self) -> "ImportPeriod":
        """Return the period with exactly these readings."""
        return ImportPeriod(int(self.times_us[0]), int(self.times_us[-1]), [self])


class ImportPeriod(NamedTuple):
    """A range of times with its waiting and stored files: the input of one task."""

    first_us: int
    last_us: int
    waiting: list[WaitingFile]
    """In the order of their lines."""
    stored: Sequence[str] = ()


class Matched(NamedTuple):
    """A task's report on the new readings that it has written."""

    files: dict[str, int]
    """Rows per file name."""
    expired: int = 0
    """The new rows from before the table's retention."""
    conflicts: int = 0
    """The new rows that share their topic, tag and time with another value."""
    example: str = ""
    """The tag, topic and time of one of those rows."""


def write_waiting(readings: pa.Table, folder: Location, origin: Location) -> WaitingFile:
    """Write at least one row with the columns of `READINGS`."""
    readings = readings.sort_by(TIME.name)
    rows = len(readings)
    size = readings.nbytes
    path = folder / f"{uuid.uuid4().hex}.parquet"
    with open_output(path) as output:
        group_rows = max(1, rows * _GROUP_BYTES // size)
        pq.write_table(readings, output, group_rows, write_statistics=[TIME.name])
    sampled = np.linspace(0, rows - 1, 2 + size // _SAMPLE_BYTES).astype(int)
    times_us = readings[TIME.name].cast(pa.int64()).to_numpy()[sampled]
    return WaitingFile(str(path), str(origin), rows, size, times_us)


def periods_of(files: Sequence[WaitingFile]) -> Iterator[ImportPeriod]:
    """Divide the readings of at least one file into periods of about `PERIOD_BYTES`."""
    times = np.concatenate([each.times_us for each in files])
    counts = [len(each.times_us) for each in files]
    weights = np.repeat([each.size_bytes / len(each.times_us) for each in files], counts)
    order = np.argsort(times)
    shares = np.cumsum(weights[order]) // PERIOD_BYTES
    starts = np.unique(times[order][np.diff(shares, prepend=-1) > 0]).tolist()
    for start, end in zip(starts, [*starts[1:], int(times.max()) + 1], strict=True):
        own = [each for each in files if each.times_us[0] < end and start <= each.times_us[-1]]
        yield ImportPeriod(start, end - 1, own)


def write_new(folder: Location, horizon_us: int, period: ImportPeriod) -> Matched:
    """Write the readings of a period that the table lacks, each once."""
    rows, ranks = _new_rows(period)
    if not len(rows):
        return Matched({})
    is_conflict = ranks > 0
    example = ""
    if is_conflict.any():
        topic, tag, time = (rows[name][int(is_conflict.argmax())].as_py() for name in _PLACE)
        example = f"tag {tag!r} of topic {topic!r} at {time.isoformat()}"
    writer = PartWriter(folder, compact=True)
    metadata = {column.name: pa.nulls(len(rows), column.type) for column in METADATA}
    metadata["_offset"] = pa.array(ranks, mask=~is_conflict)
    writer.write(pa.table([*rows.select(READINGS.names).columns, *metadata.values()], STORED))
    expired = np.count_nonzero(rows[TIME.name].cast(pa.int64()).to_numpy() < horizon_us)
    return Matched(writer.close(), int(expired), int(is_conflict.sum()), example)


def is_mostly_stored(period: ImportPeriod) -> bool:
    """Return whether the table has most of a period's readings, with their qualities.

    A few may match by chance.
    """
    keys = [*_IDENTITY, "quality"]
    wanted = _distinct(_identities(_waiting_rows(period)), keys)
    counts = sum(_counts(wanted, stored, keys) for stored in _stored_rows(period, wanted))
    return bool(2 * np.count_nonzero(counts) >= len(wanted))


def _new_rows(period: ImportPeriod) -> tuple[pa.Table, np.ndarray]:
    """Return the missing readings in order, and how many of the same time precede each."""
    readings = _without_repeats(_waiting_rows(period))
    wanted = _distinct(_identities(readings), _IDENTITY)
    starts_place = _changes(readings.select(_PLACE))
    places = readings.select(_PLACE).filter(starts_place)
    same_value = np.zeros(len(wanted), int)
    same_place = np.zeros(len(places), int)
    for stored in _stored_rows(period, wanted):
        same_value += _counts(wanted, stored, _IDENTITY)
        same_place += _counts(places, stored, _PLACE)

    rows = pc.list_flatten(wanted["row_list"]).to_numpy()
    identities = pc.list_parent_indices(wanted["row_list"]).to_numpy()
    occurrences = _ranks(identity=identities, origin=readings["origin"].to_numpy()[rows])
    _, first = np.unique(identities * len(rows) + occurrences, return_index=True)
    kept = np.sort(rows[first[occurrences[first] >= same_value[identities[first]]]])
    kept = kept[~readings["is_committed"].to_numpy()[kept]]
    kept_places = np.cumsum(starts_place)[kept] - 1
    return readings.take(kept), same_place[kept_places] + _ranks(place=kept_places)


def _without_repeats(readings: pa.Table) -> pa.Table:
    """Sort readings, and drop those that equal their tag's previous one in the same file."""
    readings = readings.sort_by([(name, "ascending") for name in _PLACE])  # a stable sort
    return readings.filter(_changes(_identities(readings)) | _changes(readings.select(["origin"])))


def _changes(rows: pa.Table) -> np.ndarray:
    """Return which rows differ from the previous one. No value may be null."""
    found = np.ones(len(rows), bool)
    found[1:] = np.any([pc.not_equal(column[1:], column[:-1]) for column in rows.columns], 0)
    return found


def _ranks(**columns: np.ndarray) -> np.ndarray:
    """Number the rows from 0, and start again wherever a column changes."""
    starts = _changes(pa.table(columns))
    indexes = np.arange(len(starts))
    numbers: np.ndarray = indexes - np.maximum.accumulate(indexes * starts)
    return numbers


def _counts(distinct: pa.Table, stored: pa.Table, keys: Sequence[str]) -> np.ndarray:
    """Return for each row of `distinct` the number of stored rows that match it."""
    wanted = numbered(distinct.select(keys))
    matches = wanted.join(stored.select(keys), keys, join_type="inner", use_threads=False)
    return np.bincount(matches["row"].to_numpy(), minlength=len(distinct))


def _within(period: ImportPeriod) -> pc.Expression:
    first, last = (pa.scalar(each, TIME.type) for each in (period.first_us, period.last_us))
    return (pc.field(TIME.name) >= first) & (pc.field(TIME.name) <= last)


def _waiting_rows(period: ImportPeriod) -> pa.Table:
    """Return a period's readings, with `is_committed` and a number for their `origin`."""
    numbers = {file.origin: number for number, file in enumerate(period.waiting)}
    batches = []
    for file in period.waiting:
        for batch in _scan([file.path], _within(period)):
            rows = batch.append_column("origin", pa.repeat(numbers[file.origin], len(batch)))
            flags = pa.repeat(file.is_committed, len(batch))
            batches.append(rows.append_column("is_committed", flags))
    return pa.Table.from_batches(batches).combine_chunks()


def _stored_rows(period: ImportPeriod, wanted: pa.Table) -> Iterator[pa.Table]:
    """Yield the identities of the table's rows that have the wanted topics and tags."""
    condition = _within(period)
    for name in ("topic", "tag"):
        condition &= pc.field(name).isin(wanted[name].unique())
    groups = groups_of(_scan(period.stored, condition), lambda batch: batch.nbytes, PERIOD_BYTES)
    return map(_identities, map(pa.Table.from_batches, groups))


def _scan(files: Sequence[str], condition: pc.Expression) -> Iterator[pa.RecordBatch]:
    """Read one row group at a time, because a scanner reads ahead without a limit in bytes."""
    for file in dataset(files, READINGS).get_fragments() if files else ():
        # Arrow cannot compare the statistics of the string views that delta-rs writes.
        early = None if pa.string_view() in file.physical_schema.types else condition
        for group in file.split_by_row_group(early, READINGS):
            rows = group.to_table(READINGS, filter=early, use_threads=False)
            rows = rows.filter(condition) if early is None else rows
            yield from filter(len, rows.to_batches())


def _distinct(identities: pa.Table, keys: Sequence[str]) -> pa.Table:
    """Return each identity once, with the ascending indexes of its rows in `row_list`."""
    groups = numbered(identities).group_by(keys, use_threads=False)
    return groups.aggregate([("row", "list")]).combine_chunks()


def _identities(rows: pa.Table) -> pa.Table:
    """Return the columns by which readings are compared, and their quality.

    The spelling of a number does not count, and no value is null, which a join would skip.
    """
    number = rows["number"].fill_null(float("inf"))
    text = pc.if_else(pc.less(pc.abs(number), _EXACT_MAX), "", rows["text"].fill_null(""))
    values = [number, text, rows["bytes"].fill_null(b""), rows["quality"].fill_null("")]
    return pa.table([*rows.select(_PLACE).columns, *values], [*_IDENTITY, "quality"])
