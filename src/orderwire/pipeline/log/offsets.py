"""Offsets of topics as plain values: resolve, merge, admit, split, detect loss.

Pure functions: no Spark, no network.  An end offset is exclusive everywhere.  In a checkpoint
offsets are `{"topic": {"0": 12, "1": 9}}`.
"""

from bisect import bisect_left
from collections.abc import Iterable, Mapping, Sequence
from itertools import accumulate, pairwise
from math import ceil
from typing import Literal, NamedTuple, TypeAlias

import msgspec

from orderwire.base.parsing import UNREADABLE
from orderwire.pipeline.errors import BrokerUnavailableError, OptionError
from orderwire.records.names import any_name

EARLIEST = -2
LATEST = -1
"""Special values for the two watermarks in the JSON of `startingOffsets` and `endingOffsets`."""
LOGS_KEY = "#logs"
"""An extra key in a checkpoint's offsets (see `source.positions`). No topic has this name."""
_EXCESS_MAX = 0.15
"""By how much of an even share a range may exceed it without being split."""


class TopicPartition(NamedTuple):
    """One partition of one topic."""

    topic: str
    partition: int

    def __str__(self) -> str:
        return f"{self.topic}/{self.partition}"


class Watermarks(NamedTuple):
    """The first retained offset, and the offset that the next record will get."""

    low: int
    high: int


class OffsetRange(NamedTuple):
    """Offsets `start` … `end`-1 of one partition."""

    topic: str
    partition: int
    start: int
    end: int

    @property
    def where(self) -> TopicPartition:
        """The partition."""
        return TopicPartition(self.topic, self.partition)

    def __str__(self) -> str:
        return f"{self.topic}/{self.partition} [{self.start}, {self.end})"


class OffsetLoss(NamedTuple):
    """Requested records `start` … `end`-1 that no longer exist."""

    topic: str
    partition: int
    start: int
    end: int

    def __str__(self) -> str:
        return (
            f"{self.topic}/{self.partition}: offsets {self.start} to {self.end - 1} are gone "
            f"({self.end - self.start} records)"
        )


Offsets: TypeAlias = Mapping[TopicPartition, int]
Bounds: TypeAlias = Mapping[TopicPartition, Watermarks]
RecordBytes: TypeAlias = Mapping[TopicPartition, int]
"""The estimated size of each partition's records."""
Wanted: TypeAlias = Literal["earliest", "latest"] | Offsets
"""An option's value: one watermark for all partitions, or an offset for each."""

_Nested: TypeAlias = dict[str, dict[str, int]]


def encode(offsets: Offsets) -> _Nested:
    """Convert offsets to the checkpoint's format, sorted by topic and partition."""
    nested: _Nested = {}
    for topic, partition in sorted(offsets):
        nested.setdefault(topic, {})[str(partition)] = offsets[TopicPartition(topic, partition)]
    return nested


def decode(nested: Mapping[str, Mapping[str, int]]) -> dict[TopicPartition, int]:
    """Convert offsets from the checkpoint's format."""
    return {
        TopicPartition(any_name(topic), int(partition)): offset
        for topic, partitions in nested.items()
        if topic != LOGS_KEY
        for partition, offset in partitions.items()
    }


def parse_wanted(option: str, text: str) -> Wanted:
    """Read the value of `startingOffsets` or `endingOffsets`.  Raises OptionError."""
    word = text.strip().lower()
    if word == "earliest":
        return "earliest"
    if word == "latest":
        return "latest"
    try:
        given = msgspec.json.decode(text, type=dict[str, object])
        given.pop(LOGS_KEY, None)  # copied from a query's progress
        wanted = decode(msgspec.convert(given, _Nested))
    except (*UNREADABLE, ValueError) as error:
        raise OptionError(
            f"option {option}={text!r} is neither earliest, latest nor JSON of the form "
            f'{{"topic": {{"0": 12}}}}: {error}'
        ) from None
    for partition, offset in wanted.items():
        if offset < EARLIEST or partition.partition < 0:
            raise OptionError(
                f"option {option}: {partition} has offset {offset}; expected 0 or more, "
                f"{LATEST} for latest or {EARLIEST} for earliest"
            )
    return wanted


def resolve(option: str, wanted: Wanted, bounds: Bounds) -> dict[TopicPartition, int]:
    """Resolve an option's value to one offset per known partition.

    JSON must name exactly the partitions that exist. Raises OptionError.
    """
    if wanted == "earliest":
        return {partition: marks.low for partition, marks in bounds.items()}
    if wanted == "latest":
        return {partition: marks.high for partition, marks in bounds.items()}
    assert isinstance(wanted, Mapping)
    require_all(option, wanted, bounds)
    bound = {EARLIEST: "low", LATEST: "high"}
    return {
        partition: getattr(marks, bound[offset]) if (offset := wanted[partition]) < 0 else offset
        for partition, marks in bounds.items()
    }


def require_all(option: str, wanted: Offsets, bounds: Bounds) -> None:
    """Raise OptionError unless the option names exactly the partitions that are read."""
    missing = sorted(set(bounds) - set(wanted))
    unknown = sorted(set(wanted) - set(bounds))
    if missing or unknown:
        raise OptionError(
            f"option {option} must name every partition of the subscribed topics and no other; "
            f"missing: {_names(missing)}; unknown: {_names(unknown)}"
        )


def merge(start: Offsets, latest: Offsets) -> dict[TopicPartition, int]:
    """Return the end offsets from `latest`, never below `start` and with all its partitions.

    Partitions that are missing from a metadata response keep their offsets. [SPARK-41375]
    """
    end = {
        partition: max(offset, latest.get(partition, offset)) for partition, offset in start.items()
    }
    for partition, offset in latest.items():
        end.setdefault(partition, offset)
    return end


def cap(offsets: Offsets, target: Offsets) -> dict[TopicPartition, int]:
    """Cap offsets at the availableNow target, omitting partitions that have no target."""
    return {p: min(offset, target[p]) for p, offset in offsets.items() if p in target}


def went_back(start: Offsets, bounds: Bounds) -> dict[TopicPartition, int]:
    """Partitions whose high watermark lies below `start`, with that watermark.  [SPARK-26267]"""
    return {
        partition: bounds[partition].high
        for partition, offset in start.items()
        if partition in bounds and bounds[partition].high < offset
    }


def admit(start: Offsets, end: Offsets, rows_max: int) -> dict[TopicPartition, int]:
    """Shrink `end` to at most `rows_max` records, shared in proportion to backlog.

    Every lagging partition gets at least one record, also when there are more of them than
    `rows_max`.  A partition that is not in `start` counts from 0.
    """
    assert rows_max > 0, f"rows_max={rows_max}"
    backlog = {p: offset - start.get(p, 0) for p, offset in end.items()}
    lagging = sorted(p for p, rows in backlog.items() if rows > 0)
    if sum(backlog[p] for p in lagging) <= rows_max:
        return dict(end)
    share = dict.fromkeys(lagging, 1)
    left = rows_max - len(lagging)
    rest = sum(backlog[p] - 1 for p in lagging)
    if left > 0:
        for p in lagging:
            share[p] += left * (backlog[p] - 1) // rest
        spare = rows_max - sum(share.values())
        for p in sorted(lagging, key=lambda p: (-(left * (backlog[p] - 1) % rest), p))[:spare]:
            share[p] += 1
    return {p: start.get(p, 0) + share[p] if p in share else offset for p, offset in end.items()}


def ranges(start: Offsets, end: Offsets) -> list[OffsetRange]:
    """The non-empty ranges between two offsets, ascending.  Both must know the same partitions."""
    assert set(end) == set(start), f"start knows {_names(start)}, end knows {_names(end)}"
    return [OffsetRange(*p, start[p], end[p]) for p in sorted(end) if end[p] > start[p]]


def size(wanted: Iterable[OffsetRange]) -> int:
    """Return the number of offsets in these ranges."""
    return sum(each.end - each.start for each in wanted)


def estimated_bytes(wanted: Iterable[OffsetRange], record_bytes: RecordBytes) -> int:
    """Return the size of these ranges, as far as that of their records is known."""
    return sum((each.end - each.start) * record_bytes.get(each.where, 0) for each in wanted)


def split(
    wanted: Iterable[OffsetRange], partitions_min: int | None, sizes: RecordBytes | None = None
) -> list[OffsetRange]:
    """Split each range that clearly exceeds one in `partitions_min` of all offsets or bytes.

    A piece has at least one record. With None, each partition keeps a single range.
    """
    whole = list(wanted)
    total = size(whole)
    if partitions_min is None or not total:
        return whole
    record_bytes = sizes or {}
    total_bytes = estimated_bytes(whole, record_bytes) or 1
    pieces = []
    for each in whole:
        rows = each.end - each.start
        share = max(rows / total, estimated_bytes([each], record_bytes) / total_bytes)
        count = max(1, min(rows, ceil(share * partitions_min - _EXCESS_MAX)))
        cuts = [each.start + rows * i // count for i in range(count + 1)]
        pieces += [each._replace(start=a, end=b) for a, b in pairwise(cuts)]
    return pieces


def balance(
    wanted: Iterable[OffsetRange], count: int, record_bytes: RecordBytes
) -> list[list[OffsetRange]]:
    """Divide ranges into `count` parts that have equal numbers of both offsets and bytes.

    The offsets are thus balanced even if the estimated sizes are wrong. A part has at most one
    range per partition, and a partition's offsets ascend from part to part.
    """
    left = sorted(wanted, key=lambda each: (record_bytes.get(each.where, 0), each))
    parts = []
    for remaining in range(min(count, size(left)), 0, -1):
        taken = list(zip(left, _average_run(left, remaining, record_bytes), strict=True))
        parts.append(sorted(r._replace(end=r.start + rows) for r, rows in taken if rows))
        left = [r._replace(start=r.start + rows) for r, rows in taken if r.start + rows < r.end]
    return parts


def _average_run(by_size: Sequence[OffsetRange], parts: int, sizes: RecordBytes) -> list[int]:
    """Return how many records of each range make up one of `parts` equal parts.

    With the records in the order of their size, the bytes of a run of fixed length grow with its
    position. A binary search finds the run whose bytes are closest to the average.
    """
    edges = [0, *accumulate(each.end - each.start for each in by_size)]
    bytes_at = [0, *accumulate(estimated_bytes([each], sizes) for each in by_size)]
    length = edges[-1] // parts

    def bytes_before(position: int) -> int:
        at = bisect_left(edges, position, 1)
        return bytes_at[at] - (edges[at] - position) * sizes.get(by_size[at - 1].where, 0)

    def excess(first: int) -> int:
        return parts * (bytes_before(first + length) - bytes_before(first)) - bytes_at[-1]

    found = bisect_left(range(edges[-1] - length), 0, key=excess)
    first = min(found, max(0, found - 1), key=lambda each: abs(excess(each)))
    return [max(0, min(end, first + length) - max(start, first)) for start, end in pairwise(edges)]


def limit_size(wanted: Iterable[OffsetRange], rows_max: int | None) -> list[OffsetRange]:
    """Cut each range into equal pieces of at most `rows_max` offsets."""
    if rows_max is None:
        return list(wanted)
    return [piece for r in wanted for piece in split([r], -((r.start - r.end) // rows_max))]


def losses(wanted: Iterable[OffsetRange], bounds: Bounds) -> list[OffsetLoss]:
    """Return the parts of these ranges below the low watermark or above the high watermark."""
    found = []
    for topic, partition, start, end in wanted:
        marks = bounds.get(TopicPartition(topic, partition))
        if marks is None:
            continue
        if start < marks.low:
            found.append(OffsetLoss(topic, partition, start, min(end, marks.low)))
        if end > marks.high:
            found.append(OffsetLoss(topic, partition, max(start, marks.high), end))
    return found


def clip(wanted: Iterable[OffsetRange], bounds: Bounds) -> list[OffsetRange]:
    """Return the parts of these ranges that lie between the watermarks."""
    kept = []
    for topic, partition, start, end in wanted:
        marks = bounds.get(TopicPartition(topic, partition), Watermarks(start, end))
        start = max(start, marks.low)
        end = min(end, marks.high)
        if end > start:
            kept.append(OffsetRange(topic, partition, start, end))
    return kept


def refuse_unanswered(names: Iterable[TopicPartition], bounds: Bounds | Offsets) -> None:
    """Raise PipelineError if a partition has no watermarks, because its leader is unavailable."""
    unavailable = [partition for partition in names if partition not in bounds]
    if unavailable:
        raise BrokerUnavailableError(
            f"the leader of {unavailable[0]} is unavailable ({len(unavailable)} partitions "
            "affected); retry when it is back"
        )


def _names(partitions: Iterable[TopicPartition]) -> str:
    names = [str(p) for p in partitions]
    more = f" and {len(names) - 10} more" if len(names) > 10 else ""
    return (", ".join(names[:10]) or "none") + more


DESCRIBED_RANGES_MAX = 8


def describe_offsets(ranges: Sequence[OffsetRange]) -> str:
    """Return text such as `plant/0 offsets 100 to 199`, with the first few ranges."""
    shown = [
        f"{each.topic}/{each.partition} offsets {each.start} to {each.end - 1}"
        for each in ranges[:DESCRIBED_RANGES_MAX]
    ]
    if more := len(ranges) - len(shown):
        shown.append(f"{more} more partitions")
    return ", ".join(shown)
