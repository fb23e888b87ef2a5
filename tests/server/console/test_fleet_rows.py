"""The Fleet page's rows and metrics for given status records, in virtual time."""

import pytest
from web_harness.fleet import status_records

from orderwire.records.status.clock import BrokerClock
from orderwire.records.status.records import BacklogStatus, Continuity, Drop, encode_status
from orderwire.records.status.topics import COMMON_TOPIC, status_topic
from orderwire.server.console.fleet.metrics import fleet_families
from orderwire.server.console.fleet.roster import FINISHED_MAX, UNSTABLE_MAX, SourceRoster
from orderwire.server.console.fleet.sources import LOSSES_MAX
from orderwire.server.console.polling import PollResult

NOW = 1_800_000_000_000
YEAR_MS = 365 * 86_400_000
ROBOT = status_topic("fleet/r1")


def log(roster, logged_ms, run=1, topic=ROBOT, ahead_ms=0, **status):
    for record in status_records(run, logged_ms + ahead_ms, **status):
        roster.fold.add(topic, logged_ms, logged_ms, encode_status(record))


def row_at(roster, now_ms, *columns):
    roster.update(roster.fold.topics)
    (row,) = roster.rows(now_ms)
    return tuple(row[column] for column in columns)


@pytest.mark.parametrize("is_measured", [True, False])
@pytest.mark.parametrize("ahead_ms", [0, YEAR_MS, -50 * YEAR_MS])
def test_a_wrong_clock_changes_only_the_clock_offset(ahead_ms, is_measured):
    roster, now_ns = SourceRoster(), (NOW + ahead_ms) * 10**6
    clock = {"ahead_ms": ahead_ms, "clock_offset_ms": ahead_ms if is_measured else None}
    drop = Drop("fleet/r1/scan", "spool_full", now_ns - 9 * 10**9, now_ns - 5 * 10**9, 126)
    backlog = BacklogStatus(7, 700, now_ns - 4 * 10**9)
    log(roster, NOW - 3_000, written=70, **clock)
    log(roster, NOW, serial=2, written=100, drops=[drop], backlog=backlog, **clock)
    columns = "state", "record_age_s", "rate", "backlog", "estimated_backlog", "backlog_age_s"
    assert row_at(roster, NOW + 1_000, *columns) == ("online", 2, 10, 7, 7, 4)
    assert row_at(roster, NOW + 60_000, *columns) == ("offline", 61, None, 7, 107, 64)
    assert row_at(roster, NOW, "lost", "clock_offset_ms") == (126, clock["clock_offset_ms"])
    (loss,) = roster.losses()
    assert (loss["start_ms"], loss["end_ms"]) == (NOW - 9_000, NOW - 5_000)


@pytest.mark.parametrize("ahead_ms", [0, 3_600_000, -3_600_000])
def test_the_consoles_clock_follows_the_brokers(ahead_ms):
    def read(now_ms, logged_ms):
        clock.before_read(now_ms)
        log(roster, logged_ms)
        clock.after_read(now_ms, is_complete=True)

    roster = SourceRoster()
    clock = BrokerClock(roster.fold)
    read(NOW - 1_000, NOW - YEAR_MS)
    assert clock.offset_ms == 0  # an old record is no evidence
    read(NOW + 1_000, NOW + ahead_ms)
    assert abs(clock.offset_ms - ahead_ms) <= (1_000 if ahead_ms else 0)


def test_totals_outlast_restarts_and_the_limit_of_listed_losses():
    roster, count = SourceRoster(), 3 * LOSSES_MAX
    log(roster, NOW, written=5, drops=[Drop("t", "lost", n, n, 2, 2 * n) for n in range(count)])
    log(roster, NOW + 100_000, run=2, written=6)
    columns = "state", "written", "lost", "unknown_gaps"
    assert row_at(roster, NOW + 100_000, *columns) == ("online", 11, 2 * count, 1)
    latest, *earlier = roster.losses()
    assert (latest["reason"], latest["start_ms"], latest["end_ms"]) == ("killed", NOW, NOW + 40_000)
    assert len(earlier) == LOSSES_MAX - 1


@pytest.mark.parametrize(
    ("status", "state", "problem"),
    [
        ({"state": "stopped"}, "stopped", True),
        ({"state": "stopped", "kind": ""}, "finished", False),
        ({"state": "stopped", "kind": "", "backlog": BacklogStatus(1, 1, 0)}, "stopped", True),
        ({"drops": [Drop("", "disconnected", 0, 0, None, ongoing=True)]}, "disconnected", True),
    ],
)
def test_states(status, state, problem):
    log(roster := SourceRoster(), NOW, **status)
    assert row_at(roster, NOW, "state", "problem") == (state, problem)


def test_retiring_hides_only_what_has_not_reported_since():
    log(roster := SourceRoster(), NOW, kind="mqtt")
    log(roster, NOW + 50_000, run=2)
    assert row_at(roster, NOW + 50_000, "state") == ("partly offline",)
    roster.fold.retire({"fleet/r1": NOW + 51_000})
    roster.update([ROBOT])
    assert roster.rows(NOW + 52_000) == []
    log(roster, NOW + 53_000, run=2, serial=2)
    assert row_at(roster, NOW + 53_000, "state", "kinds") == ("online", ["ros2"])
    roster.keep_only([])
    assert (roster.rows(NOW), roster.fold.topics) == ([], {})


@pytest.mark.parametrize(("days", "is_due"), [(31, False), (30, True), (-1, True)])
def test_a_certificate_is_due_a_month_before_it_expires(days, is_due):
    expiry_ms = NOW + days * 86_400_000
    log(roster := SourceRoster(), NOW, ahead_ms=YEAR_MS, certificate_expiry_ms=expiry_ms)
    assert row_at(roster, NOW, "certificate_left_s", "certificate_due") == (days * 86_400, is_due)
    families = fleet_families(
        PollResult({"warnings": []}, {"sources": roster.rows(NOW), "ingests": []})
    )
    (family,) = [each for each in families if "certificate" in each.name]
    assert [value for _, _, value in family.samples] == [expiry_ms / 1_000]
    log(roster, NOW + 1, serial=2, certificate_expiry_ms=NOW + YEAR_MS)
    assert row_at(roster, NOW + 1, "certificate_due") == (False,)


def test_a_partly_read_topic_gives_no_false_totals():
    log(roster := SourceRoster(), NOW, written=1)
    roster.update([ROBOT], unreadable=[ROBOT])
    assert roster.rows(NOW) == []
    roster.update([])
    roster.update([], unreadable=[ROBOT])
    assert [(row["state"], row["written"]) for row in roster.rows(NOW)] == [("unknown", 1)]


def test_short_lived_sources_neither_pile_up_nor_displace_a_robot():
    log(roster := SourceRoster(), NOW)
    for run in range(2, 5_000):
        log(roster, NOW + run, run, COMMON_TOPIC, state="stopped", kind="", source=f"pub-{run}")
    roster.update(roster.fold.topics)
    assert len(roster.fold.topics[COMMON_TOPIC].runs) == FINISHED_MAX
    snapshot = PollResult({"warnings": []}, {"sources": roster.rows(NOW), "ingests": []})
    series = [labels for family in fleet_families(snapshot) for _, labels, _ in family.samples]
    assert {labels["source"] for labels in series if labels} == {"fleet/r1"}
    for run in range(5_000, 5_100 + UNSTABLE_MAX):
        log(roster, NOW + run, run, COMMON_TOPIC, kind="", source=f"killed-{run}")
    roster.update([COMMON_TOPIC])
    names = [row["source"] for row in roster.rows(NOW + YEAR_MS)]
    assert (len(names), names[0]) == (UNSTABLE_MAX + 1, "fleet/r1")


def test_a_renamed_source_has_one_row():
    log(roster := SourceRoster(), NOW, state="stopped")
    link = Continuity(previous=1, renamed_from=(1,))
    log(roster, NOW + 70_000, run=2, topic=status_topic("fleet/new"), continuity=link)
    assert row_at(roster, NOW + 70_000, "source") == ("fleet/new",)


def test_a_delayed_heartbeat_does_not_make_a_killed_run_the_latest():
    log(roster := SourceRoster(), NOW, clock_offset_ms=0)
    log(roster, NOW + 70_000, run=2, state="stopped", clock_offset_ms=0)
    log(roster, NOW + 80_000, serial=2, ahead_ms=-78_000, clock_offset_ms=0)
    assert row_at(roster, NOW + 200_000, "state") == ("stopped",)
    assert [loss["reason"] for loss in roster.losses()] == ["killed"]
