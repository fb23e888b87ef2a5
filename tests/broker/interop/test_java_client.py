"""Java's kafka-clients, from Maven Central, against a real broker."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest
from apache_kafka import SMALL_JVM
from broker_harness.sealed_topic import TOPIC, VALUES
from maven import kafka_jars
from polling import DEADLINE_S

from orderwire.server.broker import BrokerProcess

pytestmark = pytest.mark.needs("maven")


SOURCE = Path(__file__).parent / "clients" / "JavaClient.java"


@pytest.fixture(scope="session")
def client(tmp_path_factory: pytest.TempPathFactory) -> list[str]:
    """The client's command line. It is compiled once, if there is a compiler."""
    assert shutil.which("java"), "java is missing: install Java 25"
    class_path = os.pathsep.join(kafka_jars("kafka-clients"))
    java = ["java", *SMALL_JVM, "-cp"]
    if not shutil.which("javac"):
        return [*java, class_path, str(SOURCE)]
    folder = tmp_path_factory.mktemp("classes")
    javac = ["javac", *(f"-J{each}" for each in SMALL_JVM), "-proc:none"]
    command = [*javac, "-cp", class_path, "-d", folder, SOURCE]
    compiled = subprocess.run(command, capture_output=True, timeout=DEADLINE_S, check=False)
    assert compiled.returncode == 0, compiled.stderr.decode()
    return [*java, f"{folder}{os.pathsep}{class_path}", "JavaClient"]


def run_client(client: list[str], *options: str) -> list[str]:
    """Return the lines that the client prints."""
    done = subprocess.run([*client, *options], capture_output=True, timeout=DEADLINE_S, check=False)
    assert done.returncode == 0, done.stdout.decode() + done.stderr.decode()
    return done.stdout.decode().splitlines()


def test_seals_are_skipped(client: list[str], sealed: BrokerProcess) -> None:
    """[S004:8.3] In the middle, and behind the last record: the position comes to the end."""
    lines = run_client(client, sealed.address, TOPIC)
    assert [line.encode() for line in lines] == VALUES


def test_java_client(client: list[str], broker: BrokerProcess) -> None:
    """Codecs, a group that shares and takes over, commit and resume, administration."""
    lines = run_client(client, broker.address)
    assert [line.removeprefix("passed ") for line in lines] == [
        *(f"codec {codec}" for codec in ("none", "gzip", "snappy", "lz4", "zstd")),
        "group classic",
        "group consumer",
        "resume",
        "admin",
    ]
