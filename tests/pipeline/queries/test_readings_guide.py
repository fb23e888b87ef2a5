"""The SQL of the guide to everyday answers agrees with a simulated heater, minute by minute."""

import random
import re
import time
from collections import Counter, defaultdict
from datetime import date, datetime, timedelta
from pathlib import Path
from zoneinfo import ZoneInfo

import pytest
from lake_filters import append
from lake_harness.sql_service import fetch, serving
from snippets import section, snippets
from web_harness.lakes import tag_rows

from orderwire.pipeline import Lake
from orderwire.pipeline.storage import scans

pytestmark = pytest.mark.spark
ZONE, MINUTE = ZoneInfo("Europe/Berlin"), 60_000
METER, SWITCH = "tele/heater/SENSOR", "stat/heater/POWER"
FIRST, LAST = date(2024, 10, 25), date(2025, 4, 1)
"""The clocks change on 27 October and on 30 March."""
DAYS = [FIRST + timedelta(n) for n in range((LAST - FIRST).days + 1)]


def sql(heading):
    found = snippets(section("docs/guides/readings.md", heading))
    return [each.code for each in found if each.language == "sql"]


def midnight(day):
    return int(datetime(day.year, day.month, day.day, tzinfo=ZONE).timestamp()) * 1_000


def minutes_of(day):
    return range(midnight(day), midnight(day + timedelta(1)), MINUTE)


class Heater:
    """It has its readings, and for each of their times what was true."""

    def __init__(self):
        rng, counter = random.Random(1), 100
        moments = rng.sample(range(midnight(DAYS[1]), midnight(LAST + timedelta(2)), MINUTE), 400)
        moments += [*moments[:40], *map(midnight, DAYS[2:5]), midnight(LAST + timedelta(1))]
        self.readings, self.watts, self.used = [], {}, Counter()
        self.report(midnight(FIRST - timedelta(20)), 2_000, counter)
        for at in sorted(moments):
            event = rng.choice(["good"] * 6 + ["bad", "unavailable", "replay", "reset", "fall"])
            if event == "bad":
                self.report(at, 9_999, 0, "Bad")
            elif event == "unavailable":
                self.report(at, "unavailable", "nan")
            else:
                used = -1 if event == "fall" and counter > 50 else rng.randrange(20)
                counter = used if event == "reset" and counter > 50 else counter + used
                self.used[at] += used
                quality = "replayed" if event == "replay" else None
                self.report(at, rng.choice([0, 500, 2_000]), counter, quality)
        self.report(None, 7_777, 1, "replayed")

    def report(self, at, watts, counter, quality=None):
        self.watts[at] = None if quality == "Bad" else watts
        self.readings += [
            (at, METER, "ENERGY.Power", watts, quality),
            (at, METER, "ENERGY.Total", counter, quality),
            (at, SWITCH, "value", state_of(watts), quality),
            (at, "tele/other/SENSOR", "ENERGY.Power", 5),
        ]

    def each_minute(self, held_minutes_max=10**9):
        """Yield the day and the power of the minutes in which it is known."""
        since = next(iter(self.watts))
        for day in DAYS:
            for at in minutes_of(day):
                since = at if at in self.watts else since
                if self.watts[since] is not None and at - since < held_minutes_max * MINUTE:
                    yield day, self.watts[since]


def state_of(watts):
    return {0: "OFF", "unavailable": "unavailable"}.get(watts, "ON")


@pytest.fixture(scope="module")
def heater():
    return Heater()


@pytest.fixture(scope="module")
def lake(tmp_path_factory, heater):
    """The files of much earlier and later times are missing, so a query must skip them."""
    lake = Lake(tmp_path_factory.mktemp("lake"))
    for batch, day in enumerate((FIRST - timedelta(33), LAST + timedelta(2))):
        rows = tag_rows([(midnight(day), *each[1:]) for each in heater.readings[:4]])
        append(lake, "plant", rows, batch)
    for file in lake.files("plant"):
        Path(file).unlink()
    append(lake, "plant", tag_rows(heater.readings)[::-1], 2)
    return lake


def run(spark, lake, query, last=LAST):
    query = query.replace("2026-10-23", str(FIRST)).replace("2026-10-27", str(last))
    with serving(spark, lake.root) as service, service.connect() as client:
        fetch(client, f"SET time_zone = '{ZONE.key}'")
        return fetch(client, query)


def test_the_energy_of_each_day(spark, lake, heater):
    (query,) = sql("A day's energy from a counter")
    found = run(spark, lake, query)
    expected = [(day, sum(heater.used[at + MINUTE] for at in minutes_of(day))) for day in DAYS]
    assert [(day, energy) for day, energy, _ in found] == expected
    assert found[0] == (FIRST, 0, 0)


def test_the_time_in_each_state(spark, lake, heater):
    (query,) = sql("The time in a state")
    found = {(day, state): hours * 60 for day, state, hours in run(spark, lake, query)}
    minutes = Counter((day, state_of(watts)) for day, watts in heater.each_minute())
    assert found == pytest.approx(dict(minutes))


@pytest.mark.parametrize("held_minutes_max", [10**9, 15])
def test_the_mean_of_each_day(spark, lake, heater, held_minutes_max):
    (query,), (limited,) = sql("A time-weighted mean"), sql("Gaps")
    if held_minutes_max == 15:
        query = re.sub(r".* AS till\n", limited, query)
    days = defaultdict(list)
    for day, watts in heater.each_minute(held_minutes_max):
        if watts != "unavailable":
            days[day].append(watts)
    assert [(day, (mean, hours)) for day, mean, hours in run(spark, lake, query)] == [
        (day, pytest.approx((sum(each) / len(each), len(each) / 60))) for day, each in days.items()
    ]


def test_a_value_holds_through_long_and_short_days_until_now(spark, tmp_path):
    rows = tag_rows([(midnight(FIRST), METER, "ENERGY.Power", 5)])
    append(lake := Lake(tmp_path), "plant", rows, 0)
    before = time.time()
    found = run(spark, lake, *sql("A time-weighted mean"), last="2999-01-01")
    hours = {str(day): hours for day, _, hours in found}
    assert [hours[day] for day in ("2024-10-27", "2024-10-28", "2025-03-30")] == [25, 24, 23]
    assert before - 1 < midnight(FIRST) / 1_000 + sum(hours.values()) * 3_600 < time.time() + 1


@pytest.mark.parametrize("lookup_rows_min", [0, scans.LOOKUP_ROWS_MIN])
def test_the_last_value_of_each_tag(spark, tmp_path, monkeypatch, lookup_rows_min):
    monkeypatch.setattr(scans, "LOOKUP_ROWS_MIN", lookup_rows_min)
    now = time.time_ns() // 10**6
    readings = [
        (now, "Living room", "state", "ON"),
        (now, "Living room", "state", "OFF"),
        (now - 1, "Living room", "state", "late"),
        (None, "Living room", "state", "stale", "replayed"),
        (1, "boiler", "bar", 1),
        (2, "boiler", "bar", 2, "Bad"),
        (None, "boiler", "state", "idle", "replayed"),
    ]
    append(lake := Lake(tmp_path), "plant", tag_rows(readings), 0)
    expected = [
        ("Living room", "state", None, "OFF", None),
        ("boiler", "bar", 2, None, "Bad"),
        ("boiler", "state", None, "idle", "replayed"),
    ]
    (query,) = sql("Each tag's last value")
    assert [row[:2] + row[3:] for row in run(spark, lake, query)] == expected
    is_search = '"extremes":[' in str(run(spark, lake, f"EXPLAIN EXTENDED {query}"))
    assert is_search == (lookup_rows_min == 0)
