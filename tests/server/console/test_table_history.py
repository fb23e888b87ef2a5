"""A chart holds each value until the next one, and weights its means by time."""

import math
import random
import time
from collections import Counter, defaultdict

import pyarrow as pa
import pytest
from deltalake import write_deltalake
from web_harness.lakes import tag_rows, times, write_tags

from orderwire.pipeline.account.report import Coverage, Gap, GapReport
from orderwire.pipeline.errors import LakeError
from orderwire.server.console.tables import gaps, lakes
from orderwire.server.console.tables.view import View

START, MINUTE, HOUR, DAY = 1_740_009_600_000, 60_000, 3_600_000, 86_400_000


@pytest.fixture
def read(tmp_path):
    def read(reader="history", **view):
        view = {"lake": str(tmp_path), "table": "t", "start": START, "end": START + DAY} | view
        return lakes.read([str(tmp_path)], reader, View(**view))

    return read


@pytest.fixture
def account(monkeypatch):
    def gap(topic, state, start, end):
        bounds = {"start_ns": start * 10**6, "end_ns": end and end * 10**6}
        return Gap(source="bridge", topic=topic, state=state, count=None, **bounds)

    def set_report(*found, **more):
        report = GapReport(gaps=tuple(gap(*each) for each in found), **more)
        monkeypatch.setattr(gaps, "_report", lambda _: report)

    return set_report


def held_ms(read, topic="a", **view):
    return sum(read(topic=(topic,), tag=("n",), **view)["charts"][0][0]["held_ms"])


@pytest.mark.parametrize("device", [("heater",), ()])
def test_a_heater_that_runs_a_tenth_of_the_time_has_a_tenth_of_its_power(tmp_path, read, device):
    hourly = [(20, "heater", 2_000), (21, "heater", None), (22, "door", None), (26, "heater", 0)]
    rows = [(START + n * HOUR + at * MINUTE, *row) for n in range(-1, 24) for at, *row in hourly]
    at, names, watts = zip(*rows, strict=True)
    write_deltalake(tmp_path / "t", pa.table({"_time": times(at), "_topic": names, "w": watts}))
    ((series,),) = read(column=("w",), device=device)["charts"]
    assert sum(series["mean"]) / len(series["mean"]) == 200
    assert (sum(series["held_ms"]), sum(series["count"])) == (DAY, 48)
    ((quiet,),) = read(column=("w",), device=device, end=START + MINUTE)["charts"]
    assert (set(quiet["mean"]), sum(quiet["held_ms"])) == ({0}, MINUTE)


def expected(readings, unknown, minutes):
    """Step through the minutes; return the series with intervals of 5, and each state's time."""
    value, held, seen, states = None, defaultdict(list), defaultdict(list), Counter()
    arrivals = defaultdict(list)
    for minute, each in readings:
        arrivals[minute].append(each)
    for minute in range(min(arrivals, default=0), minutes.stop):
        value = None if minute in unknown else [value, *arrivals[minute]][-1]
        if minute in minutes:
            slot = START + minute // 5 * 5 * MINUTE
            seen[slot] += [each for each in arrivals[minute] if isinstance(each, int)]
            if isinstance(value, int):
                held[slot].append(value)
            elif isinstance(value, str):
                states[value] += MINUTE
    slots = [at for at in seen if seen[at] or held[at]]
    means = [sum(each) / len(each) for each in (held[at] or seen[at] for at in slots)]
    series = {
        "times_ms": slots,
        "min": [min(held[at] + seen[at]) for at in slots],
        "mean": pytest.approx(means),
        "max": [max(held[at] + seen[at]) for at in slots],
        "count": [len(seen[at]) for at in slots],
        "held_ms": [len(held[at]) * MINUTE for at in slots],
    }
    return series, states


@pytest.mark.parametrize("sorted_bytes", [1 << 20, 4_000])
@pytest.mark.parametrize("is_wide", [False, True])
def test_random_readings_agree_with_a_model(
    tmp_path, read, account, monkeypatch, is_wide, sorted_bytes
):
    monkeypatch.setattr("orderwire.server.console.tables.scans.SORTED_BYTES_MAX", sorted_bytes)
    monkeypatch.setattr("orderwire.server.console.tables.scans._ONE_STEP_ROWS", sorted_bytes // 100)
    rng, minutes = random.Random(sorted_bytes), range(3, 2_998)
    others = [None, math.nan, -math.inf] if is_wide else [None, "ON", "OFF", b"\xff"]
    qualities = [None] if is_wide else [None, None, None, "replayed", "Bad"]
    moments = [rng.randrange(-300, 3_100) for _ in range(400)] + [700] * 40 + [2, 3, 2_998]
    rows = [
        (rng.choice(moments), rng.choice("abc"), rng.choice([n, -n, n, *others]), quality)
        for n, quality in enumerate(rng.choices(qualities, k=1_200))
    ]
    outages = [range(at, at + rng.randrange(1, 60)) for at in rng.sample(moments, 12)]
    account(
        *(("**", "lost", START + it.start * MINUTE, START + it.stop * MINUTE) for it in outages)
    )
    stored = [(START + at * MINUTE, name, "n", *rest) for at, name, *rest in rows]
    names = ("c", "a", "absent", "c")
    view = {"start": START + minutes.start * MINUTE, "end": START + minutes.stop * MINUTE}
    if is_wide:
        at, devices, _, values, _ = zip(*stored, strict=True)
        columns = {"_time": times(at), "_topic": devices, "n": values, "_offset": range(len(at))}
        write_deltalake(tmp_path / "t", pa.table(columns)[::-1])
        (found,) = read(column=("n",), device=names, **view)["charts"]
        rows = [row for row in rows if row[2] is not None]
    else:
        write_tags(tmp_path / "t", stored)
        found = [series for (series,) in read(topic=names, tag=("n",) * 4, **view)["charts"]]
    for name, series in zip(names, found, strict=True):
        own = [(at, None if bad == "Bad" else value) for at, it, value, bad in rows if it == name]
        states = {state["text"]: sum(state["held_ms"]) for state in series.pop("states")}
        del series["readings"], series["carried_ms"]
        assert (series, states) == expected(own, set().union(*outages), minutes)


def test_only_a_gap_of_its_own_topic_ends_a_value_from_last_year(tmp_path, read, account):
    topics = ("hall/Living room", "hall/Living%20room", "/a/*", "b")
    write_tags(tmp_path / "t", [(START - 400 * DAY, topic, "n", 1) for topic in topics])
    account(
        ("hall/Living%20room", "dead_letter", START + HOUR, START + HOUR),
        ("%/a/%2A", "unknown", START - 9 * DAY, START - 8 * DAY),
        ("b", "pending", START + 2 * HOUR, None),
        ("**", "duplicate", START, START + DAY),
    )
    assert [held_ms(read, topic) for topic in topics] == [HOUR, DAY, 0, 2 * HOUR]
    account(("hall/Living%20room", "lost", START, START + 5))
    found = read("gaps", topic=topics[:2], tag=("n", "n"))
    assert found["tag_shades"] == [[[START, START + 5]], []]
    assert [gap["topic"] for gap in found["gaps"]] == ["hall/Living room"]


def test_a_sparkplug_metric_holds_from_its_birth_until_a_death(tmp_path, read):
    events = [
        (-2, "DBIRTH/node/pump", "n", 1),
        (-2, "DBIRTH/node/pump", "m", 7),
        (1, "DDATA/node/pump", "n", 2),
        (2, "DDEATH/node/fan", "value", None),
        (3, "NDEATH/node", "bdSeq", 99),
        (6, "DBIRTH/node/pump", "n", 3),
        (10, "DDEATH/node/pump", "value", None),
    ]
    group = "site/spBv1.0/hall"
    write_tags(
        tmp_path / "t", [(START + at * HOUR, f"{group}/{to}", *it) for at, to, *it in events]
    )
    topics = f"{group}/DDATA/node/pump", f"{group}/DBIRTH/node/pump"
    charts = read(topic=topics, tag=("n", "m"))["charts"]
    assert [Counter(series["mean"]) for (series,) in charts] == [{1: 30, 2: 60, 3: 120}, {7: 90}]
    assert held_ms(read, topics[0], start=START + 4 * HOUR) == 4 * HOUR


def test_retained_and_queued_values_hold_from_their_arrival(tmp_path, read, account):
    readings = [
        (None, "a", "n", "ON", "replayed", START - DAY),
        (None, "a", "n", "OFF", "replayed", START + 2 * HOUR),
        (START + 6 * HOUR - 1, "a", "n", "IDLE", "queued"),
        (START + 9 * HOUR, "a", "n", "ON", "ambiguous_time"),
    ]
    write_tags(tmp_path / "t", readings)
    account(
        ("**", "unknown", START + HOUR, START + 2 * HOUR),
        ("**", "late", START + 4 * HOUR, START + 6 * HOUR),
    )
    ((series,),) = read(topic=("a",), tag=("n",))["charts"]
    hours = {state["text"]: sum(state["held_ms"]) / HOUR for state in series["states"]}
    assert hours == {"ON": 1 + 15, "OFF": 2, "IDLE": 3}


@pytest.mark.parametrize("is_wide", [False, True])
def test_a_reading_with_its_own_time_holds_after_the_gap_that_delayed_it(
    tmp_path, read, account, is_wide
):
    def hours(name, first, last):
        chosen = {"column": ("n",), "device": (name,)}
        if not is_wide:
            chosen = {"topic": (name,), "tag": ("n",)}
        ((series,),) = read(start=START + first * HOUR, end=START + last * HOUR, **chosen)["charts"]
        assert (series["carried_ms"] is not None) == (first > 2 and bool(series["held_ms"]))
        return sum(series["held_ms"]) / HOUR

    names = "queued", "retained", "forwarded", "imported"
    arrivals = [START + 3 * HOUR, START + 7 * HOUR, START + 7 * HOUR, None]
    if is_wide:
        rows = pa.table({"_time": times([START + 2 * HOUR] * 4), "_topic": names, "n": [1] * 4})
    else:
        qualities = zip(names, [None, "replayed", None, None], strict=True)
        rows = tag_rows([(START + 2 * HOUR, name, "n", 1, it) for name, it in qualities])
        rows = rows.drop_columns("_timestamp_ms")
    write_deltalake(tmp_path / "t", rows.append_column("_timestamp_ms", pa.array(arrivals)))
    account(*(("**", "unknown", START + at * HOUR, START + (at + 2) * HOUR) for at in (1, 5)))
    has_quality = not is_wide
    assert [hours(name, 0, 24) for name in names] == [2, 17 * has_quality, 0, 0]
    assert [hours(name, 3, 4) for name in names] == [1, 0, 0, 0]
    assert [hours(name, 8, 24) for name in names] == [0, 16 * has_quality, 0, 0]


def test_the_reading_that_ends_a_gap_holds_although_its_clock_has_seconds(tmp_path, read, account):
    write_tags(tmp_path / "t", [(START + HOUR, "a", "n", 1)])
    account(("a", "lost", START, START + HOUR + 900))
    assert held_ms(read) == 23 * HOUR


def test_no_value_holds_beyond_what_the_lake_knows(tmp_path, read, account, monkeypatch):
    def unreadable(_):
        raise LakeError("corrupt")

    write_tags(tmp_path / "t", [(START, "a", "n", 1)])
    before = time.time_ns() // 10**6
    held = held_ms(read, start=0, end=before + 999 * DAY)
    assert before <= START + held <= time.time_ns() // 10**6 + 1
    account(as_of_ns=(START + HOUR) * 10**6)
    assert held_ms(read) == HOUR
    monkeypatch.setattr(gaps, "_report", unreadable)
    assert held_ms(read) == 0


def test_ever_new_texts_and_huge_numbers_give_a_bounded_result(tmp_path, read):
    readings = [(START + n, "a", "log", f"{n} " + "x" * 999) for n in range(100)]
    write_tags(tmp_path / "t", readings + [(START + n, "a", "n", 1.7e308) for n in range(3)])
    (log,), (huge,) = read(topic=("a", "a"), tag=("log", "n"))["charts"]
    others, *states = log["states"]
    assert (others["text"], others["count"], sum(others["held_ms"])) == (None, 68, DAY - 32)
    assert [len(state["text"]) for state in states] == [100] * 32
    assert set(huge["mean"]) == {1.7e308}


def test_a_fitted_view_begins_at_the_first_reading_of_a_new_series(tmp_path, read, account):
    first = START + DAY - MINUTE
    readings = [(first + n, topic, "n", n) for n in range(3) for topic in ("new", "old")]
    write_tags(tmp_path / "t", [*readings, (START - 400 * DAY, "old", "n", 1)])
    account(("**", "lost", START - DAY, START - HOUR))
    found = read(topic=("new",), tag=("n",), fit=True)
    assert (found["start_ms"], found["interval_ms"]) == (first, 100)
    assert found["charts"][0][0]["readings"] == [(first + n, n) for n in range(3)]
    assert read(topic=("new",), tag=("n",))["start_ms"] == START
    for topics in (("new", "old"), ("absent", "absent")):
        assert read(topic=topics, tag=("n", "n"), fit=True)["start_ms"] == START


def test_booleans_are_states_and_floats_keep_their_own_digits(tmp_path, read):
    columns = {
        "_time": times([START, START, START + 6 * HOUR, START + 9 * HOUR]),
        "_topic": ["a", "b", "a", "a"],
        "on": [True, False, False, None],
        "celsius": pa.array([21.3] * 4, pa.float32()),
    }
    write_deltalake(tmp_path / "t", pa.table(columns))
    (on,), (celsius,) = read(column=("on", "celsius"), device=("a",))["charts"]
    held = {state["text"]: sum(state["held_ms"]) for state in on["states"]}
    assert (on["mean"], held) == ([], {"true": 6 * HOUR, "false": 18 * HOUR})
    assert {*celsius["min"], *celsius["mean"], *celsius["max"]} == {21.3}
    ((mixed,),) = read(column=("on",))["charts"]
    shares = [(state["text"], state["count"], state["shares"]) for state in mixed["states"]]
    assert (mixed["mean"], shares) == ([], [("true", 1, [0.5, 0]), ("false", 2, [0.5, 1])])


def test_the_gaps_of_several_tags_are_known_only_where_those_of_each_are(tmp_path, read, account):
    def covered(source, start, end):
        totals = dict.fromkeys(("announced", "rows", "dead_letters", "lost", "pending"), 0)
        bounds = {"start_ns": start * 10**6, "end_ns": end * 10**6}
        return Coverage(source=source, topic=f"{source}/**", has_status=True, **bounds, **totals)

    def known(*topics, **view):
        found = read("gaps", topic=topics, tag=("n",) * len(topics), **view)
        return found["has_account"] and (found["known_from_ms"], found["known_until_ms"])

    write_tags(tmp_path / "t", [(START, "a/x", "n", 1)])
    account(coverage=(covered("a", 0, START + HOUR), covered("b", START + MINUTE, START + DAY)))
    assert known("a/x") == (START, START + HOUR)
    assert known("b/x") == (START + MINUTE, START + DAY)
    assert known("a/x", "b/x") == (START + MINUTE, START + HOUR)
    assert known("a/x", start=START + 2 * HOUR) == (START + 2 * HOUR, START + 2 * HOUR)
