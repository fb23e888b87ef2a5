"""The server of the year, and what its operator does."""

import json
import secrets
import shutil
import subprocess
import time
from base64 import b64decode
from contextlib import ExitStack, suppress
from pathlib import Path

from broker_harness.monitoring import free_address
from click.testing import CliRunner
from polling import Poller
from process_harness.servers import serving

from orderwire.broker.storage.restores import read_uptime
from orderwire.cli.main import main
from orderwire.pipeline.log.kafka_client import CLIENTS
from orderwire.records.status.follower import StatusFollower
from year_harness.clock import DAY_S

until = Poller(interval_s=0.02).blocking


def orderwire(*arguments):
    result = CliRunner().invoke(main, list(arguments), catch_exceptions=False)
    assert result.exit_code == 0, result.output


def write_private(name, settings):
    Path(name).touch(0o600)
    Path(name).write_text("".join(f"{key}={value}\n" for key, value in settings.items()))


def file_sizes(paths):
    sizes = []
    for path in paths:
        with suppress(FileNotFoundError):
            sizes.append(path.stat().st_size)
    return sizes


class Server:
    """`orderwire up` with TLS, logins and ACLs, in the working directory."""

    def __init__(self, clock):
        self.address, self.data = free_address(), Path("data")
        self.admin = {
            "security.protocol": "SASL_SSL",
            "ssl.ca.location": "keys/ca.pem",
            "sasl.mechanism": "SCRAM-SHA-256",
            "sasl.username": "admin",
            "sasl.password": secrets.token_hex(16),
        }
        self._broker = self.data / "broker-0"
        self._clock, self._running = clock, None
        self._follower = None
        write_private("users.txt", {"admin": self.admin["sasl.password"]})
        write_private("admin.properties", self.admin)
        orderwire("certs", "keys", "server", "--days=250")

    @property
    def is_up(self):
        return self._running is not None

    def start(self):
        options = [f"--listen={self.address}", f"--data={self.data}", "--log-level=warning"]
        options += ["--users=users.txt", "--authorize", "--tls-ca=keys/ca.pem"]
        options += ["--tls-cert=keys/server.pem", "--tls-key=keys/server.key"]
        self._running = ExitStack()
        self._running.enter_context(serving("up", "--no-web", *options))

    def follower(self, fold):
        """Return the console's connection, which lasts until the server stops."""
        if self._follower is None:
            self._follower = StatusFollower({"bootstrap.servers": self.address, **self.admin}, fold)
        return self._follower

    def stop(self):
        CLIENTS.sweep(0)
        if self._follower is not None:
            self._follower.close()
            self._follower = None
        running, self._running = self._running, None
        if running is not None:
            running.close()
            self._date_segments()

    def end_day(self):
        """Wait until the broker has run today. It takes a day that it misses for a shutdown."""
        if self.is_up:
            today_ms = 1_000 * (time.time() - DAY_S / 2)
            until(lambda: read_uptime(self._broker).uptime.seen_ms > today_ms)
        self._date_segments()

    def _date_segments(self):
        self._clock.date_files(self._broker.glob("topics/*/*/*.log"))

    def enrol(self, name):
        """Return the robot's Kafka properties."""
        options = f"--bootstrap={self.address}", "--client-config=admin.properties"
        orderwire("fleet", "enrol", name, "robot.properties", *options)
        lines = Path("robot.properties").read_text().splitlines()
        return dict(line.split("=", 1) for line in lines)

    def back_up(self):
        command = ["tar", "--exclude=broker-*/reserve", "-czf", "backup.tar.gz", self.data]
        subprocess.run(command, check=True)

    def restore(self):
        shutil.rmtree(self.data)
        subprocess.run(["tar", "-xpzf", "backup.tar.gz"], check=True)

    def sizes(self, kafka_topic=None):
        """Return the size of each file of a Kafka topic, or of all."""
        topics = json.loads((self._broker / "topics.json").read_text())["topics"]
        ids = {each["name"]: b64decode(each["topic_id"]).hex() for each in topics}
        folder = "*" if kafka_topic is None else ids[kafka_topic]
        return file_sizes(self._broker.glob(f"topics/{folder}/*/*"))
