"""Which time counts towards an age: stops, restores and wrong clocks."""

import pytest
from broker_harness.compacted import compact, keyed, visible

from orderwire.broker.log import LogConfig, MemoryStorage, PartitionLog
from orderwire.broker.retention_clock import HOLD_MS, PAUSE_MS, PAUSES_MAX, RetentionClock, Uptime

HOUR = 3_600_000
DAY = 24 * HOUR
T0 = 1_800_000_000_000


def started(at, before=None, *, is_restored=False):
    clock = RetentionClock()
    stored = Uptime(seen_ms=at, latest_ms=at) if before is None else before.uptime
    clock.start(stored, at, at, is_restored=is_restored)
    return clock


def run(clock, hours):
    """Let it run, and return the time."""
    for _ in range(hours):
        now = clock.uptime.seen_ms + HOUR
        clock.observe(now, now)
    return clock.uptime.seen_ms


@pytest.mark.parametrize(("stop", "age"), [(PAUSE_MS, PAUSE_MS), (PAUSE_MS + 1, 0)])
def test_only_a_short_stop_counts(stop, age):
    assert started(T0 + stop, started(T0)).age_ms(T0, T0 + stop) == age


def test_a_record_from_within_a_pause_ages_from_its_end():
    clock = started(T0 + 21 * DAY, started(T0))
    assert clock.age_ms(T0 + 3 * DAY, run(clock, 5)) == 5 * HOUR


@pytest.mark.parametrize("first_boot", [T0, 9_000], ids=["set", "unset"])
@pytest.mark.parametrize("boot", [None, 10_000, T0 - 400 * DAY], ids=["right", "1970", "stale"])
def test_nightly_stops_count_whatever_the_clock_shows_at_boot(boot, first_boot):
    clock = started(first_boot)
    clock.observe(T0, first_boot)
    for day in range(1, 9):
        run(clock, 8)
        clock = started(boot or T0 + day * DAY, clock)
        if boot:
            clock.observe(boot + 1_000, boot + 1_000)
            clock.observe(T0 + day * DAY, boot + 2_000)
    assert clock.age_ms(T0, T0 + 8 * DAY) == 8 * DAY


@pytest.mark.parametrize("boot", [10_000, T0], ids=["1970", "time of the shutdown"])
def test_a_shutdown_does_not_count_if_the_clock_is_set_after_the_start(boot):
    clock = started(boot, started(T0))
    clock.observe(T0 + 21 * DAY, boot + 1_000)
    assert clock.age_ms(T0 - DAY, T0 + 21 * DAY) == DAY
    assert clock.elapsed_ms(T0 - DAY, boot + 1_000) <= DAY


def test_a_clock_that_was_years_ahead_neither_hastens_nor_stops_expiry():
    clock = started(T0 + 4_000 * DAY, started(T0))
    assert clock.age_ms(T0 - DAY, run(clock, 1)) == DAY + HOUR
    clock.observe(T0 + HOUR, T0 + 4_000 * DAY + HOUR)
    assert clock.age_ms(T0 - DAY, run(clock, 48)) == 3 * DAY
    later = clock.uptime.seen_ms + 21 * DAY
    assert started(later, clock).age_ms(T0 - DAY, later) == 3 * DAY


def test_a_suspend_does_not_count_before_the_next_reading():
    assert started(T0).age_ms(T0 - DAY, T0 + 21 * DAY) == DAY


def test_a_restore_holds_through_restarts_and_then_gives_a_full_retention_time():
    clock = started(T0 + HOUR, started(T0), is_restored=True)
    clock = started(T0 + DAY, clock)
    assert clock.age_ms(T0 - 6 * DAY, T0 + DAY) < 0
    assert clock.age_ms(T0 - 6 * DAY, run(clock, 1)) == HOLD_MS
    assert clock.age_ms(T0 - 6 * DAY, run(clock, 47)) == 2 * DAY


def test_the_pauses_are_bounded():
    clock = started(T0)
    for week in range(1, PAUSES_MAX + 10):
        clock.observe(T0 + week * 7 * DAY, T0)
    assert len(clock.uptime.pauses) == PAUSES_MAX


def test_a_tombstone_outlasts_a_shutdown_by_the_rest_of_its_time():
    clock = started(T0)
    config = LogConfig(cleanup_policy="compact", segment_bytes=100, retention_clock=clock)
    log = PartitionLog.open(MemoryStorage(), config, T0)
    for pair in ("a=1", "a", "b=1"):
        log.append(keyed(pair, at_ms=T0), 0, T0)
    log.sync()
    assert compact(log, 3, T0)
    clock.start(clock.uptime, T0 + 21 * DAY, T0 + 21 * DAY, is_restored=False)
    compact(log, 3, run(clock, 23))
    assert visible(log) == {1: "a", 2: "b=1"}
    compact(log, 3, run(clock, 1))
    assert visible(log) == {2: "b=1"}
