"""The reference plant keeps its rows and its dashboard through the disruptions of ordinary days."""

import json
import os
import subprocess
import sys
import time
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from zoneinfo import ZoneInfo

import pymysql
import pytest
from broker_harness.monitoring import Scrape
from lake_harness.reference_plant import SETTINGS, Message, Row, in_rounds
from lake_harness.sql_service import fetch
from mysql_harness.server import copy_table, running_mysql
from plant_harness.checker import Batch, are_equal, reported_gaps, row_faults, served_readings
from plant_harness.dashboard import METER, PANELS, Dashboard, Refresh, charted_series, mixed_panels
from plant_harness.site import Site, until, wait
from polling import DEADLINE_S
from process_harness.set_ups import configure

from orderwire.pipeline import Lake
from orderwire_lab.chaos.processes import suspended

ROUNDS, PERIOD_S = 7, 200
HOME, HOUR, MINUTE = ZoneInfo(SETTINGS["time_zone"]), timedelta(hours=1), timedelta(minutes=1)
CELLAR, GARAGE = "tele/cellar/SENSOR", "tele/garage/SENSOR"


def reading(topic, value, at, clock=HOME, read_in=HOME):
    """Return the message of a meter that states its local time, and the row that it should get."""
    local = at.astimezone(clock).replace(tzinfo=None, fold=0)
    payload = json.dumps({"Time": local.isoformat(), "ENERGY": {"Total": value}}).encode()
    row = Row(METER[1], value, None, local.replace(tzinfo=read_in).astimezone(UTC))
    return Message(topic, payload, 1, False, [row])


class Day:
    """Publishes the plant's rounds one by one, and checks the outcome."""

    def __init__(self, stack, folder, has_bridge_unit):
        self.site = Site(stack, folder, has_bridge_unit=has_bridge_unit)
        self.began = datetime.now(UTC).replace(microsecond=0)
        self.batches = []
        self._rounds = in_rounds(rounds=ROUNDS, period_s=PERIOD_S)
        end_s = int(time.time()) + 3_600
        self.panels = mixed_panels(charted_series(self._rounds), end_s)
        self.dashboard = Dashboard(stack, self.site.connect)
        self._mysql = stack.enter_context(stack.enter_context(running_mysql()).connect())

    def publish(self, *more):
        messages, start = [*self._rounds.pop(0), *more], datetime.now(UTC)
        self.site.publish(messages)
        self.batches.append(Batch(messages, start, datetime.now(UTC)))

    def check(self, has_gaps=False):
        """Wait for the service and the last batch. Return the panels' rows by their titles."""
        site = self.site
        site.wait_until_ready()
        marker = Message("plant/batches", b"%d" % len(self.batches), 1, False, [])
        marker.rows.append(Row("value", len(self.batches)))
        site.publish([marker])
        self.batches[-1].messages.append(marker)
        wait(site.up, lambda: self._last_marker() == len(self.batches))
        if has_gaps:
            wait(
                site.up, lambda: {bool(end) for _, end in reported_gaps(site.lake, "**")} == {True}
            )
        assert bool(reported_gaps(site.lake)) == has_gaps
        reported = reported_gaps(site.lake, "**")
        missing, unpublished = row_faults(self.batches, served_readings(site), reported)
        assert (missing[:5], unpublished[:5]) == ([], []), reported

        copy_table(self._mysql, "plant", site.lake / "plant")
        answers = dict(zip(self.panels, self.dashboard.refresh(self.panels.values()), strict=True))
        for title, statement in self.panels.items():
            expected = fetch(self._mysql, statement)
            assert expected, title
            assert are_equal(answers[title], expected), (title, answers[title], expected)
        assert [each for each in self.dashboard.refreshes if each.is_fault] == []
        return answers

    def _last_marker(self):
        if "plant" not in Lake(self.site.lake).tables():
            return None
        with self.site.connect() as client:
            [(last,)] = fetch(client, "SELECT max(number) FROM plant WHERE topic = 'plant/batches'")
        return last

    def wait_for_a_failed_refresh(self):
        before = len(self.dashboard.refreshes)
        until(lambda: any(each.errors for each in self.dashboard.refreshes[before:]))

    def erase(self, wrong, *options):
        """Erase the readings of these messages of a meter, which `options` select."""
        selected = "--readings", wrong[0].topic, METER[1], *options
        command = sys.executable, "-m", "orderwire", "lake", "erase", f"--lake={self.site.lake}"
        subprocess.run([*command, *selected], check=True, timeout=DEADLINE_S)
        for batch in self.batches:
            batch.messages[:] = [each for each in batch.messages if each not in wrong]


def last_value(answers, topic):
    return next(row[3] for row in answers["last values"] if row[0] == topic)


def meters_and_clocks_go_wrong(day):
    """A meter reports 0 for a while, a clock is eight hours ahead, and another is set to UTC."""
    totals = enumerate([15_503, 0, 0, 15_508], -5)
    meter = [reading(METER[0], total, day.began + minutes * MINUTE) for minutes, total in totals]
    ahead = reading(CELLAR, 1, day.began + 8 * HOUR)
    day.publish(
        *meter, ahead, reading(CELLAR, 2, day.began), reading(GARAGE, 1, day.began, clock=UTC)
    )
    answers = day.check()
    assert sum(energy for _, energy, _ in answers["energy"]) == 8
    assert last_value(answers, CELLAR) == 2
    return meter[1:3], ahead


def the_server_restarts_with_corrections(day, zeros, ahead):
    site = day.site
    assert site.up.stop() == 0
    day.wait_for_a_failed_refresh()
    day.publish(reading(GARAGE, 2, day.began, clock=UTC, read_in=UTC))
    start, end = (at.isoformat() for at in (day.began - 4 * MINUTE, day.began - 2 * MINUTE))
    day.erase(zeros, f"--start={start}", f"--end={end}")
    day.erase([ahead], "--future")
    configure(site.folder / "ingest.toml", {"time-zone": [HOME.key, "tele/garage/#=UTC"]})
    site.start_up()
    answers = day.check()
    assert [number for _, number in answers["meter"]] == [15_500, 15_503, 15_508]
    assert (last_value(answers, CELLAR), last_value(answers, GARAGE)) == (2, 2)


def the_temporary_folders_are_cleaned(day):
    day.site.clean_temporary_folders()
    day.publish()
    day.check()
    assert set(Scrape(day.site.addresses["9100"]).values("service_starts_total")) == {1}


def the_sql_service_is_killed(day):
    day.site.children()["sql"].kill()
    day.publish()
    wait(day.site.up, lambda: day.site.up.journal.read_text().count("INFO sql ") == 2)
    day.check()


def mosquitto_loses_its_sessions(day):
    """The devices are back before the bridge."""
    site, stored = day.site, Lake(day.site.lake).rows("plant")
    site.mosquitto.kill()
    (site.folder / "mosquitto.db").unlink(missing_ok=True)
    wait(site.up, lambda: not site.is_ready("bridge"))
    assert site.is_ready("up") == bool(site.bridge)
    with suspended(site.bridge_pid()):
        site.mosquitto.start()
        day.publish()
    site.wait_until_ready()
    day.publish()
    day.check(has_gaps=True)
    published = sum(len(each.rows) for batch in day.batches[-2:] for each in batch.messages)
    assert Lake(site.lake).rows("plant") < stored + published
    assert all(end <= day.batches[-1].end for _, end in reported_gaps(site.lake, "**"))
    wait(site.up, lambda: all(end for _, end in reported_gaps(site.lake)))  # also Sparkplug's


@pytest.mark.needs("mosquitto", "mysqld", "root")
@pytest.mark.skipif(os.geteuid() != 0, reason="needs root for a mount namespace")
@pytest.mark.parametrize("has_bridge_unit", [False, True])
def test_the_dashboard_agrees_with_mysql_after_each_disruption(tmp_path, has_bridge_unit):
    with ExitStack() as stack:
        day = Day(stack, tmp_path, has_bridge_unit)
        assert len(day.panels) == PANELS
        day.site.wait_for_bridge()
        day.publish(reading(METER[0], 15_500, day.began - 10 * MINUTE))
        day.check()
        with day.dashboard.opened(list(day.panels.values()), lambda: day.site.is_ready("up")):
            zeros, ahead = meters_and_clocks_go_wrong(day)
            the_server_restarts_with_corrections(day, zeros, ahead)
            the_temporary_folders_are_cleaned(day)
            the_sql_service_is_killed(day)
            mosquitto_loses_its_sessions(day)
        assert len({topic for topic, _ in served_readings(day.site)}) >= 2_000
        assert any(each.was_ready for each in day.dashboard.refreshes)


def test_the_checker_rejects_lost_repeated_and_changed_rows():
    now = datetime.now(UTC)
    batch = Batch([Message("a", b"1", 1, True, [Row("value", 1)])], now, now + MINUTE)
    right, replayed = ("a", Row("value", 1)), ("a", Row("value", 1, quality="replayed"))
    covering = [(now, now + HOUR)]
    assert row_faults([batch], [right], []) == ([], [])
    assert (
        row_faults([batch], [], covering) == row_faults([batch], [replayed], covering) == ([], [])
    )
    for gaps in [], [(now, None)], [(now - HOUR, now)]:
        assert row_faults([batch], [], gaps) == ([right], [])
    assert row_faults([batch], [right, replayed], covering) == ([], [right])
    assert row_faults([batch], [replayed], []) == ([right], [replayed])


def test_the_checker_rejects_other_answers_and_false_readiness():
    assert are_equal([(1, 0.1 + 0.2)], [(1, 0.3)])
    for other in [], [(1, 0.300001)], [(Decimal(1), 0.3)], [(1, None)], pymysql.MySQLError():
        assert not are_equal(other, [(1, 0.3)])
    absent, failed = pymysql.MySQLError(2003, ""), pymysql.MySQLError(1105, "")
    refreshes = Refresh([absent], False), Refresh([absent], True), Refresh([failed], False)
    assert [each.is_fault for each in refreshes] == [False, True, True]
