"""The typed source streams into Iceberg, which has runtimes for Spark 4.0 and 4.1."""

import json
import os
import signal
import subprocess
from pathlib import Path

import pytest
from lake_harness.frames import produce
from maven import iceberg_jars
from polling import Poller
from snippets import ROOT
from spark_versions import BETWEEN, OLDEST, python_with

pytestmark = pytest.mark.spark
WRITER = Path(__file__).with_name("iceberg_writer.py")
until = Poller(interval_s=0.02).blocking


def start(command):
    return subprocess.Popen(
        command,
        env=os.environ | {"PYTHONPATH": str(ROOT / "tests/support")},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        start_new_session=True,
    )


def kill_after(command, file):
    with start(command) as writer:
        try:
            until(lambda: file.exists() or writer.poll() is not None)
        finally:
            os.killpg(writer.pid, signal.SIGKILL)
    assert writer.returncode == -signal.SIGKILL


def readings(first, end):
    return [b'{"n": %d}' % n for n in range(first, end)]


@pytest.mark.needs("maven", "oldest-spark")
@pytest.mark.parametrize(
    ("version", "is_killed"), [(OLDEST, False), (OLDEST, True), (BETWEEN[0], True)]
)
def test_the_table_gets_each_record_once(servers, new_topic, tmp_path, version, is_killed):
    iceberg_jars(version)  # the writer has no network
    topic = new_topic("iceberg", 1)
    command = [python_with(version), WRITER, servers, topic, tmp_path]
    produce(servers, topic, b"{", *readings(1, 10))
    if is_killed:  # before the table's commit
        kill_after(command, tmp_path / "checkpoint/offsets/0")
    produce(servers, topic, *readings(10, 20))
    if is_killed:  # as if between the table's commit and the checkpoint's
        kill_after(command, tmp_path / "checkpoint/commits/1")
        for file in tmp_path.glob("checkpoint/commits/*1*"):
            file.unlink()
    produce(servers, topic, *readings(20, 30))
    with start(command) as writer:
        try:
            output, _ = writer.communicate()
        finally:
            writer.kill()
    assert writer.returncode == 0
    assert sorted(json.loads(output)) == [[0, None, "{"], *([n, n, None] for n in range(1, 30))]
