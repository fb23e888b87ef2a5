"""Prepares ordering metadata for `Replay`, in blocks of consecutive offsets.

A *log* is a partition of a Kafka topic, and a *lane* is the records of one stream in one log. The
plain records of a log count as a stream. Logs, streams and lanes are numbered from 0.

A prepared row has these columns, besides the `offset`, `stream` and `sequence` that it came with:

- `lane`, and `index`, its position among the rows of its log.
- `number`: its sequence number. A stream that is spread over logs is renumbered without gaps.
- `fresh`: false for a duplicate, which comes after a higher or equal number in its lane.
- `stamp`, and `causes` with their streams and numbers. No cause waits for an absent row.
"""

from collections.abc import Callable, Collection, Iterator
from functools import partial
from itertools import pairwise
from typing import Any, NamedTuple, TypeAlias, TypeVar

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from orderwire.base.tabular.arrays import I64, Bools, integers, whole
from orderwire.pipeline.log.generations import changes, log_order
from orderwire.pipeline.queries.order.parts import DRIVER, Keyed, Parts

_KEYS_PER_BLOCK = 256
"""Samples from which the driver divides the sequence numbers among the tasks that rank them."""
_KEY_MAX = 2**62
_PLAIN = -(2**63)

Log: TypeAlias = tuple[str, int]
P = TypeVar("P", bound=Parts)


class TooWideError(Exception):
    """The streams are too many, or their sequence numbers too high, for more than one block."""


def _ranks(column: pa.ChunkedArray) -> I64:
    """Number the distinct values of a column in ascending order."""
    distinct = pc.unique(column).sort()
    ranks: I64 = pc.index_in(column, distinct).to_numpy().astype(np.int64)
    return ranks


def _number_pairs(major: I64, minor: I64) -> tuple[I64, I64]:
    """Number distinct pairs in ascending order. Return a first row of each, and all numbers."""
    order = np.lexsort((minor, major))
    begins = changes(major[order], minor[order])
    numbers = np.empty_like(order)
    numbers[order] = np.cumsum(begins) - 1
    return order[begins], numbers


def _log_names(logs: pa.Table) -> list[Log]:
    """Return the topic and partition of each row."""
    topics = logs["topic"].to_pylist()
    partitions = logs["partition"].to_pylist()
    return list(zip(topics, partitions, strict=True))


def causes_of(rows: pa.Table) -> tuple[I64, I64, I64]:
    """Return the list offsets of the rows' causes, and the stream and number of each cause."""
    lists = whole(rows, "causes")
    bounds = lists.offsets.to_numpy().astype(np.int64)
    causes = lists.flatten()
    stream, number = (field.to_numpy() for field in causes.flatten())
    return bounds - bounds[0], stream, number


def cause_lists(bounds: I64, stream: I64, number: I64) -> pa.Array:
    """The inverse of `causes_of`."""
    causes = pa.StructArray.from_arrays([stream, number], ["stream", "sequence"])
    return pa.ListArray.from_arrays(pa.array(bounds, pa.int32()), causes)


def with_columns(rows: pa.Table, /, **columns: Any) -> pa.Table:
    """Add or replace columns."""
    existing = dict(zip(rows.column_names, rows.columns, strict=True))
    return pa.table(existing | columns)


def bases(highest: I64) -> I64:
    """Return the base of each group, whose numbers range from 0 to its `highest`.

    A base plus a number is a key that sorts by group and then by number.
    """
    return np.append(0, np.cumsum(highest + 1))


class _Summary(NamedTuple):
    block: int
    lanes: pa.Table
    changed: set[Log]
    """Logs with different records at one offset."""
    rows: tuple[I64, I64]
    """Lanes and numbers of some rows."""
    causes: tuple[I64, I64]
    """Streams and sequence numbers of some causes."""


def read_block(changed: Collection[Log], block: int, table: pa.Table, alone: bool = False) -> Keyed:
    """Sort a block by log and offset. It must hold all or none of the rows of a `changed` log."""
    sequence = integers(table, "sequence")
    stream = np.where(sequence > 0, integers(table, "stream"), 0)
    log_firsts, log = _number_pairs(_ranks(table["topic"]), integers(table, "partition"))
    logs = _log_names(table.select(["topic", "partition"]).take(log_firsts))

    order, position, collided = _sort_logs(table, logs, changed, log, stream, sequence)
    log = log[order]
    stream = stream[order]
    table = table.take(order)
    number = np.where(stream == 0, position[order] + 1, sequence[order])
    bounds, cited, cited_number = causes_of(table)
    if alone and int(number.max()) * len(number) >= _KEY_MAX // 2:
        number, cited_number = _compress_numbers(number, cited_number)

    lane_firsts, lane = _number_pairs(log, stream)
    last = np.zeros(len(lane_firsts), np.int64)
    np.maximum.at(last, lane, number)
    lanes = table.select(["topic", "partition", "source", "stream_topic"]).take(lane_firsts)
    lanes = with_columns(lanes, stream=stream[lane_firsts], rows=np.bincount(lane), last=last)

    key_count = len(stream) + len(cited)
    stride = (key_count // _KEYS_PER_BLOCK) | 1
    sampled_rows = lane[::stride], number[::stride]
    sampled_causes = cited[::stride], cited_number[::stride]
    yield DRIVER, _Summary(block, lanes, collided, sampled_rows, sampled_causes)

    table = table.select(["offset", "stream", "sequence", "stamp"])
    causes = cause_lists(bounds, cited, cited_number)
    yield block, with_columns(table, lane=lane, number=number, causes=causes)


def _sort_logs(
    table: pa.Table, logs: list[Log], changed: Collection[Log], log: I64, stream: I64, sequence: I64
) -> tuple[I64, I64, set[Log]]:
    """Return the sort order of the rows, each row's position in its log, and the collided logs.

    A log has collided if it is not yet in `changed` and has different records at one offset.
    """
    offset = integers(table, "offset")
    stamp = integers(table, "stamp")
    order = np.lexsort((offset, log))
    log_starts = np.flatnonzero(changes(log[order]))
    rows_by_log = np.split(order, log_starts[1:])
    position = offset.copy()
    collided: set[Log] = set()
    for log_index, rows in enumerate(rows_by_log):
        if logs[log_index] in changed:
            rows = rows[log_order(offset[rows], stream[rows], sequence[rows], stamp[rows])]
            rows_by_log[log_index] = rows
            position[rows] = np.arange(len(rows))
        else:
            version = np.where(stream[rows] == 0, stamp[rows], sequence[rows])
            new_record = changes(stream[rows], version)
            same_offset = ~changes(offset[rows])
            if np.any(new_record & same_offset):
                collided.add(logs[log_index])
            position[rows] -= min(0, offset[rows[0]])
    return np.concatenate(rows_by_log), position, collided


def _compress_numbers(number: I64, cited: I64) -> tuple[I64, I64]:
    """Map the numbers of rows and causes to small ones, preserving order and adjacency.

    For example, 1, 2, 900, 901 become 1, 2, 4, 5.
    """
    distinct, ranks = np.unique(np.concatenate([[0], number, cited.clip(0)]), return_inverse=True)
    gaps = np.diff(distinct).clip(max=2)
    del distinct
    by_rank = np.append(0, np.cumsum(gaps))
    compressed = by_rank[ranks[1:]]  # without the leading 0
    return compressed[: len(number)], compressed[len(number) :]


class OrderLayout:
    """What every task knows about all logs, streams and lanes."""

    def __init__(self, lanes: pa.Table, changed: Collection[Log]) -> None:
        """`lanes` has the lanes of all blocks in order. `lane_of` numbers its rows."""
        topic = _ranks(lanes["topic"])
        partition = integers(lanes, "partition")
        log_firsts, log = _number_pairs(topic, partition)
        self.logs = lanes.select(["topic", "partition"]).take(log_firsts)
        self.kafka_topic = topic[log_firsts]
        self.size = np.bincount(log, integers(lanes, "rows")).astype(np.int64)
        self.changed = np.array([name in changed for name in _log_names(self.logs)])

        # The plain records of each log get a negative stream id, which sorts as in a reader.
        plain_ids = _PLAIN + len(log_firsts) - log
        ids = integers(lanes, "stream")
        ids = np.where(ids == 0, plain_ids, ids)
        self.ids, stream_firsts, stream = np.unique(ids, return_index=True, return_inverse=True)
        self.topic = _ranks(lanes["stream_topic"])[stream_firsts]
        self.source = _ranks(lanes["source"])[stream_firsts]
        self.writer = _number_pairs(self.source, self.topic)[1]
        """The streams of a writer are its incarnations."""
        self.plain = integers(lanes, "stream")[stream_firsts] == 0
        self.last = np.zeros(len(stream_firsts), np.int64)
        np.maximum.at(self.last, stream, integers(lanes, "last"))
        self.base = bases(self.last)
        """A stream's base plus a number is a key that sorts by both."""

        first_log = log[stream_firsts]
        is_spread = (partition != 0) | (log != first_log[stream])
        self.spread = np.zeros(len(stream_firsts), np.bool_)
        self.spread[stream[is_spread]] = True
        self.spread &= ~self.plain

        lane_firsts, self.lane_of = _number_pairs(stream, log)
        self.stream = stream[lane_firsts]
        """The stream of each lane."""
        self.log = log[lane_firsts]
        """The log of each lane."""
        self.records = 0
        """The rows without duplicates. Set by `prepare`."""

    def keys(self, ids: I64, sequence: I64) -> tuple[I64, I64]:
        """Return the streams and keys of causes; -1 and 0 if their stream has no rows."""
        stream = np.searchsorted(self.ids, ids) % len(self.ids)
        known = self.ids[stream] == ids
        keys = self.base[stream] + sequence.clip(0, self.last[stream])
        return np.where(known, stream, -1), keys * known


class _Start(NamedTuple):
    """For each lane of a block: its number, and what the earlier blocks hold."""

    lane: I64
    rows: I64
    """Rows of its log."""
    last: I64
    """The highest sequence number of the lane."""


def _starts(layout: OrderLayout, summaries: list[_Summary]) -> dict[int, _Start]:
    sizes = np.zeros_like(layout.size)
    highest = np.zeros_like(layout.log)
    ends = np.cumsum([len(each.lanes) for each in summaries])
    starts = {}
    lanes_by_block = np.split(layout.lane_of, ends[:-1])
    for summary, lanes in zip(summaries, lanes_by_block, strict=True):
        logs = layout.log[lanes]
        starts[summary.block] = _Start(lanes, sizes[logs], highest[lanes])
        np.add.at(sizes, logs, integers(summary.lanes, "rows"))
        np.maximum.at(highest, lanes, integers(summary.lanes, "last"))
    return starts


def _key_boundaries(
    layout: OrderLayout, starts: dict[int, _Start], summaries: list[_Summary], count: int
) -> I64:
    """Return the keys that divide the work of ranking evenly."""
    samples = []
    for summary in summaries:
        local_lane, number = summary.rows
        lane = starts[summary.block].lane[local_lane]
        stream = layout.stream[lane]
        samples.append(layout.base[stream] + number)

        cited, cited_keys = layout.keys(*summary.causes)
        needs_rank = layout.spread[cited] & (cited >= 0)
        samples.append(cited_keys[needs_rank])
    keys = np.sort(np.concatenate(samples))
    quantiles = np.arange(1, count) * len(keys) // count
    return keys[quantiles]


def _fresh(layout: OrderLayout, start: _Start, rows: pa.Table) -> Bools:
    """Return whether each row's number exceeds all earlier ones of its lane, in any block."""
    lane = integers(rows, "lane")
    number = integers(rows, "number")
    order = np.argsort(lane, kind="stable")
    lane_stream = layout.stream[start.lane]
    lane_base = bases(layout.last[lane_stream])
    keys = lane_base[lane] + number
    keys = keys[order]
    fresh: Bools = number > start.last[lane]
    fresh[order[1:]] &= keys[1:] > np.maximum.accumulate(keys)[:-1]
    return fresh


class _RankRequest(NamedTuple):
    """What a block sends to the task that ranks a range of keys."""

    block: int
    requested: I64
    fresh: I64
    repeated: I64
    repeated_logs: I64


def _request_ranks(
    layout: OrderLayout, starts: dict[int, _Start], boundaries: I64, block: int, values: list[Any]
) -> Keyed:
    """Send each ranking task the keys of a block that are within its range."""
    (rows,) = values
    start = starts[block]
    lane = start.lane[integers(rows, "lane")]
    fresh = _fresh(layout, start, rows)
    stream = layout.stream[lane]
    keys = layout.base[stream] + integers(rows, "number")
    cited, cited_keys = layout.keys(*causes_of(rows)[1:])

    # Only spread streams are renumbered, so only their keys need ranks.
    requested = np.append(keys[layout.spread[stream]], cited_keys[layout.spread[cited]])
    requested = np.sort(requested)
    requested = requested[changes(requested)]
    present = np.sort(keys[fresh])
    repeated = keys[~fresh]
    logs = layout.log[lane[~fresh]]

    for task, (low, high) in enumerate(pairwise([0, *boundaries, _KEY_MAX])):
        task_requested = _key_range(requested, low, high)
        task_present = _key_range(present, low, high)
        within = (repeated >= low) & (repeated < high)
        if len(task_requested) or len(task_present) or within.any():
            yield (
                task,
                _RankRequest(block, task_requested, task_present, repeated[within], logs[within]),
            )


def _key_range(sorted_keys: I64, low: int, high: int) -> I64:
    """Return a view of the keys from `low` up to, but excluding, `high`."""
    first, end = np.searchsorted(sorted_keys, (low, high))
    return sorted_keys[first:end]


def _rank(base: I64, task: int, requests: list[_RankRequest]) -> Keyed:
    """Count the keys up to each requested one. Report the logs of keys that have no fresh row."""
    present = np.concatenate([request.fresh for request in requests])
    present = np.sort(present)
    present = np.append(present[changes(present)], _KEY_MAX)  # the sentinel bounds every search
    disordered: set[int] = set()
    for request in requests:
        absent = present[np.searchsorted(present, request.repeated)] != request.repeated
        disordered.update(request.repeated_logs[absent].tolist())
        if len(request.requested):
            ranks = np.searchsorted(present, request.requested, "right")
            yield request.block, (task, request.requested, ranks)
    yield DRIVER, (task, np.searchsorted(present, base), disordered)


def _renumber_block(
    layout: OrderLayout,
    starts: dict[int, _Start],
    before: I64,
    below: I64,
    block: int,
    values: list[Any],
) -> Keyed:
    """Combine a block with the responses of the ranking tasks into prepared rows.

    `before` counts the keys of the earlier ranking tasks, `below` those of earlier streams.
    """
    (rows,) = (value for value in values if isinstance(value, pa.Table))
    responses = [value for value in values if value is not rows]
    responses.sort(key=lambda response: response[0])  # by task, and therefore by key
    empty = below[:0]  # a block may have no responses
    requested = np.concatenate([empty, *(keys for _, keys, _ in responses)])
    ranks = np.concatenate([empty, *(before[task] + rank for task, _, rank in responses)])

    def numbers(stream: I64, keys: I64) -> I64:
        """Convert keys to numbers. In a spread stream, the number is the rank within the stream."""
        result = keys - layout.base[stream]
        spread = layout.spread[stream] & (stream >= 0)
        overall_rank = ranks[np.searchsorted(requested, keys[spread])]
        result[spread] = overall_rank - below[stream[spread]]
        return result

    start = starts[block]
    local_lane = integers(rows, "lane")
    lane = start.lane[local_lane]
    stream = layout.stream[lane]
    log = layout.log[lane]

    bounds, ids, sequence = causes_of(rows)
    cited, keys = layout.keys(ids, sequence)
    cited_number = numbers(cited, keys)
    # Causes in different absent streams must still differ: see `Replay._continue_run`.
    cited_number = np.where(cited < 0, -abs(ids), cited_number)
    causes = cause_lists(bounds, cited, cited_number)

    index = index_in_group(log) + start.rows[local_lane]
    number = numbers(stream, layout.base[stream] + integers(rows, "number"))
    fresh = _fresh(layout, start, rows)
    yield (
        block,
        with_columns(rows, lane=lane, index=index, number=number, fresh=fresh, causes=causes),
    )


def index_in_group(group: I64) -> I64:
    """Number the rows of each group from 0. The rows must be sorted by group."""
    index: I64 = np.arange(len(group)) - np.searchsorted(group, group)
    return index


def _is_too_wide(layout: OrderLayout, lanes_max: int) -> bool:
    """Whether there are too many lanes, or their keys could overflow."""
    if len(layout.log) > lanes_max:
        return True
    keys_per_lane = layout.last[layout.stream] + 1.0  # floats, so that the sum cannot overflow
    return bool(keys_per_lane.sum() >= _KEY_MAX // 2)


def prepare(
    read: Callable[[set[Log]], P], count: int, lanes_max: int | None = None
) -> tuple[OrderLayout, P] | None:
    """Return the layout and the prepared blocks; None without rows.

    `read` applies `read_block` to up to `count` blocks. It is called again whenever further logs
    turn out to have been recreated or truncated. Raises TooWideError.
    """
    changed: set[Log] = set()
    while True:
        blocks, summaries = read(changed).keep()
        if not summaries:
            return None
        collided = {log for summary in summaries for log in summary.changed}
        if collided:
            changed = changed | collided
            continue

        summaries.sort(key=lambda summary: summary.block)
        lanes = pa.concat_tables([summary.lanes for summary in summaries])
        layout = OrderLayout(lanes, changed)
        if lanes_max is not None and _is_too_wide(layout, lanes_max):
            raise TooWideError

        starts = _starts(layout, summaries)
        boundaries = _key_boundaries(layout, starts, summaries, count)
        requests = blocks.map(partial(_request_ranks, layout, starts, boundaries)).shuffle(count)
        responses, reports = requests.map(partial(_rank, layout.base)).keep()
        disordered = [log for _, _, logs in reports for log in logs]
        if disordered:
            names = _log_names(layout.logs.take(disordered))
            changed = changed | set(names)
            continue

        counts = np.zeros(count + 1, np.int64)
        for task, keys_below, _ in reports:
            counts[task + 1] = keys_below[-1]
        below = np.asarray(sum(keys_below for _, keys_below, _ in reports))
        renumber = partial(_renumber_block, layout, starts, np.cumsum(counts), below)
        layout.records = int(counts.sum())
        return layout, blocks.shuffle(count, responses).map(renumber)


def keys_of(layout: OrderLayout, rows: pa.Table, first: int) -> Iterator[pa.RecordBatch]:
    """Return the identity and position of rows that are in replay order from position `first`."""
    logs = layout.logs.take(layout.log[integers(rows, "lane")])
    columns = {
        "offset": rows["offset"],
        "partition": logs["partition"],
        "topic": logs["topic"],
        "stream": rows["stream"],
        "sequence": rows["sequence"],
        "position": first + np.arange(len(rows)),
    }
    yield from pa.table(columns).to_batches(10_000)
