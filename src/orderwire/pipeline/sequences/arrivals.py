"""Spans of many series in one array, so that a union takes no step of Python per span."""

from collections.abc import Iterable, Sequence
from itertools import compress
from typing import NamedTuple

import numpy as np

from orderwire.pipeline.sequences import packing
from orderwire.pipeline.sequences.spans import SUMMARIES, Numbers, Series, Span

SERIES, FIRST, LAST, FIRST_MS, LAST_MS, FIRST_OFFSET, LAST_OFFSET, RECORDS = range(8)
FIELDS = 8
SPANS_AT_ONCE = 20_000
"""More spans than this are joined or encoded, while they still fit the processor's cache."""


class _Stored(NamedTuple):
    series: list[Series]
    fields: list[tuple[int, int, bytes]]
    """Each field's first value, the bytes per difference to the next, and these differences."""


class Arrivals(NamedTuple):
    """The spans of many series, like `Numbers`, in one array."""

    series: Sequence[Series]
    fields: np.ndarray
    """A column per span: the index of its series, and then the fields of `Span`."""

    @classmethod
    def of(cls, numbers: Numbers) -> "Arrivals":
        """Convert lists of spans."""
        spans = [(at, *span) for at, own in enumerate(numbers.values()) for span in own]
        return cls(list(numbers), np.array(spans, np.int64).reshape(-1, FIELDS).T)

    @property
    def size(self) -> int:
        """The number of spans."""
        return int(self.fields.shape[1])

    def numbers(self) -> dict[Series, list[Span]]:
        """Return lists of spans. Those of a union are sorted."""
        found: dict[Series, list[Span]] = {}
        for at, *span in self.fields.T.tolist():
            found.setdefault(self.series[at], []).append(Span(*span))
        return found

    def only(self, is_kept: Sequence[bool] | np.ndarray) -> "Arrivals":
        """Return some of the series, given a flag for each."""
        flags = np.asarray(is_kept, bool)
        fields = self.fields[:, flags[self.fields[SERIES]]]
        fields[SERIES] = (np.cumsum(flags) - 1)[fields[SERIES]]
        return Arrivals(list(compress(self.series, flags.tolist())), fields)

    def encode(self) -> bytes:
        """Return the stored form of at least one span."""
        fields = []
        for values in self.fields:
            differences = values[1:] - values[:-1]
            width = np.min_scalar_type(-1 - int(abs(differences).max(initial=0))).itemsize
            fields.append((int(values[0]), width, differences.astype(f"<i{width}").tobytes()))
        return packing.pack((self.series, fields))

    @classmethod
    def decode(cls, content: bytes, origin: str) -> "Arrivals":
        """Reverse `encode`. Raises LakeError."""
        series, stored = packing.unpack(content, origin, _Stored)
        differences = [np.frombuffer(each, f"<i{width}") for _, width, each in stored]
        fields = np.empty((FIELDS, 1 + len(differences[0])), np.int64)
        for at, (first, _, _) in enumerate(stored):
            fields[at, 0] = first
            fields[at, 1:] = differences[at]
        return cls(series, fields.cumsum(axis=1, out=fields))


NOTHING = Arrivals.of({})


def union(parts: Iterable[Arrivals], *, marks_repeats: bool = False) -> Arrivals:
    """Sort the spans of each series, and join those that overlap or touch.

    With `marks_repeats`, the overlaps of a stream or of plain records become a series `repeated`.
    """
    if not (filled := [part for part in parts if part.size]):
        return NOTHING
    indexes: dict[Series, int] = {}
    owners = []
    for part in filled:
        own = [indexes.setdefault(each, len(indexes)) for each in part.series]
        owners.append(np.array(own)[part.fields[SERIES]])
    owner = np.concatenate(owners)
    fields = np.concatenate([part.fields for part in filled], axis=1)
    # With starts and ends sorted separately, a hole lies wherever a start exceeds the previous end.
    by_first = np.lexsort((fields[FIRST], owner))
    by_last = np.lexsort((fields[LAST], owner))
    owner = owner[by_first]
    has_holes = np.array([each.kind not in SUMMARIES for each in indexes])[owner[1:]]
    is_apart = fields[FIRST][by_first[1:]] - 1 > fields[LAST][by_last[:-1]]
    starts, ends = groups((owner[1:] != owner[:-1]) | (is_apart & has_holes))
    result = fields.take(by_first[starts], axis=1)
    for field in (LAST, LAST_MS, LAST_OFFSET):
        result[field] = fields[field][by_last[ends]]
    result[SERIES] = owner[starts]
    result[RECORDS] = np.add.reduceat(fields[RECORDS][by_first], starts)
    joined = Arrivals(list(indexes), result)
    if not marks_repeats:
        return joined
    overlaps = fields[FIRST][by_first[1:]] <= fields[LAST][by_last[:-1]]
    at = np.flatnonzero(overlaps & (owner[1:] == owner[:-1]))
    shared = fields.take(by_first[at + 1], axis=1)
    for field in (LAST, LAST_MS, LAST_OFFSET):
        shared[field] = fields[field][by_last[at]]
    shared[SERIES] = owner[at]
    repeats = _as_repeated(Arrivals(joined.series, shared))
    return union([joined, repeats]) if repeats.size else joined


def repeats_within(batch: Arrivals) -> Arrivals:
    """Return the series `repeated` for the spans that have more records than numbers."""
    fields = batch.fields
    has_repeats = fields[RECORDS] > fields[LAST] - fields[FIRST] + 1
    return _as_repeated(batch._replace(fields=fields[:, has_repeats]))


def _as_repeated(arrivals: Arrivals) -> Arrivals:
    marks: dict[Series, list[Span]] = {}
    for series, spans in arrivals.numbers().items():
        if series.kind == "stream":
            marks.setdefault(Series("repeated", stream=series.stream), []).extend(spans)
        elif series.kind == "plain":
            marks[series._replace(kind="repeated")] = spans
    return Arrivals.of(marks)


def groups(differs: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Return the first and last index of each group, given which items differ from the next."""
    cuts = np.flatnonzero(differs)
    return np.concatenate(([0], cuts + 1)), np.concatenate((cuts, [len(differs)]))


class Parcel(NamedTuple):
    """Arrivals on their way from a task to the driver. Large ones are encoded."""

    first_ms: int
    content: Arrivals | bytes

    @classmethod
    def of(cls, arrivals: Arrivals) -> "Parcel":
        """Wrap at least one span."""
        content = arrivals.encode() if arrivals.size > SPANS_AT_ONCE else arrivals
        return cls(int(arrivals.fields[FIRST_MS, 0]), content)


def gathered(parcels: Iterable[Parcel]) -> Arrivals:
    """Return the union of the parcels' arrivals.

    One partition of a keyed stream has almost a span per record. In the order of time, the other
    partitions fill its holes before they take much memory.
    """
    parts = [NOTHING]
    waiting = 0
    for _, content in sorted(parcels, key=lambda parcel: parcel.first_ms):
        parts.append(
            Arrivals.decode(content, "a task's result") if isinstance(content, bytes) else content
        )
        waiting += parts[-1].size
        if waiting > max(4 * SPANS_AT_ONCE, parts[0].size):
            parts = [union(parts)]
            waiting = 0
    return union(parts)
