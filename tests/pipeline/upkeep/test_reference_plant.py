"""The reference plant equals its devices' logs through the disruptions of ordinary days."""

import json
import os
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from importlib.resources import files
from zoneinfo import ZoneInfo

import pymysql
import pytest
from broker_harness.monitoring import Scrape
from lake_harness.reference_plant import SETTINGS, Message, Row
from plant_harness.checker import (
    DELAY_MAX,
    Batch,
    Gap,
    Stored,
    are_equal,
    faults_without_disruption,
    row_faults,
    stored_rows,
)
from plant_harness.dashboard import METER, PANELS, Refresh
from plant_harness.day import Day, bare
from plant_harness.site import until, wait
from process_harness.set_ups import configure, orderwire

from orderwire_lab.chaos.processes import suspended

HOME, HOUR, MINUTE = ZoneInfo(SETTINGS["time_zone"]), timedelta(hours=1), timedelta(minutes=1)
with (files("tzdata") / "zoneinfo/America/Winnipeg").open("rb") as rules:
    WINNIPEG = ZoneInfo.from_file(rules, "America/Winnipeg")
    """Its rules changed in 2026."""
CELLAR, BRANCH = "tele/cellar/SENSOR", "tele/branch/SENSOR"
PARTS, RELAY, HEATER, OVEN = "line/parts", "stat/relay/POWER", "stat/heater/POWER", "plant/oven"


def reading(topic, value, at, clock=None):
    """Return a meter's message and its row. Its time has an offset, unless it has a `clock`."""
    stated = at.astimezone(clock).replace(tzinfo=None) if clock else at.astimezone(HOME)
    payload = json.dumps({"Time": stated.isoformat(), "ENERGY": {"Total": value}}).encode()
    return Message(topic, payload, 1, False, [Row(METER[1], value, None, at)])


def nothing_is_missing(day):
    gaps = day.check_rows()
    return faults_without_disruption(day.batches, stored_rows(day.site), gaps) == ([], [])


def last_value(day, topic):
    where = f"topic = '{topic}' AND tag <> 'Time'"
    [(number, text)] = day.ask(f"SELECT number, text FROM plant_last WHERE {where}")
    return text or number


def a_meter_resets_dips_and_spikes(day):
    """Another one's clock is eight hours ahead, which counts only with the guide's settings."""
    totals = enumerate([15_503, 0, 0, 15_508, 900_000, 15_510, 1, 4], -9)
    meter = [reading(METER[0], total, day.began + minutes * MINUTE) for minutes, total in totals]
    ahead = reading(CELLAR, 1, day.began + 8 * HOUR)
    if day.is_stock:
        stated = Row("Time", None, json.loads(ahead.payload)["Time"])
        ahead = ahead._replace(rows=[Row(METER[1], 1), stated])
    day.publish(*day.next_round(), *meter, ahead)
    day.publish(reading(CELLAR, 2, datetime.now(UTC) + MINUTE))
    assert nothing_is_missing(day)
    increases = f"SELECT sum(increase) FROM plant_increases WHERE topic = '{METER[0]}'"
    assert (day.ask(increases), last_value(day, CELLAR)) == ([(14,)], 2)
    return meter[1:3], ahead


def a_gateway_forwards_old_readings(day):
    times = [day.began.astimezone(timezone(2 * HOUR)) - hours * HOUR for hours in range(48)]
    payloads = [json.dumps({"timestamp": at.isoformat(), "level": at.hour}) for at in times]
    rows = [Row("level", at.hour, None, at) for at in times]
    sent = zip(payloads, rows, strict=True)
    day.publish(*(Message("yard/tank", text.encode(), 1, False, [row]) for text, row in sent))
    assert nothing_is_missing(day)
    assert last_value(day, "yard/tank") == times[0].hour


def the_link_loses_acknowledgements_and_breaks(day, is_bridge_killed):
    """Each part sends the same message. A relay returns to an earlier state during the break."""
    site, before, switched = day.site, day.count(PARTS), day.count(RELAY)
    states = [bare(RELAY, state, qos=0, retain=True) for state in ("OFF", "ON", "OFF")]
    day.publish(*[bare(PARTS, 1)] * 5, *states[:2])
    site.link.loses_acknowledgements = True
    day.publish(*[bare(PARTS, 1)] * 15)
    wait(site.up, lambda: day.count(PARTS) == before + 20)
    site.link.cut()
    wait(site.up, lambda: not site.is_ready("bridge"))
    if is_bridge_killed:
        site.kill_bridge()
    day.publish(*[bare(PARTS, 1)] * 5, states[2])
    site.link.heal()
    wait(site.up, lambda: day.count(RELAY) == switched + 3)
    gaps = day.check_rows()
    assert last_value(day, RELAY) == "OFF"
    assert day.count(PARTS) == before + 25
    assert "duplicate" not in {each.state for each in gaps}


def a_burst_meets_a_stalled_link(day):
    """The padding fills the sockets' buffers, so that a stock Mosquitto's queue overflows."""
    burst = [bare(f"line/press{at % 10}", at, qos=0) for at in range(3_000)]
    day.site.link.stall()
    day.publish(*(each._replace(payload=each.payload + b" " * 8_000) for each in burst))
    day.site.link.heal()
    wait(day.site.up, lambda: day.count("line/press0"))  # the queue has room again
    day.check_rows()
    [(stored,)] = day.ask("SELECT count(*) FROM plant WHERE topic LIKE 'line/press%'")
    assert (stored < len(burst)) == day.is_stock


def the_server_restarts_with_corrections(day, zeros, ahead):
    """The bridge stops too. Meanwhile two switches change, and a meter in another zone appears."""
    site = day.site
    day.publish(bare(RELAY, "ON", retain=True, qos=0), bare(HEATER, "ON"), bare(OVEN, 201, qos=0))
    day.catch_up()
    assert site.bridge is None or site.bridge.stop() == 0
    assert site.up.stop() == 0
    day.wait_for_a_failed_refresh()
    day.publish(bare(RELAY, "OFF", retain=True, qos=0), bare(OVEN, 202, qos=0))
    switched = [bare(HEATER, state) for state in ("OFF", "ON", "OFF")]
    day.publish(*day.next_round(), *switched, reading(BRANCH, 1, datetime.now(UTC), WINNIPEG))
    start, end = (at.isoformat() for at in (day.began - 8 * MINUTE, day.began - 6 * MINUTE))
    day.erase(zeros, f"--start={start}", f"--end={end}")
    if not day.is_stock:
        day.erase([ahead], "--future")
    zones = [HOME.key, f"tele/branch/#={WINNIPEG.key}"]
    configure(site.folder / "ingest.toml", {"time-zone": zones})
    until(lambda: datetime.now(UTC) > day.batches[-1].end + DELAY_MAX)
    site.start_up()
    if site.bridge:
        site.start_bridge()
    day.catch_up()
    day.publish(reading(BRANCH, 2, datetime.now(UTC), WINNIPEG))
    assert "late" in {each.state for each in day.check_rows()}
    assert (last_value(day, RELAY), last_value(day, BRANCH)) == ("OFF", 2)
    meter = [number for _, number in day.check_panels()["meter"]]
    assert meter == [15_500, 15_503, 15_508, 900_000, 15_510, 1, 4]


def another_collectors_history_is_imported(day):
    """That collector ran before this one and beside it, and stamped each message on arrival."""
    day.publish(bare(OVEN, 203, qos=0))
    day.catch_up()
    day.batches.insert(0, Batch([bare(OVEN, 199)], day.began - HOUR, day.began - HOUR))
    lines = [
        f"{batch.end.isoformat()},{message.payload.decode()}\n"
        for batch in day.batches
        for message in batch.messages
        if message.topic == OVEN
    ]
    file = day.site.folder / "oven.csv"
    file.write_text("".join(["time,value\n", *lines]))
    orderwire("ingest", "--file", file, "--table=plant", "--topic", OVEN, "--lake", day.site.lake)
    day.check_rows()
    numbers = day.ask(f"SELECT number FROM plant WHERE topic = '{OVEN}' ORDER BY 1")
    assert numbers == [(number,) for number in range(199, 204)]


def the_log_expires_and_the_temporary_folders_are_cleaned(day):
    day.catch_up()
    brokers, before = day.site.addresses["9092"], day.batches[-2].start.isoformat()
    orderwire("topic", "delete-records", "plant", "--before", before, "--brokers", brokers)
    day.site.clean_temporary_folders()
    day.publish(*day.next_round())
    day.check_rows()
    assert set(Scrape(day.site.addresses["9100"]).values("service_starts_total")) == {1}


def the_sql_service_is_killed(day):
    day.site.children()["sql"].kill()
    day.publish(*day.next_round())
    wait(day.site.up, lambda: day.site.up.journal.read_text().count("INFO sql ") == 2)
    day.check_rows()


def mosquitto_loses_its_sessions(day):
    """The devices are back before the bridge."""
    site, [(stored,)] = day.site, day.ask("SELECT count(*) FROM plant")
    site.mosquitto.kill()
    (site.folder / "mosquitto.db").unlink(missing_ok=True)
    wait(site.up, lambda: not site.is_ready("bridge"))
    assert site.is_ready("up") == bool(site.bridge)
    with suspended(site.bridge_pid()):
        site.mosquitto.start()
        day.publish(*day.next_round())
    published = sum(len(each.rows) for each in day.batches[-1].messages)
    day.check_rows()
    assert day.ask("SELECT count(*) FROM plant")[0][0] < stored + published


@pytest.mark.needs("mosquitto", "mysqld", "root")
@pytest.mark.skipif(os.geteuid() != 0, reason="needs root for a mount namespace")
@pytest.mark.parametrize("mosquitto", ["stock", "guide"])
def test_the_table_equals_the_devices_logs_after_each_disruption(tmp_path, mosquitto):
    with ExitStack() as stack:
        day = Day(stack, tmp_path, is_stock=mosquitto == "stock")
        assert len(day.panels) == PANELS
        day.site.wait_for_bridge()
        first = reading(METER[0], 15_500, day.began - 10 * MINUTE), bare(OVEN, 200, qos=0)
        day.publish(*day.next_round(), *first)
        assert nothing_is_missing(day)
        with day.dashboard.opened(list(day.panels.values()), lambda: day.site.is_ready("up")):
            zeros, ahead = a_meter_resets_dips_and_spikes(day)
            a_gateway_forwards_old_readings(day)
            a_burst_meets_a_stalled_link(day)
            the_link_loses_acknowledgements_and_breaks(day, is_bridge_killed=False)
            the_link_loses_acknowledgements_and_breaks(day, is_bridge_killed=True)
            the_server_restarts_with_corrections(day, zeros, ahead)
            another_collectors_history_is_imported(day)
            the_log_expires_and_the_temporary_folders_are_cleaned(day)
            the_sql_service_is_killed(day)
            mosquitto_loses_its_sessions(day)
            recovered = datetime.now(UTC)
            day.publish(*day.next_round())
            assert all(it.end <= recovered for it in day.check_rows() if not it.is_delay)
        day.check_panels()
        assert day.ask("SELECT count(DISTINCT _key) >= 2000 FROM plant") == [(1,)]
        assert any(each.was_ready for each in day.dashboard.refreshes)


NOW = datetime(2027, 1, 1, tzinfo=UTC)
SENT = Batch([bare("a", 1)], NOW, NOW + MINUTE)


def stored(at=NOW, quality=None, topic="a"):
    return Stored(topic, Row("value", 1, None, at, quality), at or NOW)


def covering(state):
    return [Gap(state, NOW, NOW + HOUR)]


@pytest.mark.parametrize(
    ("rows", "gaps"),
    [
        ([stored()], []),
        ([], covering("unknown")),
        ([stored(None, "replayed")], covering("unknown")),
        ([stored(NOW + HOUR, "queued")], covering("late")),
        ([stored(), stored(quality="maybe_repeated")], covering("duplicate")),
        ([stored(quality="maybe_repeated")], covering("duplicate")),
    ],
)
def test_the_checker_accepts_what_is_marked_and_listed(rows, gaps):
    assert row_faults([SENT], rows, gaps) == ([], [])


@pytest.mark.parametrize(
    ("rows", "gaps", "missing", "wrong"),
    [
        ([], [], 1, 0),
        ([], [Gap("unknown", NOW, None)], 1, 0),
        ([], [Gap("unknown", NOW - HOUR, NOW)], 1, 0),
        ([], covering("late"), 1, 0),
        ([stored(), stored()], covering("duplicate"), 0, 1),
        ([stored(), stored(quality="maybe_repeated")], covering("unknown"), 0, 1),
        ([stored(), stored(None, "replayed")], covering("unknown"), 0, 1),
        ([stored(None, "replayed")], [], 1, 1),
        ([stored(NOW + HOUR)], covering("late"), 1, 1),
        ([stored(NOW + HOUR, "queued")], covering("unknown"), 0, 1),
        ([stored(NOW - MINUTE)], [], 1, 1),
        ([stored(topic="b")], [], 1, 1),
    ],
)
def test_the_checker_rejects_lost_repeated_late_and_misplaced_rows(rows, gaps, missing, wrong):
    assert tuple(map(len, row_faults([SENT], rows, gaps))) == (missing, wrong)


def test_without_a_disruption_the_checker_accepts_only_delays_and_no_loss():
    stalled, lost = ([Gap("unknown", NOW, NOW + HOUR, it)] for it in ("stalled", "server_queue"))
    late = [stored(NOW + HOUR, "queued")]
    assert faults_without_disruption([SENT], late, stalled + covering("late")) == ([], [])
    assert faults_without_disruption([SENT], late, stalled).wrong == late
    assert len(faults_without_disruption([SENT], [], stalled).missing) == 1
    with pytest.raises(AssertionError, match="server_queue"):
        faults_without_disruption([SENT], [stored()], lost)


def test_the_checker_rejects_the_arrival_for_a_reading_that_has_its_own_time():
    sent = SENT._replace(messages=[bare("a", 1)._replace(rows=[Row("value", 1, None, NOW - HOUR)])])
    assert row_faults([sent], [stored(NOW - HOUR)], []) == ([], [])
    for row in stored(), stored(quality="queued"):
        assert row_faults([sent], [row], covering("late")).wrong == [row]


def test_the_checker_rejects_other_answers_and_false_readiness():
    assert are_equal([(1, 0.1 + 0.2)], [(1, 0.3)])
    for other in [], [(1, 0.300001)], [(Decimal(1), 0.3)], [(1, None)], pymysql.MySQLError():
        assert not are_equal(other, [(1, 0.3)])
    absent, failed = pymysql.MySQLError(2003, ""), pymysql.MySQLError(1105, "")
    refreshes = Refresh([absent], False), Refresh([absent], True), Refresh([failed], False)
    assert [each.is_fault for each in refreshes] == [False, True, True]
