"""Every reader gets the records that are large after their decompression."""

import asyncio
import random
import subprocess
import sys
import uuid
from contextlib import closing

import pytest
from broker_harness.persistent_topics import administer, asynchronous, consume, data, persistent
from click.testing import CliRunner
from confluent_kafka import Producer
from confluent_kafka.admin import NewTopic
from polling import DEADLINE_S
from spool_harness.recording import Log, recording

from orderwire import Participant, PersistenceError, Persistent
from orderwire.broker.wire.compression import Compression
from orderwire.cli.topic import command as topic_command
from orderwire.pipeline.errors import PipelineError
from orderwire.pipeline.log.client import ReadLimits
from orderwire.pipeline.log.kafka_client import KafkaClient
from orderwire.pipeline.log.offsets import OffsetRange
from orderwire.records.durability import RECORD_BYTES_LIMIT
from orderwire.server.console.log import opened
from orderwire.spool.uplink import LargeClass

MAP = bytes(range(100)) * 3_000
DEFAULT_LIMIT = {"receive.message.max.bytes": "100000000"}
NAMED = r"cannot decompress the batch at offset 1 of \w+\[0\].*receive.message.max.bytes"


@pytest.fixture(scope="module")
def cloud():
    """It compresses to 6.1 MB, so the guesses are 12, 37 and 110 MB."""
    return random.Random(1).randbytes(6_100_000).ljust(40_000_000, b"\0")


@pytest.fixture(scope="module")
def log(tmp_path_factory):
    with Log(tmp_path_factory.mktemp("log")) as started:
        yield started


@pytest.fixture(scope="module")
def compressed(log, cloud):
    """A Kafka topic with a large zstd batch between two small ones, as release 0.7.0 wrote it."""
    name = uuid.uuid4().hex
    config = {"max.message.bytes": str(RECORD_BYTES_LIMIT)}
    administer(log.address, "create_topics", NewTopic(name, 1, 1, config=config))
    settings = {"compression.type": "zstd", "message.max.bytes": RECORD_BYTES_LIMIT}
    producer = Producer({"bootstrap.servers": log.address, **settings})
    for payload in b"before", cloud, b"after":
        producer.produce(name, payload)
        assert producer.flush(DEADLINE_S) == 0
    return name


def pipeline_client(log, settings):
    return closing(KafkaClient({"bootstrap.servers": log.address, **settings}.items()))


@asynchronous
async def test_a_default_consumer_reads_what_a_bridge_has_recorded(
    log, name, tmp_path, cloud, monkeypatch
):
    allowance = LargeClass.allowance  # as on a fast link, any record may join those in flight
    monkeypatch.setattr(LargeClass, "allowance", lambda *given: allowance(*given) + 2**30)
    async with recording(log, name, tmp_path, broker_config={"linger.ms": 500}) as bridge:
        bridge.inbound.durability = Persistent(
            kafka_topic=name, record_bytes_max=RECORD_BYTES_LIMIT
        )
        bridge.write("cloud", MAP * 2)
        await bridge.inbound.flush()
        await bridge.uploaded()
        # The cloud is queued while the stream's compressing producer is busy.
        (stream,) = bridge.participant._persistent._appender.streams
        bridge.write("cloud", MAP)
        while not stream.in_flight:
            await asyncio.sleep(0)
        bridge.write("cloud", cloud)
        await bridge.inbound.flush()
        await bridge.uploaded()
    assert [len(each) for each in consume(log.address, name)][1:] == [len(MAP), len(cloud)]
    codecs = [codec for codec, _ in log.batches(name)]
    assert (codecs[1], codecs[-1]) == (Compression.ZSTD, Compression.NONE)


@asynchronous
async def test_a_participant_reads_a_large_compressed_record(log, compressed, cloud):
    async with Participant("reader", brokers=log.address) as participant:
        reader = participant.reader(persistent(compressed), start="earliest")
        assert await data(reader, 3) == [b"before", cloud, b"after"]


@pytest.mark.parametrize("settings", [{}, {"fetch.max.bytes": "500000000"}])
def test_the_pipeline_reads_a_large_compressed_record(log, compressed, cloud, settings):
    with pipeline_client(log, settings) as client:
        chunks = client.read(OffsetRange(compressed, 0, 0, 3), ReadLimits())
        assert [len(each) for chunk in chunks for each in chunk] == [6, len(cloud), 5]


def test_the_console_reads_a_large_compressed_record(log, compressed, cloud):
    with opened({"bootstrap.servers": log.address}, compressed) as reading:
        assert [len(each) for each in reading.read({(compressed, 0): range(3)})] == [
            6,
            len(cloud),
            5,
        ]


def test_the_topic_command_reads_a_large_compressed_record(log, compressed):
    result = CliRunner().invoke(topic_command, ["read", compressed, "--bootstrap", log.address])
    assert result.exit_code == 0, result.stderr
    assert result.stdout_bytes.endswith(b"after")


@asynchronous
async def test_a_participant_names_a_failed_decompression(log, compressed):
    async with Participant("reader", brokers=log.address, broker_config=DEFAULT_LIMIT) as limited:
        with pytest.raises(PersistenceError, match=NAMED):
            await data(limited.reader(persistent(compressed), start="earliest"), 3)


@pytest.mark.parametrize(
    "read",
    [
        lambda client, wanted: list(client.read(wanted, ReadLimits())),
        lambda client, wanted: list(client.read_many([wanted])),
        lambda client, wanted: client.last_records([wanted]),
    ],
    ids=["read", "read_many", "last_records"],
)
def test_the_pipeline_names_a_failed_decompression_within_its_range(log, compressed, read):
    with pipeline_client(log, DEFAULT_LIMIT) as client:
        assert len(read(client, OffsetRange(compressed, 0, 0, 1))) == 1
        with pytest.raises(PipelineError, match=NAMED):
            read(client, OffsetRange(compressed, 0, 0, 3))


READER = """
import sys
from orderwire import Fifo, Persistent, Topic
from orderwire.sync import Participant

def peak_mib():
    (line,) = (each for each in open("/proc/self/status") if each.startswith("VmHWM"))
    return int(line.split()[1]) >> 10

brokers, name, count, deadline_s = sys.argv[1:]
with Participant("reader", brokers=brokers) as participant:
    before = peak_mib()
    reader = participant.reader(Topic(name, Fifo(), durability=Persistent()), start="earliest")
    for _ in range(int(count)):
        reader.take(float(deadline_s))
    print(peak_mib() - before)
"""


def test_records_that_compress_well_do_not_fill_a_readers_memory(brokers, name):
    count = 500
    mask = random.Random(1).randbytes(1_600).ljust(900_000, b"\0")
    administer(brokers, "create_topics", NewTopic(name, 1, 1))
    producer = Producer({"bootstrap.servers": brokers, "compression.type": "zstd"})
    for _ in range(count):
        producer.produce(name, mask)
    assert producer.flush(DEADLINE_S) == 0
    command = [sys.executable, "-c", READER, brokers, name, str(count), str(DEADLINE_S)]
    assert int(subprocess.check_output(command)) < 200
