"""A bridge omits the causes that the log's order implies, and readers get the same answers."""

from random import Random

import pytest
from order_harness.series import SimulatedBridge

from orderwire.records import merge as merging
from orderwire.records.entries import Entry, MergeLimits
from orderwire.records.merge import Merge
from orderwire.records.records import decode_header, series_marker, series_of

SEEDS = range(20)


@pytest.fixture(params=[1, 4])
def repeated(request):
    """The unchanged causes of a record: with a `Recorder`, and with a participant."""
    return request.param


def replay(log, random, *, reads=lambda topic: True):
    """Read with little memory, in pieces. Return the samples in order."""
    merge = Merge(lambda it: reads(it.topic), MergeLimits(stream_bytes=random.choice([3, 30, 999])))
    partition, released = merge.add_partition(0, len(log)), []
    for second in range(100_000):
        start, end = partition.fetched, min(len(log), partition.fetched + random.randint(1, 99))
        entries = [
            Entry(it.stream, it.sequence, it.topic, it.source, it.stamp, it.causes, 1, offset, None)
            for offset, it in enumerate(log[start:end], start)
            if reads(it.topic)
        ]
        partition.rewound = False
        partition.extend(entries, end)
        released += merge.take(random.randint(1, 99), 999)
        merge.probed(second * 10**9, {partition: len(log)})
        if partition.position == len(log) and not merge.blocked:
            return [(each.stream, each.sequence) for each in released]
    raise AssertionError("the replay is stuck")


def direct_causes(log):
    """Return by sample those that its record lists or implies."""
    causes, latest = {}, {}
    for header in log:
        own = causes.setdefault((header.stream, header.sequence), set())
        own.update(cause[:2] for cause in header.causes)
        own.add((header.stream, header.sequence - 1))
        if (series := series_of(header.stream, header.causes)) is not None:
            if previous := latest.get(series):
                assert previous.stamp < header.stamp
                own.add((previous.stream, previous.sequence))
            latest[series] = header
    return causes


def test_a_healthy_upload_lists_only_other_patterns():
    bridge = SimulatedBridge(Random(1), fault_ratio=0, repeated=1)
    later = bridge.log[len(bridge.log) // 2 :]
    assert [(it.stream, it.sequence) for it in later] == bridge.written[-len(later) :]
    for header in later:
        if "map" not in header.topic:
            assert all("map" in each.topic for each in header.causes[:-1])
            assert series_of(header.stream, header.causes)


@pytest.mark.parametrize("seed", SEEDS)
def test_each_sample_follows_exactly_the_earlier_writes(seed, repeated):
    bridge = SimulatedBridge(Random(seed), repeated=repeated)
    assert bridge.log != bridge.with_all_causes()
    causes, later = direct_causes(bridge.log), set(bridge.written)
    for at, sample in enumerate(bridge.written):
        assert not at or bridge.written[at - 1] in causes[sample]
        assert later.isdisjoint(causes[sample])
        later.remove(sample)


@pytest.mark.parametrize("seed", SEEDS)
def test_a_reader_that_ignores_series_replays_in_the_order_of_the_writes(
    seed, repeated, monkeypatch
):
    """That is a reader of release 0.6.0. `replay_order` does the same with any tables.

    It must not have to wait for a timeout, as after a clock step around a stream's first record.
    """
    monkeypatch.setattr(merging, "waits_in_series", lambda *_: False)
    monkeypatch.setattr(merging, "series_of", lambda *_: None)
    bridge = SimulatedBridge(
        random := Random(seed), clock_step_ns=0, has_foreign_cause=seed % 2, repeated=repeated
    )
    assert replay(bridge.log, random) == bridge.written
    topics = dict(random.sample(sorted({(it.stream, it.topic) for it in bridge.log}), 3))
    expected = [each for each in bridge.written if each[0] in topics]
    assert replay(bridge.log, random, reads=lambda topic: topic in topics.values()) == expected


@pytest.mark.parametrize("seed", SEEDS)
def test_records_that_wait_for_a_lost_cause_keep_their_order(seed, repeated):
    bridge = SimulatedBridge(random := Random(seed), fault_ratio=seed % 3 / 20, repeated=repeated)
    assert replay(bridge.log, random) == bridge.written
    log = [each for each in bridge.log if "map" not in each.topic]
    kept = {each.stream for each in log}
    assert replay(log, random) == [each for each in bridge.written if each[0] in kept]


def test_the_stored_form_of_a_series():
    stored = (
        b'[1,7,42,"r/** in log as Imu","log","bridge",1700000000900000000,'
        b'[[9,3,"r/map/** in log",1700000000800000000],'
        b'[7,1,"r/** in log as Imu",1700000000000000000]],"",0,-1,0]'
    )
    header = decode_header(stored)
    began_ns = 1_700_000_000 * 10**9
    assert series_of(header.stream, header.causes) == began_ns
    assert series_of(header.stream, header.causes[:-1]) is None
    assert header.causes[-1] == series_marker(7, header.topic, began_ns)
