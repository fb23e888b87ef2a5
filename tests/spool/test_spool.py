"""Store and forward: a participant's spool through outages, kills and bad disks."""

import asyncio
import contextlib
import errno
import json
import lzma
import os
import shutil
import signal
import sqlite3
import subprocess
import sys
import time
import urllib.error
import urllib.request
from functools import partial
from pathlib import Path

import psutil
import pytest
from broker_harness.persistent_topics import (
    administer,
    asynchronous,
    consume,
    data,
    numbers,
    persistent,
    take,
)
from confluent_kafka.admin import NewTopic
from discovered import until
from loopback import free_members
from polling import DEADLINE_S
from web_harness.console import serving

from orderwire import (
    Fifo,
    LocalProtocolError,
    Participant,
    PersistenceError,
    SpoolFullError,
    Topic,
)
from orderwire.messaging import participant as opening
from orderwire.records.records import HEADER, decode_header
from orderwire.server.broker import BrokerProcess
from orderwire.spool import appender, searches, watch

CHILD = """
import json, sys
from orderwire import Fifo, Persistent, Topic, sync
ana = sync.Participant(
    "ana", brokers=sys.argv[1], spool=sys.argv[2], broker_config=json.loads(sys.argv[3])
)
def writer(name, **options):
    return ana.writer(Topic(name, Fifo(), durability=Persistent(**options)))
for line in sys.stdin:
    exec(line)
    print("done", flush=True)
"""


@pytest.fixture(autouse=True)
def _short_waits(monkeypatch):
    monkeypatch.setattr(watch, "PROBE_S", 0.1)
    monkeypatch.setattr(appender, "PROBE_S", 0.1)
    monkeypatch.setattr(searches, "IN_FLIGHT_S", 0.1)
    monkeypatch.setattr(opening, "FIRST_ATTEMPT_S", 0.2)


@pytest.fixture(scope="module")
def broker(tmp_path_factory):
    with BrokerProcess.start(tmp_path_factory.mktemp("log") / "data", tied=True) as running:
        yield running


@pytest.fixture
def unused_address():
    return free_members("log")["log"]


@pytest.fixture
def spool(tmp_path):
    return tmp_path / "spool"


@contextlib.contextmanager
def child(brokers, spool, *, killed=True, config=None):
    """Yield a function that runs a line in a process with the blocking participant `ana`."""
    command = [sys.executable, "-c", CHILD, brokers, spool, json.dumps(config)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:

        def run(line):
            process.stdin.write(line.encode() + b"\n")
            process.stdin.flush()
            assert process.stdout.readline() == b"done\n"

        try:
            yield run
        finally:
            if killed:
                process.kill()


def values(brokers, name):
    return [each.value() for each in consume(brokers, name)]


def unread_bytes(address):
    """Return the size of the longest receive queue among a server's connections."""
    port = f":{int(address.rpartition(':')[2]):04X}"
    rows = map(str.split, Path("/proc/thread-self/net/tcp").read_text().splitlines())
    return max(int(row[4].partition(":")[2], 16) for row in rows if row[1].endswith(port))


def header_of(record):
    return decode_header(dict(record.headers())[HEADER])


def get(address, path):
    try:
        with urllib.request.urlopen(f"http://{address}/{path}", timeout=DEADLINE_S) as response:
            return response.read().decode()
    except urllib.error.HTTPError as error:
        with error:
            return f"{error.code} {error.read().decode()}"


async def upload(brokers, spool):
    async with Participant("ben", brokers=brokers, spool=spool) as ben:
        await ben.flush(DEADLINE_S)
        assert (ben.spool.samples, ben.spool.lost) == (0, 0)


@asynchronous
async def test_the_next_process_continues_after_a_kill_and_a_torn_tail(
    broker, unused_address, spool, name
):
    with child(unused_address, spool) as run:
        run(f"a, b = writer('{name}/a'), writer('{name}/b')")
        run("for n in range(600): (a, b)[n % 3 > 0].write(b'%d' % n, key='k', headers={'h': 'v'})")
        run("ana.flush_spool()")
        (index,) = spool.glob("*.index")
        committed = index.read_bytes()
        run("a.write(b'torn' * 25_000); ana.flush_spool()")
        with pytest.raises(OSError, match="another participant is using it"):
            await upload(broker.address, spool)
    os.truncate(tail := spool / "spool.db", tail.read_bytes().rindex(b"torn"))
    index.write_bytes(committed)
    async with Participant("ben", brokers=broker.address, spool=spool) as ben:
        started_ns = ben.now_ns()
        assert ben.spool.samples == 600
        ben.writer(persistent(f"{name}/a")).write(b"600")
        await ben.flush(DEADLINE_S)
        samples = await take(ben.reader(f"{name}/*", order=Fifo(), start="earliest"), 601)
    assert [each.data for each in samples] == numbers(601)
    assert {(s.source, s.key, s.headers["h"]) for s in samples[:600]} == {("ana", b"k", b"v")}
    *old, new = consume(broker.address, f"{name}.a")
    assert [each.value() for each in old] == numbers(0, 600, 3)
    assert all(each.timestamp()[1] == header_of(each).stamp // 10**6 for each in old)
    assert header_of(old[-1]).stamp < started_ns
    assert [cause[1:3] for cause in header_of(old[1]).causes] == [(2, f"{name}/b")]
    assert (400, f"{name}/b") in [cause[1:3] for cause in header_of(new).causes]
    assert [each.name for each in spool.iterdir()] == ["cluster"]


@pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")
@pytest.mark.parametrize("partitions", [None, 3])
@asynchronous
async def test_records_that_were_appended_but_not_acknowledged_are_not_repeated(
    broker, spool, name, partitions
):
    def records():
        found = (consume(broker.address, name, each) for each in range(partitions or 1))
        return [each for some in found for each in some]

    write = "for n in range({}): w.write(b'%-500d' % n, key=str(n) if n % 2 else None)"
    config = {"batch.size": 16_384}  # the kill could cut a request that takes several writes
    with contextlib.ExitStack() as stack, child(broker.address, spool, config=config) as run:
        run(f"w = writer('{name}', partitions={partitions})")
        run(write.format("100"))
        run("w.flush()")
        os.kill(broker.pid, signal.SIGSTOP)
        stack.callback(os.kill, broker.pid, signal.SIGCONT)
        run(write.format("100, 3_000"))
        run("ana.flush_spool(); upload, = ana._inner._persistent.spool.streams")
        run("while not upload.in_flight: ana.flush_spool()")
        await until(lambda: unread_bytes(broker.address) > 500)  # librdkafka has sent a record
    await until(lambda: len(records()) > 100)
    await upload(broker.address, spool)
    assert sorted(int(each.value()) for each in records()) == [*range(3_000)]
    for number in range(partitions or 0):
        spreads = [header_of(each).spread for each in consume(broker.address, name, number)]
        assert [each.index for each in spreads] == [*range(1, len(spreads) + 1)]


@asynchronous
async def test_an_outage_and_another_cluster_at_the_same_address(tmp_path, spool, unused_address):
    def start(folder):
        return BrokerProcess.start(tmp_path / folder, listen=unused_address, tied=True)

    async def readiness():
        return await asyncio.to_thread(get, ana.http, "readyz")

    async with Participant("ana", brokers=unused_address, spool=spool, http="127.0.0.1:0") as ana:
        writer = ana.writer(persistent("t"))
        with start("first") as first:
            writer.write(b"before")
            await writer.flush(DEADLINE_S)
            assert await readiness() == "ok\n"
            first.kill()
        await until(lambda: ana.spool.problems)
        assert (await readiness()).startswith("503 no response from brokers")
        live = ana.reader("t", order=Fifo())
        for number in range(160):  # more than a participant keeps in memory
            writer.write(b"%-500000d" % number)
            await writer.drain()
            assert int((await live.read(DEADLINE_S)).data) == number
        await ana.flush_spool(DEADLINE_S)
        assert ana._persistent.spool.incoming.size == ana._persistent.spool.buffer.size == 0
        assert "orderwire_spool_samples 160.0" in await asyncio.to_thread(get, ana.http, "metrics")
        with pytest.raises(TimeoutError, match="160 samples in the spool"):
            await ana.flush(0.01)
        with start("second"), pytest.raises(PersistenceError, match="has samples for cluster"):
            await ana.flush(DEADLINE_S)
        with start("first"):
            await until(lambda: not ana.spool.problems)
            await ana.flush(DEADLINE_S)
            before, *rest = values(unused_address, "t")
            assert (before, [*map(int, rest)]) == (b"before", [*range(160)])
            await until(lambda: sum(each.stat().st_size for each in spool.iterdir()) < 1 << 20)


@asynchronous
async def test_a_spool_of_another_cluster_is_kept_until_the_user_decides(
    broker, unused_address, spool, name
):
    async with Participant("ana", brokers=unused_address, spool=spool) as ana:
        ana.writer(persistent(name)).write_many(numbers(3))
    (spool / "cluster").write_text("elsewhere\n")
    async with Participant("ben", brokers=broker.address, spool=spool) as ben:
        with pytest.raises(PersistenceError, match=r"cluster elsewhere.*Keeping 3 samples"):
            await ben.flush(DEADLINE_S)
        (spool / "cluster").unlink()
        await until(lambda: not ben.spool.samples)
    assert values(broker.address, name) == numbers(3)


@asynchronous
async def test_a_camera_leaves_space_and_bandwidth_for_a_small_topic(
    broker, unused_address, spool, name, monkeypatch, caplog
):
    limit, frames = 4 << 20, 0
    async with Participant(
        "ana", brokers=unused_address, spool=spool, spool_bytes_max=limit
    ) as ana:
        camera, small = (ana.writer(persistent(each, kafka_topic=name)) for each in "ab")
        while not ana.spool.problems or "is full" not in ana.spool.problems[-1]:
            camera.write(bytes(30_000))
            frames += 1
            await ana.flush_spool(DEADLINE_S)
        with pytest.raises(SpoolFullError, match=f"its limit is {limit} bytes"):
            camera.write_many([b"x", b"y"])
        small.write_many(numbers(100))
        await ana.flush_spool(DEADLINE_S)
        assert limit / 2 < sum(each.stat().st_size for each in spool.iterdir()) <= limit
    assert (ana.spool.samples, ana.spool.refused, ana.spool.lost) == (frames + 100, 2, 0)
    assert f"{frames + 100} samples remain in the spool {spool}" in caplog.text
    monkeypatch.setattr(appender, "WINDOW_BYTES_MAX", 30_000)
    await upload(broker.address, spool)
    logged = values(broker.address, name)
    assert [each for each in logged if len(each) < 30_000] == numbers(100)
    assert (len(logged), len(logged[-1])) == (frames + 100, 30_000)


@asynchronous
async def test_a_new_topics_burst_leaves_space_before_an_outage_is_noticed(broker, spool, name):
    options = {"brokers": broker.address, "spool": spool, "spool_bytes_max": 4 << 20}
    async with Participant("ana", **options) as ana:
        await ana.writer(persistent(name)).flush(DEADLINE_S)
        camera, frames = ana.writer(persistent(f"{name}/camera")), 0
        with contextlib.suppress(SpoolFullError):
            while frames < 100:  # nothing shows yet that the log will take them
                camera.write(bytes(100_000))
                frames += 1
        assert 25 < frames < 35


@asynchronous
async def test_a_full_disk_refuses_writes_and_counts_what_closing_loses(
    broker, unused_address, spool, name, monkeypatch
):
    def refuse(*_):
        raise OSError(errno.ENOSPC, "the disk is full")

    async with Participant("ana", brokers=unused_address, spool=spool) as ana:
        writer = ana.writer(persistent(name))
        writer.write(b"stored")
        await ana.flush_spool(DEADLINE_S)
        monkeypatch.setattr(os, "pwrite", refuse)
        writer.write_many([bytes(100_000)] * 3)
        await until(lambda: any("disk is full" in each for each in ana.spool.problems))
        with pytest.raises(TimeoutError, match="disk is full"):
            await ana.flush_spool(0.01)
        with pytest.raises(SpoolFullError, match="disk is full"):
            writer.write(b"refused")
        with pytest.raises(PersistenceError, match="disk is full") as failure:
            await ana.close()
    assert (failure.value.unacknowledged, ana.spool.lost, ana.spool.samples) == (3, 3, 1)
    async with Participant("ben", brokers=broker.address, spool=spool) as ben:
        disk = ben._persistent.spool._disk
        await ben.flush(DEADLINE_S)
        await until(lambda: not disk.store.sizes and not ben.spool.problems)
    assert values(broker.address, name) == [b"stored"]


@asynchronous
async def test_corrupt_and_oversized_samples_are_counted_and_spare_the_others(
    broker, unused_address, spool, name
):
    limited = NewTopic(name, 1, 1, config={"max.message.bytes": "50000"})
    administer(broker.address, "create_topics", limited)
    async with Participant("ana", brokers=unused_address, spool=spool) as ana:
        writer = ana.writer(persistent(name))
        for batch in [b"0", bytes(60_000), b"1"], [b"flipped", b"2"], [b"flipped"], [b"3"]:
            writer.write_many(batch)
            await ana.flush_spool(DEADLINE_S)
    database = spool / "spool.db"
    database.write_bytes(database.read_bytes().replace(b"flipped", b"flopped"))
    async with Participant("ben", brokers=broker.address, spool=spool) as ben:
        with pytest.raises(PersistenceError, match="3 spooled samples were dropped") as failure:
            await ben.flush(DEADLINE_S)
        reader = ben.reader(persistent(name), start="earliest")
        assert await data(reader, 4) == numbers(4)
        assert failure.value.unacknowledged == ben.spool.lost == reader.counters.lost == 3


@pytest.mark.parametrize("killed", [False, True])
@asynchronous
async def test_a_bad_block_is_counted_and_recording_continues(
    broker, unused_address, spool, name, killed
):
    with child(unused_address, spool, killed=killed) as run:
        run(f"w = writer('{name}')")
        run("for n in range(60): w.write(b'%500d.' % n); ana.flush_spool()")
    for file in spool.iterdir():
        if (at := file.read_bytes().find(b"    30.")) >= 0:
            with file.open("r+b") as damaged:
                damaged.seek(at - at % 4_096)
                damaged.write(bytes(4_096))
    async with Participant("ben", brokers=broker.address, spool=spool) as ben:
        ben.writer(persistent(name)).write(b"60.")
        with pytest.raises(PersistenceError, match="are corrupt in the spool"):
            await ben.flush(DEADLINE_S)
    logged = [int(each[:-1]) for each in values(broker.address, name)]
    assert logged == sorted({*logged, 60})
    assert 61 - len(logged) == ben.spool.lost <= 9


@asynchronous
async def test_an_unreadable_spool_is_reported_kept_and_replaced(
    broker, unused_address, spool, name
):
    spool.mkdir()
    (spool / "spool.db").write_bytes(content := b"text" * 999)
    async with Participant("ana", brokers=unused_address, spool=spool) as ana:
        ana.writer(persistent(name)).write(b"0")
        with pytest.raises(PersistenceError, match="an unknown number of samples"):
            await ana.close()
    await upload(broker.address, spool)
    assert values(broker.address, name) == [b"0"]
    assert [each.read_bytes() for each in spool.glob("*.corrupt")] == [content]


@asynchronous
async def test_a_deleted_spool_is_reported_counted_and_replaced(
    broker, unused_address, spool, name
):
    async with Participant("ana", brokers=unused_address, spool=spool, http="127.0.0.1:0") as ana:
        writer = ana.writer(persistent(name))
        writer.write_many(numbers(3))
        await ana.flush_spool(DEADLINE_S)
        shutil.rmtree(spool)
        writer.write(b"3")
        await ana.flush_spool(DEADLINE_S)
        assert "was deleted while in use" in await asyncio.to_thread(get, ana.http, "readyz")
    with pytest.raises(PersistenceError, match="3 spooled samples were dropped"):
        await upload(broker.address, spool)
    assert values(broker.address, name) == [b"3"]


@pytest.mark.skipif(sys.platform != "linux", reason="needs Linux's I/O counters")
@asynchronous
async def test_small_topics_write_at_most_ten_times_their_payload(unused_address, spool):
    async with Participant("ana", brokers=unused_address, spool=spool) as ana:
        writers = [ana.writer(persistent(f"robot/sensor{n}/value")) for n in range(20)]
        before = psutil.Process().io_counters().write_bytes
        for _ in range(200):  # each is one interval at 10 Hz
            for writer in writers:
                writer.write(os.urandom(100))
            await ana.flush_spool(DEADLINE_S)
        assert psutil.Process().io_counters().write_bytes - before <= 10 * 200 * 20 * 100


@asynchronous
async def test_samples_wait_for_the_sync_interval(unused_address, spool):
    def is_stored(payload):
        return any(payload in each.read_bytes() for each in spool.glob("*.db"))

    async with Participant("ana", brokers=unused_address, spool=spool, spool_sync_ms=700) as ana:
        writer, began = ana.writer(persistent("t")), time.monotonic()
        for payload in b"first", b"second":
            writer.write(payload)
            await until(partial(is_stored, payload))
        assert time.monotonic() - began >= 0.69


@asynchronous
async def test_refused_samples_stay_until_the_topic_accepts_them(broker, spool, name, monkeypatch):
    monkeypatch.setattr(appender, "REFUSED_MAX_S", 0.1)
    compacted = NewTopic(name, 1, 1, config={"cleanup.policy": "compact"})
    administer(broker.address, "create_topics", compacted)
    async with Participant("ana", brokers=broker.address, spool=spool) as ana:
        refused, other = ana.writer(persistent(name)), ana.writer(persistent(name + "b"))
        refused.write(b"0")
        with pytest.raises(PersistenceError, match=r"requires key=.*Keeping 1 samples") as failure:
            await refused.flush(DEADLINE_S)
        assert failure.value.unacknowledged == 0
        refused.write(b"1")
        other.write(b"0")
        await other.flush(DEADLINE_S)
        administer(broker.address, "delete_topics", name)
        await until(lambda: not ana.spool.samples and not ana.spool.problems)
    assert values(broker.address, name) == numbers(2)


@asynchronous
async def test_a_participant_starts_before_its_deployment_and_joins_later(
    tmp_path, spool, unused_address, monkeypatch
):
    monkeypatch.setenv("PATH", "")  # without Java, which would start ZooKeeper
    monkeypatch.delenv("JAVA_HOME", raising=False)
    async with (
        Participant("ana", address=unused_address, spool=spool, wish=7) as ana,
        Participant("twin", address=unused_address, spool=tmp_path / "twin", wish=7) as twin,
    ):
        assert (ana.members, ana.peers(), ana.discovery_counters.sent) == (("ana",), [], 0)
        writers = {each: each.writer(persistent(each.name)) for each in (ana, twin)}
        for each, writer in writers.items():
            writer.write(b"alone")
            await each.flush_spool(DEADLINE_S)
        with serving("up", f"--listen={unused_address}", f"--data={tmp_path / 'up'}", "--no-web"):
            await until(lambda: not ana.unready() and not twin.unready())
            assert ana.id != twin.id
            async with Participant("ben", address=unused_address) as ben:
                for each, writer in writers.items():
                    live = ben.reader(Topic(each.name, Fifo()))
                    await writer.wait_matched(1, DEADLINE_S)
                    writer.write(b"later")
                    await each.flush(DEADLINE_S)
                    assert values(unused_address, each.name) == [b"alone", b"later"]
                    assert await data(live, 1) == [b"later"]
            for each in writers:
                await each.close()


@asynchronous
async def test_pub_and_an_unclosed_participant_leave_samples_for_the_next_run(
    broker, unused_address, spool, name
):
    def pub(brokers, *messages):
        options = "--durability=persistent", f"--brokers={brokers}", f"--spool={spool}"
        command = [sys.executable, "-m", "orderwire", "pub", name, *messages, *options]
        return subprocess.run(command, input="", capture_output=True, text=True, check=True).stderr

    with child(unused_address, spool, killed=False) as run:
        run(f"writer('{name}').write(b'0')")
    assert f"3 samples remain in the spool {spool}" in pub(unused_address, "1", "2")
    assert "remain" not in pub(broker.address)
    assert values(broker.address, name) == numbers(3)


@asynchronous
async def test_a_spool_of_version_1_is_uploaded(broker, spool):
    spool.mkdir()
    stored = lzma.decompress((Path(__file__).parent / "spool-1.db.xz").read_bytes())
    (spool / "spool.db").write_bytes(stored)
    async with Participant("ben", brokers=broker.address, spool=spool) as ben:
        await ben.flush(DEADLINE_S)
        samples = await take(ben.reader("stored/*", order=Fifo(), start="earliest"), 3)
    assert [(each.topic, each.source, each.key, dict(each.headers)) for each in samples] == [
        ("stored/text", "ana", b"k", {"unit": b"bar"}),
        ("stored/spread", "ana", None, {}),
        ("stored/text", "ana", None, {}),
    ]
    assert samples[0].schema.decode(samples[0].data) == {"data": "open"}


@asynchronous
async def test_a_spool_of_version_2_is_uploaded(broker, spool):
    """It has the sealed segment of one process, and the open one of another that was killed."""
    shutil.unpack_archive(Path(__file__).parent / "spool-2.zip", spool)
    async with Participant("ben", brokers=broker.address, spool=spool) as ben:
        await ben.flush(DEADLINE_S)
        samples = await take(ben.reader("second/*", order=Fifo(), start="earliest"), 3)
    assert [(each.topic, each.data, each.key, dict(each.headers)) for each in samples] == [
        ("second/text", b"open", b"k", {"unit": b"bar"}),
        ("second/spread", bytes(5_000), None, {}),
        ("second/text", b"shut", None, {}),
    ]


@asynchronous
async def test_unusable_spools_are_refused_and_left_unchanged(unused_address, spool):
    for options in (
        {"spool": ""},
        {"spool_bytes_max": 1 << 20},
        {"spool": "a", "spool_bytes_max": 9},
        {"spool_sync_ms": 100},
        {"spool": "a", "spool_sync_ms": 0},
    ):
        with pytest.raises(LocalProtocolError, match="spool"):
            Participant("ana", **options)
    with pytest.raises(LocalProtocolError, match="needs a log"):
        await upload(None, spool)
    spool.mkdir()
    with contextlib.closing(sqlite3.connect(database := spool / "spool.db")) as newer:
        newer.execute("PRAGMA user_version = 2")
    content = database.read_bytes()
    with pytest.raises(OSError, match="has format 2"):
        await upload(unused_address, spool)
    assert database.read_bytes() == content
    with pytest.raises(OSError, match="cannot use the spool"):
        await upload(unused_address, database)


@asynchronous
async def test_unsent_requests_do_not_outlive_their_participant(tmp_path, capfd):
    def states(address):
        return [
            c.status for c in psutil.net_connections() if ":".join(map(str, c.raddr)) == address
        ]

    with BrokerProcess.start(tmp_path / "log", tied=True) as broker:
        options = {"brokers": broker.address, "members": free_members("ana")}
        async with Participant("ana", spool=tmp_path / "spool", **options) as ana:
            writer = ana.writer(persistent("t"))
            writer.write(b"")
            await writer.flush(DEADLINE_S)
            os.kill(broker.pid, signal.SIGSTOP)
            try:
                for _ in range(30):  # more than the broker's kernel accepts
                    writer.write(bytes(500_000))
                await ana.flush_spool(DEADLINE_S)
                await ana.close(linger_s=0)
                await until(lambda: psutil.CONN_FIN_WAIT1 not in states(broker.address))
            finally:
                os.kill(broker.pid, signal.SIGCONT)
    assert ana.spool.samples == 30
    assert "FATAL" not in capfd.readouterr().err
