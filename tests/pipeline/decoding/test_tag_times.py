"""A reading has its own time without a setting, or else its quality says what its time means."""

import json
from datetime import UTC, datetime, timedelta

import pytest
from lake_harness.tag_rows import records_of, row_maker
from registry_harness import sparkplug

from orderwire.pipeline.decoding.formats.tags.bulk import TagBulkReader
from orderwire.pipeline.decoding.notes import NoteKind, Remark

NOW = datetime(2026, 3, 2, 11, tzinfo=UTC)
"""It is noon in Berlin."""
S, HOUR, MINUTE = int(NOW.timestamp()), timedelta(hours=1), timedelta(minutes=1)
REPEAT, REPLAYED = ({f"mqtt-{name}": b"1"} for name in ("repeat", "replayed"))
QUEUED = {"mqtt-queued": b"unknown"}
BERLIN = {"time_zone": "Europe/Berlin"}


@pytest.fixture(autouse=True, params=["in bulk", "singly"])
def path(request, monkeypatch):
    if request.param == "singly":
        monkeypatch.setattr(TagBulkReader, "read", lambda *_: None)


def stored(payload, headers=None, recorded=NOW, topic="t", **options):
    """Return the time and the quality of each tag."""
    content = payload if isinstance(payload, bytes) else json.dumps(payload)
    records = records_of([(topic, content)], headers, recorded)
    (table,) = row_maker(records, **options).decode(records)
    return {row["tag"]: (row["_time"], row["quality"]) for row in table.to_pylist()}


@pytest.mark.parametrize(
    "name", ["timestamp", "Time", "ts", "@timestamp", "date_time", "time_utc", "created_at"]
)
@pytest.mark.parametrize(
    "stated",
    ["2026-02-28T16:30:00+05:30", "2026-02-28T11:00:00Z", S - 172_800, f"{S - 172_800}000"],
)
def test_a_usual_field_that_fixes_an_instant_counts(name, stated):
    assert stored({"v": 1, name: stated}, **BERLIN) == {"v": (NOW - 48 * HOUR, None)}


def test_an_envelope_may_have_the_time():
    assert stored({"params": {"ts": S - 60.0, "v": 1}}) == {"params.v": (NOW - MINUTE, None)}


@pytest.mark.parametrize(
    "other",
    [
        *({"time": each} for each in (12, 86_400_000, 1_234_567_890, 1_700_000_000, -S, 20260302)),
        *({"ts": each} for each in (S + 3_600, "2026-03-03T11:00:00Z", True, None, "", "11:00")),
        *({"Time": f"{year}-01-01T00:00:09{zone}"} for year in (1970, 2016) for zone in ("", "Z")),
        *({name: S - 60} for name in ("last_seen", "uptime", "sunrise", "boot_time")),
        {"date": "2026-03-02"},
        {"last_error": {"time": S - 60}},
        {"time": [S - 60]},
    ],
    ids=json.dumps,
)
def test_another_number_or_time_stays_a_reading(other):
    assert list(stored({"v": 1} | other, **BERLIN).values()) == [(NOW, None)] * 2


def test_a_named_field_wins_and_an_empty_name_turns_the_usual_ones_off():
    payload = {"timestamp": S - 60, "taken": S - 3_600}
    assert stored(payload, time_field=("taken",)) == {"timestamp": (NOW - HOUR, None)}
    assert stored(payload, time_field=("Time",)) == {"taken": (NOW - MINUTE, None)}
    assert stored(payload, time_field=("",)) == dict.fromkeys(payload, (NOW, None))


def test_a_payload_beyond_a_limit_has_its_time():
    payload = {f"k{number}": 0 for number in range(10_001)} | {"ts": S - 60}
    assert stored(payload) == {"value": (NOW - MINUTE, None)}


@pytest.mark.parametrize(
    ("clock", "headers", "time", "quality"),
    [
        ("11:59:00", None, NOW - MINUTE, None),
        ("11:30:00", None, NOW, "ambiguous_time"),
        ("10:59:58", None, NOW, "ambiguous_time"),
        ("04:00:00", None, NOW, "ambiguous_time"),
        ("16:30:00", None, NOW, None),
        ("10:20:00", None, NOW, "ambiguous_time"),
        ("10:20:00", QUEUED, NOW, "queued"),
        ("11:59:00", QUEUED, NOW, "queued"),
        ("16:30:00", QUEUED, NOW, "queued"),
        ("10:20:00", REPLAYED, None, "replayed"),
    ],
)
def test_a_local_time_is_confirmed_by_its_record_or_marked(clock, headers, time, quality):
    payload = {"Time": f"2026-03-02T{clock}", "v": 1}
    assert stored(payload, headers, **BERLIN)["v"] == (time, quality)


@pytest.mark.parametrize(
    ("clock", "wait", "age_s"),
    [
        ("11:59:45", b"20", 15),
        ("11:56:00", b"20", 240),
        ("12:04:00", b"20", -240),
        ("11:36:00", b"1499", 1_440),
        ("11:54:00", b"20", None),
        ("10:59:45", b"20", None),
        ("11:30:30", b"1499", None),  # half an hour behind, with a clock that is a little fast
        ("12:04:50", b"1499", None),  # half an hour ahead, with a slow one
        *(("11:59:45", wait, None) for wait in (b"1500", b"9" * 30, b"-1", b"\xff")),
    ],
)
def test_a_queued_local_time_counts_if_no_other_zone_fits_its_wait(clock, wait, age_s):
    payload = {"Time": f"2026-03-02T{clock}", "v": 1}
    expected = (NOW, "queued") if age_s is None else (NOW - timedelta(seconds=age_s), None)
    assert stored(payload, {"mqtt-queued": wait}, **BERLIN)["v"] == expected


def test_a_date_and_a_time_of_day_are_joined():
    payload = {"Date": "02.03.2026", "Time": "11:59:00", "v": 1}
    assert stored(payload, **BERLIN) == {"v": (NOW - MINUTE, None)}
    assert stored(payload | {"Date": "01.03.2026"}, **BERLIN)["v"] == (NOW, "ambiguous_time")
    assert stored(payload | {"Time": S - 60}) == dict.fromkeys(("Date", "v"), (NOW - MINUTE, None))


def test_a_time_of_creation_yields_to_any_other():
    payload = {"created_at": S - 3_600, "v": 1}
    assert stored(payload | {"measured_at": S - 60})["v"] == (NOW - MINUTE, None)
    assert stored(payload | {"updatedAt": S - 60})["v"] == (NOW, None)


def test_a_queued_local_time_is_trusted_once_it_is_named():
    payload = {"Time": "2026-03-02T10:00:00", "v": 1}
    assert stored(payload, QUEUED, **BERLIN)["v"] == (NOW, "queued")
    assert stored(payload, QUEUED, time_field=("Time",), **BERLIN) == {"v": (NOW - 2 * HOUR, None)}


def test_a_marked_time_is_counted_for_a_warning():
    records = records_of([("t", '{"Time": "2026-03-02T10:20:00", "v": 1}')] * 3, recorded=NOW)
    (maker := row_maker(records, **BERLIN)).decode(records)
    assert maker.notes == {Remark(NoteKind.MARKED_TIME, "Time"): 3}


FIRST, SKIPPED = datetime(2025, 10, 26, 0, 30, tzinfo=UTC), datetime(2026, 3, 29, 1, 30, tzinfo=UTC)


@pytest.mark.parametrize(
    ("recorded", "headers", "time", "quality"),
    [
        (FIRST + MINUTE, None, FIRST, None),
        (FIRST + 40 * MINUTE, QUEUED, FIRST, None),
        (FIRST + 61 * MINUTE, None, FIRST + HOUR, None),
        (FIRST + 61 * MINUTE, QUEUED, FIRST + HOUR, "ambiguous_time"),
        (FIRST + 100 * MINUTE, None, FIRST + HOUR, "ambiguous_time"),
        (FIRST + 9 * HOUR, None, FIRST, "ambiguous_time"),
        (SKIPPED + MINUTE, None, SKIPPED, None),
        (SKIPPED - 59 * MINUTE, None, SKIPPED, "ambiguous_time"),
    ],
)
def test_a_change_of_the_clocks_is_settled_or_marked(recorded, headers, time, quality):
    local = f"{recorded:%Y-%m-%d} 02:30:00"
    for payload in {"ts": local, "v": 1}, {"ts": local, "values": {"v": 1}}:
        found = stored(payload, headers, recorded, time_field=("ts",), **BERLIN)
        assert found == {"v": (time, quality)}


def test_only_a_queued_reading_without_a_time_of_its_own_is_marked():
    for payload in b"ON", b"\xff\0", {"v": 1}:
        assert list(stored(payload, QUEUED).values()) == [(NOW, "queued")]
    assert stored({"ts": S - 60, "v": 1}, QUEUED) == {"v": (NOW - MINUTE, None)}
    assert stored([{"n": "v", "v": 1, "t": -60}], QUEUED) == {"v": (NOW - MINUTE, "queued")}
    for sent_ms, expected in ((S - 60) * 1_000, (NOW - MINUTE, None)), (None, (NOW, "queued")):
        payload = sparkplug.payload(sparkplug.metric("v", None, 3, 1), sent_ms=sent_ms)
        assert stored(payload, QUEUED, topic="spBv1.0/hall/NDATA/edge") == {"v": expected}


def test_the_first_quality_that_applies_counts():
    bad = {"values": [{"id": "v", "v": 1, "q": False}]}
    for payload, headers, expected in [
        ({"v": 1}, REPEAT, (NOW, "maybe_repeated")),
        ({"v": 1}, REPEAT | REPLAYED, (None, "maybe_repeated")),
        (bad, REPEAT | QUEUED, (NOW, "maybe_repeated")),
        (bad, QUEUED, (NOW, "bad")),
        ({"v": 1}, REPLAYED | QUEUED, (None, "replayed")),
        ({"v": 1}, {"mqtt-repeat": b"0", "mqtt-queued": b""}, (NOW, None)),
    ]:
        assert stored(payload, headers) == {"v": expected}
