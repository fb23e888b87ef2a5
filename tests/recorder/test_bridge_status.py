"""What a persistent bridge reports in its status records, and under which name."""

import asyncio
import shutil
import time

import pytest
from bridge_harness.processes import Bridge, Mosquitto
from broker_harness.persistent_topics import administer, consume
from broker_harness.status import drops, progress, source_when, states
from confluent_kafka.admin import NewTopic
from registry_harness.sparkplug import metric, payload
from view_cluster import until

from orderwire import Fifo, Participant, Persistent
from orderwire.cli.bridge.naming import default_name
from orderwire.recorder.inbound import Inbound
from orderwire.recorder.report import Report
from orderwire.server.broker import BrokerProcess
from orderwire.spool.status.run import BridgeRole


@pytest.fixture(scope="module")
def log(tmp_path_factory):
    with BrokerProcess.start(tmp_path_factory.mktemp("log") / "data", tied=True) as broker:
        yield broker.address


def record(log, prefix, durability, messages, *, connects=True):
    async def run():
        bridge, report = Participant("bridge", brokers=log), Report()
        bridge.declare_bridge(BridgeRole("mqtt", prefix, (f"{prefix}/**",), ""))
        async with bridge:
            report.recording.begin(bridge.start_status(), prefix)
            inbound = Inbound(bridge, Fifo(), durability, report, prefix=prefix, patterns=["**"])
            if connects:
                report.recording.connected()
            for name, data in messages:
                inbound.write(inbound.channel(name, durability), data)
            report.recording.end()
            await inbound.flush()

    asyncio.run(run())
    return source_when(log, prefix, lambda source: states(source) == ["stopped"])


def test_messages_that_are_written_again_after_a_failed_append_are_not_lost(log):
    administer(log, "create_topics", NewTopic("small", 1, config={"max.message.bytes": "5000"}))
    messages = [("a", b"1"), ("camera", bytes(9_000)), ("b", b"2"), ("a", b"3")]
    source = record(log, "hall", Persistent(kafka_topic="small"), messages)
    assert progress(source) == [(1, 1, 1), (2, 2, 2)]
    (drop,) = drops(source)
    assert (drop.topic, drop.reason, drop.count, drop.stream) == ("hall/camera", "too_large", 1, 0)
    assert source.runs[0].covered_ns >= source.runs[0].streams()[0].last_ns


def test_a_bridge_that_never_connects_covers_nothing(log):
    (run,) = record(log, "yard", Persistent(), [], connects=False).runs
    (outage,) = run.drops()
    assert (outage.reason, outage.count) == ("disconnected", None)
    assert outage.end_ns == run.heartbeat.time_ns


@pytest.mark.needs("mosquitto")
def test_an_mqtt_bridge_reports_sparkplug_gaps_and_a_lost_server(stack, tmp_path, log):
    server, file = Mosquitto(stack, tmp_path), tmp_path / "payload"
    options = "--in=#", "--durability=persistent", "--prefix=plant", "--kafka-topic=plants"
    running = Bridge(stack, tmp_path, "mqtt", f"--url={server.url}", f"--brokers={log}", *options)
    running.wait_for("connected to")
    for kind, seq in ("NBIRTH", 0), ("NDATA", 1), ("NDATA", 4):
        file.write_bytes(payload(metric("speed", value=3), sent_ms=1, seq=seq))
        server.publish(f"spBv1.0/hall/{kind}/edge", "-f", file)
    until(lambda: running.count("in") == 3)
    server.kill()
    down_ns = time.time_ns()
    server.start()
    running.wait_for("connected to", count=2).stop()
    source = source_when(log, "plant")
    outage, gap = sorted(drops(source), key=lambda drop: drop.reason)
    assert (gap.topic, gap.reason, gap.count) == ("plant/spBv1.0/hall/*/edge/**", "lost", 2)
    assert (outage.reason, outage.count, outage.ongoing) == ("disconnected", None, False)
    assert outage.start_ns < down_ns < outage.end_ns < source.runs[0].covered_ns
    assert progress(source) == [(3, 3, 3)]
    numbers = [dict(each.headers())["sparkplug-seq"] for each in consume(log, "plants")]
    assert numbers == [b"0", b"1", b"4"]


def test_a_default_name_is_stable_and_unique(state_home, monkeypatch):
    def names():
        with default_name("a") as first, default_name("a") as equal, default_name("b") as other:
            return [first, equal, other]

    before = names()
    assert len(set(before)) == 3
    shutil.rmtree(state_home)
    assert names() == before
    monkeypatch.setattr("socket.gethostname", lambda: "a new container")
    assert names() == before
    monkeypatch.setattr("orderwire.cli.bridge.naming.hardware_addresses", lambda: ["a clone"])
    assert set(names()).isdisjoint(before)
