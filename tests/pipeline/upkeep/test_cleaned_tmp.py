"""Commands that follow a topic, while everything in the temporary folder is removed."""

import json
import os
import shutil
import subprocess
import sys
from contextlib import contextmanager, suppress

import psutil
import pytest
from broker_harness.monitoring import get
from confluent_kafka import Producer
from loopback import free_members
from polling import DEADLINE_S, Poller

from orderwire.trace.reader import record_bytes
from orderwire_lab.generators.synthetic import SyntheticSettings, synthetic_table

until = Poller(interval_s=0.1).blocking


@contextmanager
def following(folder, *arguments):
    """Run a command with `folder/tmp` as its temporary folder, and its output in `folder/log`."""
    (folder / "tmp").mkdir()
    env = os.environ | {"TMPDIR": f"{folder}/tmp", "STATE_DIRECTORY": f"{folder}/state"}
    command = [sys.executable, "-m", "orderwire", *arguments, "--follow"]
    with (
        (folder / "log").open("w") as log,
        subprocess.Popen(command, env=env, stdout=log, stderr=log) as process,
    ):
        try:
            yield process
        finally:
            process.kill()
            print((folder / "log").read_text())


def clean(folder):
    shutil.rmtree(folder)
    folder.mkdir()


@pytest.mark.spark
@pytest.mark.parametrize("loss", ["files", "jvm"])
def test_an_ingest_continues_and_exits_once_it_cannot_work(devices, tmp_path, loss):
    def ingests(count):
        devices.send({str(count): {"n": count}})
        lake = devices.lake
        until(lambda: ingest.poll() or ("t" in lake.tables() and lake.rows("t") == count))
        assert devices.column("n") == [*range(1, count + 1)]

    http = free_members("http")["http"]
    source = f"--address={devices.servers}", f"--topic={devices.topic}", f"--http={http}"
    with following(
        tmp_path, "ingest", *source, f"--lake={devices.lake.root}", "--table=t"
    ) as ingest:
        ingests(1)
        jvm, *workers = psutil.Process(ingest.pid).children(recursive=True)
        assert os.listdir(tmp_path / "tmp") == []
        assert "spark.python.unix.domain.socket.enabled=true" in jvm.cmdline()
        clean(tmp_path / "tmp")
        ingests(2)
        assert get(http, "/readyz") == (200, "ok\n")
        assert jvm.environ()["TMPDIR"].startswith(f"{tmp_path}/state")
        for worker in workers:
            with suppress(psutil.NoSuchProcess):  # Spark may have replaced it
                assert worker.environ()["TMPDIR"].startswith(f"{tmp_path}/state")
        if loss == "files":
            shutil.rmtree(tmp_path / "state")
        else:
            jvm.kill()
        assert ingest.wait(DEADLINE_S) == 1
    cause = "has been removed; start this service again" if loss == "files" else "JVM was killed"
    assert cause in (tmp_path / "log").read_text()


def test_an_audit_keeps_its_state(servers, new_topic, tmp_path):
    def audits(run_id):
        trace = synthetic_table(SyntheticSettings(events=200, members=3, fan_out=2, run_id=run_id))
        for batch in trace.to_batches():
            producer.produce(topic, record_bytes(batch))
        assert producer.flush(DEADLINE_S) == 0
        until(lambda: audit.poll() or f'"{run_id}"' in (tmp_path / "log").read_text())

    topic, producer = new_topic("trace", 1), Producer({"bootstrap.servers": servers})
    with following(tmp_path, "audit", f"{topic}@{servers}", "--json") as audit:
        audits("first")
        clean(tmp_path / "tmp")
        audits("second")
        audit.terminate()
        audit.wait(DEADLINE_S)
    summary = json.loads((tmp_path / "log").read_text().splitlines()[-1])
    assert [run["run_id"] for run in summary["runs"]] == ["first", "second"]
