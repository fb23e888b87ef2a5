"""Stored formats, topic names, and cases of the merge that the simulator does not generate."""

import itertools
import json
from pathlib import Path

import pytest

from orderwire import Persistent
from orderwire.records.entries import Entry, MergeLimits
from orderwire.records.epochs import Epochs, EpochVerdict
from orderwire.records.marks import decode_log, decode_marks, encode_marks
from orderwire.records.merge import Merge
from orderwire.records.names import kafka_name, topic_name
from orderwire.records.past import Past
from orderwire.records.records import Cause, decode_header, decode_header_cached, encode_header

STORED = json.loads((Path(__file__).parent / "format-1.json").read_bytes())


def test_version_1_is_read_and_written_unchanged():
    header = decode_header(STORED["header"].encode())
    assert (header.sequence, header.source, header.causes[0].topic) == (7, "ana", "plant/alarms")
    assert (header.run, header.process, header.number, header.place) == ("run/fifo", 2, 41, 1)
    assert encode_header(header).decode() == STORED["header"]
    assert decode_marks(STORED["position"]) == (16, {5: 3, header.stream: 7})
    assert encode_marks(*decode_marks(STORED["position"])) == STORED["position"]
    assert {topic: kafka_name(topic) for topic in STORED["names"]} == STORED["names"]


def test_a_position_of_version_2_also_identifies_the_log():
    text = json.loads((Path(__file__).parent / "format-2.json").read_bytes())["position"]
    assert decode_marks(text) == (16, {5: 3, 7: 2})
    assert decode_log(text) == ("q1Sh+9/ISia+zwGINzRvyQ", {0: 50, 3: 150})
    assert encode_marks(*decode_marks(text), *decode_log(text)) == text
    assert decode_log(STORED["position"]) == ("", {})


def read_epochs(epochs, log, needed):
    """Resume in a log that has an epoch or a gap per offset; return where it diverges."""
    while True:
        for offset in range(epochs.resume(needed), len(log)):
            if log[offset] is not None:
                verdict = epochs.check(offset, log[offset], needed)
                if verdict is EpochVerdict.DIVERGED:
                    return offset
                if verdict is EpochVerdict.STEP_BACK:
                    break
        else:
            if epochs.check_end(len(log)) is EpochVerdict.CONSISTENT:
                return None


@pytest.mark.parametrize("start", [0, 600, 1_000])
@pytest.mark.parametrize(
    ("now", "diverges"),
    [
        ([0] * 500 + [2] * 499 + [None] + [3] * 9, None),
        ([0] * 9 + [None] * 991 + [3] * 9, None),  # compacted
        ([0] * 500 + [2] * 400, None),  # a new leader that lags
        ([0] * 500 + [2] * 498 + [3] * 9, 998),
        ([0] * 50 + [3] * 2_000, 50),
        ([3] * 2_000, 0),
    ],
)
def test_epochs_find_where_a_log_diverges(start, now, diverges):
    epochs = Epochs()
    assert read_epochs(epochs, [0] * 500 + [2] * 499 + [None], start) is None
    assert read_epochs(epochs, now, 1_000) == diverges


@pytest.mark.parametrize(
    "change", [("[1,", "[2,"), (",7,", ",0,"), ("[[5", f"[[{2**64}"), ("]", "")]
)
def test_an_invalid_header_is_rejected(change):
    for decode in (decode_header, decode_header_cached):
        assert decode(STORED["header"].replace(*change).encode()) is None


def test_repeated_causes_are_parsed_once():
    value = STORED["header"].encode()
    first, second = decode_header_cached(value), decode_header_cached(value)
    assert first.causes is second.causes
    assert first.causes == decode_header(value).causes


def test_names_are_legal_and_never_collide():
    short = ["a" + "".join(each) for each in itertools.product("2d-._/", repeat=5)]
    topics = [*short, "a" * 249, "a" * 250, "a" * 251, "ü" * 126, "ü" * 127]
    names = [Persistent(kafka_topic=kafka_name(each)).kafka_topic for each in topics]
    assert len({each.replace(".", "_") for each in names}) == len(topics)
    assert [topic_name(each) for each in names] == topics[:-4] + [None] * 4


def entry(stream, sequence, *causes, source=None):
    causes = tuple(Cause(*each, "t", 0) for each in causes)
    return Entry(stream, sequence, "t", source or str(stream), 0, causes, 1, 0, (stream, sequence))


@pytest.fixture
def merge():
    merge = Merge(lambda _: True, MergeLimits(cause_timeout_ns=1), replays=False)
    merge.add_partition(0, 0)
    return merge


def fetch(merge, *entries):
    (partition,) = merge.partitions
    for each in entries:
        each.offset = partition.fetched
        partition.extend([each], each.offset + 1)
    return [each.sample for each in merge.take(10_000, 10_000)]


def test_a_restarted_writer_follows_its_previous_incarnation(merge):
    assert fetch(merge, entry(1, 1, source="ana")) == [(1, 1)]
    assert not merge.advance(2, 1, (), 0)
    merge.defer(entry(2, 1, source="ana"), 0)
    assert fetch(merge) == []
    assert fetch(merge, entry(1, 2, (3, 1), source="ana"), entry(2, 1, source="ana")) == []
    assert fetch(merge, entry(3, 1)) == [(3, 1), (1, 2), (2, 1)]


def restarted(stream, topic, *causes):
    first = entry(stream, 1, *causes, source="ana")
    first.topic, first.stamp = topic, 1
    return first


def test_a_restarted_writer_does_not_overtake_itself_on_another_topic(merge):
    assert fetch(merge, entry(1, 1, (3, 1), source="ana")) == []
    merge.defer(restarted(2, "u"), 0)
    assert fetch(merge) == fetch(merge, restarted(2, "u")) == []
    assert fetch(merge, entry(3, 1)) == [(3, 1), (1, 1), (2, 1)]


def test_causes_take_precedence_over_the_timestamps_of_incarnations(merge):
    fetch(merge, entry(1, 1, (2, 1), source="ana"), restarted(2, "u"))
    for now in (0, 1):
        merge.probed(now, {merge.partitions[0]: 2})
    assert (fetch(merge), merge.out_of_order) == ([(2, 1), (1, 1)], 0)


def test_a_replay_does_not_wait_for_the_lost_sample_of_a_restarted_writer():
    merge = Merge(lambda _: True, MergeLimits(cause_timeout_ns=1), now=10)
    merge.homes["t"] = merge.add_partition(0, 2)
    assert fetch(merge, entry(1, 1, source="ana"), entry(2, 1, (1, 2))) + fetch(merge) == [(1, 1)]
    assert (fetch(merge, restarted(3, "t")), merge.lost) == ([(3, 1), (2, 1)], 1)


def test_repeated_causes_are_checked_once():
    checked = []
    merge = Merge(checked.append, MergeLimits())
    merge.add_partition(0, 0)
    assert len(fetch(merge, *(entry(1, each, (2, 1)) for each in range(1, 101)))) == 100
    assert (len(checked), merge.partitions[0].size) == (1, 0)


def test_a_cause_does_not_time_out_while_the_backlog_before_it_is_uploaded(merge):
    def wait():
        merge.probed(next(clock), {partition: partition.fetched})
        return fetch(merge)

    clock, (partition,) = itertools.count(), merge.partitions
    assert fetch(merge, entry(3, 1, (1, 4), (2, 1)), entry(3, 2, (2, 2))) + wait() == []
    for sequence in range(1, 4):
        assert fetch(merge, entry(1, sequence)) + wait() == [(1, sequence)]
    # Stream 2 is the next incarnation on that topic, and its second sample never arrives.
    assert fetch(merge, entry(1, 4)) == [(1, 4)]
    assert fetch(merge, entry(2, 1)) == [(2, 1), (3, 1)]
    assert (merge.lost, wait() + wait(), merge.lost, merge.out_of_order) == (0, [(3, 2)], 1, 0)


def test_cyclic_causes_do_not_block_a_reader(merge):
    assert fetch(merge, entry(1, 1, (2, 1)), entry(2, 1, (1, 1))) == []
    for now in (0, 1):
        merge.probed(now, {merge.partitions[0]: 2})
    assert (fetch(merge), merge.out_of_order) == ([(1, 1), (2, 1)], 1)


@pytest.mark.parametrize("restarts", [False, True])
def test_a_cause_that_arrives_after_its_timeout_is_out_of_order(merge, restarts):
    fetch(merge, entry(2, 1, (1, 1)))
    for now in (0, 1):
        merge.probed(now, {merge.partitions[0]: 1})
    assert (fetch(merge), merge.lost) == ([(2, 1)], 1)
    if restarts:
        offset, _, marks = merge.checkpoint([]).of(merge.partitions[0], ["t"])
        merge = Merge(lambda _: True, MergeLimits())
        merge.restore({merge.add_partition(offset, offset): marks}, "t")
    assert (fetch(merge, entry(1, 1)), merge.out_of_order) == ([(1, 1)], 1)


def position(merge, unread=()):
    return encode_marks(*merge.checkpoint(unread).of(merge.partitions[0], ["t"])[1:])


def test_a_position_has_a_lost_cause_from_its_effect_until_its_arrival(merge):
    stored = json.loads((Path(__file__).parent / "format-2.json").read_bytes())["lost cause"]
    fetch(merge, effect := entry(2, 1, (1, 1)))
    for now in (0, 1):
        merge.probed(now, {merge.partitions[0]: 1})
    fetch(merge)
    assert position(merge, [effect]) == "orderwire1 0"
    assert decode_marks(position(merge)) == decode_marks(stored)

    merge = Merge(lambda _: True, MergeLimits())
    merge.restore({merge.add_partition(1, 1): decode_marks(stored)[1]}, "t")
    assert decode_marks(position(merge)) == decode_marks(stored)
    assert (fetch(merge, entry(2, 2, (1, 1))), merge.lost) == ([(2, 2)], 0)
    fetch(merge, entry(1, 1))
    assert position(merge) == "orderwire1 0 1:1 2:2"


def test_corrupt_offsets_count_once_if_they_are_fetched_again_or_hold_a_cause(merge):
    partition = merge.homes["t"] = merge.partitions[0]
    fetch(merge, entry(1, 1))
    added = [partition.add_loss(each) for each in (range(2, 4), range(2, 4), range(1, 6))]
    assert added == [True, False, True]
    partition.fetched = 6
    assert (fetch(merge, entry(2, 1, (1, 6))), merge.lost) == ([], 5)
    for now in (0, 1):
        merge.probed(now, {partition: 7})
    assert (fetch(merge), merge.lost) == ([(2, 1)], 5)


def written_at(seconds, *arguments):
    (made := entry(*arguments)).stamp = seconds * 10**9
    return made


@pytest.mark.parametrize("live", [False, True])
@pytest.mark.parametrize(
    ("agreed", "last", "counted"),
    [
        (True, (1, 3, 1, (1, 1)), 1),  # of the group before it started afresh
        (True, (1, 1, 2), 1),
        (True, (1, 3, 1, (2, 1)), 1),
        (True, (1, 3, 1, (2, 2)), 0),  # written early, but ordered last
        (True, (10, 3, 1), 0),  # the group starts afresh again
        (False, (1, 3, 1, (1, 1)), 0),
    ],
)
def test_a_total_order_counts_a_sample_that_later_ones_overtook(merge, live, agreed, last, counted):
    merge.agreed = agreed
    assert len(fetch(merge, written_at(1, 1, 1), written_at(1, 2, 1))) == 2
    assert (
        merge.advance(2, 2, (), 0, stamp=9 * 10**9) if live else fetch(merge, written_at(9, 2, 2))
    )
    assert (fetch(merge, written_at(*last)), merge.out_of_order) == ([last[1:3]], counted)


def test_a_position_keeps_an_active_writer_among_many_finished_ones(merge):
    fetch(merge, entry(1, 1), *(entry(2**62 + each, 1) for each in range(500)))
    assert merge.advance(1, 2, (), merge.low_water(merge.partitions[0]))
    text = encode_marks(*merge.checkpoint([]).of(merge.partitions[0], ["t"])[1:])
    assert len(text) <= 4_096
    assert decode_marks(text)[1][1] == 2


def test_a_record_carries_changed_and_recent_causes():
    past = Past(repeated=2)
    for stream in range(1, 6):
        past.add(stream, 1, "t", 0)
    assert [each.stream for each in past.causes(1)] == [2, 3, 4, 5]
    assert [each.stream for each in past.causes(5)] == [3, 4]


def test_a_restarted_total_order_group_follows_the_records_that_wait(merge):
    merge.agreed = True
    first = entry(2, 1)
    first.stamp = 1
    assert fetch(merge, entry(1, 1, (3, 1)), first) == []
    assert fetch(merge, entry(3, 1)) == [(3, 1), (1, 1), (2, 1)]


def test_a_groups_first_record_precedes_its_effect_with_an_older_timestamp(merge):
    merge.agreed = True
    first = entry(2, 1)
    first.stamp = 1
    assert fetch(merge, entry(1, 1, (2, 1)), first) == [(2, 1), (1, 1)]


@pytest.mark.parametrize(("effect_s", "expected"), [(11, [(1, 1), (2, 1)]), (101, [(1, 1)])])
def test_a_new_reader_gets_a_slow_clocks_cause_that_is_logged_after_its_effect(effect_s, expected):
    """A small record can overtake a large one. A recent effect shows that the cause is just old."""
    second = 10**9
    merge = Merge(
        lambda _: True, MergeLimits(cause_timeout_ns=1), since=100 * second, replays=False
    )
    partition = merge.add_partition(0, 0)
    cause = Cause(2, 1, "image", 10 * second)
    partition.queue += [
        Entry(1, 1, "odom", "robot", effect_s * second, (cause,), 1, 0, None),
        Entry(2, 1, "image", "robot", cause.stamp, (), 1, 1, None),
    ]
    partition.fetched = partition.end = 2
    assert [(each.stream, each.sequence) for each in merge.take(10, 10)] == expected
    assert (merge.lost, merge.out_of_order) == (0, len(expected) - 1)
