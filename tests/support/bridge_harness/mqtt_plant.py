"""A Mosquitto, the runs of a recording bridge, and the link between them."""

import re
import signal
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from bridge_harness.processes import Bridge, Mosquitto
from broker_harness.persistent_topics import consume
from broker_harness.status import source_when, states
from paho.mqtt.publish import multiple
from plant_harness.site import Link
from view_cluster import until

from orderwire.pipeline.account.window import AccountWindow

GUIDE = (Path(__file__).parents[3] / "docs/guides/plant.md").read_text()
GUIDE_SETTINGS = re.search(r'(?s)mosquitto/conf.d/orderwire.conf"\n(.*?)```', GUIDE)[1]
TRUST = "--mqtt-trust-session"
STOCK = "max_queued_messages 1000", "queue_qos0_messages false", "upgrade_outgoing_qos false"
"""These changes return to Mosquitto's defaults."""


class Plant:
    """Mosquitto with the plant guide's settings and some changes, and the runs of one bridge."""

    def __init__(self, stack, folder, log, *changes, first="", has_link=False):
        settings = first, "allow_anonymous true", f"persistence_location {folder}/", GUIDE_SETTINGS
        self.server = Mosquitto(stack, folder, *settings, *changes)
        self.saved = folder / "mosquitto.db"
        self.link = Link(stack, self.server.address) if has_link else None
        self._log = log
        self._name = f"plant{self.server.port}"
        self._runs = 0
        url = (self.link or self.server).url
        options = f"--url={url}", f"--brokers={log}", "--durability=persistent"
        options += f"--prefix={self._name}", f"--kafka-topic={self._name}", "--in=a/#"
        self.state = Path(stack.enter_context(TemporaryDirectory(dir="/dev/shm")))
        """Holds the default spool. On a disk, a sync that other tests delay would be a gap."""
        env = {"XDG_STATE_HOME": str(self.state)}
        self._start = partial(Bridge, stack, folder, "mqtt", *options, env=env)

    def start(self, *options):
        self._runs += 1
        self.bridge = self._start(*options).wait_for("connected to")

    def kill(self):
        """Kill the bridge, once the log knows of its run."""
        self.source(lambda source: len(source.runs) == self._runs)
        self.bridge.kill()

    def source(self, condition):
        return source_when(self._log, self._name, condition)

    def marked(self):
        """Return each record's payload, followed by its marks `queued` and `repeat`."""
        marks = "mqtt-queued", "mqtt-repeat"
        return [
            " ".join([it.value().decode(), *(m[5:] for m in marks if m in dict(it.headers()))])
            for it in self.records()
        ]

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
        source = self.source(
            lambda source: len(source.runs) == self._runs and states(source)[-1] == "stopped"
        )
        report = AccountWindow().report([source], [self._name])
        return {gap.reason for gap in report.gaps if gap.state == "unknown" and gap.end_ns}, report
