"""A month of 20 robots fails neither `lake gaps` nor an alert of the manual, but a fault does.

The robots are scripted, and their records have the month's times. The broker, the ingest, the
commands, the console's metrics and Prometheus's evaluation of the rules are real.
"""

import json
import subprocess
from collections import defaultdict
from contextlib import closing
from pathlib import Path

import pytest
from bridge_harness.processes import program
from lake_harness.gap_commands import explain, gaps, run, window
from lake_harness.plant import Plant
from lake_harness.recorders import Recorder, at
from msgspec.structs import replace
from polling import DEADLINE_S

from orderwire.net.monitoring.monitor import _formatted
from orderwire.pipeline import Lake
from orderwire.records.status.records import (
    Continuity,
    Page,
    RunHeartbeat,
    RunIdentity,
    encode_status,
    status_key,
)
from orderwire.records.status.topics import status_topic
from orderwire.server.broker import BrokerProcess
from orderwire.server.console.fleet.lakes import lake_families, source_rows
from orderwire.server.console.fleet.metrics import fleet_families
from orderwire.server.console.fleet.roster import SourceRoster
from orderwire.server.console.polling import PollResult

pytestmark = pytest.mark.needs("prometheus")


HOUR = 3_600
BOOT = {"since_boot_ms": 30_000, "missed_nothing_since_boot": True}
RULES = Path(__file__).parents[4] / "src/orderwire/cli/init/prometheus/fleet-rules.yml"


class Robot:
    """Writes one sample per hour while it runs."""

    def __init__(self, fleet, name):
        self.fleet, self.name, self.recorder, self.is_running = fleet, name, None, False

    def start(self, **continuity):
        previous = self.recorder.stream if self.recorder else 0
        self.recorder = Recorder(self.fleet.plant, self.name, shared=True)
        self.continuity = Continuity(previous, **continuity)
        self.started, self.written, self.is_running = self.fleet.now - 5, 0, True

    def write(self, *, arrives=True):
        self.written += 1
        self.recorder.began = self.fleet.now - self.written
        if arrives:
            self.recorder.send(self.written)
        self.report("running", self.fleet.now)

    def stop(self, at_shutdown):
        self.continuity = replace(self.continuity, at_shutdown=at_shutdown)
        self.report("stopped", self.fleet.now - 10)
        self.is_running = False

    def report(self, state, now):
        recorder = self.recorder
        recorder.serial += 1
        run_id, serial = recorder.stream, recorder.serial
        identity = RunIdentity(
            "bridge", "ros2", (f"{recorder.source}/**",), recorder.kafka_topic, 1
        )
        stream = replace(recorder.progress(self.written), first_ns=at(self.started))
        beat = RunHeartbeat(run_id, serial, state, at(self.started), at(now), serial)
        beat = replace(beat, written=self.written, clock_offset_ms=0, continuity=self.continuity)
        for record in Page(run_id, serial, 0, (stream,), (), identity), beat:
            self.fleet.log(status_topic(recorder.source), record, now)


class Fleet:
    """Scrapes the console's metrics once per hour."""

    def __init__(self, plant, size):
        self.plant, self.roster, self.hour, self.logs = plant, SourceRoster(), 0, defaultdict(list)
        self.robots = [Robot(self, f"r{number}") for number in range(size)]
        self.series, self.unsent, self.lake = defaultdict(dict), {}, None

    @property
    def now(self):
        return self.hour * HOUR

    def log(self, topic, record, now):
        value, time_ms = encode_status(record), at(now) // 10**6
        self.logs[topic].append((time_ms, value))
        self.unsent[topic, status_key(record)] = value, time_ms

    def poll(self):
        """Read the status topics as the console does."""
        fold, changed = self.roster.fold, set()
        for topic, log in self.logs.items():
            start = fold.topics[topic].position if topic in fold.topics else 0
            for offset in range(start, len(log)):
                fold.add(topic, offset, *log[offset])
                changed.add(topic)
        self.roster.update(changed)

    def ingest(self, status):
        for (topic, key), (value, time_ms) in self.unsent.items():
            self.robots[0].recorder.create(topic, 1, {})
            self.plant.producer.produce(topic, value, key, 0, timestamp=time_ms)
        assert self.plant.producer.flush(DEADLINE_S) == 0
        self.unsent.clear()
        self.plant.ingest()
        report = gaps(self.plant, status=status)
        summary = {"lakes": [{"lake": "lake", "readable": True}]}
        self.lake = PollResult(summary, {"sources": source_rows("lake", report)})
        return report

    def pass_hours(self, hours):
        for _ in range(hours):
            for robot in self.robots:
                if robot.is_running:
                    robot.write()
            self.poll()
            tables = {"sources": self.roster.rows(at(self.now) // 10**6), "ingests": []}
            families = fleet_families(PollResult({"warnings": []}, tables)) + lake_families(
                self.lake
            )
            for line in _formatted(families).decode().splitlines():
                if not line.startswith("#"):
                    name, _, value = line.rpartition(" ")
                    self.series[name][self.hour] = value
            self.hour += 1

    def assert_alerts(self, expected):
        """Compare the alerts that were ever pending or firing, except pending `SourceStopped`."""
        folder = self.plant.root.parent
        rules = RULES.read_text()
        (folder / "rules.yml").write_text(rules)
        series = [
            {"series": name, "values": " ".join(own.get(hour, "_") for hour in range(self.hour))}
            for name, own in self.series.items()
            if name.partition("{")[0] in rules
        ]
        ever = " or ".join(
            f"count_over_time(ALERTS{{{labels}}}[{self.hour}h])"
            for labels in ('alertname!="SourceStopped"', 'alertstate="firing"')
        )
        samples = [
            {"labels": f'{{alertname="{alert}",source="{robot.recorder.source}"}}', "value": 1}
            for alert, robot in expected
        ]
        query = {
            "expr": f"group by (alertname, source) ({ever})",
            "eval_time": f"{self.hour - 1}h",
            "exp_samples": samples,
        }
        case = {"interval": "1h", "input_series": series, "promql_expr_test": [query]}
        test = {"rule_files": ["rules.yml"], "evaluation_interval": "1h", "tests": [case]}
        (folder / "test.yml").write_text(json.dumps(test))
        command = [program("promtool"), "test", "rules", "test.yml"]
        done = subprocess.run(command, cwd=folder, capture_output=True, text=True)
        assert done.returncode == 0, done.stdout + done.stderr


@pytest.fixture
def plant(tmp_path):
    with (
        BrokerProcess.start(tmp_path / "log") as broker,
        closing(Plant(broker.address, tmp_path / "lake", "fleet")) as plant,
    ):
        yield plant


def test_a_healthy_month_ends_with_status_0_and_no_alert(plant):
    fleet = Fleet(plant, 20)
    for day in range(30):
        for robot in fleet.robots:
            robot.start(**BOOT)
        fleet.pass_hours(4)
        restarted = fleet.robots[day % len(fleet.robots)]
        restarted.stop(at_shutdown=False)
        restarted.start(missed_nothing=True)
        fleet.pass_hours(4)
        if day == 12:
            (retired := fleet.robots.pop()).stop(at_shutdown=False)
            run("fleet", "retire", retired.recorder.source, f"--bootstrap={plant.servers}")
            fleet.roster.fold.retire({retired.recorder.source: at(fleet.now) // 10**6})
        for robot in fleet.robots:
            robot.stop(at_shutdown=True)
        if day == 0:  # the ingest learns the brokers' clock from its second reading
            fleet.ingest(status=1)
        if day == 25:
            run("lake", "erase", f"--lake={plant.root}", f"--before={at(159 * HOUR) // 10**6}")
        if day % 10 == 9:
            report = fleet.ingest(status=0)
        fleet.pass_hours(16)
    assert {(gap["state"], gap["reason"]) for gap in report["gaps"]} == {
        ("stopped", "shutdown"),
        ("stopped", "retired"),
    }
    assert Lake(plant.root).rows("heat") == 8 * (19 * 23 + 6)
    gaps(plant, *window(20 * 24 * HOUR, 30 * 24 * HOUR), status=0)
    fleet.assert_alerts([])


def test_each_fault_raises_its_alert(plant):
    fleet = Fleet(plant, 6)
    killed, stopped, lossy, explained, in_container, paused = fleet.robots
    for robot in fleet.robots:
        robot.start()
    fleet.pass_hours(2)
    killed.is_running = False
    stopped.stop(at_shutdown=False)
    paused.stop(at_shutdown=False)
    in_container.stop(at_shutdown=None)
    for robot in lossy, explained:
        robot.write(arrives=False)
    fleet.pass_hours(1)
    killed.start()
    fleet.pass_hours(15)
    in_container.start(**BOOT)
    fleet.pass_hours(1)
    fleet.ingest(status=1)
    explain(plant, explained.recorder.source, 0, 3 * HOUR, "a test")
    explain(plant, paused.recorder.source, 0, 10**6 * HOUR, "a planned pause")
    fleet.ingest(status=1)
    fleet.pass_hours(3)
    fleet.assert_alerts(
        [
            ("SourceDown", killed),
            ("RecordingInterrupted", killed),
            ("LakeIncomplete", killed),
            ("SourceStopped", stopped),
            ("LakeIncomplete", lossy),
        ]
    )
