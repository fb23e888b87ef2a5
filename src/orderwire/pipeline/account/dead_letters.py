"""Groups dead letters into runs: those of one topic, with none of its rows in between.

A topic with its own stream has a run wherever the numbers are consecutive. In a shared Kafka topic,
other topics take numbers too, so only the rows show where a run ends. If those are too many to read
for a query, a pause ends it instead. Counts are exact in either case.

The numbers of plain records are their offsets. In a shared Kafka topic, their keys name their
topics too, as they do for rows.
"""

from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from functools import partial, reduce
from itertools import product
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from orderwire.base.names import overlap
from orderwire.pipeline.account.evidence import LetterRun, shown_topic
from orderwire.pipeline.decoding.kinds import METADATA
from orderwire.pipeline.sequences.arrivals import groups
from orderwire.pipeline.sequences.numbering import COLUMNS, numbered
from orderwire.pipeline.sequences.scans import DataFile, RunTasks, record_columns
from orderwire.pipeline.sequences.spans import NO_TIME, Series, Span
from orderwire.pipeline.storage.parts import file_batches, file_columns
from orderwire.records.enrolled import owner_of
from orderwire.records.names import split_key

ROWS_MAX = 5_000_000
"""The most rows that a query reads to find the ends of runs."""
FILES_MAX = 500
"""The most files that a query reads to find the ends of runs."""
PAUSE_MS = 5 * 60_000
RUNS_MAX = 1_000
"""Per topic and stream. Beyond that, only the longest pauses end a run."""
REASONS_MAX = 256
"""Reasons that are kept per batch of a file. Each may quote a value."""
OTHER_REASON = "undecodable"
_STORED = record_columns(is_typed=False).append(pa.field("reason", pa.string()))
_OF_ROWS = {
    "stream": pa.schema(map(METADATA.field, ("_key", "_stream", "_sequence"))),
    "offsets": pa.schema(map(METADATA.field, ("_key", "_topic", "_partition", "_offset"))),
}
"""For each kind of series: the key, the columns that identify a series, and the number."""
_UNNAMED = 0
"""The code of the records whose keys name no topic."""


class RowFile(NamedTuple):
    """A data file with its statistics."""

    file: DataFile
    rows: int
    first_ms: int | None
    last_ms: int | None


class _Found(NamedTuple):
    """Some dead letters of one series."""

    series: Series
    numbers: np.ndarray
    times_ms: np.ndarray
    reasons: np.ndarray
    names: pa.DictionaryArray
    logged_ms: tuple[int, int]
    """The range of their Kafka timestamps, which data files have in their statistics."""


class DeadLetters:
    """The dead letters of an ingest, by series.

    The constructor reads the files. It raises PipelineError or FileNotFoundError.
    """

    def __init__(
        self,
        files: Sequence[str],
        data: Sequence[RowFile],
        run: RunTasks = map,
        shared: Collection[str] = (),
    ) -> None:
        """`shared` has the Kafka topics to which a pattern is written."""
        found = defaultdict(list)
        for report in run(partial(_read_letters, shared), files):
            for each in report:
                found[_identity(each.series)].append(each)
        self._series = {series: _Letters(parts) for series, parts in found.items()}
        for kind, columns in _OF_ROWS.items():
            unsplit = {
                _in_rows(series): letters
                for series, letters in self._series.items()
                if series.kind == kind and letters.needs_rows
            }
            if unsplit and not _split_at_rows(unsplit, data, columns):
                for letters in unsplit.values():
                    letters.split_at_pauses()

    def runs(self, series: Series, arrived: Sequence[Span]) -> list[LetterRun]:
        """Return the runs of dead letters among the arrived numbers of a series."""
        letters = self._series.get(_identity(series))
        return list(letters.runs(arrived)) if letters and arrived else []


def _identity(series: Series) -> Series:
    """Return a series without its topic and source, which can differ between its records.

    Some records of a stream may lack the prefix, for example.
    """
    return series._replace(topic="", source="")


def _in_rows(series: Series) -> tuple[str | int, ...]:
    """Return the values that a series' rows have in the identifying columns of `_OF_ROWS`."""
    return (series.stream,) if series.kind == "stream" else (series.kafka_topic, series.partition)


def _pattern_of(series: Series) -> str:
    """Return the pattern of the topics that the keys of a series may name."""
    if series.kind == "stream":
        return shown_topic(series.topic)
    owner = owner_of(series.kafka_topic)
    return f"{owner}/**" if owner else "**"


def _read_letters(shared: Collection[str], file: str) -> list[_Found]:
    found = []
    for batch in file_batches(file, _STORED):
        has_origin = (batch[name].is_valid() for name in ("topic", "partition", "offset"))
        stored = batch.filter(reduce(pc.and_, has_origin))
        reasons = stored["reason"].fill_null(OTHER_REASON).dictionary_encode()
        texts = np.array([*reasons.dictionary[:REASONS_MAX].to_pylist(), OTHER_REASON], object)
        of_row = texts.take(reasons.indices, mode="clip")
        records = stored.select(COLUMNS)
        timestamps_ms = records["timestamp_ms"].fill_null(NO_TIME).to_numpy()
        for series, rows, numbers, times_ms in numbered(records):
            is_plain = series.kind == "offsets"
            is_shared = series.kafka_topic in shared if is_plain else "*" in series.topic
            keys = records["key"].take(rows) if is_shared else pa.nulls(len(rows), pa.binary())
            logged = timestamps_ms[rows].min(), timestamps_ms[rows].max()
            found.append(_Found(series, numbers, times_ms, of_row[rows], _names(keys), logged))
    return found


def _names(keys: pa.Array) -> pa.DictionaryArray:
    """Return the topic in each key, or an empty name."""
    distinct = keys.fill_null(b"").dictionary_encode()
    starts = pc.list_element(pc.split_pattern(distinct.dictionary, " ", max_splits=1), 0)
    encoded = starts.dictionary_encode()
    names = [split_key(each)[0] for each in encoded.dictionary.to_pylist()]
    return pa.DictionaryArray.from_arrays(encoded.indices.take(distinct.indices), names)


class _Letters:
    """The dead letters of one series, sorted by topic and number. Each record counts once."""

    def __init__(self, parts: Sequence[_Found]) -> None:
        pattern = _pattern_of(parts[0].series)
        names = {name for part in parts for name in part.names.dictionary.to_pylist()}
        # A writer cannot give a gap to a topic outside its own pattern.
        self._names = ["", *sorted(name for name in names if name and overlap(pattern, name))]
        self._code_of = {name: code for code, name in enumerate(self._names)}
        numbers = np.concatenate([part.numbers for part in parts])
        codes = np.concatenate([self._coded(part.names) for part in parts])
        self._ascending, unique = np.unique(numbers, return_index=True)
        order = unique[codes[unique].argsort(kind="stable")]
        self._numbers = numbers[order]
        self._codes = codes[order]
        self._ranks = self._ranked(self._codes, self._numbers)
        self._times_ms = np.concatenate([part.times_ms for part in parts])[order]
        self._reasons = np.concatenate([part.reasons for part in parts])[order]
        self.first_ms = min(part.logged_ms[0] for part in parts)
        self.last_ms = max(part.logged_ms[1] for part in parts)
        self._jumps = np.diff(self._numbers) > 1
        self._ends = (np.diff(self._codes) > 0) | (self._jumps & (self._codes[1:] == _UNNAMED))
        """For each letter but the last, whether its run ends with it."""
        self.needs_rows = bool((self._jumps & ~self._ends).any())

    def _coded(self, names: pa.DictionaryArray) -> np.ndarray:
        codes = [self._code_of.get(name, _UNNAMED) for name in names.dictionary.to_pylist()]
        return np.array(codes, np.int64).take(np.asarray(names.indices))

    def _ranked(self, codes: np.ndarray, numbers: np.ndarray) -> np.ndarray:
        """Return integers that sort by topic, and then by number."""
        return np.asarray(
            codes * (len(self._ascending) + 1) + self._ascending.searchsorted(numbers)
        )

    def split_at_rows(self, keys: pa.Array, numbers: np.ndarray) -> None:
        """End the runs that these rows of the series interrupt."""
        codes = self._coded(_names(keys))
        is_named = codes != _UNNAMED
        before = self._ranks.searchsorted(self._ranked(codes[is_named], numbers[is_named])) - 1
        self._ends[before[(before >= 0) & (before < len(self._ends))]] = True

    def split_at_pauses(self) -> None:
        """End the runs wherever the topic has probably had rows."""
        self._ends |= self._jumps & (abs(np.diff(self._times_ms)) > PAUSE_MS)

    def runs(self, arrived: Sequence[Span]) -> Iterator[LetterRun]:
        """Yield the runs within at least one span."""
        firsts, lasts = np.array([(span.first, span.last) for span in arrived]).T
        at = firsts.searchsorted(self._numbers, "right") - 1
        if not len(kept := np.flatnonzero((at >= 0) & (self._numbers <= lasts[at]))):
            return
        run_of = np.concatenate(([0], self._ends.cumsum()))
        for own in np.split(kept, np.flatnonzero(np.diff(self._codes[kept])) + 1):
            times_ms = self._times_ms[own]
            ends = _limited(np.diff(run_of[own]) > 0, abs(np.diff(times_ms)))
            for start, end in zip(*groups(ends), strict=True):
                first = own[start]
                last = own[end]
                during = times_ms[start : end + 1]
                bounds = self._numbers[first], self._numbers[last], during.min(), during.max()
                name = self._names[self._codes[first]]
                count = int(end - start + 1)
                yield LetterRun(name, Span(*map(int, bounds)), count, self._reasons[first])


def _limited(ends: np.ndarray, pauses_ms: np.ndarray) -> np.ndarray:
    if np.count_nonzero(ends) < RUNS_MAX:
        return ends
    return np.asarray(ends & (pauses_ms > np.sort(pauses_ms[ends])[-RUNS_MAX]))


def _split_at_rows(
    unsplit: dict[tuple[str | int, ...], _Letters], data: Sequence[RowFile], columns: pa.Schema
) -> bool:
    """End the runs of dead letters wherever a row of the same topic interrupts them.

    Returns False if the rows are too many, or if a transform has removed their numbers.
    """
    first_ms = min(each.first_ms for each in unsplit.values())
    last_ms = max(each.last_ms for each in unsplit.values())
    concurrent = [
        each
        for each in data
        if (each.first_ms or first_ms) <= last_ms and first_ms <= (each.last_ms or last_ms)
    ]
    if len(concurrent) > FILES_MAX or sum(each.rows for each in concurrent) > ROWS_MAX:
        return False
    key, *identifying, number = columns.names
    for path, _, partition in (each.file for each in concurrent):
        stored = file_columns(path, partition)
        if not all(column in stored for column in columns):
            return False
        for rows in file_batches(path, columns, partition):
            present = product(*(rows[name].unique().to_pylist() for name in identifying))
            for values in unsplit.keys() & present:
                is_own = map(pc.equal, rows.select(identifying).columns, values)
                if len(own := rows.filter(reduce(pc.and_, is_own)).drop_null()):
                    unsplit[values].split_at_rows(own[key], own[number].to_numpy())
    return True
