"""The replay order, in one task and in slices, compared with a reader's merge."""

from collections import Counter
from dataclasses import replace
from itertools import pairwise
from random import Random

import pyarrow as pa
import pytest
from order_harness import merged_replay
from order_harness.traffic import HOUR, SCHEMA, Traffic, in_order, in_slices

from orderwire.pipeline.queries.order import slices, tasks
from orderwire.pipeline.queries.order.blocks import prepare, read_block
from orderwire.pipeline.queries.order.parts import LocalParts
from orderwire.pipeline.queries.order.replay import Box, Replay, ReplayState


def in_one_task(rows):
    return in_order(tasks.replay_positions(rows.to_batches(50)))


def fetching(monkeypatch, rows):
    for module in (tasks, merged_replay):
        monkeypatch.setattr(module, "_FETCH_ROWS_MAX", rows)


@pytest.mark.parametrize(
    "seeds",
    [
        range(10),
        [156, *range(196, 205)],
        *(range(at, at + 10) for at in range(10, 600, 10)),
    ],
    ids=str,
)
def test_any_traffic_is_in_the_order_of_a_merge(seeds, monkeypatch):
    for seed in seeds:
        rng = Random(seed)
        rows = Traffic.random(rng).rows(rng, rng.choice([20, 100, 400]))
        fetching(monkeypatch, rng.choice([1, 3, 16, 8_192]))
        monkeypatch.setattr(slices, "_SAMPLE_STRIDE_MIN", rng.choice([1, 4, 32]))
        expected = in_order(merged_replay.replay_positions(rows.to_batches()))
        assert in_one_task(rows) == expected, seed
        assert in_slices(rows, rng.choice([2, 5, 8])) == expected, seed


@pytest.mark.parametrize(
    "traffic",
    [
        Traffic(skews=(40, -300), restarts=0.001, duplicates=0.02, missing=0.1, plain=0.1),
        Traffic(skews=(HOUR,), topics=6),
        Traffic(skews=(-HOUR,), topics=6, partitions=1),
        Traffic(skews=(HOUR, -1_000), total=True),
    ],
    ids=["ordinary", "an hour ahead", "an hour behind", "total order"],
)
def test_slices_are_even_and_run_few_times(traffic, monkeypatch):
    rows, count, sizes, run = traffic.rows(Random(1), 6_000), 12, [], slices._run

    def measured(*arguments):
        sizes.append(sum(len(piece) for _, piece in arguments[-1]))
        return run(*arguments)

    monkeypatch.setattr(slices, "_run", measured)
    monkeypatch.setattr(slices, "_SAMPLE_STRIDE_MIN", 8)
    fetching(monkeypatch, 32)
    assert in_slices(rows, count) == in_one_task(rows)
    assert max(sizes) < 4 * len(rows) / count
    assert len(sizes) < 3 * count


@pytest.mark.parametrize(
    "seeds",
    [
        range(6),
        *(range(at, at + 42) for at in range(6, 300, 42)),
    ],
    ids=str,
)
def test_a_replay_continues_from_its_state_after_every_step(seeds):
    for seed in seeds:
        rng = Random(seed)
        rows = replace(Traffic.random(rng), duplicates=0.5).rows(rng, 40)
        layout, blocks = prepare(lambda changed, r=rows: LocalParts(read_block(changed, 0, r)), 1)
        ((_, rows),), state, box = blocks.values, ReplayState.first(layout), Box.whole(layout)
        whole, released, done = Replay(layout, rows, state, box, 4), [], False
        assert whole.advance()
        while not done:
            replay = Replay(layout, rows, state, box, 4)
            done, state = replay.advance(1), replay.state()
            released += replay.released
        assert released == whole.released, seed


def record(offset, stream, sequence, stamp, *causes, partition=0, source=None):
    """A plain record has stream 0, and its timestamp as its sequence, as in `replay_order`."""
    names = (source or f"w{stream}", "t") if stream else ("", "")
    return {"topic": "t", "partition": partition, "offset": offset, "stream": stream} | {
        "sequence": sequence if stream else stamp,
        "stamp": stamp,
        "causes": causes,
        **dict(zip(("source", "stream_topic"), names, strict=True)),
    }


def keys(records):
    return [tuple(each[name] for name in tasks.RECORD_KEY) for each in records]


def table(records):
    return pa.Table.from_pylist(Random(0).sample(records, len(records)), SCHEMA)


def test_a_chain_through_many_waiting_streams_examines_each_twice(monkeypatch):
    chain = [record(5_000 - n, n, 1, 5_000 - n, (n - 1, 1)) for n in range(1, 5_000)]
    examined, is_due = Counter(), Replay._is_due
    monkeypatch.setattr(
        Replay, "_is_due", lambda self, *at: examined.update([at]) or is_due(self, *at)
    )
    assert in_one_task(table(chain)) == keys(chain)
    assert max(examined.values()) == 2


def test_the_highest_sequence_numbers_are_ordered():
    top = 2**63 - 1
    records = [
        record(2, 1, top - 1, 3),
        record(0, 2, top, 1, (1, top - 1), partition=1),
        record(3, 1, top, 2, (2, top)),
    ]
    assert in_one_task(table(records)) == keys(records)


def changed_log(rng, writers, partitions, truncated, kept):
    """Records in the order of their writes, to a topic that starts afresh once or twice."""
    records, sequences, ends = [], Counter(), [0] * partitions
    for generation in range(rng.randint(2, 3)):
        streams = {
            "same": [1, 2],
            "other": [2 * generation + 1, 2 * generation + 2],
            "plain": [0],
            "mixed": [0, 1, generation + 2],
        }[writers]
        for _ in range(rng.randint(30, 90)):
            stream, partition = rng.choice(streams), rng.randrange(partitions)
            sequences[stream] += 1
            where = ends[partition], stream, sequences[stream]
            records.append(record(*where, len(records), partition=partition))
            ends[partition] += 1
        ends = [rng.randrange(end) * truncated for end in ends]
    return [each for each in records if rng.random() < kept]


@pytest.mark.parametrize("truncated", [False, True], ids=["recreated", "truncated"])
@pytest.mark.parametrize("partitions", [1, 3])
@pytest.mark.parametrize("writers", ["same", "other", "plain", "mixed"])
def test_a_changed_log_keeps_every_record_in_the_order_of_writes(writers, partitions, truncated):
    records = changed_log(Random(partitions), writers, partitions, truncated, 1)
    rows = table(records + records[10:40])  # an ingest repeats a batch
    assert in_one_task(rows) == in_slices(rows, 3) == keys(records)


@pytest.mark.parametrize("seed", range(12))
def test_a_changed_log_with_gaps_and_skew_keeps_every_record_after_its_causes(seed):
    rng = Random(seed)
    records = changed_log(
        rng, rng.choice(["same", "other", "mixed"]), 1 + seed % 2, seed % 3 > 0, 0.6
    )
    named, skews = [each for each in records if each["stream"]], rng.choices([-70, 0, 500], k=7)
    for earlier, each in pairwise(named):
        each["causes"] = [(earlier["stream"], earlier["sequence"])]
        each["stamp"] += skews[each["stream"]]
    found = in_one_task(table(records))
    assert sorted(found) == sorted(keys(records))
    assert [key for key in found if key[3]] == keys(named)
    assert in_slices(table(records), 4) == found


def test_a_recreated_log_without_repeated_offsets_keeps_its_records():
    records = [record((100 + n) % 110, 1, n + 1, n) for n in range(20)]  # retention, then offset 0
    assert in_one_task(table(records)) == in_slices(table(records), 4) == keys(records)


def test_a_record_that_was_appended_to_both_logs_appears_once():
    old, new = ([record(n, 1, first + n, first + n) for n in range(5)] for first in (1, 4))
    assert [key[4] for key in in_one_task(table(old + new))] == [*range(1, 9)]


def test_a_restart_with_a_slower_clock_into_a_recreated_log_follows_its_causes():
    records = [
        record(0, 1, 1, 100, source="ana"),
        record(1, 2, 1, 101, (1, 1)),
        record(0, 3, 1, 5, (2, 1), source="ana"),
    ]
    assert in_one_task(table(records)) == keys(records)


def test_a_late_duplicate_stays_if_compaction_has_removed_the_original():
    records = [record(0, 1, 1, 1), record(3, 1, 2, 2), record(2, 1, 3, 3)]
    assert in_one_task(table(records)) == keys(records)
