"""Rows expire by the time that has passed, and not by what the host's clock has skipped."""

from itertools import accumulate

import pytest

from orderwire.pipeline.account.horizon import Horizon
from orderwire.pipeline.maintenance.clock import HostUptime, MaintenanceClock

DAY_MS = 86_400_000
MONTHS = [31, 28, 31, 30] * 3


def cutoffs(keep_days, days, uptimes=None):
    """Return the cutoff of a run on each day, given the boot and its age in days at each."""
    state = Horizon()
    found = []
    for day, uptime in zip(days, uptimes or [None] * len(days), strict=True):
        clock = MaintenanceClock(keep_days * DAY_MS, state)
        reading = uptime and HostUptime(uptime[0], uptime[1] * DAY_MS)
        found.append(clock.cutoff_ms(day * DAY_MS, reading) / DAY_MS)
        state = clock.state
    return found


@pytest.mark.parametrize(
    ("days", "cutoff"),
    [
        ([101, 102], 102 - 28),
        ([9_000], 100 - 28),
        ([9_000, 9_005, 9_010], 110 - 28),
        ([9_000, 9_007, 9_014, 9_021, 9_028], 9_000),
        ([9_000, 101], 101 - 28),
        ([9_000, 8_000], 100 - 28),
        ([465, 830], 100 - 28),
        ([130, 101, 131], 101 - 28),
        ([110, 120, 150], 120 - 28),
    ],
)
def test_a_jump_of_the_clock_does_not_count(days, cutoff):
    assert cutoffs(28, [100, *days])[-1] == cutoff


@pytest.mark.parametrize(
    ("keep_days", "pauses"), [(1, [1] * 12), (7, [7, 7, 3, 4, 7]), (7, MONTHS), (90, MONTHS)]
)
def test_a_schedule_counts_at_once_by_the_uptime_and_otherwise_once_it_repeats(keep_days, pauses):
    days = list(accumulate(pauses, initial=100))
    expected = [day - keep_days for day in days]
    assert cutoffs(keep_days, days, [("boot", day) for day in days]) == expected
    assert cutoffs(keep_days, days, [(f"boot {day}", 0) for day in days])[2:] == expected[2:]


def test_the_uptime_reveals_a_jump_that_fits_the_schedule_and_a_reboot_is_none():
    days = [100, 130, 160]
    assert cutoffs(7, days, [("a", 0), ("a", 30), ("a", 31)])[-1] == 131 - 7
    assert cutoffs(7, days, [("a", 0), ("a", 30), ("b", 1)])[-1] == 160 - 7


def test_equal_jumps_within_a_run_are_no_schedule():
    clock = MaintenanceClock(7 * DAY_MS, Horizon())
    assert {clock.cutoff_ms(day * DAY_MS) for day in (100, 130, 160)} == {93 * DAY_MS}


@pytest.mark.parametrize(
    ("record_days", "cutoff"),
    [([9_000], 100 - 28), ([105, 110, 8_999], 110 - 28), (range(100, 9_001, 5), 9_000 - 28)],
)
def test_records_confirm_a_pause_only_as_far_as_they_follow_each_other(record_days, cutoff):
    clock = MaintenanceClock(28 * DAY_MS, Horizon())
    clock.cutoff_ms(100 * DAY_MS)
    clock.cutoff_ms(9_000 * DAY_MS)
    clock.confirm(day * DAY_MS for day in record_days)
    assert clock.cutoff_ms(9_000 * DAY_MS) == cutoff * DAY_MS
