"""The state files of the bridges survive a power cut that discards everything not synced."""

import math
from contextlib import closing

import pytest
from registry_harness.sparkplug import payload
from spool_harness.disk import volatile_disk
from spool_harness.store import restore
from view_cluster import until

from orderwire.recorder.dds import known_topics
from orderwire.recorder.dds.endpoints import Profile
from orderwire.recorder.dds.progress import WriterProgress
from orderwire.recorder.mqtt.packets import MqttMessage
from orderwire.recorder.mqtt.sessions import MqttSessions
from orderwire.recorder.mqtt.sparkplug import NodeSequences
from orderwire.recorder.report import Report


@pytest.fixture
def disk(state_home):
    with volatile_disk(state_home) as tracked:
        yield tracked


def cut_power(disk, directory):
    restore(directory, disk.synced_image(directory))


def test_the_first_progress_of_a_dds_bridge_is_durable(disk, state_home):
    before = WriterProgress(Report())
    before.open(state_home, lambda topic: True)
    before.stop({"writer": ("rt/a", 10)})
    cut_power(disk, state_home)

    after = WriterProgress(report := Report())
    after.open(state_home, lambda topic: True)
    after.first_sample("writer", 15, has_history=False)
    assert report.dropped == {("in", "restart"): 4}


def test_the_known_dds_topics_are_durable(disk, state_home):
    profile = Profile(topic="rt/a", type_name="A")
    before = known_topics.KnownTopics(Report())
    before.open(state_home)
    before.add(profile)
    before.save()
    until(lambda: known_topics.FILE in disk.synced_image(state_home))
    cut_power(disk, state_home)

    after = known_topics.KnownTopics(Report())
    after.open(state_home)
    assert after.profiles == [profile]


def test_sparkplug_sequence_numbers_are_durable(disk, state_home):
    def message(kind, seq):
        return MqttMessage(0, 0, False, False, f"spBv1.0/hall/{kind}/edge", payload(seq=seq))

    before = NodeSequences(Report(), lambda topic: True)
    before.check(message("NBIRTH", 0), 0)
    before.save(state_home)
    cut_power(disk, state_home)

    after = NodeSequences(report := Report(), lambda topic: True)
    after.load(state_home)
    after.check(message("NDATA", 3), 0)
    after.expire(math.inf)
    assert report.dropped == {("in", "lost"): 2}


def test_the_record_of_an_mqtt_session_is_durable(disk, state_home):
    with closing(MqttSessions("plant:1883", "host", ["a/**"], None)) as sessions:
        sessions.choose()
        sessions.save(resumed=False)
    (record,) = state_home.rglob("*.json")
    assert disk.synced_image(record.parent).get(record.name) == record.read_bytes()
