"""Write the compatibility fixtures of the installed Orderwire release into its folder.

    export PYTHONPATH=tests/support ORDERWIRE_INTERPRETED=1
    INSTALLATION/bin/python tests/compat/capture.py RELEASE [PART...]

Commit 69ff7de wrote the folder `0.1.0`, and 2e32016b `0.2.0`. Never regenerate one with newer code.
"""

import contextlib
import json
import lzma
import shutil
import sys
import tarfile
import tempfile
from pathlib import Path

import released
from confluent_kafka import Consumer, TopicPartition, admin
from public_interface import command_line, is_supported, json_keys, python_names
from released import digest, finish, login, results, run, serving, spawn

from orderwire.cli.main import main
from orderwire.participant.recording import Recording
from orderwire.pipeline.lake import Lake
from orderwire.trace.publish import TopicSink
from orderwire.trace.reader import read_trace, write_trace

RELEASE = sys.argv[1]
IS_FIRST = released.RELEASES[0] == RELEASE


def interface(_):
    modules = python_names()
    if not IS_FIRST:
        first = released.expected("interface")["python"]
        for module, names in list(modules.items()):
            old = first.get(module, ())
            modules[module] = {n: names[n] for n in names if n in old or is_supported(module, n)}
            if not modules[module]:
                del modules[module]
    return {"python": modules, "cli": dict(command_line(main))}


def deployment(folder):
    users = folder.parent / "users"
    users.touch(0o600)
    users.write_text("root=root-password\nreader=reader-password\n")
    with released.start(folder.name, folder, f"--users={users}") as brokers:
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
            group.committed(offsets, released.TIMEOUT_S)  # waits for the coordinator
            group.commit(offsets=offsets, asynchronous=False)
        content = released.broker_content(brokers.address)
    for path in (*folder.glob("*.log"), *folder.glob("zookeeper/*")):
        if path.is_file():  # process logs and generated configuration name local paths
            path.unlink()
    return content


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
    options = ("--listen=127.0.0.1:0", "--topic-config=retention.ms=-1")
    with serving("broker", "--data", folder / "broker", *options) as broker:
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


def history(folder):
    folder.mkdir()
    printed = finish(spawn(*released.CHAOS, "--data", folder.parent / "chaos"))
    (written,) = (folder.parent / "chaos").glob("*.parquet")
    shutil.copy(written, folder / "history.parquet")
    return {"chaos": sorted(printed[0]), "audit": run("audit", folder / "history.parquet")[0]}


def keys(folder):
    inputs = released.unpack("files", folder.parent, RELEASE)
    return {each.__name__: released.output_keys(each, inputs) for each in released.OUTPUTS}


if __name__ == "__main__":
    target = released.FIXTURES / RELEASE
    target.mkdir(exist_ok=True)
    parts = dict.fromkeys(released.DEPLOYMENTS, deployment)
    parts |= {part.__name__: part for part in (interface, files, history, keys)}
    for name in sys.argv[2:] or parts:
        with tempfile.TemporaryDirectory() as scratch:
            data = Path(scratch) / name
            text = json.dumps(parts[name](data), sort_keys=True)
            (target / f"{name}.json.xz").write_bytes(lzma.compress(text.encode()))
            if data.exists():
                with tarfile.open(target / f"{name}.tar.xz", "w:xz") as archive:
                    archive.add(data, name)
