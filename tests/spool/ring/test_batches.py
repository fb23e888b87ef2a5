"""How a bridge's uploads are batched and compressed, as the log's files show it."""

import asyncio
import os

import pytest
from broker_harness.persistent_topics import asynchronous, consume, data, numbers
from discovered import until
from polling import DEADLINE_S
from spool_harness.recording import Log, recording

from orderwire import Fifo, Participant
from orderwire.broker.wire.compression import Compression
from orderwire.records.records import decode_header
from orderwire.records.schemas import Schema
from orderwire.spool import appender, batches

MAP = bytes(range(100)) * 3_000


@pytest.fixture(scope="module")
def log(tmp_path_factory):
    with Log(tmp_path_factory.mktemp("log")) as started:
        yield started


@pytest.fixture
def hourly(monkeypatch):
    """Only the first batch closes by age."""
    monkeypatch.setattr(appender, "INTERVAL_S", 3_600)
    monkeypatch.setattr(batches, "SAVED_MAX", 0)


async def write_slowly(bridge, payloads):
    for payload in payloads:
        bridge.write("a", payload)
        await bridge.inbound.flush()
        await asyncio.sleep(0.02)


@pytest.mark.parametrize("reason", ["trigger", "flush", "stop", "size"])
@asynchronous
async def test_stored_messages_wait_for_one_zstd_batch(
    log, name, tmp_path, monkeypatch, hourly, reason
):
    async with recording(log, name, tmp_path) as bridge:
        bridge.write("a", b"first")
        await bridge.uploaded()
        await write_slowly(bridge, numbers(8))
        assert (bridge.inbound.unstored, bridge.participant.spool.samples) == (0, 8)
        if reason == "flush":
            await bridge.participant.flush(DEADLINE_S)
        elif reason == "trigger":
            # The trigger waits for its window, so it may need the second batch that it releases.
            monkeypatch.setattr(batches, "SAVED_MAX", 1)
            bridge.write("alarm", b"1")
            await bridge.inbound.drain()
        elif reason == "size":
            for payload in numbers(600):
                bridge.write("a", payload)
        if reason != "stop":
            await bridge.uploaded()
    codec, count = log.batches(name)[1]
    assert codec is Compression.ZSTD
    assert count > 1
    assert [each.value() for each in consume(log.address, name)][1:9] == numbers(8)


@asynchronous
async def test_waiting_messages_reach_the_disk_without_a_flush(log, name, tmp_path, hourly):
    async with recording(log, name, tmp_path) as bridge:
        bridge.write("a", b"first")
        await bridge.uploaded()
        bridge.write("a", b"held")
        await until(lambda: any(b"held" in it.read_bytes() for it in tmp_path.glob("*.db")))
        assert bridge.participant.spool.samples == 1


@asynchronous
async def test_occasional_messages_leave_at_once(log, name, tmp_path, monkeypatch):
    monkeypatch.setattr(appender, "INTERVAL_S", 3_600)
    async with recording(log, name, tmp_path) as bridge:
        for payload in numbers(3):
            bridge.write("a", payload)
            await bridge.uploaded()


@asynchronous
async def test_large_messages_do_not_wait_and_compress_only_if_it_pays(log, name, tmp_path, hourly):
    # zstd would find the repetition, so an uncompressed batch shows that it has not run.
    frame = os.urandom(10_007) * 29
    async with recording(log, name, tmp_path) as bridge:
        for payload in MAP, frame, MAP:
            bridge.write("image", payload)
            await bridge.uploaded()
    codecs = [codec for codec, _ in log.batches(name)]
    assert codecs == [Compression.ZSTD, Compression.NONE, Compression.ZSTD]


@asynchronous
async def test_the_users_client_configuration_wins(log, name, tmp_path, hourly):
    config = {"compression.codec": "lz4", "linger.ms": 0}
    async with recording(log, name, tmp_path, broker_config=config) as bridge:
        for payload in bytes(1_000), bytes(1_000), MAP:
            bridge.write("a", payload)
            await bridge.uploaded()
    assert log.batches(name) == [(Compression.LZ4, 1)] * 3


@asynchronous
async def test_the_cap_counts_compressed_bytes(log, name, tmp_path):
    """Uncompressed, they would take five minutes."""
    async with recording(log, name, tmp_path, upload_bytes_per_s=20_000) as bridge:
        for payload in [bytes(10_000)] * 300 + [MAP] * 10:
            bridge.write("a", payload)
        await bridge.uploaded()


@asynchronous
async def test_types_share_a_batch_without_causes_and_replay_in_order(log, name, tmp_path, hourly):
    schemas = [Schema(f"Type{number}", "cdr") for number in range(5)]
    async with recording(log, name, tmp_path) as bridge:
        for batch in range(5), range(5, 25):
            for number in batch:
                bridge.write(f"t{number % 5}", b"%d" % number, schemas[number % 5])
            await bridge.participant.flush(DEADLINE_S)
    for record in consume(log.address, name)[10:]:
        header = decode_header(record.headers()[0][1])
        assert {each.stream for each in header.causes} == {header.stream}
    async with Participant("late", brokers=log.address) as late:
        reader = late.reader(f"{name}/**", order=Fifo(), start="earliest")
        assert await data(reader, 25) == numbers(25)
