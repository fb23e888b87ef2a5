"""Bridges continue from the state directories of a release. See `capture_fleet.py`."""

import contextlib

import pytest
import released
from bridge_harness import released_bridges as bridges
from bridge_harness.released_robots import publish_dds, start_broker
from namespaces import network
from polling import DEADLINE_S
from released import expected

from orderwire import sync
from orderwire.pipeline import Lake, find_gaps

pytestmark = [
    pytest.mark.parametrize("release", released.releases_with("bridges")),
    pytest.mark.needs("root"),
]
ADEADLINE_SUBSCRIBER = """
import time
from cyclonedds.builtin import BuiltinDataReader, BuiltinTopicDcpsSubscription
from cyclonedds.domain import DomainParticipant

participant = DomainParticipant(0)
subscribers = BuiltinDataReader(participant, BuiltinTopicDcpsSubscription)
while not any(each.topic_name == "rt/text" for each in subscribers.take(100)):
    time.sleep(0.05)
"""


@pytest.fixture
def host(tmp_path):
    """A host with an empty log at the bridges' address."""
    with (
        network(1) as [host],
        host.entered(),
        start_broker(tmp_path / "broker", listen=bridges.BROKERS),
    ):
        yield host


def logged(pattern, count):
    with sync.Participant("ana", brokers=bridges.BROKERS) as ana:
        reader = ana.reader(pattern, start="earliest")
        return [reader.take(DEADLINE_S) for _ in range(count)]


def account(lake, pattern):
    """Ingest the log, and return its rows and its losses by reason."""
    released.run_inline(
        "ingest", "--bootstrap", bridges.BROKERS, "--lake", lake, "--topic", pattern
    )
    report = find_gaps(Lake(lake))
    losses = sorted((gap.reason, gap.count) for gap in report.gaps if gap.state == "lost")
    return Lake(lake).rows("raw_messages"), losses


def test_a_ros2_bridge_keeps_its_name_spool_topics_and_writers(release, host, tmp_path):
    state = released.unpack("bridges", tmp_path, release) / "ros2"
    with contextlib.ExitStack() as stack:
        bridge = bridges.start_ros2(stack, state)
        assert (
            host.python("-c", ADEADLINE_SUBSCRIBER).wait(DEADLINE_S) == 0
        )  # the topic has no writer yet
        publish_dds(stack, host, bridge, [11, 12])
        assert bridge.metric("dropped_messages_total", reason="restart") == 3
        samples = logged("fleet/r1/text", 7)
        assert bridge.stop() == 1
    numbers = [int(sample.schema.decode(sample.data)["data"]) for sample in samples]
    assert numbers == [1, 2, 3, 6, 7, 11, 12]
    assert {sample.source for sample in samples} == {expected("bridges", release)["ros2"]}
    # The first loss is in the status that the spool has kept.
    assert account(tmp_path / "lake", "fleet/**") == (7, [("lost", 2), ("restart", 3)])


@pytest.mark.needs("mosquitto")
def test_an_mqtt_bridge_keeps_its_name_spool_session_and_sequences(release, host, tmp_path):
    state = released.unpack("bridges", tmp_path, release) / "mqtt"
    wanted = expected("bridges", release)
    with contextlib.ExitStack() as stack:
        server, bridge = bridges.start_mqtt(stack, state)
        bridge.wait_for(f"no longer has session {wanted['session']}")  # the server is a new one
        bridges.publish_sparkplug(server, bridge, tmp_path, [8, 9])
        bridge.wait_for("its seq has a gap")
        samples = logged("plant/**", 5)
        assert bridge.stop() == 1
    assert [int(sample.headers["sparkplug-seq"]) for sample in samples] == [0, 1, 4, 8, 9]
    skipped = [sample.headers.get("sparkplug-skipped") for sample in samples]
    assert skipped == [None, None, b"2", b"3", None]
    assert {sample.source for sample in samples} == {wanted["mqtt"]}
    assert account(tmp_path / "lake", "plant/**") == (5, [("lost", 2), ("lost", 3)])
