"""A corrupt file affects only its own records in a standalone broker; `orderwire log repair`."""

import json
import os
import shutil
from pathlib import Path
from typing import Any

import pytest
from broker_harness import corruption, transactional
from broker_harness.corruption import flip
from broker_harness.lost_markers import damage, stored_batches
from broker_harness.nodes import Node
from click.testing import CliRunner
from confluent_kafka import Consumer, KafkaException, Producer, TopicPartition
from polling import DEADLINE_S

from orderwire.broker.log import DiskStorage
from orderwire.broker.server.server import BrokerServer
from orderwire.broker.settings import BrokerSettings
from orderwire.broker.storage.files import BrokerFiles
from orderwire.broker.wire.batch import walk
from orderwire.cli import log, topic
from orderwire.kafka.error_codes import ErrorCode
from orderwire.server.broker import BrokerProcess

pytestmark = pytest.mark.network
VALUES = [b"%03d" % number * 80 for number in range(12)]


def repair(data: Path, *options: str, status: int = 0) -> Any:
    done = CliRunner().invoke(log.command, ["repair", "--data", str(data), "--json", *options])
    assert done.exit_code == status, done.output
    return json.loads(done.stdout)


def states(result: Any) -> list[tuple[str, int, int, str]]:
    return [
        (one["topic"], hole["from"], hole["to"], hole["state"])
        for one in result["partitions"]
        for hole in one["damaged"]
    ]


def read(broker: BrokerProcess, name: str) -> Any:
    return CliRunner().invoke(topic.command, ["read", name, "--raw", "--bootstrap", broker.address])


def write(broker: BrokerProcess, name: str, *values: bytes) -> list[int]:
    producer, offsets = Producer({"bootstrap.servers": broker.address, "linger.ms": 0}), []
    for value in values:
        producer.produce(name, value, on_delivery=lambda _, sent: offsets.append(sent.offset()))
        assert producer.flush(DEADLINE_S) == 0
    return offsets


def committed(broker: BrokerProcess, group: str, offset: int | None = None) -> int:
    consumer = Consumer({"bootstrap.servers": broker.address, "group.id": group})
    try:
        if offset is not None:
            consumer.commit(offsets=[TopicPartition("alarms", 0, offset)], asynchronous=False)
        return int(consumer.committed([TopicPartition("alarms", 0)], DEADLINE_S)[0].offset)
    finally:
        consumer.close()


def segments(data: Path, name: str) -> list[Path]:
    (found,) = (
        path
        for path in data.glob("topics/*/0")
        if any(name.encode() in each.read_bytes() for each in path.glob("*.log"))
    )
    return sorted(found.glob("*.log"))


def test_corrupt_files_cost_only_their_records(tmp_path: Path) -> None:
    with BrokerProcess.start(tmp_path, "--topic-config=segment.bytes=1024") as broker:
        write(broker, "camera", *VALUES)
        write(broker, "alarms", b"fire", b"flood")
        for number in range(3):
            committed(broker, f"group-{number}", 1)
        refused = CliRunner().invoke(log.command, ["repair", "--data", str(tmp_path)])
        assert "locked by another broker" in refused.output
    assert repair(tmp_path, "--dry-run") == {"checked": 3, "partitions": []}
    os.truncate(segments(tmp_path, "003003")[1], 400)
    (offsets,) = segments(tmp_path, "group-1")
    content = offsets.read_bytes()
    for at, header in walk(content):
        if b"group-1" in content[at : at + header.size_bytes]:
            flip(offsets, at + 70)
    before = {path: path.read_bytes() for path in tmp_path.glob("topics/*/*/*")}
    found = repair(tmp_path, "--dry-run", "--topic", "camera", status=1)
    assert states(found) == [("camera", 4, 6, "lost")]
    assert {path: path.read_bytes() for path in tmp_path.glob("topics/*/*/*")} == before

    with BrokerProcess.start(tmp_path) as broker:
        assert read(broker, "alarms").stdout_bytes == b"fireflood"
        assert [committed(broker, f"group-{number}") for number in (0, 2)] == [1, 1]
        with pytest.raises(KafkaException, match="POLICY_VIOLATION"):
            committed(broker, "group-1")
        assert committed(broker, "new", 2) == 2
        stopped = read(broker, "camera")
        assert (stopped.exit_code, stopped.stdout_bytes) == (1, b"".join(VALUES[:4]))
        assert "camera-0 is corrupt at offset 4" in stopped.stderr
        assert write(broker, "camera", b"next") == [12]

    assert states(repair(tmp_path, "--topic", "camera")) == [("camera", 4, 6, "skipped")]
    assert ("__consumer_offsets", 1, 2, "lost") in states(repair(tmp_path, "--dry-run", status=1))
    repair(tmp_path)
    assert len(states(repair(tmp_path, "--dry-run"))) == 2
    with BrokerProcess.start(tmp_path) as broker:
        assert committed(broker, "group-1") == -1001
        assert read(broker, "camera").stdout_bytes == b"".join([*VALUES[:4], *VALUES[6:], b"next"])


def lose_abort_marker(data: Path, broker: BrokerProcess, *, killed: bool) -> None:
    """Write a, b and c in a transaction each, abort b, stop the broker and zero that marker."""
    with broker:
        transactional.create(broker.address, "orders", 1)
        writer = transactional.producer(broker.address, "line")
        for value in (b"order a", b"order b", b"order c"):
            transactional.begin(writer, "orders", value, 1)
            (writer.abort_transaction if value == b"order b" else writer.commit_transaction)(30)
        while read(broker, "orders").stdout_bytes != b"order aorder c":
            pass
        if killed:
            broker.kill()
    storage = DiskStorage(segments(data, "order a")[0].parent)
    damage(storage, stored_batches(storage)[3])


def test_the_operator_decides_a_transaction_whose_outcome_is_unknown(tmp_path: Path) -> None:
    lose_abort_marker(tmp_path, BrokerProcess.start(tmp_path), killed=True)
    for options in (["--dry-run"], [], ["--abort", "orders-0:3"]):
        (found,) = repair(tmp_path, *options, status=1)["partitions"]
        (undecided,) = found["undecided"]
        assert (undecided["name"], undecided["transactional_id"]) == ("orders-0:2", "line")
    with BrokerProcess.start(tmp_path) as broker:
        stopped = read(broker, "orders")
        assert (stopped.exit_code, stopped.stdout_bytes) == (1, b"order a")
    assert states(repair(tmp_path, "--abort", "orders-0:2")) == []
    with BrokerProcess.start(tmp_path) as broker:
        assert read(broker, "orders").stdout_bytes == b"order aorder c"


def write_three(data: Path) -> Path:
    """Write three records to the topic t, and return its partition's directory."""

    async def work() -> None:
        server = await BrokerServer.start(data)
        await corruption.create(server, 1)
        for value in VALUES[:3]:
            await corruption.produce(server, value)
        await server.close()

    corruption.run(work)
    return segments(data, "001001")[0].parent


def append_and_fetch(data: Path) -> list[Any]:
    results = []

    async def work() -> None:
        server = await BrokerServer.start(data)
        results.append(await corruption.produce(server, b"next"))
        results.append(await corruption.fetched(server))
        await server.close()

    corruption.run(work)
    return results


@pytest.mark.parametrize("loss", ["partition", "files", "topic of 0.4.0"])
def test_a_missing_partition_stays_offline_until_it_is_recreated(tmp_path: Path, loss: str) -> None:
    folder = write_three(tmp_path)
    shutil.rmtree(folder)
    if loss == "files":
        folder.mkdir()
    elif loss == "topic of 0.4.0":
        folder.parent.rmdir()
        shutil.rmtree(tmp_path / "created")
    offline = ErrorCode.KAFKA_STORAGE_ERROR
    for _ in range(2):
        assert append_and_fetch(tmp_path) == [(offline, -1), (offline, [])]
        assert "--recreate t-0:OFFSET" in repair(tmp_path, status=1)["partitions"][0]["error"]
    assert states(repair(tmp_path, "--recreate", "t-0:50")) == [("t", 0, 50, "skipped")]
    assert append_and_fetch(tmp_path) == [(0, 50), (0, [b"next"])]


def test_a_partition_whose_creation_was_interrupted_starts_empty(tmp_path: Path) -> None:
    BrokerFiles(tmp_path, alone=True).close()
    Node(BrokerSettings(), DiskStorage(tmp_path)).create("t")  # its logs are in memory
    assert append_and_fetch(tmp_path) == [(0, 0), (0, [b"next"])]


@pytest.mark.needs("root")
@pytest.mark.skipif(os.geteuid() != 0, reason="changing a file's owner needs root")
def test_a_repair_keeps_the_owner(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    flip(min(write_three(tmp_path).glob("*.log")), 100)
    (tmp_path / "lock").unlink()
    for path in tmp_path.rglob("*"):
        os.chown(path, 1234, 567)
    assert states(repair(tmp_path)) == [("t", 0, 1, "skipped")]
    owners = {(path.stat().st_uid, path.stat().st_gid) for path in tmp_path.rglob("*")}
    assert owners == {(1234, 567)}
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    refused = CliRunner().invoke(log.command, ["repair", "--data", str(tmp_path)])
    assert (refused.exit_code, "belongs to user 1234" in refused.output) == (1, True)
