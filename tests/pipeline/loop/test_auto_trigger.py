"""When `interval_s="auto"` commits, on a real broker.

Each scenario is a generator. `yield N` advances the trigger's clock by N seconds, and polls once.
The recorders' clocks are years behind, and their status records are those of release 0.6.0.
"""

import json
from contextlib import closing
from unittest.mock import patch

import pytest
from lake_harness.plant import Plant, Polls
from lake_harness.recorders import Recorder, at, listed

from orderwire.pipeline import Lake, OptionError, TopicSource, find_gaps, ingest_fleet
from orderwire.pipeline.ingestion import status_watch
from orderwire.pipeline.ingestion.auto import trigger
from orderwire.pipeline.ingestion.fleet import destination
from orderwire.pipeline.log import kafka_client
from orderwire.pipeline.log.kafka_client import KafkaClient
from orderwire.pipeline.maintenance.upkeep import Upkeep
from orderwire.records.enrolled import samples_topic
from orderwire.records.status.records import TRIGGER_STORM, Drop, StreamStatus, WindowStatus


class Robot(Recorder):
    """An enrolled robot, whose topics share one Kafka topic."""

    def __init__(self, plant, name, config):
        super().__init__(plant, name, shared=True)
        self.kafka_topic = samples_topic(self.source)
        self.topic = f"{self.source}/** in {self.kafka_topic}"
        self.create(self.kafka_topic, 1, config or {})
        self.uploaded = 0

    def upload(self, count=1, **options):
        self.write(*range(self.uploaded + 1, self.uploaded + count + 1), **options)
        self.uploaded += count

    def report(self, backlog=0, **options):
        self.announce(self.uploaded + backlog, self.uploaded, **options)


class Fleet:
    def __init__(self, plant):
        self.plant = plant
        self.lake = Lake(plant.root)
        self.robots = []
        self.now = 0
        self.progress = None

    def robot(self, config=None):
        self.robots.append(Robot(self.plant, f"r{len(self.robots)}", config))
        return self.robots[-1]

    @property
    def waiting(self):
        rows = sum(map(self.lake.rows, self.lake.tables()))
        return sum(each.uploaded for each in self.robots) - rows

    def start(self, *sensors):
        """Get past the first records and heartbeats, and end with a commit."""
        for _ in range(2):
            for robot in self.robots:
                for sensor in "heat", *sensors:
                    robot.upload(sensor=sensor)
                robot.report()
            yield 300
        assert self.waiting == 0

    def follow(self, scenario, interval_s="auto", **options):
        def steps():
            for seconds in scenario:
                self.now += seconds
                yield

        ingest_fleet(
            self.plant.spark,
            TopicSource(bootstrap=self.plant.servers),
            self.lake,
            topic_pattern=rf"orderwire_source\.{self.plant.site}\.r\d",
            interval_s=interval_s,
            stop=Polls(steps()),
            on_progress=lambda progress: setattr(self, "progress", progress),
            **options,
        )


@pytest.fixture
def fleet(servers, tmp_path, monkeypatch):
    with closing(Plant(servers, tmp_path, "fleet")) as plant:
        fleet = Fleet(plant)
        monkeypatch.setattr(trigger, "monotonic", lambda: fleet.now)
        yield fleet


def window(end_s, *, is_trigger=True):
    return WindowStatus(7, at(0), at(end_s), is_trigger, False, True, 0, 0, 0)


def test_ordinary_records_wait_for_five_minutes_or_a_stop(fleet):
    robot = fleet.robot()

    def scenario():
        yield from fleet.start()
        robot.upload()
        robot.report()
        yield 295
        assert (fleet.waiting, fleet.progress.lag_records, fleet.progress.outage) == (1, 1, "")
        yield 5
        assert fleet.waiting == 0
        robot.upload()
        yield 60
        robot.upload()
        assert fleet.waiting == 2

    fleet.follow(scenario())
    assert (fleet.waiting, fleet.progress.lag_records) == (0, 0)


def test_polls_reuse_their_connections(fleet):
    topic = fleet.robot().kafka_topic
    with (
        patch.object(kafka_client, "AdminClient", wraps=kafka_client.AdminClient) as connect,
        closing(KafkaClient([("bootstrap.servers", fleet.plant.servers)])) as client,
    ):
        assert client.topic_ids([topic]) == client.topic_ids([topic]) != {}
    assert connect.call_count == 1


def test_a_start_a_new_robot_and_a_new_topic_do_not_wait(fleet):
    first = fleet.robot()
    first.upload()

    def scenario():
        assert fleet.waiting == 0
        yield 100
        second = fleet.robot()
        for _ in range(2):
            second.upload()
            yield 15
            assert fleet.waiting == 0
        second.upload()
        yield 100
        assert fleet.waiting == 1
        first.upload(sensor="flow")
        yield 1
        assert fleet.waiting == 0

    fleet.follow(scenario())


def test_enough_records_or_bytes_are_committed_at_once(fleet, monkeypatch):
    monkeypatch.setattr(trigger, "ENOUGH_RECORDS", 10)
    monkeypatch.setattr(trigger, "ENOUGH_BYTES", 10_000)
    robot = fleet.robot()

    def scenario():
        yield from fleet.start()
        for count, waiting in (9, 9), (1, 0):
            robot.upload(count)
            yield 1
            assert fleet.waiting == waiting
        for waiting in 2, 0:
            robot.upload(value=json.dumps({"frame": "x" * 6_000}))
            robot.upload()
            yield 1
            assert fleet.waiting == waiting
        robot.upload(8)
        yield 15
        assert fleet.waiting == 0, "at this rate, records are urgent without being read"
        robot.upload(11)

    fleet.follow(scenario())
    assert fleet.waiting == 11, "a stop does not work off a long backlog"


def test_maintenance_waits_once_for_an_alarm_that_arrived_during_a_batch(fleet):
    robot = fleet.robot()
    land, ends_s, maintained = destination.FleetDestination.land, [], []

    def land_and_alarm(*arguments):
        land(*arguments)
        if ends_s:
            robot.report(windows=[window(ends_s.pop())])

    def scenario():
        yield from fleet.start()
        ends_s.extend([9, 8, 7])
        for _ in range(4):
            robot.upload()
            before = upkeep.call_count
            yield 300
            maintained.append(upkeep.call_count > before)

    with (
        patch.object(destination.FleetDestination, "land", land_and_alarm),
        patch.object(Upkeep, "run") as upkeep,
    ):
        fleet.follow(scenario())
    assert maintained == [False, True, False, True]


def test_new_merged_and_refused_triggers_are_alarms(fleet):
    robot = fleet.robot()
    storms = [Drop(f"{robot.source}/eye", TRIGGER_STORM, at(9), at(end), None) for end in (10, 11)]
    statuses = [{"windows": [window(5)]}, {"windows": [window(8)]}]
    statuses += [{"windows": [window(8)], "drops": [storm]} for storm in storms]

    def scenario():
        yield from fleet.start()
        for status in statuses:
            robot.upload()
            robot.report(**status)
            yield 15
            assert fleet.waiting == 0, status
            robot.report(**status)
            yield 15
            robot.upload()
            robot.report(**status)
            yield 15
            assert fleet.waiting == 1, status

    fleet.follow(scenario())


def test_a_stuck_alarm_without_a_ring_commits_every_15_seconds(fleet):
    robot = fleet.robot()

    def scenario():
        yield from fleet.start("alarm", "alarm_test")
        for waiting in 1, 2, 0, 1, 2, 0:
            robot.upload(sensor="alarm")
            yield 5
            assert fleet.waiting == waiting
        robot.upload(sensor="alarm_test")
        yield 60
        assert fleet.waiting == 1

    fleet.follow(scenario(), alarm_topics="/alarm")


def test_causes_in_the_backlog_of_another_robot_do_not_wait(fleet):
    alarmed, offline = fleet.robot(), fleet.robot()

    def scenario():
        yield from fleet.start()
        alarmed.upload()
        alarmed.report(windows=[window(5)])
        yield 15
        yield 3_600
        # Its backlog never ends, but only four samples can precede the alarm.
        for waiting in 0, 0, 0, 0, 1:
            offline.upload()
            offline.report(backlog=2)
            yield 60
            assert fleet.waiting == waiting

    fleet.follow(scenario())


def test_each_part_of_a_slow_requested_window_is_committed(fleet):
    robot = fleet.robot()

    def scenario():
        yield from fleet.start()
        for frames, waiting in (1, 0), (2, 0), (2, 1), (3, 0), (3, 1):
            names = 9, robot.topic, robot.kafka_topic
            upload = StreamStatus(*names, 3, frames, 3, at(0), at(5), is_window=True)
            robot.upload()
            robot.report(windows=[window(5, is_trigger=False)], others=[upload])
            yield 60
            assert fleet.waiting == waiting

    fleet.follow(scenario())


def test_waiting_records_are_pending_and_hide_no_loss(fleet, monkeypatch):
    monkeypatch.setattr(status_watch, "INTERVAL_MAX_S", 0)
    robot = fleet.robot()
    lossy = StreamStatus(9, robot.topic, robot.kafka_topic, 4, 4, 4, at(0), at(1))
    lost = "lost", 4, None, 0, 1

    def scenario():
        yield from fleet.start()
        robot.upload()
        robot.report(others=[lossy])
        yield 300
        assert listed(find_gaps(fleet.lake)) == [lost]
        robot.upload(5)
        robot.report(others=[lossy])
        robot.upload(2)
        yield 60
        announced = "pending", 5, "not_ingested", 3, 8
        unannounced = "pending", 2, "not_ingested", 8, None
        assert listed(find_gaps(fleet.lake)) == [unannounced, lost, announced]

    fleet.follow(scenario())
    assert listed(find_gaps(fleet.lake)) == [lost]


@pytest.mark.parametrize(
    "config",
    [
        {"retention.ms": "120000"},
        {"retention.bytes": "20000"},
        {"cleanup.policy": "compact"},
        None,
    ],
    ids=["time", "size", "compacted", "unreadable"],
)
def test_records_are_committed_before_the_log_may_delete_them(fleet, monkeypatch, config):
    robot = fleet.robot(config)
    if config is None:
        monkeypatch.setattr(KafkaClient, "topic_settings", lambda *_: {})

    def scenario():
        yield from fleet.start()
        for waiting in 1, 0:
            robot.upload()
            yield 8
            assert fleet.waiting == waiting

    fleet.follow(scenario())


@pytest.mark.parametrize(
    ("options", "message"),
    [({"interval_s": "5m"}, "seconds or 'auto'"), ({"alarm_topics": [""]}, "no alarm topic")],
)
def test_invalid_options_are_refused(fleet, options, message):
    with pytest.raises(OptionError, match=message):
        fleet.follow([], **options)
