"""`orderwire topic` against a real broker: a file goes in and comes out byte for byte."""

import json
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from broker_harness.persistent_topics import produce
from click.testing import CliRunner, Result

from orderwire.cli.main import main
from orderwire.kafka.clients.reader import RangeScan
from orderwire.server.broker import BrokerProcess


def call(broker: BrokerProcess, *order: str) -> Result:
    return CliRunner().invoke(main, ["topic", *order, "--bootstrap", broker.address])


def answer(broker: BrokerProcess, *order: str) -> Any:
    done = call(broker, *order, "--json")
    assert done.exit_code == 0, done.output
    return json.loads(done.stdout)


@pytest.mark.parametrize(
    ("options", "messages"), [(["--message-bytes", "100"], 61), (["--compression", "zstd"], 400)]
)
def test_file_goes_in_and_comes_out(
    broker: BrokerProcess, tmp_path: Path, options: list[str], messages: int
) -> None:
    source = tmp_path / "source"
    source.write_bytes(b"".join(b"line %4d ends\n" % n for n in range(399)) + b"x" * 415)
    topic = f"cli-{messages}"
    size = source.stat().st_size
    wrote = answer(broker, "write", topic, "--file", str(source), *options)
    copied = answer(broker, "read", topic, "--out", str(tmp_path / "copy"))
    expected = {"topic": topic, "messages": -(-size // 100) if messages == 61 else 400}
    assert wrote == copied == {**expected, "bytes": size}
    assert (tmp_path / "copy").read_bytes() == source.read_bytes()
    assert call(broker, "read", topic).stdout_bytes == source.read_bytes()


def test_reading_continues_if_a_fetch_ends_before_the_acknowledged_records(broker, monkeypatch):
    """So does one from a new leader of Apache Kafka. Here, the last record follows the fetch."""
    write, on_log_end = partial(produce, broker.address, "cli-stale"), RangeScan._on_log_end

    def end_early(scan, key, offset):
        monkeypatch.undo()
        write([{"value": b"second"}])
        on_log_end(scan, key, offset)

    write([{"value": b"first "}])
    monkeypatch.setattr(RangeScan, "_on_log_end", end_early)
    done = call(broker, "read", "cli-stale")
    assert (done.exit_code, done.stdout) == (0, "first second")


def test_topics_are_created_described_and_deleted(broker: BrokerProcess) -> None:
    made = answer(broker, "create", "cli-t", "--partitions", "2", "--config", "retention.ms=99")
    assert made == {"topic": "cli-t", "partitions": 2}
    assert {"topic": "cli-t", "partitions": 2} in answer(broker, "list")["topics"]
    described = answer(broker, "describe", "cli-t")
    assert described["configs"]["retention.ms"] == "99"
    assert [row["end"] for row in described["partitions"]] == [0, 0]
    again = call(broker, "create", "cli-t")
    assert again.exit_code == 1
    assert "already exists" in again.output
    assert answer(broker, "delete", "cli-t") == {"deleted": "cli-t"}
    for order in (["describe", "cli-t"], ["read", "cli-t"], ["delete", "cli-t"]):
        assert call(broker, *order).exit_code == 1


def test_a_topic_gets_the_default_replication_factor_unless_it_sets_one(
    broker: BrokerProcess,
) -> None:
    brokers = len(broker.address.split(","))
    for topic, options, copies in (("all", [], brokers), ("one", ["--replication", "1"], 1)):
        answer(broker, "create", f"cli-{topic}", *options)
        (row,) = answer(broker, "describe", f"cli-{topic}")["partitions"]
        assert len(row["replicas"]) == len(row["in_sync"]) == copies
        assert "ISR: " in call(broker, "describe", f"cli-{topic}").output
    refused = call(broker, "create", "cli-many", "--replication", str(brokers + 1))
    assert refused.exit_code == 1


def test_reading_ends_after_the_requested_number_of_messages(
    broker: BrokerProcess, tmp_path: Path
) -> None:
    source = tmp_path / "source"
    source.write_bytes(b"a\nb\nc\n")
    answer(broker, "write", "cli-some", "--file", str(source))
    assert call(broker, "read", "cli-some", "--messages", "2").stdout_bytes == b"a\nb\n"
    assert answer(broker, "read", "cli-some")["messages"] == 3
