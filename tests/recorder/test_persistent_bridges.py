"""Persistent bridges keep messages in a spool while the log is away, and name them for a fleet."""

import asyncio
import subprocess
import sys
import urllib.error
import urllib.request
from functools import partial
from types import SimpleNamespace

import pytest
from bridge_harness.processes import Bridge, Mosquitto, program
from broker_harness.persistent_topics import consume, persistent
from click.testing import CliRunner
from loopback import free_members
from polling import DEADLINE_S
from view_cluster import until

from orderwire import Fifo, Participant, Persistent, Topic, sync
from orderwire.cli.bridge.flow import BridgeFlow
from orderwire.cli.bridge.running import _warn_of_download
from orderwire.cli.bridge.spooling import default_spool
from orderwire.cli.main import main
from orderwire.recorder.adapter import Selection
from orderwire.recorder.inbound import Inbound
from orderwire.recorder.report import Report
from orderwire.server.broker import BrokerProcess


def readiness(bridge):
    try:
        with urllib.request.urlopen(f"http://{bridge.http}/readyz", timeout=DEADLINE_S) as response:
            return response.read().decode()
    except urllib.error.HTTPError as error:
        with error:
            return error.read().decode()


@pytest.mark.needs("mosquitto")
def test_mqtt_messages_outlast_an_outage_a_kill_and_changed_patterns(stack, tmp_path, state_home):
    # The server sends a message only once the bridge has acknowledged the one before.
    server = Mosquitto(stack, tmp_path, "allow_anonymous true", "max_inflight_messages 1")
    log = free_members("log")["log"]
    options = "--protocol=3.1.1", "--durability=persistent", f"--brokers={log}", "--in=a"
    start = partial(Bridge, stack, tmp_path, "mqtt", f"--url={server.url}", *options)
    running = start("--mqtt-client-id=one").wait_for("connected to")
    server.publish("a", lines=range(21))
    until(lambda: running.count("in") == 21)
    until(lambda: "no response from brokers" in readiness(running))
    running.kill()
    running = start("--mqtt-client-id=one", "--in=b").wait_for("connected to")
    assert running.stop() == 0
    [spool] = (state_home / "orderwire" / "spool").iterdir()
    # The kill may have preceded the storing of message 20, or its acknowledgement.
    assert any(f"{n} samples remain in the spool {spool}" in running.log for n in (20, 21, 22))
    stack.enter_context(BrokerProcess.start(tmp_path / "log", listen=log, tied=True))
    running = start("--mqtt-client-id=one", "--in=b").wait_for("connected to")
    server.publish("a", lines=[21])
    with sync.Participant("ana", brokers=log) as ana:
        reader = ana.reader(persistent("a"), start="earliest")
        while reader.take(DEADLINE_S).data != b"21":
            pass
    until(lambda: readiness(running) == "ok\n")
    assert running.stop() == 0
    logged = [int(each.value()) for each in consume(log, "a")]
    assert logged in ([*range(22)], [*range(21), 20, 21])


def test_a_source_that_cannot_wait_loses_only_the_topic_that_fills_the_spool(tmp_path):
    async def run():
        options = {"spool": tmp_path, "spool_bytes_max": 1 << 20}
        async with Participant("ana", brokers=free_members("log")["log"], **options) as ana:
            inbound = Inbound(ana, Fifo(), Persistent(), report)
            inbound.source_waits = False
            camera, small = (inbound.channel(name, Persistent()) for name in ("camera", "small"))
            for _ in range(40):
                inbound.write(camera, bytes(30_000))
                inbound.write(small, b"go")
                await inbound.flush()
            assert small.writer._stream.written == 40
            return ana.spool.samples

    report = Report()
    spooled = asyncio.run(run())
    assert report.dropped == {("in", "spool_full"): 80 - spooled}
    assert report.events["in", "forwarded"] == spooled < 80


def test_each_bridge_has_its_own_default_spool_or_warns(state_home, monkeypatch, caplog):
    async def run():
        first = default_spool("mqtt", "server", ["a"])
        assert first.parent == state_home / "orderwire" / "spool"
        async with Participant("ana", brokers=free_members("log")["log"], spool=first) as ana:
            ana.writer(persistent("a")).write(b"kept")
            assert default_spool("mqtt", "server", ["b"]) not in (first, None)
            assert default_spool("mqtt", "server", ["a"]) is None
            assert "another participant is using it" in caplog.text
        assert default_spool("mqtt", "server", ["a"]) == first
        assert "not running" not in caplog.text
        assert default_spool("mqtt", "another server", ["a"]) != first
        assert f"1 samples of a bridge that is not running wait in {first}" in caplog.text
        monkeypatch.setenv("XDG_STATE_HOME", str(first / "spool.db"))
        caplog.clear()
        assert default_spool("mqtt", "server", ["a"]) is None
        assert "running without a spool" in caplog.text

    asyncio.run(run())


def test_a_bridge_warns_if_the_spool_lacks_its_package(monkeypatch, caplog):
    monkeypatch.setitem(sys.modules, "crc32c", None)
    assert default_spool("mqtt", "server", ["a"]) is None
    assert "running without a spool" in caplog.text
    assert "[persistent]" in caplog.text


@pytest.mark.needs("mosquitto")
def test_a_prefix_and_one_kafka_topic_for_many_devices(stack, tmp_path):
    server = Mosquitto(stack, tmp_path)
    log = stack.enter_context(BrokerProcess.start(tmp_path / "log", tied=True)).address
    options = "--in=dev/+/temp", "--in=alarm", "--out=cmd/#", "--prefix=/site/one"
    logged = "--durability=persistent", f"--brokers={log}", "--kafka-topic=plant"
    running = Bridge(stack, tmp_path, "mqtt", f"--url={server.url}", *options, *logged)
    ana = stack.enter_context(sync.Participant("ana", brokers=log))
    live = ana.reader("site/one/dev/hall%201/*", order=Fifo())
    running.wait_for("connected to")
    command = [program("mosquitto_sub"), "-p", str(server.port), "-t", "cmd/#", "-v", "-C", "1"]
    device = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
    stack.callback(device.kill)
    writer = ana.writer(Topic("site/one/cmd/valve", Fifo()))
    until(lambda: writer.write(b"open") and device.poll() is not None)
    assert device.stdout.read() == "cmd/valve open\n"

    key = "-V", 5, "-D", "publish", "user-property", "orderwire-key", "k"
    server.publish("dev/2/temp", "-m", "a")
    server.publish("alarm", "-m", "b", *key)
    server.publish("dev/hall 1/temp", "-m", "c")
    assert live.take(DEADLINE_S).data == b"c"
    replay = ana.reader("site/one/**", start="earliest")
    samples = [replay.take(DEADLINE_S) for _ in range(3)]
    assert [(each.topic, each.key, each.data) for each in samples] == [
        ("site/one/dev/2/temp", None, b"a"),
        ("site/one/alarm", b"k", b"b"),
        ("site/one/dev/hall%201/temp", None, b"c"),
    ]
    assert {each.headers["orderwire-prefix"] for each in samples} == {b"site/one"}
    assert len(consume(log, "plant")) == 3


@pytest.mark.parametrize(
    ("options", "problem"),
    [
        (["--kafka-topic=a"], "no effect without --durability persistent"),
        (["--kafka-topic=a b", "--durability=persistent"], "ASCII letters"),
        (["--kafka-topic=a", "--durability=persistent", "--order=selective-total"], "total order"),
        *(([f"--prefix={text}"], "must be a name") for text in ("", "a b", "a/*", "a" * 129)),
    ],
)
def test_unusable_fleet_options_are_refused(options, problem):
    line = ["bridge", "mqtt", "--url=mqtt://127.0.0.1:1", "--in=a", "--brokers=127.0.0.1:1"]
    result = CliRunner().invoke(main, [*line, *options])
    assert result.exit_code == 2
    assert problem in result.output


@pytest.mark.parametrize(("incoming", "warns"), [("**", True), ("cmd", True), ("imu/**", False)])
def test_a_bridge_warns_if_its_position_would_download_the_shared_topic(incoming, warns, caplog):
    topics = {"topics_in": Selection([incoming]), "topics_out": Selection(["cmd/go"])}
    adapter = SimpleNamespace(report=Report(), **topics)
    _warn_of_download(adapter, BridgeFlow(kafka_topic="fleet"))
    assert not caplog.text
    _warn_of_download(adapter, BridgeFlow(kafka_topic="fleet", position="r1"))
    assert ("downloads all of Kafka topic 'fleet'" in caplog.text) == warns
