"""The SQL of the guide to everyday answers agrees with a simulated heater, minute by minute.

Each test runs on the SQL service and on a real MySQL server.
"""

import random
import re
import time
from collections import Counter, defaultdict
from datetime import UTC, date, datetime, timedelta
from pathlib import Path
from zoneinfo import ZoneInfo

import pyarrow as pa
import pytest
from lake_filters import append
from lake_harness.sql_service import fetch, serving
from mysql_harness.server import copy_table, running_mysql
from snippets import section, snippets
from web_harness.lakes import CLOCKS, tag_rows

from orderwire.pipeline import Lake
from orderwire.pipeline.storage.reader.database import LakeCursor

ZONE, MINUTE = ZoneInfo("Europe/Berlin"), 60_000
HOUR = 60 * MINUTE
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
def mysql():
    with running_mysql() as server:
        yield server


@pytest.fixture(params=["service", pytest.param("mysql", marks=pytest.mark.needs("mysqld"))])
def run(request, tmp_path):
    """Run a query on these readings. A daily one must skip the files of other times."""

    def run(query, readings, first=FIRST, last=LAST, arrivals_ms=None):
        rows = tag_rows(readings)
        if arrivals_ms:
            column = pa.array(arrivals_ms, pa.int64())
            rows = rows.drop_columns("_timestamp_ms").append_column("_timestamp_ms", column)
        rows = rows[::-1]
        dated = query.replace("2026-10-23", str(first)).replace("2026-10-27", str(last))
        if request.param == "mysql":
            with request.getfixturevalue("mysql").connect(ZONE.key) as client:
                copy_table(client, "plant", rows)
                return fetch(client, dated)
        lake = Lake(tmp_path)
        if dated != query:
            for batch, day in enumerate((first - timedelta(33), last + timedelta(2))):
                lost = tag_rows([(midnight(day), *each[1:]) for each in readings[:4]])
                append(lake, "plant", lost, batch)
            for file in lake.files("plant"):
                Path(file).unlink()
        append(lake, "plant", rows, 2)
        with serving(lake.root) as service, service.connect() as client:
            fetch(client, f"SET time_zone = '{ZONE.key}'")
            return fetch(client, dated)

    return run


def test_the_energy_of_each_day(run, heater):
    (query,) = sql("A day's energy from a counter")
    found = run(query, heater.readings)
    expected = [(day, sum(heater.used[at + MINUTE] for at in minutes_of(day))) for day in DAYS]
    assert [(day, energy) for day, energy, _ in found] == expected
    assert found[0] == (FIRST, 0, 0)


COUNTERS = {  # the readings before and after midnight, and the energy of the two days
    "a zero": ([15_500, 15_503, 0, 15_505], [15_508], (5, 3)),
    "several zeros": ([100, 103, 0, 0, 0, 120], [], (20, 0)),
    "zeros across midnight": ([15_500, 15_503, 0, 0], [0, 15_508], (3, 5)),
    "two drops": ([15_500, 0, 15_501, 0, 15_502], [], (2, 0)),
    "a drop that is not to zero": ([15_500, 12_000, 12_000, 15_501], [], (1, 0)),
    "a drop in steps": ([15_500, 8_000, 5, 0, 15_501], [], (1, 0)),
    "counting during the drop": ([15_500, 0, 0.5, 1, 15_501], [], (1, 0)),
    "a return to the last saved value": ([15_500, 0, 15_499, 15_502], [], (2, 0)),
    "a drop that lasts": ([15_500, 15_503, 0], [0], (3, 0)),
    "a reset": ([15_500, 15_503, 0, 2], [7], (5, 5)),
    "a reset that passes the old value": ([9, 10, 0, 4, 8], [12, 16], (9, 8)),
    "a drop after a reset": ([100, 0, 40, 88, 0, 92], [105, 0, 106], (92, 14)),
    "a reset after a drop": ([100, 0, 101, 1, 3], [], (4, 0)),
}


@pytest.mark.parametrize("days", [1, 2])
@pytest.mark.parametrize("case", COUNTERS)
def test_a_drop_that_recovers_is_no_reset(run, case, days):
    before, after, expected = COUNTERS[case]
    start = midnight(DAYS[1]) - len(before) * MINUTE + MINUTE // 2
    readings = [
        (start + n * MINUTE, METER, "ENERGY.Total", value) for n, value in enumerate(before + after)
    ]
    found = run(*sql("A day's energy from a counter"), readings, last=DAYS[days - 1])
    assert tuple(energy for _, energy, _ in found) == expected[:days]


def repeated_hour():
    """Return a time every 20 minutes, from 01:30 in summer time to 03:30 in winter time."""
    return range(midnight(DAYS[2]) + 90 * MINUTE, midnight(DAYS[2]) + 271 * MINUTE, 20 * MINUTE)


def test_the_counter_rises_through_the_repeated_hour(run):
    readings = [(at, METER, "ENERGY.Total", 2**n) for n, at in enumerate(repeated_hour())]
    found = run(*sql("A day's energy from a counter"), readings[::-1], DAYS[2], DAYS[2])
    assert found == [(DAYS[2], 511, 10)]


def test_states_alternate_through_the_repeated_hour(run):
    readings = [(at, SWITCH, "value", n % 2) for n, at in enumerate(repeated_hour())]
    found = run(*sql("The time in a state"), readings, DAYS[2], DAYS[2])
    assert [(state, round(hours * 60)) for _, state, hours in found] == [("0", 100), ("1", 1_310)]


def test_the_time_in_each_state(run, heater):
    (query,) = sql("The time in a state")
    found = {(day, state): hours * 60 for day, state, hours in run(query, heater.readings)}
    minutes = Counter((day, state_of(watts)) for day, watts in heater.each_minute())
    assert found == pytest.approx(dict(minutes))


@pytest.mark.parametrize("held_minutes_max", [10**9, 15])
def test_the_mean_of_each_day(run, heater, held_minutes_max):
    (query,), (limited,) = sql("A time-weighted mean"), sql("Gaps")
    if held_minutes_max == 15:
        query = re.sub(r"least\(till.*?\)\)", limited, query)
    days = defaultdict(list)
    for day, watts in heater.each_minute(held_minutes_max):
        if watts != "unavailable":
            days[day].append(watts)
    assert [(day, (mean, hours)) for day, mean, hours in run(query, heater.readings)] == [
        (day, pytest.approx((sum(each) / len(each), len(each) / 60))) for day, each in days.items()
    ]


def test_a_value_holds_through_long_and_short_days_until_now(run):
    before = time.time()
    first = date(datetime.now(UTC).year - 2, 10, 24)  # MySQL counts at most 1,000 days
    readings = [(midnight(first), METER, "ENERGY.Power", 5)]
    readings.append((int(before) * 1_000 + 8 * HOUR, METER, "ENERGY.Power", 7))
    found = run(*sql("A time-weighted mean"), readings, first, date(2999, 1, 1))
    unusual = [(day.month, hours) for day, _, hours in found[:300] if hours != 24]
    assert unusual == [(10, 25), (3, 23)]
    assert {round(mean, 9) for _, mean, _ in found} == {5}
    end = midnight(first) / 1_000 + round(sum(hours for *_, hours in found) * 3_600)
    assert before - 1 < end < time.time() + 1


def last_values(run, readings, **options):
    return [row[:2] + row[3:] for row in run(*sql("Each tag's last value"), readings, **options)]


def test_the_last_value_of_each_tag(run):
    now = time.time_ns() // 10**6
    readings = [
        (now, "Living room", "state", "ON"),
        (now, "Living room", "state", "OFF"),
        (now - 1, "Living room", "state", "late"),
        (None, "Living room", "state", "stale", "replayed"),
        (HOUR + 1, "boiler", "bar", 1),
        (HOUR + 2, "boiler", "bar", 2, "Bad"),
        (None, "boiler", "state", "idle", "replayed"),
        *((at, "clock", "minutes", n) for n, at in enumerate(repeated_hour()[:6])),
    ]
    assert last_values(run, readings) == [
        ("Living room", "state", None, "OFF", None),
        ("boiler", "bar", 2, None, "Bad"),
        ("boiler", "state", None, "idle", "replayed"),
        ("clock", "minutes", 5, None, None),
    ]


@pytest.mark.parametrize("case", CLOCKS)
def test_a_reading_from_the_future_is_not_the_last_value(run, case):
    now, (times, last) = int(time.time()), CLOCKS[case]
    readings = [((now + at) * 1_000, "boiler", "bar", n) for n, (at, _) in enumerate(times)]
    arrivals = [None if at is None else (now + at) * 1_000 for _, at in times]
    assert last_values(run, readings, arrivals_ms=arrivals) == [("boiler", "bar", last, None, None)]


@pytest.mark.parametrize("run", ["service"], indirect=True)
def test_the_last_values_are_searched(run, monkeypatch):
    scans, source = [], LakeCursor.source
    monkeypatch.setattr(
        LakeCursor, "source", lambda *given: scans.append(given[1]) or source(*given)
    )
    assert last_values(run, [(HOUR, "boiler", "bar", 1)]) == [("boiler", "bar", 1, None, None)]
    assert any(scan.only_extremes for scan in scans)
