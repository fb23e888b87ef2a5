"""An import doubles nothing that a bridge or another file has supplied with other times."""

import json
import time
from collections import Counter
from datetime import UTC, datetime
from random import Random

import pytest
from lake_harness import plant as devices
from lake_harness.inline_spark import inline_spark
from lake_harness.recorders import SECOND, Recorder, at
from msgspec.structs import replace
from polling import DEADLINE_S

from orderwire.pipeline import import_history
from orderwire.pipeline.ingestion.history import matching
from orderwire.records.records import RecordHeader, encode_header
from orderwire.records.status.records import QUEUED, Drop

WAITED = {"mqtt-queued": "unknown"}


class Bridge(Recorder):
    """A run from second 0, whose messages have the record times that a test wants."""

    def __init__(self, site):
        super().__init__(site, shared=True)
        self.count, self.press = 0, f"{self.source}/press"
        self.last_s = 1
        """The time of the last message, as the status reports it."""

    def receive(self, seconds, payload, headers=()):
        self.count += 1
        fields = self.stream, self.count, self.topic, self.kafka_topic, "bridge", at(seconds)
        own = {
            "orderwire": encode_header(RecordHeader(1, *fields)),
            "orderwire-prefix": self.source,
        }
        self.plant.producer.produce(
            self.kafka_topic,
            json.dumps(payload),
            self.press,
            headers=own | dict(headers),
            timestamp=at(seconds) // 10**6,
        )

    def ingest(self, until, *drops, waiting=0, **status):
        """Each drop is a reason, a start and an end."""
        assert self.plant.producer.flush(DEADLINE_S) == 0
        drops = [Drop("", reason, at(start), at(end), None) for reason, start, end in drops]
        last = self.count + waiting
        self.announce(last, self.count, until=until, drops=drops, kind="mqtt", **status)
        self.plant.ingest(topics=[self.kafka_topic], payload_format="tags")

    def progress(self, last, acknowledged=None):
        return replace(super().progress(last, acknowledged), last_ns=at(self.last_s))


@pytest.fixture
def bridge(plant, servers):
    site = devices.Plant(servers, plant.lake.root, "typed")
    yield Bridge(site)
    site.close()


def part(seconds):
    return {"good": 1, "serial": round(seconds * 1_000)}


def iso(seconds):
    return datetime.fromtimestamp(at(seconds) / SECOND, UTC).isoformat()


def parts_csv(times, stamp=lambda seconds: seconds):
    lines = (f"{iso(stamp(each))},1,{part(each)['serial']}\n" for each in times)
    return "time,good,serial\n" + "".join(lines)


def received_lines(topic, messages):
    lines = (
        {"tst": iso(when), "topic": topic, "payload": json.dumps(payload)}
        for when, payload in messages.items()
    )
    return "\n".join(map(json.dumps, lines))


def check_parts(plant, times):
    rows = plant.rows("tag", "number")
    assert sorted(n for tag, n in rows if tag == "serial") == [part(t)["serial"] for t in times]
    assert Counter(tag for tag, _ in rows)["good"] == len(times)


def imported(plant, tag=None):
    """Return the second and the number of each imported row."""
    return [
        (round(datetime.fromisoformat(f"{when}Z").timestamp() - at(0) / SECOND), number)
        for when, own, number, live in plant.rows("_time", "tag", "number", "_timestamp_ms")
        if not live and tag in (None, own)
    ]


CLOCKS = {
    "a little later": lambda seconds: seconds + 0.003,
    "whole seconds": int,
    "nearer to the next": lambda seconds: seconds + 1.4,
    "slow": lambda seconds: seconds - 41,
    "fast": lambda seconds: seconds + 27,
    "unsteady": lambda seconds: seconds + Random(seconds).uniform(-0.3, 0.3),
}


@pytest.mark.parametrize("clock", CLOCKS)
def test_only_the_gaps_and_the_earlier_time_are_filled(plant, bridge, clock):
    times = [each + 0.1 + Random(each).random() * 0.8 for each in range(-100, 900, 2)]
    recorded = [each for each in times if 0 < each < 400 or 440 < each < 450 or each > 500]
    for each in recorded:
        bridge.receive(each, part(each))
    bridge.ingest(1_000, ("disconnected", 390, 440), ("server_queue", 445, 500))
    content = parts_csv(times, CLOCKS[clock])
    done = plant.load(content, topic=bridge.press)
    check_parts(plant, times)
    assert (done.rows, done.errors) == (2 * (len(times) - len(recorded)), [])
    assert done.recorded + done.duplicates == 2 * len(recorded)
    assert f"{done.recorded:,} readings were left out" in done.warnings[0]
    assert plant.load(content, topic=bridge.press).rows == 0


def test_mosquitto_subs_file_of_a_burst_at_the_start(plant, bridge):
    times = [0.01 + each / 1_000 for each in range(20)]
    for each in times:
        bridge.receive(each, part(each))
    bridge.ingest(10)
    content = received_lines(bridge.press, {each - 0.02: part(each) for each in times})
    done = plant.load(content, topic=None)
    assert (done.rows, done.recorded, done.errors) == (0, 40, [])


@pytest.mark.parametrize("is_marked", [True, False], ids=["marked", "as of 0.8.0"])
def test_queued_readings_are_not_doubled(plant, bridge, monkeypatch, is_marked):
    """The server's queue kept the first 30 messages of the outage."""
    monkeypatch.setattr(matching, "PERIOD_BYTES", 4_000)
    monkeypatch.setattr(matching, "_SAMPLE_BYTES", 500)
    times = list(range(5, 1_500, 10))
    for each in times:
        if 200 < each < 500:
            bridge.receive(1_200.5 + each / 1e4, part(each), WAITED if is_marked else {})
        elif not 500 < each < 1_200:
            bridge.receive(each, part(each))
    late = [(QUEUED, 200, 1_200.6)] * is_marked
    bridge.ingest(1_600, ("disconnected", 200, 1_200), *late)
    plant.load(parts_csv(times, lambda seconds: seconds + 0.2), topic=bridge.press)
    check_parts(plant, times)
    added = [
        (when, tag) for when, tag, live in plant.rows("_time", "tag", "_timestamp_ms") if not live
    ]
    assert set(Counter(when for when, _ in added).values()) == {2}


def test_a_time_whose_readings_all_waited_is_not_filled(plant, bridge):
    for each in (20, 30):
        bridge.receive(100, {"kwh": each + 0.123}, WAITED)
    bridge.ingest(200, (QUEUED, 10, 100))
    done = plant.load(f"time,kwh\n{iso(20)},20.1\n{iso(30)},30.1\n", topic=bridge.press)
    assert (done.rows, done.recorded) == (0, 2)


@pytest.mark.parametrize("has_queued", [False, True])
def test_a_replayed_value_is_the_last_equal_reading_of_its_outage(plant, bridge, has_queued):
    bridge.receive(5, {"on": 1})
    if has_queued:
        bridge.receive(99.9, {"on": 0}, WAITED)
    bridge.receive(100, {"on": 0}, {"mqtt-replayed": "1"})
    bridge.receive(100.2, {"on": 0})
    bridge.ingest(200, ("disconnected", 10, 100))
    states = {5.1: 1, 20: 0, 40: 1, 60: 0, 100.2: 0}
    content = "time,on\n" + "".join(f"{iso(when)},{on}\n" for when, on in states.items())
    for _ in range(2):
        plant.load(content, topic=bridge.press)
        assert imported(plant) == [(20, 0), (40, 1)][has_queued:]


@pytest.mark.parametrize("ahead_s", [0, 7])
def test_readings_that_a_device_buffered_are_found_by_their_arrival(plant, bridge, ahead_s):
    """The server returns at 130 s. The device sends what it has kept, and the bridge follows."""
    times = range(10, 200, 2)
    lost = [100, 102]
    for each in times:
        if each not in lost:
            arrival = 132 + each / 1e4 if 100 <= each <= 132 else each + 0.01
            bridge.receive(arrival, {"timestamp": iso(each)} | part(each))
    bridge.ingest(300, ("disconnected", 99, 132))
    content = parts_csv(times, lambda seconds: ahead_s + (130 if 102 < seconds < 130 else seconds))
    plant.load(content, topic=bridge.press)
    assert sorted(value for _, value in imported(plant) if value != 1) == [100_000, 102_000]


def test_other_topics_show_the_clock_of_a_topic_whose_values_repeat(plant, bridge):
    press, oven = bridge.press, f"{bridge.source}/oven"
    lines = ["time,topic,serial,kw"]
    for each in range(10, 300, 5):
        is_lost, has_waited = 150 <= each < 200, 100 <= each < 150
        kw = each // 5 % 2
        lines += [f"{iso(each + 7)},{press},{each},", f"{iso(each + 7)},{oven},,{kw}"]
        if not (is_lost or has_waited):
            bridge.press = press
            bridge.receive(each, {"serial": each})
        if not is_lost:
            bridge.press = oven
            arrival = 199 + each / 1e4 if has_waited else each + 0.01
            bridge.receive(arrival, {"timestamp": iso(each), "kw": kw})
    bridge.ingest(400, ("disconnected", 99, 199))
    plant.load("\n".join(lines) + "\n", topic=None)
    assert [when - 7 for when, _ in imported(plant, "kw")] == list(range(150, 200, 5))


@pytest.mark.parametrize("age_s", [30, 300, 86_400])
def test_a_lines_arrival_decides_whether_it_fell_in_a_gap(plant, bridge, monkeypatch, age_s):
    """The file lacks the messages that waited, whose equal values are therefore no partners."""
    monkeypatch.setattr(matching, "PERIOD_BYTES", 4_000)
    monkeypatch.setattr(matching, "_SAMPLE_BYTES", 500)
    sent = {each: {"timestamp": iso(each - age_s)} | part(each) for each in range(5, 1_500, 10)}
    for each in list(sent):
        if 1_000 < each < 1_020:
            bridge.receive(1_100, sent.pop(each), WAITED)
        elif not 1_020 < each < 1_100:
            bridge.receive(each, sent[each])
    bridge.ingest(1_600, ("disconnected", 1_000, 1_100))
    for _ in range(2):
        plant.load(received_lines(bridge.press, sent), topic=None)
        check_parts(plant, range(5, 1_500, 10))
    assert imported(plant, "good") == [(each - age_s, 1) for each in range(1_025, 1_100, 10)]


def test_a_lines_arrival_finds_the_rows_that_lack_its_own_time(plant, bridge):
    """Only the import knows the time field."""
    sent = {each: {"made": iso(each - 86_400)} | part(each) for each in range(5, 200, 10)}
    for each, payload in sent.items():
        if 100 < each < 120:
            bridge.receive(150, payload, WAITED)
        elif not 120 < each < 150:
            bridge.receive(each, payload)
    bridge.ingest(300, ("disconnected", 100, 150))
    plant.load(received_lines(bridge.press, sent), topic=None, time_field="made")
    check_parts(plant, sent)


@pytest.mark.parametrize("clock", ["device", "receipt"])
def test_a_gateways_old_readings(plant, bridge, clock):
    times = range(10, 100, 5)
    for each in times[:-3]:
        bridge.receive(each, {"timestamp": iso(each - 86_400)} | part(each))
    bridge.ingest(200, ("disconnected", 50, 100))
    offset = -86_400 if clock == "device" else 0.2
    plant.load(parts_csv(times, lambda seconds: seconds + offset), topic=bridge.press)
    check_parts(plant, times)


def test_a_file_that_ends_where_the_recording_begins_loses_nothing(plant, bridge):
    for each in range(60):
        bridge.receive(each + 0.2, {"good": 1})
    bridge.ingest(100)
    content = "time,good\n" + "".join(f"{iso(each + 0.2)},1\n" for each in range(-60, 0))
    assert plant.load(content, topic=bridge.press).rows == 60


def test_other_series_and_other_names(plant, bridge):
    bridge.receive(20, {"params": {"switch:0": {"total": [5]}}})
    bridge.ingest(100)
    content = f"time,params_switch:0_total_0,rssi\n{iso(-500)},4,\n{iso(20.1)},5,-60\n"
    done = plant.load(content, topic=bridge.press)
    live = "params.switch:0.total[0]"
    assert plant.rows("tag", "number") == [(live, 4), (live, 5), ("rssi", -60)]
    _, other, alias = done.warnings
    assert "1 new readings belong to series that the live recording lacks" in other
    assert f"'params_switch:0_total_0' for '{live}'" in alias
    assert plant.load(content, topic="old/press").rows == 3


def test_the_history_of_a_device_that_joined_later(plant, bridge):
    bridge.receive(900_000, part(900_000))
    bridge.ingest(1_000_000)
    plant.load(parts_csv([100, 900_000], lambda seconds: seconds + 0.1), topic=bridge.press)
    check_parts(plant, [100, 900_000])


def test_a_devices_own_log_can_fill_a_time_without_a_gap(plant, bridge):
    times = range(10, 100, 10)
    for each in times[::2]:
        bridge.receive(each, part(each))
    bridge.ingest(200)
    content = parts_csv(times, lambda seconds: seconds - 0.1)
    assert plant.load(content, topic=bridge.press).rows == 0
    plant.load(content, topic=bridge.press, fill_covered=True)
    check_parts(plant, times)


@pytest.mark.parametrize("cause", ["backlog", "disconnected", "new topic"])
def test_an_import_that_precedes_the_ingest_waits_for_it(plant, bridge, cause):
    times = [10, 20, 30, 40]
    topic, bridge.last_s = bridge.press, 40
    bridge.press += "/other" * (cause == "new topic")
    bridge.receive(10, {"other": 1} if cause == "new topic" else part(10))
    bridge.press = topic
    if cause == "backlog":
        bridge.ingest(100, waiting=3)
    else:
        bridge.last_s = 10
        bridge.ingest(*([100, ("disconnected", 15, 100)] if cause == "disconnected" else [15]))
    content = parts_csv(times[1:], lambda seconds: seconds + 0.1)
    done = plant.load(content, topic=topic)
    assert (done.rows, done.waiting, "--ahead-of-ingest" in done.errors[0]) == (0, 6, True)
    assert plant.load(content, topic=topic, ahead_of_ingest=True).rows == 6


def test_recent_readings_before_the_first_ingest_are_announced(plant):
    (warning,) = plant.load(f"time,a\n{int(time.time())},1\n").warnings
    assert "no live recording yet" in warning


@pytest.mark.parametrize("clock", CLOCKS)
@pytest.mark.parametrize("is_one_import", [False, True])
def test_two_collectors_files(plant, clock, is_one_import):
    times = [each + 0.1 + Random(each).random() * 0.8 for each in range(0, 600, 2)]
    files = [
        plant.file(parts_csv(times[:150] + times[160:200]), "first.csv"),
        plant.file(parts_csv(times[100:], CLOCKS[clock]), "second.csv"),
    ]
    for _ in range(2):
        for some in [files] if is_one_import else files:
            import_history(inline_spark(), plant.lake, some, "plant", topic="t")
        check_parts(plant, times)


def test_one_collectors_successive_files_lose_nothing(plant):
    for name, numbers in (
        ("a.csv", range(50)),
        ("c.csv", range(90, 150)),
        ("b.csv", range(45, 90)),
    ):
        plant.load("time,a\n" + "".join(f"{iso(each / 10)},1\n" for each in numbers), name)
    assert len(plant.rows("number")) == 150
