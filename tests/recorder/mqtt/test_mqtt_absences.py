"""What the account makes of the times in which Mosquitto has to keep a bridge's messages."""

import signal
import threading
import time
from functools import partial

import pytest
from bridge_harness.mqtt_plant import TRUST, Plant
from view_cluster import until

from orderwire.server.broker import BrokerProcess
from orderwire_lab.chaos.processes import suspended

pytestmark = pytest.mark.needs("mosquitto")

OF_EACH_RUN = "drop_counter", "queue_size"


@pytest.fixture(scope="module")
def log(tmp_path_factory):
    with BrokerProcess.start(tmp_path_factory.mktemp("mqtt") / "log", tied=True) as broker:
        yield broker.address


def assumed(report):
    return sorted(each.reason for each in report.assumptions if each.reason not in OF_EACH_RUN)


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
    site.start(TRUST, "--mqtt-queue=100000")
    publisher = threading.Thread(target=keep_publishing)
    publisher.start()
    try:
        site.receive(1_000)
        assert site.bridge.stop() == 0
    finally:
        enough.set()
        publisher.join()
    site.start(TRUST, "--mqtt-queue=100000")
    until(lambda: sent[-1] in site.numbers())
    unknown, report = site.stop()
    assert site.numbers() == sent
    assert (unknown, set(assumed(report))) == (set(), {"trusted_session"})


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


@pytest.mark.parametrize("protocol", ["5", "3.1.1"])
def test_an_overflow_of_retained_readings_is_a_gap(plant, protocol):
    site = plant("max_queued_messages 100")
    site.start(f"--protocol={protocol}")
    with suspended(site.bridge.process.pid):
        site.server.publish("a/n", "-r", lines=range(4_500))
    site.receive(100)
    until(lambda: site.publish([-1], retain=True) or -1 in site.numbers())
    unknown, report = site.stop()
    assert len(site.numbers()) < 4_500
    assert unknown - {"paused", "stalled"} == {"server_queue"}
    assert assumed(report) == []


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
