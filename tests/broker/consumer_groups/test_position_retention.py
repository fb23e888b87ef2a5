"""The offsets of a reader's `Position` do not expire; those of other groups do."""

import json
from pathlib import Path
from random import Random

import pytest

from orderwire.base import NS_PER_MS, NS_PER_S, Instant
from orderwire.broker.consumer_groups.coordinator import GroupCoordinator
from orderwire.broker.consumer_groups.group_model import CommittedOffset, GroupSettings
from orderwire.broker.consumer_groups.log_records import decode_record, encode_records
from orderwire.broker.retention_clock import RetentionClock, Uptime

START = Instant(1_700_000_000 * NS_PER_S)
YEAR_LATER = Instant(START + 365 * 86_400 * NS_PER_S)
FIXTURES = Path(__file__).parents[2] / "records"
RELEASED = [json.loads((FIXTURES / f"format-{n}.json").read_bytes())["position"] for n in (1, 2)]


def after_a_year(*metadata: str, member: str = "", clock=None) -> GroupCoordinator:
    """Commit offsets 0, 1, ... with this metadata, and restart the coordinator a year later."""
    before, after = (GroupCoordinator(GroupSettings(), Random(1), clock=clock) for _ in range(2))
    for offset, text in enumerate(metadata):
        offsets = {("t", 0): CommittedOffset(offset, -1, text, START)}
        for effect in before.commit("g", member, offsets, START)[1]:
            for record in encode_records(effect.record):
                after.replay(decode_record(record), YEAR_LATER)
    after.start(YEAR_LATER)
    after.wake(after.next_deadline())
    return after


@pytest.mark.parametrize("metadata", [*RELEASED, "orderwire1 0\0", "orderwire-marks 1:1"])
def test_a_position_stays_until_it_is_deleted(metadata):
    groups = after_a_year(metadata)
    assert groups.offsets_of("g")["t", 0].metadata == metadata
    groups.delete("g")
    assert groups.group_count == 0


def test_a_position_that_an_operator_has_moved_stays():
    assert after_a_year(RELEASED[1], "", "").offsets_of("g")["t", 0].offset == 2


@pytest.mark.parametrize("metadata", [[""], ["orderwire"], ["[1,2]"], ["orderwire-marks 1:1", ""]])
def test_other_offsets_expire(metadata):
    assert after_a_year(*metadata).group_count == 0


def test_a_position_that_a_consumer_group_has_taken_over_expires():
    assert after_a_year(RELEASED[1], "", member="consumer-1").group_count == 0


def test_a_long_shutdown_does_not_count_towards_the_retention():
    clock, stop_ms, start_ms = RetentionClock(), START // NS_PER_MS, YEAR_LATER // NS_PER_MS
    clock.start(Uptime(seen_ms=stop_ms, latest_ms=stop_ms), start_ms, start_ms, is_restored=False)
    assert after_a_year("", clock=clock).group_count == 1
