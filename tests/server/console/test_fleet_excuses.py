"""Shutdowns and new names excuse a source only with evidence, in the account and the console."""

import pytest
from msgspec.structs import replace
from web_harness.fleet import status_records

from orderwire.pipeline.account.derive import derive
from orderwire.pipeline.account.evidence import Evidence, TopicLog
from orderwire.records.enrolled import samples_topic
from orderwire.records.status.fold import StatusFold
from orderwire.records.status.records import Continuity, RunIdentity, encode_status
from orderwire.records.status.topics import COMMON_TOPIC, status_topic
from orderwire.server.console.fleet.roster import SourceRoster

NOW = 1_800_000_000_000
MINUTE = 60_000
DAY = 1_440 * MINUTE


class Fleet:
    """Times are milliseconds after `NOW`. Each run has begun a minute before its status."""

    def __init__(self, *enrolled):
        self.fold, self.roster = StatusFold(), SourceRoster()
        self.fold.enrolled = self.roster.fold.enrolled = frozenset(enrolled)
        self.logs, self.serial = {}, 0

    def report(self, name, run, at, state="running", *, kind="ros2", stream=None, **continuity):
        self.serial += 1
        kafka_topic = samples_topic(name) if name in self.fold.enrolled else "fleet"
        self.logs[kafka_topic] = TopicLog({0: 0}, ends={})
        fields = {"serial": self.serial, "state": state, "continuity": Continuity(**continuity)}
        page, heartbeat = status_records(run, NOW + at, **fields)
        own = replace(page.streams[0], topic=f"{name}/t", kafka_topic=kafka_topic, **stream or {})
        identity = RunIdentity("bridge", kind, (f"{name}/**",), kafka_topic)
        topic = status_topic(name) if name else COMMON_TOPIC
        for fold in self.fold, self.roster.fold:
            for record in replace(page, streams=(own,), identity=identity), heartbeat:
                fold.add(topic, self.serial, NOW + at, encode_status(record))
        self.roster.update([topic])

    def gaps(self, at):
        """Return the state, reason and start of each gap of r1."""
        sources = StatusFold(self.fold.topics).sources()  # a lake does not store `enrolled`
        report = derive(Evidence(logs=self.logs, arrived={}, sources=sources, read_ms=NOW + at))
        own = [gap for gap in report.gaps if gap.source == "r1"]
        return [(gap.state, gap.reason, gap.start_ns // 10**6 - NOW) for gap in own]

    def row(self, at):
        return {row["source"]: row for row in self.roster.rows(NOW + at)}.get("r1")


def test_a_shutdown_excuses_a_long_weekend_and_no_more():
    fleet = Fleet()
    fleet.report("r1", 1, 0, "stopped", at_shutdown=True)
    assert fleet.gaps(4 * DAY) == [("stopped", "shutdown", 0)]
    assert fleet.row(4 * DAY)["switched_off"]
    expired = [("stopped", "shutdown", 0), ("unknown", "long_shutdown", 4 * DAY)]
    assert fleet.gaps(4 * DAY + 1) == expired
    assert not fleet.row(4 * DAY + 1)["switched_off"]
    fleet.report("r1", 2, 10 * DAY, previous=1, since_boot_ms=9_000, missed_nothing_since_boot=True)
    assert fleet.gaps(10 * DAY) == expired
    assert not fleet.row(10 * DAY)["unknown_gaps"]  # or a planned pause would end with an alert


def test_a_shutdown_never_excuses_an_mqtt_servers_messages():
    fleet = Fleet()
    fleet.report("r1", 1, 0, "stopped", kind="mqtt", at_shutdown=True)
    assert fleet.gaps(MINUTE) == [("unknown", "after_account", 0)]
    assert not fleet.row(MINUTE)["switched_off"]
    fleet.report("r1", 2, DAY, kind="mqtt", previous=1, since_boot_ms=9_000)
    assert fleet.gaps(DAY) == [("unknown", "stopped", 0)]


def test_the_time_since_a_boot_is_unknown_without_evidence():
    fleet = Fleet()
    fleet.report("r1", 1, 0, "stopped", at_shutdown=True)
    fleet.report("r1", 2, DAY, previous=1, since_boot_ms=2 * MINUTE)
    booted = DAY - 3 * MINUTE
    assert fleet.gaps(DAY) == [("stopped", "shutdown", 0), ("unknown", "stopped", booted)]
    assert [loss["start_ms"] - NOW for loss in fleet.roster.losses()] == [booted]


def test_a_copy_of_a_running_robots_spool_never_hides_it():
    fleet = Fleet()
    fleet.report("r1", 1, 0)
    fleet.report("r3", 2, 2 * MINUTE, previous=1, renamed_from=(1,))
    assert fleet.row(2 * MINUTE)["state"] == "offline"
    fleet.report("r1", 1, 3 * MINUTE)
    assert fleet.gaps(3 * MINUTE) == []
    fleet.report("r1", 1, DAY, "stopped")
    for day in range(3, 30):
        fleet.report("r3", day, day * DAY, previous=day - 1, renamed_from=(1,))
    assert fleet.row(30 * DAY)["state"] == "stopped"
    assert fleet.gaps(30 * DAY) == [("unknown", "after_account", DAY)]


@pytest.mark.parametrize(
    ("claimant", "enrolled"), [("r3", ["r1", "r3"]), ("r3", ["r1"]), ("r3", ["r3"]), ("", [])]
)
def test_no_other_login_can_rename_a_stopped_robot(claimant, enrolled):
    fleet = Fleet(*enrolled)
    fleet.report("r1", 1, 0, "stopped")
    fleet.report(claimant, 2, DAY, previous=1, missed_nothing=True, renamed_from=(1,))
    assert fleet.row(DAY)["state"] == "stopped"
    assert fleet.gaps(DAY) == [("unknown", "after_account", 0)]


def test_a_new_name_is_void_once_the_old_one_reports_again():
    fleet = Fleet()
    fleet.report("r1", 1, 0, "stopped")
    fleet.report("r3", 2, DAY, previous=1, missed_nothing=True, renamed_from=(1,))
    assert (fleet.row(DAY), fleet.gaps(DAY)) == (None, [])
    fleet.report("r1", 3, 2 * DAY, previous=1)
    assert fleet.row(2 * DAY)["state"] == "online"
    assert fleet.gaps(2 * DAY) == [("unknown", "stopped", 0)]


@pytest.mark.parametrize("enrolled", [["r1", "r3"], ["r1"], ["r3"], []])
@pytest.mark.parametrize("inherited", [True, False])
def test_listing_another_robots_stream_does_not_hide_its_losses(enrolled, inherited):
    fleet = Fleet(*enrolled)
    fleet.report("r1", 1, 0, stream={"last": 5, "acknowledged": 5, "held": 5})
    fleet.report("r3", 2, 0, stream={"id": 1, "inherited": inherited})
    assert fleet.gaps(0) == [("lost", None, -MINUTE)]
