"""Leave out the readings that the table has already. Executors run it.

Two readings are the same if they have the same topic, tag, time and value. Decoded readings wait in
files that are sorted by time. Each task takes one period from all these files, so it has every copy
of a reading, and compares them with the table's rows of that period. `overlap` then finds the
readings that another collector has supplied with other times.

With coarse times, a value can change and return within one time, as in ON, OFF, ON. The table then
gets the value as often as any one file has it, and `_offset` numbers the readings after the first.
"""

import uuid
from collections.abc import Iterator, Mapping, Sequence
from itertools import chain
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from orderwire.base.intervals import Interval
from orderwire.base.tabular.locations import Location, open_output
from orderwire.pipeline.decoding.formats.tags.columns import METADATA, SORT_ORDER, STORED
from orderwire.pipeline.decoding.kinds import TIME
from orderwire.pipeline.ingestion.history import comparison
from orderwire.pipeline.ingestion.history.comparison import distinct
from orderwire.pipeline.ingestion.history.overlap import (
    NEARBY_US,
    ImportVerdict,
    LiveTimes,
    LiveTopic,
)
from orderwire.pipeline.ingestion.history.pairing import SKEW_MAX_US
from orderwire.pipeline.ingestion.history.series import RECORD_TIME
from orderwire.pipeline.log.arrays import numbered
from orderwire.pipeline.spark.sizes import groups_of
from orderwire.pipeline.storage.parts import PartWriter, dataset

READINGS = pa.schema(column for column in STORED if column.name not in METADATA.names)
ROWS = READINGS.append(STORED.field(RECORD_TIME))
"""A file's reading has a record time only if its line has an arrival besides its own time."""
_WAITING = pa.schema([*ROWS, ("origin", pa.int64()), ("is_committed", pa.bool_())])
PERIOD_BYTES = 24 << 20
"""The readings of one task, and the stored rows that it compares with them at a time."""
_GROUP_BYTES = 256 << 10
"""The size of a waiting file's row groups. A task reads only those of its period."""
_SAMPLE_BYTES = 16 << 10
_US_PER_MS = 1_000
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
    arrivals_us: Sequence[int]
    """The least and the greatest record time, if any row has one."""
    topics: list[str]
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
    arrivals_us: Sequence[int] = ()
    """No reading's record time is outside the range of these."""
    stored: Sequence[str] = ()
    recording: Mapping[str, LiveTopic] = {}

    def with_waiting(self, files: Sequence[WaitingFile]) -> "ImportPeriod":
        """Give it those of the files that may have readings in its `widened` span."""
        return self._replace(waiting=_during(files, *self.widened(*self.span())))

    def span(self) -> Interval:
        """Return the range of its readings' times and arrivals."""
        times_us = [self.first_us, self.last_us, *self.arrivals_us]
        return min(times_us), max(times_us)

    def widened(self, first_us: int, last_us: int) -> Interval:
        """Include the readings and rows that decide whether those of a time have partners."""
        outages = {each for _, times in self.recording.values() for each in times.outages}
        near = LiveTimes(outages=[*outages]).near(first_us, last_us).outages
        times_us = [first_us, last_us, *chain.from_iterable(near)]
        return min(times_us) - NEARBY_US, max(times_us) + NEARBY_US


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
    verdicts: Mapping[ImportVerdict, int] = {}
    """The counts of the readings for which the table had no row with the same time and value."""
    examples: Mapping[ImportVerdict, str] = {}
    latest_us: int = 0
    """The time of the latest new row."""


def write_waiting(readings: pa.Table, folder: Location, origin: Location) -> WaitingFile:
    """Write at least one row with the columns of `ROWS`."""
    readings = readings.sort_by(TIME.name)
    rows = len(readings)
    size = readings.nbytes
    path = folder / f"{uuid.uuid4().hex}.parquet"
    with open_output(path) as output:
        group_rows = max(1, rows * _GROUP_BYTES // size)
        pq.write_table(readings, output, group_rows, write_statistics=[TIME.name, RECORD_TIME])
    sampled = np.linspace(0, rows - 1, 2 + size // _SAMPLE_BYTES).astype(int)
    times_us = readings[TIME.name].cast(pa.int64()).to_numpy()[sampled]
    topics = readings["topic"].unique().to_pylist()
    return WaitingFile(
        str(path), str(origin), rows, size, times_us, _arrival_range(readings), topics
    )


def periods_of(files: Sequence[WaitingFile]) -> Iterator[ImportPeriod]:
    """Divide the readings of at least one file into periods of about `PERIOD_BYTES`."""
    times = np.concatenate([each.times_us for each in files])
    counts = [len(each.times_us) for each in files]
    weights = np.repeat([each.size_bytes / len(each.times_us) for each in files], counts)
    order = np.argsort(times)
    shares = np.cumsum(weights[order]) // PERIOD_BYTES
    starts = np.unique(times[order][np.diff(shares, prepend=-1) > 0]).tolist()
    for start, end in zip(starts, [*starts[1:], int(times.max()) + 1], strict=True):
        own = _during(files, start, end - 1)
        yield ImportPeriod(start, end - 1, own, [at for each in own for at in each.arrivals_us])


def write_new(folder: Location, horizon_us: int, period: ImportPeriod) -> Matched:
    """Write the readings of a period that the table lacks, each once."""
    readings = _without_repeats(_waiting_rows(period, _within(period)))
    missing, stored_at_place = _missing(period, readings)
    if not len(missing):
        return Matched({})
    verdicts = _verdicts(period, readings)[missing]
    found = {each: at for each in ImportVerdict if len(at := missing[verdicts == each])}
    report = Matched(
        {},
        verdicts={each: len(at) for each, at in found.items()},
        examples={each: _place_of(readings, at[0]) for each, at in found.items()},
    )
    is_new = np.isin(verdicts, (ImportVerdict.NEW, ImportVerdict.NEW_SERIES))
    if not is_new.any():
        return report
    rows = readings.take(missing[is_new])
    places = np.cumsum(_changes(rows.select(_PLACE)))
    ranks = stored_at_place[is_new] + _ranks(place=places)
    is_conflict = ranks > 0
    writer = PartWriter(folder, compact=True)
    metadata = {column.name: pa.nulls(len(rows), column.type) for column in METADATA}
    metadata["_offset"] = pa.array(ranks, mask=~is_conflict)
    writer.write(pa.table([*rows.select(READINGS.names).columns, *metadata.values()], STORED))
    times_us = rows[TIME.name].cast(pa.int64()).to_numpy()
    return report._replace(
        files=writer.close(),
        expired=int(np.count_nonzero(times_us < horizon_us)),
        conflicts=int(is_conflict.sum()),
        example=_place_of(rows, is_conflict.argmax()),
        latest_us=int(times_us.max()),
    )


def is_mostly_stored(period: ImportPeriod) -> bool:
    """Return whether the table has most of a period's readings, with their qualities.

    A few may match by chance.
    """
    keys = [*_IDENTITY, "quality"]
    wanted = distinct(_identities(_waiting_rows(period, _within(period))), keys)
    rows = _stored_rows(period.stored, _within(period), wanted)
    counts = sum(_counts(wanted, stored, keys) for stored in rows)
    return bool(2 * np.count_nonzero(counts) >= len(wanted))


def _place_of(rows: pa.Table, index: np.integer) -> str:
    topic, tag, time = (rows[name][int(index)].as_py() for name in _PLACE)
    return f"tag {tag!r} of topic {topic!r} at {time.isoformat()}"


def _verdicts(period: ImportPeriod, readings: pa.Table) -> np.ndarray:
    """Return the `ImportVerdict` of each of a period's readings."""
    has_account = any(times.covered or times.expected for _, times in period.recording.values())
    if not (period.stored or has_account) and len({each.origin for each in period.waiting}) == 1:
        return np.full(len(readings), ImportVerdict.NEW)
    is_near = _surroundings(period, readings)
    outside = is_near & ~_within(period) & pc.field("topic").isin(readings["topic"].unique())
    both = pa.concat_tables([readings, _without_repeats(_waiting_rows(period, outside))])
    stored = _stored_rows(period.stored, is_near, both)
    origins = both["origin"].to_numpy()
    return comparison.verdicts(_identities(both), origins, stored, period.recording)[
        : len(readings)
    ]


def _surroundings(period: ImportPeriod, readings: pa.Table) -> pc.Expression:
    """Select the readings and rows that decide whether a period's readings have partners.

    A gateway's readings may arrive days after their times. Only its topics are read that far.
    """

    def around(first_us: int, last_us: int) -> pc.Expression:
        first_us, last_us = period.widened(first_us, last_us)
        return _within(ImportPeriod(first_us, last_us, [])) | _has_arrived(first_us, last_us)

    is_near = around(period.first_us, period.last_us)
    far = readings.filter(
        ~_has_arrived(period.first_us - SKEW_MAX_US, period.last_us + SKEW_MAX_US)
    )
    if arrivals_us := _arrival_range(far):
        is_near |= around(*arrivals_us) & pc.field("topic").isin(far["topic"].unique())
    return is_near


def _missing(period: ImportPeriod, readings: pa.Table) -> tuple[np.ndarray, np.ndarray]:
    """Return the indexes of the readings without an equal row, and the rows at each one's time."""
    wanted = distinct(_identities(readings), _IDENTITY)
    starts_place = _changes(readings.select(_PLACE))
    places = readings.select(_PLACE).filter(starts_place)
    same_value = np.zeros(len(wanted), int)
    same_place = np.zeros(len(places), int)
    for stored in _stored_rows(period.stored, _within(period), wanted):
        same_value += _counts(wanted, stored, _IDENTITY)
        same_place += _counts(places, stored, _PLACE)

    rows = pc.list_flatten(wanted["row_list"]).to_numpy()
    identities = pc.list_parent_indices(wanted["row_list"]).to_numpy()
    occurrences = _ranks(identity=identities, origin=readings["origin"].to_numpy()[rows])
    _, first = np.unique(identities * len(rows) + occurrences, return_index=True)
    kept = np.sort(rows[first[occurrences[first] >= same_value[identities[first]]]])
    kept = kept[~readings["is_committed"].to_numpy()[kept]]
    return kept, same_place[np.cumsum(starts_place)[kept] - 1]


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


def _counts(keyed: pa.Table, stored: pa.Table, keys: Sequence[str]) -> np.ndarray:
    """Return for each row of `keyed` the number of stored rows that match it."""
    wanted = numbered(keyed.select(keys))
    matches = wanted.join(stored.select(keys), keys, join_type="inner", use_threads=False)
    return np.bincount(matches["row"].to_numpy(), minlength=len(keyed))


def _within(period: ImportPeriod) -> pc.Expression:
    first, last = (pa.scalar(each, TIME.type) for each in (period.first_us, period.last_us))
    return (pc.field(TIME.name) >= first) & (pc.field(TIME.name) <= last)


def _has_arrived(first_us: int, last_us: int) -> pc.Expression:
    arrival_ms = pc.field(RECORD_TIME)
    return (arrival_ms >= first_us // _US_PER_MS) & (arrival_ms <= last_us // _US_PER_MS)


def _arrival_range(readings: pa.Table) -> list[int]:
    bounds_ms = pc.min_max(readings[RECORD_TIME]).as_py().values()
    return [each * _US_PER_MS for each in bounds_ms if each is not None]


def _during(files: Sequence[WaitingFile], first_us: int, last_us: int) -> list[WaitingFile]:
    return [it for it in files if it.times_us[0] <= last_us and first_us <= it.times_us[-1]]


def _waiting_rows(period: ImportPeriod, wanted: pc.Expression) -> pa.Table:
    """Return readings of a period's files, with `is_committed` and a number for their `origin`."""
    origins = dict.fromkeys(file.origin for file in period.waiting)
    numbers = {origin: number for number, origin in enumerate(origins)}
    batches = []
    for file in period.waiting:
        for batch in _scan([file.path], wanted):
            rows = batch.append_column("origin", pa.repeat(numbers[file.origin], len(batch)))
            flags = pa.repeat(file.is_committed, len(batch))
            batches.append(rows.append_column("is_committed", flags))
    return pa.Table.from_batches(batches, _WAITING).combine_chunks()


def _stored_rows(
    files: Sequence[str], condition: pc.Expression, wanted: pa.Table
) -> Iterator[pa.Table]:
    """Yield the identities of the table's rows that have the wanted topics and tags."""
    for name in ("topic", "tag"):
        condition &= pc.field(name).isin(wanted[name].unique())
    groups = groups_of(_scan(files, condition), lambda batch: batch.nbytes, PERIOD_BYTES)
    return map(_identities, map(pa.Table.from_batches, groups))


def _scan(files: Sequence[str], condition: pc.Expression) -> Iterator[pa.RecordBatch]:
    """Read one row group at a time, because a scanner reads ahead without a limit in bytes."""
    for file in dataset(files, ROWS).get_fragments() if files else ():
        # Arrow cannot compare the statistics of the string views that delta-rs writes.
        early = None if pa.string_view() in file.physical_schema.types else condition
        for group in file.split_by_row_group(early, ROWS):
            rows = group.to_table(ROWS, filter=early, use_threads=False)
            rows = rows.filter(condition) if early is None else rows
            yield from filter(len, rows.to_batches())


def _identities(rows: pa.Table) -> pa.Table:
    """Return the columns by which readings are compared, their quality and their record time.

    The spelling of a number does not count, and no value is null, which a join would skip.
    """
    number = rows["number"].fill_null(float("inf"))
    text = pc.if_else(pc.less(pc.abs(number), _EXACT_MAX), "", rows["text"].fill_null(""))
    values = [number, text, rows["bytes"].fill_null(b""), rows["quality"].fill_null("")]
    columns = [*rows.select(_PLACE).columns, *values, rows[RECORD_TIME]]
    return pa.table(columns, [*_IDENTITY, "quality", RECORD_TIME])
