"""What the account makes of the times in which Mosquitto has to keep a bridge's messages."""

import re
import signal
import threading
import time
from functools import partial
from pathlib import Path

import pytest
from bridge_harness.processes import Bridge, Mosquitto
from broker_harness.persistent_topics import consume
from broker_harness.status import source_when, states
from paho.mqtt.publish import multiple
from view_cluster import until

from orderwire.pipeline.account.window import AccountWindow
from orderwire.server.broker import BrokerProcess
from orderwire_lab.chaos.processes import suspended

pytestmark = pytest.mark.needs("mosquitto")


GUIDE = (Path(__file__).parents[3] / "docs/guides/plant.md").read_text()
GUIDE_SETTINGS = re.search(r'(?s)mosquitto/conf.d/orderwire.conf"\n(.*?)```', GUIDE)[1]
TRUST = "--mqtt-trust-session"


@pytest.fixture(scope="module")
def log(tmp_path_factory):
    with BrokerProcess.start(tmp_path_factory.mktemp("mqtt") / "log", tied=True) as broker:
        yield broker.address


class Plant:
    """Mosquitto with the plant guide's settings and some changes, and the runs of one bridge."""

    def __init__(self, stack, folder, log, *changes, first=""):
        settings = first, "allow_anonymous true", f"persistence_location {folder}/", GUIDE_SETTINGS
        self.server = Mosquitto(stack, folder, *settings, *changes)
        self.saved = folder / "mosquitto.db"
        self._log = log
        self._name = f"plant{self.server.port}"
        self._runs = 0
        options = f"--url={self.server.url}", f"--brokers={log}", "--durability=persistent"
        options += f"--prefix={self._name}", f"--kafka-topic={self._name}", "--in=a/#"
        self._start = partial(Bridge, stack, folder, "mqtt", *options)

    def start(self, *options):
        self._runs += 1
        self.bridge = self._start(*options).wait_for("connected to")

    def publish(self, values, qos=1, retain=False, topic="a/n"):
        messages = [(topic, value, qos, retain) for value in values]
        multiple([*messages, ("barrier", "", 1)], "127.0.0.1", self.server.port)

    def receive(self, count):
        until(lambda: self.bridge.count("in") >= count)

    def save_server(self):
        self.saved.unlink(missing_ok=True)
        self.server.process.send_signal(signal.SIGUSR1)
        until(self.saved.exists)

    def restart_server(self, how=signal.SIGTERM):
        self.server.process.send_signal(how)
        self.server.process.wait()
        self.server.start()

    def records(self):
        return consume(self._log, self._name)

    def numbers(self):
        return sorted({int(each.value()) for each in self.records()})

    def stop(self):
        """Stop the bridge; return the reasons of the earlier unknown times, and the report."""
        self.bridge.stop()
        stopped = ["stopped"] * self._runs
        source = source_when(self._log, self._name, lambda source: states(source) == stopped)
        report = AccountWindow().report([source], [self._name])
        return {gap.reason for gap in report.gaps if gap.state == "unknown" and gap.end_ns}, report


def assumed(report):
    return sorted(each.reason for each in report.assumptions if each.reason != "packet_ids")


@pytest.fixture
def plant(stack, tmp_path, log):
    return partial(Plant, stack, tmp_path, log)


@pytest.mark.parametrize(
    ("fault", "is_trusted"),
    [
        *((fault, False) for fault in ("acl", "per_listener", "expiry", "crash", "bytes")),
        *((fault, True) for fault in ("expiry", "crash", "bytes", "no_session")),
    ],
)
def test_a_stop_that_loses_messages_is_unknown(plant, tmp_path, fault, is_trusted):
    (tmp_path / "acl").write_text("topic readwrite #\n")
    changes = {
        "acl": f"acl_file {tmp_path}/acl",
        "crash": "autosave_interval 0",
        "bytes": "max_queued_bytes 60",
        "no_session": "persistence false",
    }
    first = "per_listener_settings true" if fault == "per_listener" else ""
    site = plant(changes.get(fault, ""), first=first)
    options = [TRUST] * is_trusted
    site.start(*options)
    site.publish(range(5))
    if fault == "crash":
        site.save_server()
    site.publish(range(5, 10))
    site.receive(10)
    assert site.bridge.stop() == 0

    if fault in ("acl", "no_session", "per_listener"):
        site.restart_server()
    if fault == "expiry":
        expiry = "-V", "5", "-D", "publish", "message-expiry-interval", "1"
        site.server.publish("a/n", *expiry, lines=range(10, 110))
        time.sleep(2)  # the expiry itself, which Mosquitto counts in whole seconds
    else:
        site.publish(range(10, 110), retain=fault == "bytes")
    if fault == "crash":
        site.restart_server(signal.SIGKILL)

    site.start(*options)
    site.publish([110])
    until(lambda: 110 in site.numbers())
    unknown, report = site.stop()
    assert len(site.numbers()) < 111 or fault == "per_listener"  # that depends on the version
    assert "stopped" in unknown
    assert assumed(report) == []


@pytest.mark.parametrize("login", ["anonymous", "acl"])
def test_the_guides_server_keeps_everything_for_a_trusting_bridge(plant, tmp_path, login):
    (tmp_path / "acl").write_text("topic readwrite #\nuser bridge\ntopic read #\n")
    site = plant(f"acl_file {tmp_path}/acl" if login == "acl" else "")
    options = [TRUST, "--username=bridge"] if login == "acl" else [TRUST]
    site.start(*options)
    site.publish(range(10), qos=0)
    site.receive(10)
    assert site.bridge.stop() == 0
    site.publish(range(10, 1_200), qos=0)
    site.restart_server()
    site.publish(range(1_200, 1_250), retain=True)
    site.start(*options)
    with suspended(site.bridge.process.pid):
        site.publish(range(1_250, 1_280), qos=0)
        site.restart_server()
        site.publish(range(1_280, 1_300), qos=0)
    site.bridge.wait_for("connected to", count=2)
    until(lambda: 1_299 in site.numbers())
    unknown, report = site.stop()
    assert site.numbers() == [*range(1_300)]
    assert (unknown, assumed(report)) == (set(), ["trusted_session"] * 2)


def test_a_trusted_stop_loses_no_qos_0_message_in_flight(plant):
    def keep_publishing():
        while not enough.is_set():
            batch = range(len(sent), len(sent) + 200)
            site.publish(batch, qos=0)
            sent.extend(batch)

    site = plant("upgrade_outgoing_qos false")
    sent, enough = [], threading.Event()
    site.start(TRUST)
    publisher = threading.Thread(target=keep_publishing)
    publisher.start()
    try:
        site.receive(1_000)
        assert site.bridge.stop() == 0
    finally:
        enough.set()
        publisher.join()
    site.start(TRUST)
    until(lambda: sent[-1] in site.numbers())
    unknown, report = site.stop()
    assert site.numbers() == sent
    assert (unknown, set(assumed(report))) == (set(), {"qos_0", "trusted_session"})


@pytest.mark.parametrize(
    ("change", "options"),
    [("", []), ("persistence false", [TRUST]), ("upgrade_outgoing_qos false", [TRUST])],
)
def test_a_disconnection_needs_trust_a_session_and_qos_1(plant, change, options):
    site = plant(change)
    site.start(*options)
    site.publish([1], qos=0)
    site.receive(1)
    site.restart_server()
    site.bridge.wait_for("connected to", count=2)
    unknown, report = site.stop()
    assert "disconnected" in unknown
    assert "trusted_session" not in assumed(report)


@pytest.mark.parametrize(
    ("protocol", "gaps", "assumptions"), [("5", {"server_queue"}, []), ("3.1.1", set(), ["mqtt_3"])]
)
def test_an_overflow_of_retained_readings_is_a_gap_or_an_assumption(
    plant, protocol, gaps, assumptions
):
    site = plant("max_queued_messages 100")
    site.start(f"--protocol={protocol}")
    with suspended(site.bridge.process.pid):
        site.server.publish("a/n", "-r", lines=range(4_500))
    site.receive(100)
    until(lambda: site.publish([-1], retain=True) or -1 in site.numbers())
    unknown, report = site.stop()
    assert len(site.numbers()) < 4_500
    assert unknown - {"paused", "stalled"} == gaps
    assert assumed(report) == assumptions


@pytest.mark.parametrize("qos", [0, 1])
@pytest.mark.parametrize("protocol", ["5", "3.1.1"])
def test_the_values_that_a_crashed_server_replays_are_marked(plant, protocol, qos):
    site = plant("autosave_interval 0", "upgrade_outgoing_qos false", "queue_qos0_messages false")
    site.publish([1], qos, retain=True, topic="a/early")
    site.start(f"--protocol={protocol}")
    with suspended(site.bridge.process.pid):  # so that the saved session has it in flight
        site.publish([143], qos, retain=True)
        site.save_server()
    site.publish([144], qos, retain=True)
    until(lambda: site.bridge.count("in") == 3 and not site.bridge.metric("unstored_messages"))
    with suspended(site.bridge.process.pid):
        site.restart_server(signal.SIGKILL)
        site.publish([2], 0, retain=True, topic="a/early")
    site.bridge.wait_for("connected to", count=2)
    site.publish([146, 143], qos, retain=True)
    site.receive(7)
    site.stop()
    marks = [(int(it.value()), dict(it.headers()).get("mqtt-replayed")) for it in site.records()]
    counter = [(143, None), (144, None), (143, b"superseded"), (146, None), (143, None)]
    assert [each for each in marks if each[0] > 2] == counter
    assert [each for each in marks if each[0] <= 2] == [(1, b"1"), (2, b"1")]


def test_a_reported_loss_in_the_spool_does_not_void_the_trust_in_the_next_stop(plant, tmp_path):
    site = plant()
    options = TRUST, f"--spool={tmp_path / 'spool'}"
    site.start(*options)
    site.publish(range(5))
    site.receive(5)
    assert site.bridge.stop() == 0
    (handover,) = (tmp_path / "spool").rglob("last-run.json")
    handover.with_name("spool.db").write_bytes(b"corrupt" * 100)

    site.start(*options)
    site.publish(range(5, 10))
    site.receive(5)
    site.bridge.stop()
    site.bridge.wait_for("may have lost an unknown number", count=2)
    site.publish(range(10, 15))

    site.start(*options)
    site.receive(5)
    unknown, report = site.stop()
    assert "stopped" not in unknown
    assert assumed(report) == ["trusted_session"] * 2
    assert site.numbers() == list(range(15))
