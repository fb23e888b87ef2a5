"""Repairs of what a broker of release 0.3.0 has quarantined, and from stored fixtures."""

import contextlib
import json
import sys
import tarfile
from pathlib import Path

import pytest
import released
from bridge_harness.released_robots import start_broker
from broker_harness.cluster_client import Acked, read_all, until
from broker_harness.corruption import flip
from broker_harness.monitoring import free_address
from click.testing import CliRunner
from confluent_kafka import Consumer, ElectionType, KafkaError, KafkaException, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic
from polling import DEADLINE_S
from public_interface import json_keys

from orderwire.broker.replication.settings import Mode
from orderwire.broker.storage.files import read_record
from orderwire.cli import log
from orderwire.net.child_process import reap, spawn
from orderwire.net.zookeeper.server import managed_zookeeper

COUNT = 20


def repair(data, *options):
    done = CliRunner().invoke(log.command, ["repair", "--data", str(data), "--json", *options])
    assert done.exit_code == 0, done.output
    return json.loads(done.stdout)["partitions"]


def test_version_1_of_the_repair_files(tmp_path):
    """Offset 1 is skipped; 3 is a hole with a `fetched` batch; only `synced` knows of 5."""
    with tarfile.open(Path(__file__).with_name("repair-1.tar.xz")) as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)
        archive.extractall(tmp_path)
    (found,) = repair(tmp_path)
    assert found["topic"] == "t"
    assert [(each["from"], each["to"], each["reason"][25:]) for each in found["damaged"]] == [
        (1, 2, "was corrupt"),
        (5, 6, "was too short"),
    ]


def consume_until_error(address, topic, offset=0):
    """Return the values by offset, and the error or end of the partition that follows them."""
    settings = {"bootstrap.servers": address, "group.id": "g", "enable.partition.eof": True}
    with contextlib.closing(Consumer(settings | {"fetch.wait.max.ms": 10})) as consumer:
        consumer.assign([TopicPartition(topic, 0, offset)])
        values = {}
        while not (record := consumer.poll(DEADLINE_S)).error():
            values[record.offset()] = json.loads(record.value())
        return values, record.error().code()


def test_logs_that_0_4_0_has_repaired_keep_their_holes_and_continue(tmp_path):
    end, corrupt = KafkaError._PARTITION_EOF, KafkaError.INVALID_MSG
    with start_broker(released.unpack("repaired", tmp_path, "0.4.0")) as broker:
        for topic in ("skipped", "lost"):
            released.produce_json(broker.address, topic, (None, f"{topic} 5"))
        for topic, offsets, error in (
            ("skipped", [0, 1, 3, 4, 5], end),
            ("lost", [0, 1], corrupt),
            ("lost", [3, 4, 5], end),
        ):
            values = {offset: f"{topic} {offset}" for offset in offsets}
            assert consume_until_error(broker.address, topic, offsets[0]) == (values, error)


def test_the_synced_offset_of_0_4_0_reveals_a_shortened_log(tmp_path):
    data = released.unpack("repaired", tmp_path, "0.4.0")
    (segment,) = (each for each in data.glob("topics/*/0/*.log") if b"lost" in each.read_bytes())
    segment.write_bytes(segment.read_bytes()[:-1])
    for name in ("clean", "checkpoint"):  # they also know the end
        segment.with_name(name).unlink(missing_ok=True)
    printed = released.run("log", "repair", "--data", data, "--topic=lost")
    assert set(released.expected("repaired", "0.4.0")["log repair"]) <= json_keys(printed)
    (found,) = printed[0]["partitions"]
    assert [(each["from"], each["to"]) for each in found["damaged"]] == [(2, 3), (4, 5)]


@pytest.mark.needs("git")
@pytest.mark.network
def test_what_0_3_0_has_quarantined_is_restored(tmp_path):
    source = released.check_out("0.3.0", tmp_path)
    address, data = free_address(), tmp_path / "broker"
    topics = [mode.value for mode in Mode]

    @contextlib.contextmanager
    def broker(directory):
        """`python -m` prefers a package in the working directory."""
        command = [sys.executable, "-m", "orderwire", "broker", "--node-id=0", f"--data={data}"]
        command += [f"--listen={address}", f"--zookeeper={server.address}"]
        process = spawn(command, tmp_path / "broker.log", cwd=directory)
        try:
            yield
        finally:
            process.terminate()
            status = reap(process, 60)
        assert status == 0

    def write(topic, first, count):
        producer = Acked(address, topic, **{"batch.num.messages": 1})
        producer.sent = first
        producer.send(count)
        producer.flush()
        return sorted(producer.at)

    def folder(topic):
        (topic_id,) = (key for key, each in read_record(data).topics.items() if each.name == topic)
        return data / "topics" / topic_id / "0"

    def elected(topic):
        admin = AdminClient({"bootstrap.servers": address, "log_level": 0})
        with contextlib.suppress(KafkaException):
            admin.elect_leaders(ElectionType.UNCLEAN, [TopicPartition(topic, 0)]).result(DEADLINE_S)
        return admin.list_topics(topic, DEADLINE_S).topics[topic].partitions[0].leader == 0

    with managed_zookeeper(tmp_path / "zookeeper") as server:
        with broker(source):
            admin = AdminClient({"bootstrap.servers": address, "log_level": 0})
            until(lambda: admin.list_topics(timeout=DEADLINE_S).brokers, "no broker")
            new = [NewTopic(each, 1, 1, config={"orderwire.mode": each}) for each in topics]
            released.results(admin.create_topics(new))
            for topic in topics:
                write(topic, 0, COUNT)
        for topic in topics:
            flip(folder(topic) / f"{0:020}.log", 30)
        with broker(source):
            for topic in topics:
                until(lambda topic=topic: list(folder(topic).glob("aside-*.log.kept")), "aside")
                until(lambda topic=topic: elected(topic), "no leader")
                offsets = write(topic, COUNT, 2)
                assert offsets == [0, 1] or topic == topics[2], "0.3.0 reuses offsets"

        restored = repair(data, "--restore-aside")
        losses = {each["topic"]: [hole["to"] for hole in each["damaged"]] for each in restored}
        assert losses == {topic: [1] for topic in topics[:2]}, "a lane has ordered all again"
        values = {offset: b"%d" % offset for offset in range(COUNT + 3)}
        with broker(tmp_path):
            for topic in topics:
                assert write(topic, COUNT + 2, 1) == [COUNT + 2]
                found = read_all(address, topic, len(values) - (topic in losses))
                assert {0: b"0"} | found == values
