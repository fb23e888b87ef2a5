"""What a restarted MQTT bridge logs of Mosquitto's retained and queued messages."""

import json
import subprocess
from functools import partial

import pytest
from bridge_harness.processes import Bridge, Mosquitto, program
from broker_harness.persistent_topics import consume
from paho.mqtt.publish import multiple
from polling import DEADLINE_S
from view_cluster import until

from orderwire.recorder.mqtt.sessions import MqttSessions
from orderwire.server.broker import BrokerProcess
from orderwire_lab.chaos.processes import suspended

pytestmark = pytest.mark.needs("mosquitto")

BOTH = pytest.mark.parametrize("protocol", ["5", "3.1.1"])


@pytest.fixture(scope="module")
def log(tmp_path_factory):
    with BrokerProcess.start(tmp_path_factory.mktemp("mqtt") / "log", tied=True) as broker:
        yield broker


class Plant:
    """A Mosquitto with its default queue, and the runs of a persistent bridge."""

    def __init__(self, stack, folder, log, *settings):
        settings = "allow_anonymous true", "sys_interval 1", *settings
        self.server = Mosquitto(stack, folder, *settings, queued=1_000)
        self._log, self._topic = log, f"plant{self.server.port}"
        options = "--url", self.server.url, "--durability=persistent", f"--brokers={log.address}"
        self._start = partial(Bridge, stack, folder, "mqtt", *options, "--kafka-topic", self._topic)

    def start(self, *options):
        return self._start(*options).wait_for("connected to")

    def publish(self, *messages):
        """Each is a topic, a payload, a QoS and optionally the retain flag."""
        barrier = "other/barrier", "", 1
        multiple([*messages, barrier], "127.0.0.1", self.server.port)

    def logged(self):
        records = consume(self._log.address, self._topic)
        return sorted((each.key().decode(), (each.value() or b"").decode()) for each in records)


@pytest.fixture
def plant(stack, tmp_path, log, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    return partial(Plant, stack, tmp_path, log)


@BOTH
def test_only_changed_retained_values_are_logged_again(plant, protocol):
    site, options = plant(), ("--in=a/#", f"--protocol={protocol}")
    site.publish(*[(f"a/{name}", "1", 1, True) for name in ("same", "queued", "unqueued")])
    running = site.start(*options)
    until(lambda: running.count("in") >= 3)
    site.publish(("a/same", "1", 1, True))  # a device may repeat its value
    until(lambda: running.count("in") >= 4)
    assert running.stop() == 0

    site.publish(*[("a/queued", value, 1, True) for value in "23"], ("a/unqueued", "2", 0, True))
    running = site.start(*options)
    until(lambda: running.count("in") >= 3)
    site.publish(("a/same", "1", 1, True), ("a/end", "1", 1))
    until(lambda: running.count("in") >= 5)

    site.server.kill()  # a new session, on a server whose values are restored
    with suspended(running.process.pid):
        site.server.start()
        site.publish(("a/same", "1", 1, True), ("a/queued", "4", 1, True))
    running.wait_for("connected to", count=2)
    site.publish(("a/end", "2", 1))
    until(lambda: running.count("in") >= 7)
    running.stop()
    wanted = {"a/end": "12", "a/queued": "1234", "a/same": "111", "a/unqueued": "12"}
    assert site.logged() == [(topic, value) for topic in wanted for value in wanted[topic]]


@BOTH
def test_more_retained_values_than_the_queue_holds_are_all_logged_once(plant, protocol):
    site, options = plant(), ("--in=a/#", f"--protocol={protocol}")
    values = [(f"a/{n}", "1") for n in range(8_000 if protocol == "5" else 2_000)]
    site.publish(*[(*each, 1, True) for each in values])
    running = site.start(*options)
    until(lambda: running.count("in") >= len(values))
    # With 3.1.1 the replay overflows the session's queue, which may also cost live messages.
    assert running.stop() == (protocol != "5")
    site.publish(last := (values[-1][0], "2", 0, True))
    running = site.start(*options)
    until(lambda: running.count("in"))
    assert running.stop() == 0
    assert site.logged() == sorted([*values, last[:2]])


@pytest.mark.parametrize("duplicates", ["false", "true"])
@BOTH
def test_crossing_patterns_replace_the_wider_filter_of_an_earlier_release(
    plant, tmp_path, protocol, duplicates
):
    site = plant(f"allow_duplicate_messages {duplicates}")
    sessions = MqttSessions(site.server.address, "", ["*/status", "plant/**"], "site1")
    sessions.save(resumed=False)
    sessions.close()
    [file] = (tmp_path / "state").rglob("*.json")
    file.write_text(json.dumps(json.loads(file.read_text()) | {"version": 1}))
    command = [program("mosquitto_sub"), "-h", "127.0.0.1", "-p", str(site.server.port), "-c", "-E"]
    command += ["-i", "site1", "-t", "+/#", "-q", "1", "-V", protocol.replace(".", "")]
    subprocess.run(command, check=True, timeout=DEADLINE_S)
    options = "--in=plant/#", "--in=+/status", "--exclude=test/#", "--mqtt-client-id=site1"
    equal = [("plant/status", "on", 1)] * 4 + [("plant/status", "kept", 1, True)] * 2
    others = [("test/status", "excluded", 1), ("office/camera", "unselected", 1)]

    wanted = []
    for unselected, queued in (1, equal[:4]), (1_100, equal):
        site.publish(*others, *others[1:] * unselected, *queued)
        running = site.start(*options, f"--protocol={protocol}")
        site.publish(*others, *equal, end := ("office/status", "end", 1))
        wanted += (sent := [*queued, *equal, end])
        until(lambda running=running, sent=sent: running.count("in") >= len(sent))
        assert running.stop() == 0
    assert site.logged() == sorted(each[:2] for each in wanted)
