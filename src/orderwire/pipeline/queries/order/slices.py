"""Runs `Replay` in parallel slices, with exactly the result of one run.

1. A replay of a sample of the rows divides the work into boxes, and guesses the state at which a
   replay of all rows leaves each box. A slice is the steps between two such states.
2. All slices run from their guessed states. The errors of a guess have no effect after a few rows,
   so each slice ends in the true state, except for the entries that it has not changed.
3. These ends give better starts, and the slices whose start has changed run again.

The result is final when every slice has started where the one before it ended. The sample thus
decides only how even the slices are, and how often they run: twice, as a rule.
"""

from collections.abc import Callable, Iterator
from copy import copy
from functools import partial
from itertools import count as counting
from typing import Any, Generic, NamedTuple

import numpy as np
import pyarrow as pa

from orderwire.base.tabular.arrays import I64, Bools, integers
from orderwire.pipeline.log.generations import changes, running_max
from orderwire.pipeline.queries.order.blocks import (
    OrderLayout,
    P,
    bases,
    cause_lists,
    causes_of,
    index_in_group,
    keys_of,
    with_columns,
)
from orderwire.pipeline.queries.order.parts import DRIVER, Keyed
from orderwire.pipeline.queries.order.replay import ROUND, UNLIMITED, Box, Replay, ReplayState

_SAMPLES_PER_SLICE = 1_024
_SAMPLES_PER_STREAM = 64
_SAMPLE_STRIDE_MIN = 32
_SAMPLE_CAUSES_MAX = 16
_PARALLEL_ROUNDS = 4
"""Later rounds run only the first wrong slice, unless their number is a power of two."""
_HASH_MULTIPLIER = 2_654_435_761


def _by_lane(rows: pa.Table) -> I64:
    """Return the fresh rows by lane. Their indexes and numbers then ascend within each lane."""
    fresh = np.flatnonzero(integers(rows, "fresh"))
    lane = integers(rows, "lane")[fresh]
    return fresh[np.argsort(lane, kind="stable")]


def _sample(layout: OrderLayout, stride: int, block: int, values: list[pa.Table]) -> Keyed:
    """Send the planner rows that represent those before them in their lane."""
    (rows,) = values
    order = _by_lane(rows)
    if not len(order):
        return
    lane = integers(rows, "lane")
    chosen = _choose_rows(lane[order], stride, block)
    representative = np.full(len(rows), -1)  # by row: its sampled row, or -1 for a duplicate
    representative[order] = np.cumsum(chosen) - chosen
    order = order[chosen]

    causes = _sample_causes(rows, representative, len(order), len(layout.ids))
    log_begins = changes(layout.log[lane])
    time = running_max(integers(rows, "stamp"), log_begins)[order]
    weight = np.diff(np.flatnonzero(chosen), prepend=-1)
    sample = rows.select(["lane", "index", "number", "stamp", "fresh"]).take(order)
    yield 0, with_columns(sample, causes=causes, time=time, weight=weight)


def _choose_rows(lane: I64, stride: int, block: int) -> Bools:
    """Choose evenly spaced rows of each lane, and its first and last. `lane` must be sorted."""
    begins = changes(lane)
    local_lane = np.cumsum(begins) - 1
    firsts = np.flatnonzero(begins)
    sizes = np.diff(firsts, append=len(lane))
    # All other writers may wait for an infrequent one, so small lanes are sampled more densely.
    scaled_strides = stride * sizes // sizes.mean()
    strides = scaled_strides.astype(np.int64).clip(1, stride)
    phases = (lane[firsts] + block) * _HASH_MULTIPLIER
    shifted = np.arange(len(lane)) + phases[local_lane]
    chosen: Bools = shifted % strides[local_lane] == 0
    ends = np.roll(begins, -1)
    chosen |= begins | ends
    return chosen


def _sample_causes(
    rows: pa.Table, representative: I64, sample_count: int, stream_count: int
) -> pa.Array:
    """Return each sampled row's causes: the highest per stream among the rows it represents."""
    bounds, cited, number = causes_of(rows)
    owner = np.repeat(representative, np.diff(bounds))
    wanted = (owner >= 0) & (number > 0)
    causes = pa.table({"pair": (owner * stream_count + cited)[wanted], "number": number[wanted]})
    causes = causes.group_by("pair", use_threads=False).aggregate([("number", "max")])

    pairs = integers(causes, "pair")
    owner, cited = np.divmod(pairs, stream_count)
    kept = _limit_causes(pairs, owner)
    bounds = np.searchsorted(owner[kept], np.arange(sample_count + 1))
    highest = integers(causes, "number_max")[kept]
    return cause_lists(bounds, cited[kept], highest)


def _limit_causes(pairs: I64, owner: I64) -> I64:
    """Choose up to `_SAMPLE_CAUSES_MAX` causes per owner by hash. Return their indexes by owner."""
    hashes = (pairs * _HASH_MULTIPLIER) % 2**32
    hashes = (hashes * (owner + 1)) % 65_537
    order: I64 = np.lexsort((hashes, owner))
    del hashes
    index_in_owner = index_in_group(owner[order])
    kept: I64 = order[index_in_owner < _SAMPLE_CAUSES_MAX]
    return kept


class _Scale:
    """Converts between the numbers of all rows and those of the sampled rows, in groups."""

    def __init__(self, highest: I64, group: I64, number: I64) -> None:
        self._base: I64 = bases(highest)
        sampled_keys = np.unique(self._base[group] + number)
        self._keys = np.append(sampled_keys, UNLIMITED)
        self._first: I64 = np.searchsorted(self._keys, self._base)
        self.sizes = np.diff(self._first)

    def down(self, group: I64, number: I64) -> I64:
        """Count the sampled numbers up to these."""
        keys = self._base[group] + number
        found: I64 = np.searchsorted(self._keys, keys, "right") - self._first[group]
        return found

    def up(self, group: I64, counts: I64, beyond: Any = UNLIMITED) -> I64:
        """Return each group's n-th sampled number: 0 if n is 0, `beyond` if n is too large."""
        index = self._first[group] + counts - 1
        keys = self._keys[index.clip(0, len(self._keys) - 1)]
        found = (keys - self._base[group]) * (counts > 0)
        numbers: I64 = np.where(counts > self.sizes[group], beyond, found)
        return numbers


def _checkpoints(
    replay: Replay, weight: I64, scanned: Callable[[I64], I64], count: int
) -> Iterator[ReplayState]:
    """Yield the states of a sample's replay after equal shares of the work that it represents."""
    released = 0
    counted = 0
    work = 0
    done = False
    # Each row counts twice: when it is scanned, and when it is released.
    shares = np.arange(1, count + 1) * 2 * weight.sum() / count
    steps = len(weight) // (16 * count) + 1
    for share in shares:
        while work < share and not done:
            done = replay.advance(steps)
            newly_released = replay.released[counted:]
            released += weight[newly_released].sum().item()
            counted = len(replay.released)
            scanned_by_log = scanned(np.array(replay.position))
            work = released + scanned_by_log.sum().item()
        yield replay.state()


def _plan(layout: OrderLayout, count: int, fetch: int, _: int, samples: list[pa.Table]) -> Keyed:
    """Report the guessed start and the box of each slice."""
    rows = _sorted_by_log(layout, pa.concat_tables(samples))
    lane, index, number = (integers(rows, name) for name in ("lane", "index", "number"))
    stream = layout.stream[lane]
    log = layout.log[lane]
    logs = np.arange(len(layout.size))
    streams = np.arange(len(layout.ids))

    positions = _Scale(layout.size, log, index + 1)
    numbers = _Scale(layout.last, stream, number)
    bounds, cited, cited_number = causes_of(rows)
    keys = integers(rows, "time"), number * layout.spread[stream]
    rows = with_columns(
        rows,
        index=positions.down(log, index),
        number=numbers.down(stream, number),
        causes=cause_lists(bounds, cited, numbers.down(cited, cited_number)),
    )
    sample_layout = copy(layout)
    sample_layout.size = positions.sizes
    replay = Replay(
        sample_layout, rows, ReplayState.first(sample_layout), Box.whole(sample_layout), 1, keys
    )

    # Each slice has a checkpoint in its middle and one at its end.
    weight = integers(rows, "weight")
    checkpoints = list(_checkpoints(replay, weight, partial(positions.up, logs), 2 * count))
    scanned = [positions.up(logs, state.position).sum() for state in checkpoints]

    starts = [ReplayState.first(layout)]
    boxes = []
    for at in range(1, 2 * count - 1, 2):
        # A slice normally ends at a scan. Where few scans release many rows, it ends at its goals
        # and may scan further: the full replay can begin to release later than the sample does,
        # for example after a run of consecutive rows, which a sample lacks.
        after_fetch = int(np.searchsorted(scanned, scanned[at] + fetch))
        scan_limit = at if after_fetch == at + 1 else min(after_fetch + 1, len(checkpoints) - 1)
        ends = positions.up(logs, checkpoints[scan_limit].position + 1, layout.size)
        goals = numbers.up(streams, checkpoints[at + 1].delivered + 1)
        boxes.append(Box(ends, goals))
        starts.append(_guess_start(layout, checkpoints[at], positions, numbers, len(rows)))
    boxes.append(Box.whole(layout))
    yield DRIVER, (starts, boxes)


def _sorted_by_log(layout: OrderLayout, rows: pa.Table) -> pa.Table:
    log = layout.log[integers(rows, "lane")]
    order = np.lexsort((integers(rows, "index"), log))
    return rows.take(order)


def _guess_start(
    layout: OrderLayout, state: ReplayState, positions: _Scale, numbers: _Scale, sample_count: int
) -> ReplayState:
    """Scale a state of the sample's replay up to all rows."""
    logs = np.arange(len(layout.size))
    streams = np.arange(len(layout.ids))
    former_stream = (state.former - 1).clip(0)
    # Guessed waits keep their order, but are negative so that they precede all real ones.
    is_waiting = state.since > 0
    since = (state.since - sample_count - 2) * is_waiting
    current_round = max(ROUND, state.step[2])
    return state._replace(
        position=positions.up(logs, state.position),
        delivered=numbers.up(streams, state.delivered),
        logged=numbers.up(layout.stream, state.logged),
        former_number=numbers.up(former_stream, state.former_number),
        since=since,
        stale=np.zeros_like(state.stale),
        step=np.array([-1, 0, current_round, 1]),  # no current run, and a pending fetch
    )


def _route(
    layout: OrderLayout, tasks: dict[int, tuple[ReplayState, Box]], block: int, values: list[Any]
) -> Keyed:
    """Send each slice the rows of a block that its `Replay` needs."""
    (rows,) = values
    lane, index, number = (integers(rows, name) for name in ("lane", "index", "number"))
    log = layout.log[lane]
    order = _by_lane(rows)
    lanes, local_lane = np.unique(lane[order], return_inverse=True)
    logs = layout.log[lanes]
    streams = layout.stream[lanes]
    last = layout.last[streams]
    number_base = bases(last)[:-1]
    index_base = bases(layout.size[logs])[:-1]
    number_keys = number_base[local_lane] + number[order]
    index_keys = index_base[local_lane] + index[order]

    for task, (start, box) in tasks.items():
        # The rows to scan, and the row that began the current run.
        wanted = (index >= start.position[log]) & (index < box.ends[log])
        run_log, run_index = start.step[:2]
        if run_log >= 0:
            wanted |= (log == run_log) & (index == run_index)

        # Each lane's scanned but unreleased rows, up to the first one beyond the box.
        floors = start.floors(layout)[lanes]
        goals = np.maximum(floors, box.goals[streams])
        first_held = np.searchsorted(number_keys, number_base + floors.clip(max=last), "right")
        first_beyond = np.searchsorted(number_keys, number_base + goals.clip(max=last), "right")
        first_unscanned = np.searchsorted(index_keys, index_base + start.position[logs])
        held_end = np.minimum(first_beyond + 1, first_unscanned)
        wanted[order[_concatenated_ranges(first_held, held_end)]] = True

        if wanted.any():
            yield task, (block, rows.filter(wanted))
        elif not log[0] and not index[0]:  # a slice without rows must run too
            yield task, (block, rows.schema.empty_table())


def _concatenated_ranges(starts: I64, ends: I64) -> I64:
    """Return the values of `range(start, end)` for each start and end, in one array."""
    sizes = (ends - starts).clip(0)
    output_starts = np.cumsum(sizes) - sizes
    indexes: I64 = np.repeat(starts - output_starts, sizes) + np.arange(sizes.sum())
    return indexes


def _run(
    layout: OrderLayout,
    tasks: dict[int, tuple[ReplayState, Box]],
    fetch: int,
    task: int,
    pieces: list[Any],
) -> Keyed:
    """Replay one slice. Report its final state, and store the rows that it has released."""
    by_block = sorted(pieces, key=lambda piece: piece[0])
    rows = pa.concat_tables([table for _, table in by_block])
    start, box = tasks[task]
    replay = Replay(layout, rows, start, box, fetch)
    replay.advance()
    yield DRIVER, (task, replay.state(), len(replay.released))
    released = np.array(replay.released, np.int64)
    yield task, rows.select(["lane", "offset", "stream", "sequence"]).take(released)


class _Run(NamedTuple, Generic[P]):
    start: ReplayState
    end: ReplayState
    rows: int
    output: P
    key: int


def _same_state(one: ReplayState, other: ReplayState) -> bool:
    return all(map(np.array_equal, one, other))


def _predict(run: _Run[P], start: ReplayState) -> ReplayState:
    """Guess a slice's end from another start, which supplies the entries that it did not change."""
    if _same_state(run.start, start):
        return run.end
    fields = run.end._asdict()
    for name, old, end, new in zip(ReplayState._fields, run.start, run.end, start, strict=True):
        if name in ("former", "former_number", "awaits", "since"):
            inherited = (end == old) | (end < 0)
            still_waiting = (end != 0) & (new != 0)  # 0 may be a wait that ended
            fields[name] = np.where(inherited & still_waiting, new, end)
        elif name not in ("stale", "step"):
            fields[name] = np.where(end == old, new, end)
    return ReplayState(**fields)


def replay_in_slices(
    layout: OrderLayout, blocks: P, count: int, fetch: int
) -> dict[P, dict[int, int]]:
    """Return the stored result of each round, and the first positions of its final slices."""
    stride = _sample_stride(layout, count)
    blocks, _ = blocks.keep()
    sample = blocks.map(partial(_sample, layout, stride)).shuffle(1)
    _, plans = sample.map(partial(_plan, layout, count, fetch)).keep()
    starts, boxes = plans[0]

    runs: dict[int, _Run[P]] = {}
    wrong = list(range(count))
    for attempt in counting(1):
        if attempt > _PARALLEL_ROUNDS and attempt.bit_count() > 1:
            del wrong[1:]
        tasks = {key: (starts[at], boxes[at]) for key, at in enumerate(wrong)}
        routed = blocks.map(partial(_route, layout, tasks)).shuffle(len(tasks))
        output, reports = routed.map(partial(_run, layout, tasks, fetch)).keep()
        for key, end, rows in reports:
            at = wrong[key]
            runs[at] = _Run(starts[at], end, rows, output, key)
        for at in range(1, count):
            starts[at] = _predict(runs[at - 1], starts[at - 1])
        wrong = [at for at in range(count) if not _same_state(runs[at].start, starts[at])]
        if not wrong:
            break

    outputs: dict[P, dict[int, int]] = {}
    position = 0
    for _, run in sorted(runs.items()):
        outputs.setdefault(run.output, {})[run.key] = position
        position += run.rows
    assert position == layout.records
    return outputs


def _sample_stride(layout: OrderLayout, count: int) -> int:
    """Return the distance between sampled rows for `count` slices."""
    row_count = int(layout.size.sum())
    streams_or_logs = max(len(layout.ids), len(layout.size))
    sample_count = max(_SAMPLES_PER_SLICE * count, _SAMPLES_PER_STREAM * streams_or_logs)
    return max(_SAMPLE_STRIDE_MIN, row_count // sample_count)


def slice_keys(
    layout: OrderLayout, firsts: dict[int, int], key: int, rows: pa.Table
) -> Iterator[pa.RecordBatch]:
    """Return the keys and positions of a slice that `replay_in_slices` has stored."""
    return keys_of(layout, rows, firsts[key])
