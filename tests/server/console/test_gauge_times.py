"""The values of --gauge, the ages of values under wrong clocks, and the state file."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from orderwire.base import LocalProtocolError
from orderwire.server.console.gauges import state
from orderwire.server.console.gauges.latest import IDLE_MS_MAX, Latest
from orderwire.server.console.gauges.selection import GaugeSelection
from orderwire.server.console.gauges.state import GaugePass, GaugeReading
from orderwire.server.console.rows import Content

NOW, MINUTE, DAY = 1_800_000_000_000, 60_000, 86_400_000
FIXTURE = Path(__file__).with_name("fixtures") / "gauges_v1.json"


@pytest.mark.parametrize(
    ("gauge", "topic", "paths"),
    [
        ("plant/#=a, b.c[2]", "plant/hall/1", ["a", "b.c[2]"]),
        ("plant/+=(value)", "plant/hall/1", []),
        ("plant/*/1=(value)", "plant/hall/1", ["(value)"]),
        ("/hall 1/+=a", "%/hall%201/x", ["a"]),
        ("%/hall%201/**=a", "%/hall%201/x", ["a"]),
        ('id=7/#=["a=b,c"],d', "id=7/x", ['["a=b,c"]', "d"]),
        ("p=Oven A.heat,cpu.idle{a=1,b=2}", "p", ["Oven A.heat", "cpu.idle{a=1,b=2}"]),
        ('p="ns=2;s=Flow",d', "p", ['"ns=2;s=Flow"', "d"]),
        ("#=a", "not a name", []),
    ],
)
def test_a_gauge_selects_fields(gauge, topic, paths):
    assert [field.path for field in GaugeSelection([gauge]).fields(topic)] == paths


@pytest.mark.parametrize("gauge", ["plant/#", "=a", "p=", "p=a,", "p= ", "p=a[1", "p*=a", "p=a\n"])
def test_a_wrong_gauge_is_named(gauge):
    with pytest.raises(LocalProtocolError, match=r"--gauge '"):
        GaugeSelection([gauge])


@pytest.mark.parametrize(("mark", "value"), [(b"1", 143), (b"superseded", 144)])
def test_a_replayed_value_does_not_make_a_device_look_alive(mark, value):
    latest = Latest(GaugeSelection(["t=n"]), 1, [GaugeReading("t", "n", 144, 0, NOW, NOW, NOW)])
    content = Content(None, b'{"n": 143}', [("mqtt-replayed", mark)], None)
    record = SimpleNamespace(
        offset=lambda: 0,
        partition=lambda: 0,
        timestamp=lambda: (1, NOW + DAY),
        value=lambda: content.value,
        headers=lambda: content.headers,
    )
    latest.update("t", [record], lambda _: content, GaugePass(NOW + DAY, NOW + DAY, NOW, True), 0)
    assert (latest.readings["t", "n"].value, latest.readings["t", "n"].time_ms) == (value, NOW)


def ages(*arrivals, live=True):
    """Return the age of each value on arrival, given its arrival time and its timestamp."""
    previous, found = None, []
    for now, timestamp in arrivals:
        current = GaugePass(NOW + now, NOW + now, NOW - MINUTE, live or previous is None)
        time_ms = current.time_of(NOW + timestamp, previous)
        previous = GaugeReading("t", "f", 0, 0, NOW + timestamp, current.now_ms, time_ms)
        found.append(current.now_ms - time_ms)
    return found


@pytest.mark.parametrize("error", [0, 30_000, -30_000, DAY, -DAY, -NOW])
def test_a_constant_clock_error_changes_no_age(error):
    assert ages(*((at, at + error) for at in (0, MINUTE, 3 * DAY))) == [0, 0, 0]
    spooled = (0, error), (DAY, MINUTE + error), (DAY + 2_000, 60 * MINUTE + error)
    assert ages(*spooled) == [0, DAY - MINUTE, DAY + 2_000 - 60 * MINUTE]
    assert ages((0, error), (DAY, MINUTE + error), live=False) == [0, DAY - MINUTE]


def test_a_clock_that_steps_or_stands_leaves_no_device_looking_silent():
    assert ages((0, 0), (MINUTE, DAY), (2 * MINUTE, -DAY), (3 * MINUTE, -DAY)) == [0, 0, 0, 0]
    switched_off = (0, 0), (DAY, MINUTE), (DAY + MINUTE, 2 * MINUTE)
    assert ages(*switched_off)[-1] == 0


def test_a_backlog_from_the_future_does_not_look_fresh():
    after_outage = GaugePass(NOW, NOW, NOW - DAY, is_live=False)
    assert after_outage.time_of(NOW + DAY, None) == NOW - DAY
    assert after_outage.time_of(NOW - MINUTE, None) == NOW - MINUTE


@pytest.mark.parametrize(("stepped", "down"), [(DAY, DAY), (-DAY, 0)])
def test_a_stored_state_continues_even_if_the_host_clock_went_back(monkeypatch, stepped, down):
    saved = state.load(FIXTURE)
    assert saved.positions == [state.GaugePosition("plant", 0, 42)]
    monkeypatch.setattr(state, "wall_ms", lambda: saved.wall_ms + stepped)
    monkeypatch.setattr(state.time, "monotonic_ns", lambda: 5)
    now_ms = state.GaugeTimeline(saved).now_ms()
    latest = Latest(GaugeSelection(saved.gauges), 10, saved.readings)
    value, age, *_ = latest.families(now_ms)
    assert value.samples == [("", {"topic": "plant/boiler", "field": "celsius"}, 95.5)]
    assert age.samples[0][2] == 60 + down / 1_000
    latest.expire(now_ms)
    assert latest.readings
    latest.expire(now_ms + IDLE_MS_MAX)
    assert not latest.readings


@pytest.mark.parametrize("content", [b"", b"\xff", FIXTURE.read_bytes().replace(b":1,", b":2,")])
def test_an_unusable_file_is_reported(tmp_path, caplog, content):
    (file := tmp_path / "gauges.json").write_bytes(content)
    assert state.load(file) is None
    assert "taking the gauges from the log" in caplog.text
