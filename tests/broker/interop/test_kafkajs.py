"""kafkajs on Node.js against a real broker."""

import json
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest
from broker_harness.sealed_topic import TOPIC, VALUES
from isolation import exclusive, host_network
from polling import DEADLINE_S

from orderwire.server.broker import BrokerProcess

pytestmark = pytest.mark.needs("node")


PACKAGES = ["kafkajs@2.2.4", "kafkajs-snappy@1.1.0", "lz4js@0.2.0"]
SCRIPT = Path(__file__).parent / "clients" / "kafkajs_client.js"


def tool(name: str) -> str:
    found = shutil.which(name)
    assert found is not None, f"{name} is missing: install Node.js 26 or newer"
    return found


@pytest.fixture(scope="session")
def modules(pytestconfig: pytest.Config) -> Path:
    """Where kafkajs is installed; kept between runs."""
    zstd = subprocess.check_output([tool("node"), "-p", "typeof zlib.zstdCompress"], text=True)
    assert zstd.strip() == "function", f"{tool('node')} lacks zstd: install Node.js 26 or newer"
    assert pytestconfig.cache is not None
    folder = pytestconfig.cache.mkdir("kafkajs")
    with exclusive("npm"), host_network():
        if (folder / "node_modules" / "lz4js").exists():
            return folder
        order = [tool("npm"), "install", "--no-save", "--no-package-lock", "--no-audit"]
        order += ["--no-fund", "--ignore-scripts", "--prefix", str(folder), *PACKAGES]
        done = subprocess.run(
            order, cwd=folder, capture_output=True, timeout=DEADLINE_S, check=False
        )
        assert done.returncode == 0, done.stderr.decode()
    return folder


def run_client(modules: Path, broker: BrokerProcess, *options: str) -> Any:
    done = subprocess.run(
        [tool("node"), str(SCRIPT), str(modules), broker.address, *options],
        capture_output=True,
        timeout=DEADLINE_S,
        check=False,
    )
    assert done.returncode == 0, done.stderr.decode()
    return json.loads(done.stdout)


def test_seals_are_skipped(modules: Path, sealed: BrokerProcess) -> None:
    """[S004:8.3] In the middle, and behind the last record: the position comes to the end.

    It goes on behind the last record that it was sent, seals' records too: were these at the seals'
    beginnings, it would ask anew for each offset.
    """
    told = run_client(modules, sealed, TOPIC)
    assert told["values"] == [value.decode() for value in VALUES]
    assert told["answers"] < 10


def test_kafkajs(modules: Path, broker: BrokerProcess) -> None:
    """Codecs, a group that shares and takes over, commit and resume, administration."""
    assert run_client(modules, broker) == {
        "codecs": ["GZIP", "LZ4", "None", "Snappy", "ZSTD"],
        "shared": True,
        "resumedAt": "12",
        "admin": {
            "createdAgain": False,
            "partitions": 3,
            "high": "20",
            "listed": True,
            "gone": True,
        },
    }
