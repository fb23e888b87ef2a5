"""Write the compatibility fixtures of a release into its folder, with that release's own code.

    git worktree add ../release COMMIT
    export PYTHONPATH=../release/src:tests/support ORDERWIRE_INTERPRETED=1
    uv run python tests/compat/capture.py RELEASE [PART...]

Add the commit to `released.COMMITS`. Never regenerate a folder with newer code. This script suits
the next release; for an earlier one, use the script of the commit that added its folder.

Name `standalone` and the parts whose formats the release has added or changed.

The parts with a spool or a total-order group store clock readings. Capture them in another boot and
in the past, so that their tests see the same on every machine:

    uuidgen > ../boot_id
    cc -shared -fPIC -o ../past_clock.so tests/compat/past_clock.c
    unshare --mount sh -c 'mount --bind ../boot_id /proc/sys/kernel/random/boot_id &&
        LD_PRELOAD=$PWD/../past_clock.so uv run python tests/compat/capture.py RELEASE PART'

Omit `LD_PRELOAD` for `enrolled` and `init_fleet`, because OpenSSL reads the true time.
"""

import asyncio
import contextlib
import json
import lzma
import shutil
import sys
import tarfile
import time
import tomllib
from pathlib import Path

import capture_fleet
import capture_incidents
import capture_init
import capture_plant
import capture_recorder
import capture_total
import released
from bag_harness import TEXT, text, write_mcap
from confluent_kafka import Consumer, Producer, TopicPartition, admin
from loopback import free_members
from polling import DEADLINE_S
from public_interface import json_keys
from released import digest, finish, login, remove_logs, results, run, serving, spawn

import orderwire
from orderwire import Fifo, Participant, Persistent, Position, Topic, sync
from orderwire.cli.main import main
from orderwire.messaging.recording import Recording
from orderwire.pipeline.storage.lake import Lake
from orderwire.trace.publish import TopicSink
from orderwire.trace.reader import read_trace, write_trace

RELEASE = sys.argv[1]
CHECKOUT = Path(orderwire.__file__).parents[2]
BROKER = ("--listen=127.0.0.1:0", "--topic-config=retention.ms=-1")


def join_and_commit(client, protocol):
    """Commit offsets 3 and 5 as a member of a group that is named after its protocol."""
    settings = {"group.id": protocol, "group.protocol": protocol, "enable.auto.commit": False}
    with contextlib.closing(Consumer(client | settings)) as member:
        member.subscribe(["orders"])
        while len(member.assignment()) < 2:
            member.poll(0.1)
        offsets = [TopicPartition("orders", 0, 3), TopicPartition("orders", 1, 5)]
        member.commit(offsets=offsets, asynchronous=False)


def compact(client):
    """Write ten values of three keys and delete one key, then wait for the cleaner."""
    producer = Producer(client)
    values = [(key, f"{key}={number}") for number in range(10) for key in "abc"]
    for key, value in (*values, ("b", None), ("end", "x" * 700), ("end", "y" * 700)):
        producer.produce("prices", value, key=key, partition=0, timestamp=1_700_000_000_000)
        producer.flush()
    while (rows := released.records(client, 1, "prices"))[0][1] < 27 or len(rows) > 5:
        time.sleep(0.2)
    return rows


def transact(client):
    """Commit one transaction with offsets, abort one, and leave one open."""
    producer = released.transaction(client, "committed", "committed")
    with contextlib.closing(Consumer(client | {"group.id": "transactional"})) as group:
        offsets = [TopicPartition("orders", 0, 11), TopicPartition("orders", 1, 13)]
        producer.send_offsets_to_transaction(offsets, group.consumer_group_metadata())
    producer.commit_transaction()
    released.transaction(client, "aborted", "aborted").abort_transaction()
    released.transaction(client, "open", "open")


def deployment(folder):
    users = folder.parent / "users"
    users.touch(0o600)
    users.write_text("root=root-password\nreader=reader-password\n")
    options = (f"--users={users}", "--cleaner-interval-ms=200")
    with released.start(folder.name, folder, *options) as brokers:
        client = login(brokers.address, "root")
        root = admin.AdminClient(client)
        config = {"retention.ms": "-1", "segment.bytes": "1024"}
        topics = [admin.NewTopic(name, 2, config=config) for name in ("orders", "empty", "deleted")]
        results(root.create_topics(topics))
        results(root.delete_topics(["deleted"]))
        for kind, name in (("TOPIC", "orders"), ("GROUP", "billing")):
            rule = admin.AclBinding(kind, name, "LITERAL", "User:reader", "*", "READ", "ALLOW")
            results(root.create_acls([rule]))
        for codec in released.CODECS:
            released.produce(client, codec)
        with contextlib.closing(Consumer(client | {"group.id": "billing"})) as group:
            offsets = [TopicPartition("orders", 0, 7), TopicPartition("orders", 1, 31)]
            group.committed(offsets, DEADLINE_S)  # waits for the coordinator
            group.commit(offsets=offsets, asynchronous=False)
        compacted = config | {"cleanup.policy": "compact", "min.cleanable.dirty.ratio": "0"}
        compacted["delete.retention.ms"] = str(2**42)
        results(root.create_topics([admin.NewTopic("prices", 2, config=compacted)]))
        prices = compact(client)
        for protocol in ("classic", "consumer"):
            join_and_commit(client, protocol)
        if folder.name in released.TRANSACTIONAL:
            results(root.create_topics([admin.NewTopic("payments", 2, config=config)]))
            transact(client)
        content = released.broker_content(brokers.address)
    remove_logs(folder)
    return content | {"prices": prices}


def files(folder):
    folder.mkdir()
    run("sim", "run", "s000-small", "--out", folder.parent)
    trace = read_trace(shutil.copy(folder.parent / "s000-small/1/trace.arrow", folder))
    write_trace(folder / "trace.parquet", trace)
    with serving("bootstrap", "--listen=127.0.0.1:0", "--state", folder.parent / "ids") as server:
        join = ("--bootstrap", server[0]["listen"], "--order=fifo")
        recorder = spawn("record", folder / "recording.arrow", "--me=b", *join, "--count=3")
        writer = spawn("participant", "--me=a", *join, "--write=chat/room", "--wait-readers=1")
        finish(writer, "one\ntwo\nthree\n")
        finish(recorder)
    with serving("broker", "--data", folder / "broker", *BROKER) as broker:
        source = ("--bootstrap", broker[0]["listen"])
        run("topic", "write", "lines", *source, stdin="".join(f"{n}\n" for n in range(100)))
        with TopicSink(source[1], "trace") as sink:
            for batch in trace.to_batches():
                sink.write(batch)
        topics = ("--topic=lines", "--trace-topic=trace", "--rows-max=60")
        ingested = finish(spawn("ingest", *source, "--lake", folder / "lake", *topics))
    lake = Lake(folder / "lake")
    return {
        "trace": digest(trace),
        "recording": digest(Recording(folder / "recording.arrow").table),
        "lake": {name: digest(lake.read_arrow(name)) for name in lake.tables()},
        "ingest": sorted(json_keys(ingested)),
    }


def typed(folder):
    """A typed table of two batches, whose topic has two dead letters among ten records."""
    rows = [
        {"id": n, "price": n + 0.25, "at": f"2026-01-0{n + 1}T12:00:00Z", "labels": {"k": f"v{n}"}}
        | {"place": {"shelf": n}, "tags": ["a"] * n}
        for n in range(8)
    ]
    lines = [*map(json.dumps, rows[:4]), "not JSON", '{"id": "x"}', *map(json.dumps, rows[4:])]
    with serving("broker", "--data", folder / "broker", *BROKER) as broker:
        source = ("--bootstrap", broker[0]["listen"])
        run("topic", "write", "sales", *source, stdin="\n".join(lines))
        target = ("--lake", folder / "lake", *released.TYPED, "--rows-max=5")
        printed = finish(spawn("ingest", *source, *target, f"--schema={released.SCHEMA}"))
    lake = Lake(folder / "lake")
    tables = {name: digest(lake.read_arrow(name)) for name in lake.tables()}
    return {"lake": tables, "ingest": sorted(json_keys(printed))}


def tables(folder):
    """A widened, a partitioned and an upserted table of two batches each, and an ingested bag."""
    first = [("a", {"id": 1, "site": "north", "level": 1, "note": 5})]
    first += [("b", {"id": 2, "site": "south", "level": 2, "note": 6})]
    first += [("c", {"id": 3, "site": "south", "level": 3, "note": 7})]
    second = {
        "widened": [("d", {"id": 4, "site": "north", "level": 4.5, "note": "n/a"})],
        "partitioned": [("d", {"id": 4, "site": "a/b c", "level": 4, "note": 8})],
        "upserted": [("a", {"id": 4, "site": "east", "level": 4, "note": 8}), ("b", None)],
    }
    lake, printed = ("--lake", folder / "lake"), []
    with (
        serving("broker", "--data", folder / "broker", *BROKER) as broker,
        released.spark_commands() as run_on_spark,
    ):
        address = broker[0]["listen"]
        for name, options in released.TABLES.items():
            target = (*lake, f"--topic={name}", f"--table={name}", "--schema=id long", *options)
            for rows in (first, second[name]):
                released.produce_json(address, name, *rows)
                printed += run_on_spark("ingest", "--bootstrap", address, *target)
        messages = [("/robot/text", TEXT, 1_000 + n, text(n)) for n in range(12)]
        bags = folder / "bags"
        bags.mkdir()
        bag = run_on_spark("ingest", *lake, "--file", write_mcap(bags / "a.mcap", messages))
    lake = Lake(folder / "lake")
    return {
        "lake": {name: digest(lake.read_arrow(name)) for name in lake.tables()},
        "ingest": sorted(json_keys(printed)),
        "ingest --file": sorted(json_keys(bag)),
    }


def partitions(folder):
    """Two topics with schemas and three partitions, a position in each, and their MCAP recording.

    `plant/text` has one partition for its first six samples, so its position spans that change.
    """
    with (
        serving("broker", "--data", folder / "broker", *BROKER) as broker,
        serving("bootstrap", "--listen=127.0.0.1:0", "--state", folder.parent / "ids") as server,
    ):
        join = {"bootstrap": server[0]["listen"], "brokers": broker[0]["listen"]}
        options = ("--me=rec", "--bootstrap", join["bootstrap"], "--order=fifo", "--count=24")
        recorder = spawn("record", folder / "recording.mcap", *options)
        with sync.Participant("ana", **join) as ana:
            readings = {"type": released.Reading}
            for name, counts, described, encode in (
                ("readings", (3, 3), readings, lambda n: released.Reading(n, "bar")),
                ("text", (None, 3), {"schema": TEXT}, text),
            ):
                for count, numbers in zip(counts, (range(6), range(6, 12)), strict=True):
                    durability = Persistent(retention_ms=-1, partitions=count)
                    topic = Topic(f"plant/{name}", Fifo(), durability=durability, **described)
                    writer = ana.writer(topic)
                    writer.wait_matched(1, DEADLINE_S)
                    for n in numbers:
                        writer.write(encode(n), key=b"k%d" % n, headers={"h": b"\xff"})
                    assert writer.flush() == {}
                    writer.close()
                reader = ana.reader(topic, start=Position(name))
                assert [reader.take(DEADLINE_S).data for _ in range(8)] == [*map(encode, range(8))]
                reader.commit()
                reader.close()
        return {"record": sorted(json_keys(finish(recorder)))}


def up(folder):
    """Six samples per persistent topic, four of them consumed, and a recording."""
    options = ("--listen=127.0.0.1:0", "--no-web", "--replicas=1")
    with serving("up", "--data", folder / "data", *options) as printed:
        address = printed[0]["address"]
        with (
            sync.Participant("ana", address=address) as ana,
            sync.Participant("ben", address=address) as ben,
        ):
            for name, order in released.PLANT.items():
                topic = Topic(name, order=order, durability=Persistent(retention_ms=-1))
                writer = ana.writer(topic)
                reader = ben.reader(topic, start=Position(name.replace("/", "-")))
                writer.wait_matched(1, DEADLINE_S)
                for number in range(6):
                    writer.write(b"%d" % number, key=b"k%d" % number, headers={"h": b"\xff"})
                writer.flush()
                assert [reader.take(DEADLINE_S).data for _ in range(4)] == [b"0", b"1", b"2", b"3"]
                reader.commit()
            recorder = spawn(
                "record",
                folder / "recording.arrow",
                "--me=rec",
                "--count=2",
                "--address",
                address,
                "--order=fifo",
                "--read=chat",
            )
            writer = ana.writer(Topic("chat", order=released.PLANT["plant/orders"]))
            writer.wait_matched(1, DEADLINE_S)
            writer.write(b"one", key=b"k", headers={"h": b"\xff"})
            writer.write(b"two")
            finish(recorder)
    remove_logs(folder / "data")
    return {}


def inputs(folder):
    """The protocol inputs of a writer and a reader of consecutive writes, which form bursts."""

    async def exchange():
        members = free_members("ana", "ben")
        async with (
            Participant("ana", members=members, record=folder) as ana,
            Participant("ben", members=members, record=folder) as ben,
        ):
            for name, order in released.PLANT.items():
                topic = Topic(name, order=order)
                reader, writer = ben.reader(topic), ana.writer(topic)
                await writer.wait_matched(1, DEADLINE_S)
                for number in range(20):
                    writer.write(b"%d" % number)
                writer.write(b"keyed", key=b"k")
                writer.write_many([b"a", b"b"])
                for _ in range(23):
                    await reader.read(DEADLINE_S)

    asyncio.run(exchange())
    return {file.name: run("sim", "replay", "--inputs", file)[0] for file in folder.iterdir()}


def certificates(folder):
    """An unrestricted, a restricted and a revoked certificate."""
    restricted = ("--publish=plant/**", "--subscribe=plant/*", "--total-order", "--host=10.0.0.1")
    for arguments in (("ana",), ("ben", *restricted), ("eve",), ("eve", "--revoke")):
        main(["certs", str(folder), *arguments], standalone_mode=False)
    return {}


def history(folder):
    folder.mkdir()
    printed = finish(spawn(*released.CHAOS, "--data", folder.parent / "chaos"))
    (written,) = (folder.parent / "chaos").glob("*.parquet")
    shutil.copy(written, folder / "history.parquet")
    return {"chaos": sorted(printed[0]), "audit": run("audit", folder / "history.parquet")[0]}


@contextlib.contextmanager
def scratch_folder():
    """Needs root."""
    folder = released.CAPTURED_IN
    folder.mkdir()
    try:
        yield folder
    finally:
        shutil.rmtree(folder)


def without_owner(entry):
    entry.uid, entry.gid, entry.uname, entry.gname = 0, 0, "", ""
    return entry


if __name__ == "__main__":
    version = tomllib.loads((CHECKOUT / "pyproject.toml").read_text())["project"]["version"]
    if version != RELEASE:
        sys.exit(f"the imported package is {version}; put release {RELEASE} on PYTHONPATH")
    target = released.FIXTURES / RELEASE
    target.mkdir(exist_ok=True)
    parts = dict.fromkeys(released.DEPLOYMENTS, deployment)
    parts |= {part.__name__: part for part in (files, history, typed, tables)}
    parts |= {part.__name__: part for part in (up, partitions, inputs, certificates)}
    modules = capture_recorder, capture_fleet, capture_incidents, capture_plant
    for module in (*modules, capture_init, capture_total):
        parts |= {part.__name__: part for part in module.PARTS}
    for name in sys.argv[2:] or parts:
        with scratch_folder() as scratch:
            data = scratch / name
            content = json.dumps(parts[name](data), sort_keys=True)
            (target / f"{name}.json.xz").write_bytes(lzma.compress(content.encode()))
            for lock in data.glob("**/_locks/*"):  # names the host
                lock.write_text("")
            for log in data.glob("*.log"):  # a process's log, which names paths
                log.unlink()
            if data.exists():
                with tarfile.open(target / f"{name}.tar.xz", "w:xz") as archive:
                    archive.add(data, name, filter=without_owner)
