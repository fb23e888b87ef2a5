"""How readers treat records whose time differs from the group time of their causes."""

import json
from pathlib import Path

import pytest

from orderwire.records.entries import Entry, MergeLimits
from orderwire.records.merge import Merge
from orderwire.records.records import (
    Cause,
    correction_of,
    decode_header,
    encode_header,
    with_correction,
)

SECOND = 10**9
NOW = 1_700_000_040 * SECOND
FROM_1970 = 1_700_000_000 * SECOND


def test_the_stored_header_is_read_and_written_unchanged():
    stored = json.loads(Path(__file__).with_name("format-4.json").read_bytes())["header"].encode()
    header = decode_header(stored)
    assert (header.stamp, correction_of(stored)) == (NOW, FROM_1970)
    assert with_correction(encode_header(header), FROM_1970) == stored
    assert correction_of(encode_header(header)) == correction_of(b'[1,{"other":1}]') == 0


def replay(*entries):
    """Return the merge and what it releases from a minute ago, as records arrive one by one."""
    merge = Merge(lambda cause: True, MergeLimits(), since=NOW - 60 * SECOND, now=NOW)
    partition, released = merge.add_partition(0, 0), []
    for offset, (stream, causes, correction_ns) in enumerate(entries):
        entry = Entry(stream, 1, "t", f"w{stream}", NOW, causes, 1, offset, None)
        entry.correction_ns = correction_ns
        partition.extend([entry], offset + 1)
        released += [each.stream for each in merge.take(9, 9)]
    return merge, released


@pytest.mark.parametrize("by_ns", [FROM_1970, -86_400 * SECOND])
@pytest.mark.parametrize("was_live", [True, False])
def test_an_effect_waits_for_a_recent_cause(by_ns, was_live):
    cause = Cause(1, 1, "t", NOW - by_ns if was_live else NOW)
    merge, released = replay((2, (cause,), by_ns), (1, (), by_ns))
    assert (released, merge.lost, merge.out_of_order) == ([1, 2], 0, 0)


@pytest.mark.parametrize("by_ns", [FROM_1970, -86_400 * SECOND])
def test_an_effect_does_not_wait_for_a_cause_before_the_start(by_ns):
    assert replay((2, (Cause(1, 1, "t", NOW - by_ns - 61 * SECOND),), by_ns))[1] == [2]


def test_a_cause_from_before_a_jump_of_the_group_time_is_not_skipped():
    merge, released = replay((2, (Cause(1, 1, "t", NOW - FROM_1970),), 0), (1, (), FROM_1970))
    assert (released, merge.lost, merge.out_of_order) == ([2, 1], 0, 1)
