"""The views of a tag table agree with a plain computation, whatever a query's conditions are."""

import random
import time
from collections import Counter, defaultdict
from contextlib import ExitStack
from datetime import UTC, date, datetime, timedelta
from pathlib import Path

import pyarrow as pa
import pytest
from deltalake import write_deltalake
from lake_filters import append
from lake_harness.sql_service import fetch, refusal, serving
from lake_harness.view_model import (
    AUTUMN,
    COUNTERS,
    METER,
    METRIC,
    MINUTES,
    OVEN,
    SPRING,
    SWITCH,
    GeneratedPlant,
    store,
)
from released import unpack
from snippets import section, snippets
from web_harness.lakes import CLOCKS, tag_rows

from orderwire.pipeline import Coverage, Gap, GapReport, Lake, read_view
from orderwire.pipeline.queries.statements import run_statement
from orderwire.pipeline.views import accounts, frames, sequences

KINDS = "gaps", "held", "increases", "last", "readings"
HOUR = timedelta(hours=1)


@pytest.fixture
def ask(tmp_path):
    """Query the SQL port, in a session whose zone is not the plant's."""
    with ExitStack() as stack:
        client = stack.enter_context(stack.enter_context(serving(tmp_path)).connect())
        fetch(client, "SET time_zone = '-07:00'")

        def ask(query):
            return [
                tuple(
                    (it + 7 * HOUR).replace(tzinfo=UTC) if type(it) is datetime else it
                    for it in row
                )
                for row in fetch(client, query)
            ]

        yield ask


@pytest.fixture
def account(tmp_path, monkeypatch):
    def set_report(report):
        (tmp_path / "plant/_account").mkdir()
        monkeypatch.setattr(accounts, "table_report", lambda *_: report)

    return set_report


@pytest.fixture
def generate(tmp_path, account):
    def generate(seed, start=AUTUMN):
        plant = GeneratedPlant(seed, start)
        store(tmp_path, plant.rows(), files=9)
        account(plant.report())
        return plant

    return generate


def check_views(plant, ask):
    def minute(moment):
        return (moment - plant.start) // timedelta(minutes=1)

    periods, value = plant.periods(), "topic, tag, _time, number, text"
    found = ask(f"SELECT {value}, day, shift, shift_start FROM plant_readings")
    readings = [(*row[:2], minute(row[2]), row[4] or row[3]) for row in found]
    assert Counter(readings) == Counter(plant.readings())
    assert all(row[5:] == periods.get(minute(row[2]), row[5:]) for row in found)

    found = ask(f"SELECT {value}, quality FROM plant_last")
    assert len(found) == len(plant.last())
    assert {row[:2]: (minute(row[2]), row[4] or row[3], row[5]) for row in found} == plant.last()

    held = Counter()
    for row in ask(f"SELECT {value}, end_time, seconds, day, shift, shift_start FROM plant_held"):
        topic, tag, start, number, text, end, seconds, *period = row
        assert 0 < seconds == (end - start).total_seconds()
        if minute(end) > 0:
            held[topic, tag, text or number, *period] += minute(end) - max(0, minute(start))
    assert held == plant.held()

    sources = ask("SELECT DISTINCT topic, tag, reading_time, number, text FROM plant_held")
    assert {(*row[:2], minute(row[2]), row[4] or row[3]) for row in sources} <= {*plant.readings()}

    found = ask(
        "SELECT _time, topic, tag, increase, doubt, day, shift, shift_start FROM plant_increases"
    )
    assert min(row[3] for row in found) == 0
    steps = [(minute(row[0]), row[1:3], *row[3:]) for row in found if row[1:3] in COUNTERS]
    assert sorted(steps) == [(*step, *periods[step[0] - 1]) for step in sorted(plant.steps)]

    found = ask("SELECT _time, end_time, seconds, topic, state, day FROM plant_gaps")
    assert Counter((minute(row[0]), minute(row[1]), *row[2:]) for row in found) == Counter(
        (it.start, it.stop, 60 * len(it), *rest, periods[it.start][0]) for it, *rest in plant.gaps
    )


@pytest.mark.parametrize(
    ("seed", "start", "bytes_max"), [(1, AUTUMN, 1 << 30), (2, SPRING, 1 << 30), (3, AUTUMN, 9_000)]
)
def test_the_views_agree_with_a_model(generate, ask, monkeypatch, seed, start, bytes_max):
    monkeypatch.setattr(sequences, "READ_BYTES_MAX", bytes_max)
    plant = generate(seed, start)
    assert {step[3] for step in plant.steps} == {
        None,
        "dip",
        "spike",
        "jitter",
        "reset",
        "rollover",
    }
    check_views(plant, ask)


def test_the_views_agree_with_a_model_on_spark(generate, spark, tmp_path, monkeypatch):
    def ask(query):
        rows = run_statement(spark, Lake(tmp_path), query, "-07:00").toArrow().to_pylist()
        return [tuple(row.values()) for row in rows]

    monkeypatch.setattr(frames, "CHUNK_CHANGES", 100)
    check_views(generate(1), ask)
    assert ask("SHOW TABLES") == [("plant",), *((f"plant_{kind}",) for kind in KINDS)]
    for kind in "held", "increases":
        one = read_view(spark, Lake(tmp_path), f"plant_{kind}").where(
            "topic = 'plc' AND tag = 'parts'"
        )
        plan = one._jdf.queryExecution().executedPlan().toString()
        assert "topic#" in plan.rpartition("DataFilters")[2]


def conditions(plant, rng, has_end):
    """Yield conditions in SQL, and in Python for a dictionary of columns."""

    def spelled(moment):
        return f"FROM_UNIXTIME({moment.timestamp():.0f})"

    day = plant.time(rng.randrange(MINUTES)).date()
    yield f"day = '{day}'", lambda row: row["day"] == day
    yield f"day IN ('{day}', '2001-01-01')", lambda row: row["day"] == day
    yield f"day > '{day} 12:00'", lambda row: row["day"] > day
    yield f"day BETWEEN '2001-01-01' AND DATE '{day}'", lambda row: row["day"] <= day
    shift = plant.periods()[rng.randrange(MINUTES)][2]
    yield f"shift_start = {spelled(shift)}", lambda row: row["shift_start"] == shift
    for minutes in 0, 45, 300:
        low = plant.time(rng.randrange(0, MINUTES, 30))
        high = low + timedelta(minutes=minutes)
        yield (
            f"_time BETWEEN {spelled(low)} AND {spelled(high)}",
            lambda row, low=low, high=high: low <= row["_time"] <= high,
        )
    if has_end:
        yield (
            f"end_time >= {spelled(low)} AND _time < {spelled(high)}",
            lambda row: row["end_time"] >= low and row["_time"] < high,
        )


@pytest.mark.parametrize("kind", ["readings", "last", "held", "increases"])
def test_conditions_only_select_rows(generate, ask, kind):
    plant, rng = generate(4), random.Random(kind)
    names = [row[0] for row in ask(f"DESCRIBE plant_{kind}")]
    whole = [dict(zip(names, row, strict=True)) for row in ask(f"SELECT * FROM plant_{kind}")]
    selections = [*COUNTERS, METRIC, ("valve", "old"), ("Living room", None), (None, "value"), OVEN]
    birth = f"topic = '{METRIC[0].replace('DATA', 'BIRTH')}' AND tag = '{METRIC[1]}'"
    assert ask(f"SELECT * FROM plant_{kind} WHERE {birth}") == []
    for topic, tag in selections[:: 2 if kind == "last" else 1]:
        given = {name: it for name, it in {"topic": topic, "tag": tag}.items() if it}
        where = "".join(f"{name} = '{it}' AND " for name, it in given.items())
        own = [row for row in whole if given.items() <= row.items()]
        for condition, holds in conditions(plant, rng, "end_time" in names):
            found = ask(f"SELECT * FROM plant_{kind} WHERE {where}{condition}")
            assert Counter(found) == Counter(tuple(it.values()) for it in own if holds(it)), (
                condition
            )


def guide(heading):
    (block,) = snippets(section("docs/guides/readings.md", heading))
    assert len(block.code.splitlines()) <= 5
    return block.code.replace("2026-10-23", "2024-10-25").replace("2026-10-27", "2024-10-28")


def test_the_guides_queries_answer_in_the_plants_days_and_shifts(generate, ask):
    plant = generate(5)
    days, periods = [date(2024, 10, day) for day in range(25, 29)], plant.periods()
    energy, doubts, states, powers = Counter(), Counter(), Counter(), defaultdict(list)
    for minute, series, increase, fault in plant.steps:
        if series == COUNTERS[0]:
            energy[periods[minute - 1][0]] += increase
            doubts[periods[minute - 1][0]] += bool(fault)
    for (topic, tag, value, day, shift, start), minutes in plant.held().items():
        if topic == SWITCH and day in days:
            states[start, shift, value] += minutes / 60
        elif tag == "ENERGY.Power" and value != "unavailable":
            powers[day] += [value] * minutes
    assert ask(guide("A day's energy from a counter")) == [(d, energy[d], doubts[d]) for d in days]
    assert {row[:3]: row[3] for row in ask(guide("The time in a state"))} == pytest.approx(states)
    assert [(day, rest) for day, *rest in ask(guide("A time-weighted mean"))] == [
        (day, pytest.approx([sum(powers[day]) / len(powers[day]), len(powers[day]) / 60]))
        for day in days
    ]
    assert [row[:2] for row in ask(guide("Each tag's last value"))] == sorted(plant.last())


def test_a_changed_retained_value_is_the_last_one_and_holds_from_its_arrival(
    tmp_path, ask, account
):
    values = [("ON", None), ("OFF", "replayed"), ("ON", "superseded")]
    store(tmp_path, [(AUTUMN + n * HOUR, SWITCH, "value", *it) for n, it in enumerate(values)])
    account(GapReport(as_of_ns=int((AUTUMN + 5 * HOUR).timestamp()) * 10**9))
    assert ask(guide("Each tag's last value")) == [
        (SWITCH, "value", AUTUMN + HOUR, None, "OFF", "replayed")
    ]
    hours = "SELECT text, sum(seconds) / 3600 FROM plant_held GROUP BY text ORDER BY text"
    assert ask(hours) == [("OFF", 4), ("ON", 1)]


def test_a_reading_with_its_own_time_holds_after_the_gap_that_delayed_it(tmp_path, ask, account):
    def ns(hours):
        return int((AUTUMN + hours * HOUR).timestamp()) * 10**9

    second = timedelta(seconds=1)
    readings = {  # the topic, and the quality and delay of a reading at 2:00
        "queued": (None, HOUR),
        "queued, early": (None, HOUR - second),
        "queued, late": (None, HOUR + second),
        "retained": ("replayed", 5 * HOUR),
        "imported": (None, None),
        "forwarded": (None, HOUR + 60 * second),
        "forwarded after another gap": (None, 5 * HOUR),
        METRIC[0]: ("replayed", 5 * HOUR),
    }
    store(tmp_path, [(AUTUMN + 2 * HOUR, topic, "n", 1, *it) for topic, it in readings.items()])
    gaps = (
        Gap(source="b", topic="**", start_ns=ns(at), end_ns=ns(at + 2), state="unknown", count=None)
        for at in (1, 5)
    )
    account(GapReport(gaps=tuple(gaps), as_of_ns=ns(9)))
    expected = [
        ("queued", AUTUMN + 3 * HOUR, AUTUMN + 5 * HOUR),
        ("queued, early", AUTUMN + 3 * HOUR - second, AUTUMN + 5 * HOUR),
        ("queued, late", AUTUMN + 3 * HOUR, AUTUMN + 5 * HOUR),
        ("retained", AUTUMN + 7 * HOUR, AUTUMN + 9 * HOUR),
    ]
    held = "SELECT topic, min(_time), max(end_time) FROM plant_held {} GROUP BY 1 ORDER BY 1"
    assert ask(held.format("")) == expected
    assert ask(held.format(f"WHERE _time >= FROM_UNIXTIME({ns(7) // 10**9})")) == expected[3:]


def test_imported_history_does_not_hold_until_the_recording_begins(tmp_path, ask, account):
    def ns(days):
        return int((AUTUMN + days * 24 * HOUR).timestamp()) * 10**9

    rows = [(AUTUMN + days * 24 * HOUR, "old", "n", days, None, None) for days in (0, 2)]
    store(tmp_path, [*rows, (AUTUMN + 144 * HOUR, "old", "n", 6, None, timedelta())])
    counts = dict.fromkeys(("announced", "rows", "dead_letters", "lost", "pending"), 0)
    live = Coverage(source="b", topic="**", start_ns=ns(5), end_ns=ns(7), has_status=True, **counts)
    account(GapReport(coverage=(live,), as_of_ns=ns(7)))
    held = "SELECT number, sum(seconds) / 3600 FROM plant_held {} GROUP BY 1 ORDER BY 1"
    assert ask(held.format("")) == [(0, 48), (6, 24)]
    for days, numbers in (0, [0]), (3, []):
        within = f"FROM_UNIXTIME({ns(days) // 10**9}) AND FROM_UNIXTIME({ns(days + 1) // 10**9})"
        assert [it for it, _ in ask(held.format(f"WHERE _time BETWEEN {within}"))] == numbers


def test_a_possible_repeat_neither_replaces_nor_ends_its_original(tmp_path, ask):
    store(tmp_path, [(AUTUMN, "a", "n", 1), (AUTUMN, "a", "n", 1, "maybe_repeated")])
    assert ask("SELECT count(*), max(quality) FROM plant_readings") == [(1, None)]
    assert ask("SELECT quality FROM plant_last") == [(None,)]
    hours = (
        "SELECT day, sum(seconds) / 3600 FROM plant_held WHERE day IN ({}) GROUP BY 1 ORDER BY 1"
    )
    assert [each for _, each in ask(hours.format("'2024-10-27', '2025-03-30'"))] == [25, 23]
    before = time.time()
    ((end,),) = ask("SELECT max(end_time) FROM plant_held")
    assert before - 1 < end.timestamp() < time.time()


@pytest.mark.parametrize("where", ["", "WHERE topic = 'boiler' AND tag = 'bar'"])
@pytest.mark.parametrize("case", CLOCKS)
def test_a_reading_from_the_future_is_not_the_last_value(tmp_path, ask, case, where):
    now, (times, last) = int(time.time()), CLOCKS[case]
    readings = [((now + at) * 1_000, "boiler", "bar", n) for n, (at, _) in enumerate(times)]
    arrivals = pa.array([None if at is None else (now + at) * 1_000 for _, at in times], pa.int64())
    rows = tag_rows(readings).drop_columns("_timestamp_ms").append_column("_timestamp_ms", arrivals)
    append(Lake(tmp_path), "plant", rows, 0)
    assert ask(f"SELECT number FROM plant_last {where}") == [(last,)]


@pytest.mark.parametrize("kind", ["readings", "held", "increases"])
def test_one_tags_day_opens_only_the_files_around_it(tmp_path, ask, kind):
    rows = [(AUTUMN + n * HOUR / 4, METER, "n", n) for n in range(9 * 96)]
    lake = store(tmp_path, rows, files=9)
    for file in lake.files("plant"):
        if int(Path(file).parent.name) // 96 not in (3, 4, 5):
            Path(file).unlink()
    day = f"topic = '{METER}' AND tag = 'n' AND day = '2024-10-28'"
    assert ask(f"SELECT count(*) FROM plant_{kind} WHERE {day}") == [(96,)]


def test_a_query_builder_lists_the_views_unless_a_table_has_the_name(tmp_path, ask):
    lake = store(tmp_path, [(AUTUMN, "a", "n", 1)], properties={})
    for name in "plant_gaps", "wide":
        append(lake, name, pa.table({"n": [7]}), 0)
    views = [(f"plant_{kind}", "VIEW") for kind in KINDS[1:]]
    listed = [("plant", "BASE TABLE"), ("plant_gaps", "BASE TABLE"), *views, ("wide", "BASE TABLE")]
    assert ask("SHOW FULL TABLES") == listed
    assert ask("SELECT table_name, 'VIEW' FROM information_schema.views") == views
    for name, _ in listed:
        columns = f"SELECT column_name FROM information_schema.columns WHERE table_name = '{name}'"
        assert ask(columns) == [row[:1] for row in ask(f"DESCRIBE {name}")]
        assert {len(row) for row in ask(f"SELECT * FROM lake.`{name}` LIMIT 5")} <= {
            len(ask(columns))
        }
    assert ask("SELECT * FROM plant_gaps") == [(7,)]
    assert ask("SELECT day, shift, shift_start FROM PLANT_LAST") == [(AUTUMN.date(), None, AUTUMN)]
    assert "no table 'wide_last'" in refusal(ask, "SELECT * FROM wide_last")


@pytest.mark.parametrize("count", [0, 2])
def test_another_writers_table_without_metadata_has_the_views(tmp_path, ask, count):
    rows = tag_rows([(1_000, "a ", "n", 1), (3_000, "a ", "n", 4)])
    write_deltalake(tmp_path / "plant", rows.select(rows.column_names[:7]).slice(0, count))
    totals = {"readings": "number", "last": "number", "held": "seconds", "increases": "increase"}
    where = "WHERE topic = 'a ' AND tag = 'n' AND day < '1970-01-02'"
    found = [
        ask(f"SELECT sum({it}) FROM plant_{kind} {where}")[0][0] for kind, it in totals.items()
    ]
    assert found == ([5, 4, 86_399, 3] if count else [None] * 4)
    assert ask("SELECT * FROM plant_gaps") == []


def test_a_table_of_an_earlier_release_has_the_views(tmp_path):
    folder = unpack("init_plant", tmp_path, "0.8.0")
    (log,) = folder.rglob("plant/_delta_log")
    with serving(log.parents[1]) as service, service.connect() as client:
        tags = fetch(client, "SELECT DISTINCT topic, tag FROM plant ORDER BY 1, 2")
        assert fetch(client, "SELECT topic, tag FROM plant_last ORDER BY 1, 2") == tags
        counts = {kind: len(fetch(client, f"SELECT * FROM plant_{kind}")) for kind in KINDS}
    assert counts["readings"] >= len(tags) > 0
    assert counts["held"] > 0


def test_a_large_view_is_computed_in_parts_while_it_is_read(tmp_path, ask, monkeypatch):
    monkeypatch.setattr(sequences, "READ_BYTES_MAX", 2_000)
    rows = [(AUTUMN + n * HOUR, topic, "n", n) for n in range(50) for topic in "ab"]
    store(tmp_path, rows + [(AUTUMN, "c", "n", 1)] * 200)
    assert ask(
        "WITH v AS (SELECT * FROM plant_increases WHERE topic IN ('a', 'b')) "
        "SELECT sum(increase) FROM v WHERE topic = 'a' UNION ALL SELECT max(number) + 1 FROM v"
    ) == [(49,), (50,)]
    problem = refusal(ask, "SELECT count(*) FROM plant_held")
    assert "tag 'n' of topic 'c' has over 0 MiB of readings with the same time" in problem
