"""Sarama and franz-go. Apache Kafka runs the same scenarios, to confirm the expected results."""

import json
import shutil
import subprocess
import uuid
from pathlib import Path

import pytest
from apache_kafka import running_kafka
from broker_harness.sealed_topic import TOPIC, VALUES
from isolation import host_network
from polling import DEADLINE_S

pytestmark = [pytest.mark.parametrize("client", ["sarama", "franz-go"]), pytest.mark.needs("go")]

RECORDS = {
    "first": ["none h=Δ", "gzip h=Δ"],
    "resumed": ["snappy h=Δ", "lz4 h=Δ", "zstd h=Δ"],
    "by_time": 3,
    "committed": 5,
    "has_size": True,
}
TRANSACTIONS = {"read": ["committed", "last"]}


@pytest.fixture(scope="session")
def program(tmp_path_factory):
    assert shutil.which("go"), "go is missing: install Go 1.27 or newer"
    path = tmp_path_factory.mktemp("go") / "client"
    source = Path(__file__).parent / "clients" / "go"
    quickly = ["-gcflags=all=-N -l -dwarf=false", "-ldflags=-s -w", "-buildvcs=false"]
    with host_network():
        subprocess.run(["go", "build", *quickly, "-o", path], cwd=source, check=True)
    return path


@pytest.fixture(scope="module")
def kafka(tmp_path_factory):
    with running_kafka(tmp_path_factory.mktemp("kafka")) as address:
        yield address


def run(program, client, scenario, address, topic=None):
    command = [program, client, scenario, address, topic or uuid.uuid4().hex]
    done = subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


def test_records_groups_and_administration(program, client, broker):
    assert run(program, client, "records", broker.address) == RECORDS


def test_transactions(program, client, broker, request):
    found = run(program, client, "transactions", broker.address)
    if request.node.callspec.params["broker"].startswith("active-active"):
        assert list(found) == ["refused"]
    else:
        assert found == TRANSACTIONS


def test_offsets_without_records_are_skipped(program, client, sealed):
    found = run(program, client, "gaps", sealed.address, TOPIC)
    assert [value.encode() for value in found["read"]] == VALUES


@pytest.mark.needs("maven")
def test_apache_kafka_gives_the_same_results(program, client, kafka):
    assert run(program, client, "records", kafka) == RECORDS
    assert run(program, client, "transactions", kafka) == TRANSACTIONS
