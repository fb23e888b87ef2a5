"""The log audit accepts what real participants appended, and rejects tampered copies of it."""

import asyncio
import copy
import json
import subprocess
import sys
import time
from contextlib import closing
from dataclasses import dataclass
from random import Random

import pytest
from click.testing import CliRunner
from confluent_kafka import Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic
from polling import DEADLINE_S
from view_cluster import views

from orderwire import (
    DeltaCausal,
    Fifo,
    Participant,
    Persistent,
    SelectiveTotal,
    Topic,
    Trace,
    Unordered,
)
from orderwire.audit.logs.survey import TracedEvent
from orderwire.audit.verdict import Verdict
from orderwire.cli.audit import command
from orderwire.demo.chat_log import read_chat
from orderwire.demo.settings import CHAT_TOPIC
from orderwire.net.clock import GroupClock
from orderwire.net.impairment import Impairment
from orderwire.pipeline.analysis.audit.logs import audit_log
from orderwire.pipeline.log.client import ReadLimits
from orderwire.pipeline.log.kafka_client import KafkaClient
from orderwire.pipeline.log.offsets import OffsetRange
from orderwire.records.records import HEADER, Cause, RecordHeader, decode_header, encode_header
from orderwire.server.broker import BrokerProcess
from orderwire.trace.errors import TraceError
from orderwire.trace.log_progress import LogProgress, record_checksum

pytestmark = pytest.mark.network
CAUSAL = DeltaCausal(lifetime_ms=60_000)
FAST = {"fetch.wait.max.ms": "10"}


@dataclass
class Record:
    header: RecordHeader
    value: bytes


async def converse(brokers, folder, name, order, partitions=None, clock=None):
    """Ana and Ben take four turns each. The log has their samples in that order."""
    topic = Topic(name, order, durability=Persistent(partitions=partitions))
    options = {"brokers": brokers, "trace": Trace(run="test", path=folder), "domain": name}
    options["clock"] = clock
    async with Participant("ana", **options) as ana, Participant("ben", **options) as ben:
        readers = [each.reader(name, order=order) for each in (ana, ben)]
        writers = [each.writer(topic) for each in (ana, ben)]
        for turn, writer in enumerate(writers * 4):
            await writer.wait_matched(2, DEADLINE_S)
            writer.write(b"%d" % turn, key=partitions and b"%d" % turn)
            for reader in readers:
                await reader.read(DEADLINE_S)
            await writer.flush(DEADLINE_S)


@pytest.fixture(scope="module")
def broker(tmp_path_factory):
    with BrokerProcess.start(tmp_path_factory.mktemp("log") / "data") as process:
        yield process.address


def records_of(broker, name):
    with closing(KafkaClient([("bootstrap.servers", broker)])) as client:
        return [
            Record(decode_header(dict(each.headers())[HEADER]), each.value())
            for messages in client.read(OffsetRange(name, 0, 0, 8), ReadLimits())
            for each in messages
        ]


@pytest.fixture(scope="module")
def conversation(broker, tmp_path_factory):
    folder = tmp_path_factory.mktemp("trace")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("ORDERWIRE_RUNTIME_DIR", str(tmp_path_factory.mktemp("runtime")))
        asyncio.run(converse(broker, folder, "talk", CAUSAL))
    return str(folder), records_of(broker, "talk")


def rewrite(broker, records, tamper, name="talk", start=0):
    records = copy.deepcopy(records)
    tamper(records)
    settings = {"bootstrap.servers": broker, "log_level": 0}
    admin, producer = AdminClient(settings), Producer(settings)
    admin.delete_topics([name])[name].result(DEADLINE_S)
    admin.create_topics([NewTopic(name, 1, 1)])[name].result(DEADLINE_S)
    producer.list_topics(name, DEADLINE_S)
    for record in records:
        producer.produce(name, record.value, headers={HEADER: encode_header(record.header)})
    assert producer.flush(DEADLINE_S) == 0
    if start:
        (deleted,) = admin.delete_records([TopicPartition(name, 0, start)]).values()
        deleted.result(DEADLINE_S)


def failed(report):
    return " ".join(check.id for check in report.checks if check.verdict is Verdict.INVALID)


def change(field, value):
    return lambda log: setattr(log[4].header, field, value(log) if callable(value) else value)


def cause(at, **wrong):
    def causes(log):
        header = log[at].header
        return (
            Cause(header.stream, header.sequence, header.topic, header.stamp)._replace(**wrong),
        )

    return change("causes", causes)


TAMPERED = {
    "untouched": (lambda log: None, ""),
    "effect before cause": (lambda log: log.insert(0, log.pop(1)), ""),
    "first missing": (lambda log: log.pop(0), "L1"),
    "middle missing": (lambda log: log.pop(3), "L1"),
    "last missing": (lambda log: log.pop(), "L1"),
    "all missing": (list.clear, "L1"),
    "duplicate": (lambda log: log.append(log[2]), "L2"),
    "reordered": (lambda log: log.append(log.pop(2)), "L3"),
    "never sent": (change("number", 99), "L4 L6"),
    "never written": (change("sequence", 99), "L1 L4"),
    "invented stream": (change("stream", 7), "L1 L4"),
    "other process": (change("process", 999), "L1 L4"),
    "timestamp": (change("stamp", 1), "L4 L5 L6"),
    "cause omitted": (change("causes", ()), "L5 L6"),
    "cause in the future": (cause(5), "L5 L6"),
    "cause invented": (cause(3, sequence=99), "L5 L6"),
    "payload": (lambda log: setattr(log[4], "value", b"forged"), "L6"),
}


@pytest.mark.parametrize("case", TAMPERED)
def test_tampering_fails_the_right_checks(broker, conversation, case):
    (trace, records), (tamper, expected) = conversation, TAMPERED[case]
    rewrite(broker, records, tamper)
    report = audit_log(trace, broker, client_config=FAST)
    assert failed(report) == expected
    assert report.verdict is (Verdict.INVALID if expected else Verdict.VALID)


@pytest.mark.spark
def test_spark_finds_the_same(broker, conversation, spark, monkeypatch):
    def tamper(log):
        for case in ("cause omitted", "last missing", "reordered", "duplicate"):
            TAMPERED[case][0](log)
        log[1].header.number = 99

    monkeypatch.setattr("orderwire.pipeline.analysis.audit.logs.TASK_RECORDS", 3)
    trace, records = conversation
    rewrite(broker, records, tamper)
    report = audit_log(trace, broker, spark=spark)
    assert failed(report) == "L1 L2 L3 L4 L5 L6"
    assert report == audit_log(trace, broker)


def test_a_topic_with_partitions_is_valid_also_after_retention(broker, tmp_path):
    asyncio.run(converse(broker, tmp_path, "spread", CAUSAL, partitions=2))
    assert audit_log(str(tmp_path), broker, client_config=FAST).verdict is Verdict.VALID
    admin = AdminClient({"bootstrap.servers": broker})
    (deleted,) = admin.delete_records([TopicPartition("spread", 1, 2)]).values()
    deleted.result(DEADLINE_S)
    report = audit_log(str(tmp_path), broker, client_config=FAST)
    assert (report.verdict, report.removed) == (Verdict.VALID, 2)


def test_records_with_corrected_times_are_valid(broker, tmp_path):
    began_ns, booted_in_1970 = time.time_ns(), GroupClock(origin_ns=0)
    asyncio.run(converse(broker, tmp_path, "corrected", CAUSAL, clock=booted_in_1970))
    assert all(each.header.stamp > began_ns for each in records_of(broker, "corrected"))
    assert audit_log(str(tmp_path), broker, client_config=FAST).verdict is Verdict.VALID


def test_retention_is_reported_and_hides_no_later_loss(broker, conversation):
    trace, records = conversation
    arguments = [trace, "--no-discovery", "--log", "--address", broker]
    rewrite(broker, records, lambda log: None, start=3)
    result = CliRunner().invoke(command, arguments)
    assert result.exit_code == 0, result.output
    assert "3 samples removed by retention" in result.stdout
    rewrite(broker, records, list.pop, start=3)
    result = CliRunner().invoke(command, [*arguments, "--json"])
    found = json.loads(result.stdout)
    assert (result.exit_code, found["verdict"], found["log"]["removed"]) == (1, "INVALID", 3)
    assert "--address" in CliRunner().invoke(command, [trace, "--log"]).stderr


def test_a_writer_without_a_trace_is_unknown(broker, conversation):
    trace, records = conversation
    rewrite(broker, records, lambda log: None)
    report = audit_log(f"{trace}/ana.arrow", broker)
    assert (report.verdict, report.unknown) == (Verdict.UNKNOWN, 4)


KILLED = """
import asyncio, os, sys
from orderwire import Fifo, Participant, Persistent, Topic, Trace
from orderwire.spool.upload import appender
from orderwire.trace import open_sink

async def main():
    appender.LINGER_S = 3600
    trace = Trace(run="test", sink=open_sink(sys.argv[2]))
    async with Participant("ana", brokers=sys.argv[1], trace=trace) as ana:
        writer = ana.writer(Topic("killed", Fifo(), durability=Persistent()))
        writer.write(b"no reader", key="k", headers={"empty": "", "h": "v"})
        ana.reader("killed", order=Fifo())
        writer.write_many([b"", b"batched"])
        await writer.flush()
        writer.write_many([b"unflushed"] * 2)
        ana._flush_traces()
        os.kill(os.getpid(), 9)

asyncio.run(main())
"""


def test_the_unflushed_tail_of_a_killed_writer_is_reported(broker, tmp_path):
    for incarnation in ("first", "second"):
        program = [sys.executable, "-c", KILLED, broker, tmp_path / f"{incarnation}.arrow"]
        assert subprocess.run(program, check=False).returncode == -9
    report = audit_log(str(tmp_path), broker)
    assert (report.verdict, report.records, report.unflushed) == (Verdict.VALID, 6, 4)


@pytest.mark.parametrize("name", ["unordered", "fifo", "total"])
def test_other_orders(broker, tmp_path, name):
    async def run():
        if name != "total":
            return await converse(broker, tmp_path, name, Fifo() if name == "fifo" else Unordered())
        async with views("group") as zookeeper:
            return await converse(broker, tmp_path, name, SelectiveTotal(zookeeper=zookeeper))

    asyncio.run(run())
    result = CliRunner().invoke(command, [str(tmp_path), "--log", "--address", broker, "--json"])
    found = json.loads(result.stdout)
    assert found["log"]["verdict"] == "VALID"
    assert found["verdict"] != "INVALID", found["checks"]
    rewrite(broker, records_of(broker, name), cause(1), name)
    assert failed(audit_log(str(tmp_path), broker)) == ("L5 L6" if name == "total" else "L6")


@pytest.mark.parametrize("client", ["confluent-kafka", "kcat"])
def test_the_demo_names_its_kafka_client(client, tmp_path, monkeypatch):
    lines = [b"reply\n", b"\xff\x00question"]

    async def run(brokers):
        async with Participant("ana", brokers=brokers) as ana:
            writer = ana.writer(
                Topic("chat/a", CAUSAL, durability=Persistent(kafka_topic=CHAT_TOPIC))
            )
            for line, index in zip(lines, "10", strict=True):
                writer.write(line, headers={"index": index, "reply": index})
        return await read_chat(brokers, lines, 0)

    if client != "kcat":
        monkeypatch.setenv("PATH", str(tmp_path))
    with BrokerProcess.start(tmp_path / "data") as process:
        chat = asyncio.run(run(process.address))
    assert chat.readers == {"late joiner": chat.written, client: chat.written}
    assert chat.early_replies == 1


@pytest.mark.parametrize("order", [Fifo(), DeltaCausal(lifetime_ms=250)], ids=["fifo", "causal"])
def test_concurrent_writers_that_restart_and_replay_are_valid(broker, tmp_path, order):
    prefix, random = f"busy-{order.algorithm}", Random(0)
    options = {
        "brokers": broker,
        "trace": Trace(run="test", path=tmp_path, flush_interval_ms=20),
        "impairment": Impairment(jitter_mean_ms=10, loss_ratio=0.05),
    }

    async def member(name, start):
        for _ in range(2):
            async with Participant(name, **options) as me:
                me.reader(f"{prefix}/*", order=order, start=start, callback=lambda _: None)
                topics = [Topic(f"{prefix}/{end}", order, durability=Persistent()) for end in "ab"]
                writers = [me.writer(topic) for topic in topics]
                volatile = me.writer(Topic(f"{prefix}/volatile", order))
                for _ in range(50):
                    for writer in (volatile, *random.choices(writers, k=3)):
                        writer.write(b"one")
                    random.choice(writers).write_many([b"x" * 900] * 3)
                    await asyncio.sleep(random.random() / 50)
                await asyncio.gather(*(writer.flush(DEADLINE_S) for writer in writers))

    async def run():
        await asyncio.gather(member("ana", None), member("ben", "earliest"), member("cy", "latest"))

    asyncio.run(run())
    report = audit_log(str(tmp_path), broker)
    assert (report.verdict, report.records) == (Verdict.VALID, 1_800), report


def test_version_1_of_log_progress_stays_readable():
    detail = (
        '{"version":1,"stream":7,"kafka_topic":"t","written":3,"produced":2,"acknowledged":1,'
        '"checksum":3421780262,"unclaimed":0}'
    )
    event = TracedEvent("run", 0, 1, "receive", 0, 0, -1, -1, "log", detail)
    checksum = record_checksum(b"12", b"345", [("67", b"89")])
    assert event.progress() == LogProgress(1, 7, "t", 3, 2, 1, checksum, 0)
    with pytest.raises(TraceError, match="newer log progress"):
        event._replace(detail=detail.replace("1", "2", 1)).progress()
