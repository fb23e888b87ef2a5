"""The service's servers: `orderwire up`, and optionally Apache Kafka as the log."""

import json
import subprocess
import sys

from apache_kafka import PROPERTIES, await_broker, format_storage, java
from polling import DEADLINE_S

from orderwire_lab.chaos.processes import cut_power

PORT = 9092
WITHOUT_JAVA = ("env", "-u", "JAVA_HOME", "PATH=/nonexistent", sys.executable)
QUICK_RESTART = "broker.session.timeout.ms=2000\nbroker.heartbeat.interval.ms=400\n"
"""Otherwise Kafka waits 9 s for the registration of its killed process to expire."""


class Server:
    def __init__(self, host, folder):
        self.host, self.folder = host, folder
        self.address = f"{host.address}:{PORT}"
        folder.mkdir()

    def _start(self, *command, **options):
        with open(self.folder / "server.log", "a") as log:
            self._process = self.host.start(*command, **{"stderr": log, **options})

    def kill(self):
        """Kill the server's processes, before any of them can react to another's end."""
        if self._process.poll() is None:
            cut_power(self._process.pid)
            self._process.wait(DEADLINE_S)


class Up(Server):
    """Without Java on its PATH, it runs only a broker and discovery."""

    def start(self):
        options = ("--data", self.folder / "data", "--listen", self.address, "--insecure")
        command = ("-m", "orderwire", "up", *options, "--no-web", "--json", "--end-with-input")
        self._start(*WITHOUT_JAVA, *command)

    def wait(self):
        line = self._process.stdout.readline()
        assert line, (self.folder / "server.log").read_text()
        self.bootstrap = json.loads(line)["bootstrap"]


class ApacheKafka(Server):
    def start(self):
        settings = self.folder / "server.properties"
        if not settings.exists():
            addresses = {"broker": self.address, "controller": f"127.0.0.1:{PORT + 1}"}
            settings.write_text(PROPERTIES.format(folder=self.folder, **addresses) + QUICK_RESTART)
            format_storage(settings)
        self._start(*java("kafka_2.13"), "kafka.Kafka", settings, stdout=subprocess.DEVNULL)

    def wait(self):
        with self.host.entered():
            await_broker(self.address)
