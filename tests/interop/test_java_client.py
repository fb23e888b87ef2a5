"""Java's kafka-clients, from Maven Central, against a real broker."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest
from broker_harness.sealed_topic import TOPIC, VALUES
from maven import KAFKA_CLIENTS, resolve_jars
from polling import DEADLINE_S

from orderwire.aio.launch.broker import BrokerProcess

pytestmark = [pytest.mark.interop, pytest.mark.extended]

SOURCE = Path(__file__).parent / "clients" / "JavaClient.java"


@pytest.fixture(scope="session")
def class_path() -> str:
    return os.pathsep.join(resolve_jars(KAFKA_CLIENTS))


def run_client(class_path: str, folder: Path, *options: str) -> list[str]:
    """Run the client, compiled into this folder where there is a compiler; returns its lines."""
    java = shutil.which("java")
    assert java is not None, "java is missing: install a Java 17 runtime"
    order = [java, "-Xmx256m", "-XX:TieredStopAtLevel=1", "-cp"]
    javac = shutil.which("javac")
    if javac is None:
        order += [class_path, str(SOURCE), *options]
    else:
        compiled = subprocess.run(
            [javac, "-cp", class_path, "-d", str(folder), str(SOURCE)],
            capture_output=True,
            timeout=DEADLINE_S,
            check=False,
        )
        assert compiled.returncode == 0, compiled.stderr.decode()
        order += [f"{folder}{os.pathsep}{class_path}", "JavaClient", *options]
    done = subprocess.run(order, capture_output=True, timeout=DEADLINE_S, check=False)
    assert done.returncode == 0, done.stdout.decode() + done.stderr.decode()
    return done.stdout.decode().splitlines()


@pytest.mark.ci_cases
def test_seals_are_skipped(class_path: str, sealed: BrokerProcess, tmp_path: Path) -> None:
    """[S004:8.3] In the middle, and behind the last record: the position comes to the end."""
    lines = run_client(class_path, tmp_path, sealed.address, TOPIC)
    assert [line.encode() for line in lines] == VALUES


@pytest.mark.ci_cases("active-standby")
def test_java_client(class_path: str, broker: BrokerProcess, tmp_path: Path) -> None:
    """Codecs, a group that shares and takes over, commit and resume, administration."""
    lines = run_client(class_path, tmp_path, broker.address)
    assert [line.removeprefix("passed ") for line in lines] == [
        *(f"codec {codec}" for codec in ("none", "gzip", "snappy", "lz4", "zstd")),
        "group classic",
        "group consumer",
        "resume",
        "admin",
    ]
