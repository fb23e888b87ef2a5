"""Mosquitto and the set-up of `orderwire init plant`. Needs root."""

import asyncio
import re
import shutil

import psutil
import pymysql
from bridge_harness.processes import Mosquitto
from broker_harness.monitoring import get
from loopback import free_members
from paho.mqtt.client import CallbackAPIVersion, Client
from polling import DEADLINE_S, Poller
from process_harness.set_ups import configure, init_plant, use_state_directories
from process_harness.systemd_unit import Unit, relocated
from snippets import ROOT, snippets

from orderwire_lab.chaos.wires import Wires

GUIDE = (ROOT / "docs/guides/plant.md").read_text()
_LAST_MESSAGE = "$unrecorded", "", 1, False
"""Its acknowledgement shows that the MQTT server has the QoS 0 messages before it."""
until = Poller(interval_s=0.1).blocking


def local_blocks(text, folder, addresses):
    """Return the blocks of a text, with this folder and these addresses in place of its own."""
    text = relocated(text.replace("/var/backups/orderwire", "/etc/orderwire"), folder)
    text = re.sub(r"127\.0\.0\.1:(\d+)", lambda found: addresses.get(found[1], found[0]), text)
    return snippets(text)


def wait(unit, condition):
    until(lambda: unit.process.poll() is not None or condition())
    assert unit.process.poll() is None


def connect(address):
    """Connect to a SQL port with the settings of Grafana's driver."""
    host, port = address.split(":")
    options = {"user": "grafana", "database": "lake", "collation": "utf8mb4_unicode_ci"}
    return pymysql.connect(host=host, port=int(port), ssl_disabled=True, autocommit=None, **options)


class Link:
    """The network between the bridge and the MQTT server."""

    def __init__(self, stack, server):
        self.loses_acknowledgements = False
        self._wires = Wires()
        stack.callback(self._wires.close)
        self.url = "mqtt://" + self._wires.forward("link", server, observer=self._observe)

    async def _observe(self, _, is_from_bridge):
        if is_from_bridge and self.loses_acknowledgements:
            await asyncio.Future()

    def stall(self):
        self._wires.stall("link")

    def cut(self):
        self._wires.cut("link")

    def heal(self):
        self.loses_acknowledgements = False
        self._wires.heal()


class Site:
    """`addresses` replaces each usual port. `hurried` shortens the ingest's trigger.

    `up` runs the bridge, unless it `has_bridge_unit`, as with --systemd. Mosquitto and the files
    have the guide's changes, unless the site `is_stock`. With `has_link`, tests can disrupt `link`.
    """

    def __init__(
        self, stack, folder, hurried=True, has_bridge_unit=False, is_stock=False, has_link=False
    ):
        self._stack, self.folder = stack, folder
        [queue] = [each.code for each in snippets(GUIDE) if each.file.startswith("/etc/mosquitto")]
        settings = () if is_stock else (f"persistence_location {folder}/", queue)
        self.mosquitto = Mosquitto(stack, folder, "allow_anonymous true", *settings, queued=1_000)
        self.link = Link(stack, self.mosquitto.address) if has_link else None
        self.addresses = ports = free_members("3307", "8092", "9092", "9100", "9101")
        init_plant(folder, (self.link or self.mosquitto).url, follows_guide=not is_stock)
        use_state_directories(folder)
        keys = {"sql": "3307", "web": "8092", "listen": "9092", "http": "9100"}
        configure(folder / "up.toml", {key: ports[port] for key, port in keys.items()})
        configure(folder / "bridge.toml", {"brokers": ports["9092"], "http": ports["9101"]})
        if hurried:
            configure(folder / "ingest.toml", {"trigger": "200ms"})
        self.bridge = None
        if has_bridge_unit:
            configure(folder / "up.toml", {"bridge": None})
            self.start_bridge()
        self.start_up()
        self.lake = self.up.state / "lake"
        stack.callback(lambda: print(*(log.read_text() for log in self.up.state.glob("*/*.log"))))

    def start_up(self):
        self.up = Unit(self._stack, self.folder, "up")

    def start_bridge(self):
        self.bridge = Unit(self._stack, self.folder, "bridge")

    def kill_bridge(self):
        """Its supervisor starts it again."""
        bridge = psutil.Process(self.bridge_pid())
        bridge.kill()
        if self.bridge:
            self.bridge.process.wait(DEADLINE_S)
            self.start_bridge()
        else:
            until(lambda: not bridge.is_running())

    def is_ready(self, service):
        return get(self.addresses[{"up": "9100", "bridge": "9101"}[service]], "/readyz")[0] == 200

    def wait_for_bridge(self):
        wait(self.bridge or self.up, lambda: self.is_ready("bridge"))

    def wait_until_ready(self):
        self.wait_for_bridge()
        wait(self.up, lambda: self.is_ready("up"))

    def bridge_pid(self):
        return self.bridge.process.pid if self.bridge else self.children()["bridge"].pid

    def children(self):
        """Return the newest process of each service that `up` runs, by its name."""
        started = re.findall(r"INFO (\S+) .* \(pid (\d+)\)", self.up.journal.read_text())
        return {name: psutil.Process(int(pid)) for name, pid in dict(started).items()}

    def connect(self):
        return connect(self.addresses["3307"])

    def publish(self, messages):
        """Each message begins with a topic, a payload, a QoS and the retain flag."""
        client = Client(CallbackAPIVersion.VERSION2)
        client.max_inflight_messages_set(0)  # a limit would let QoS 0 overtake QoS 1
        client.connect("127.0.0.1", self.mosquitto.port)
        client.loop_start()
        try:
            Poller().blocking(client.is_connected)
            sent = [client.publish(*each[:4]) for each in (*messages, _LAST_MESSAGE)]
            sent[-1].wait_for_publish(DEADLINE_S)
            assert sent[-1].is_published()
        finally:
            client.disconnect()
            client.loop_stop()

    def clean_temporary_folders(self):
        """Remove everything, whatever its age and its locks."""
        for path in [*self.folder.glob("*-tmp/*")]:
            shutil.rmtree(path) if path.is_dir() else path.unlink()
