"""The reference plant reaches a team's own table through a kill and a broker's restart."""

import os
import signal
import subprocess
from collections import Counter
from contextlib import ExitStack, suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path

import paho.mqtt.publish as paho
import pyarrow.parquet as pq
import pytest
from bridge_harness.processes import Bridge, Mosquitto
from lake_harness import reference_plant
from loopback import free_members
from maven import delta_jars
from polling import Poller
from snippets import ROOT
from spark_versions import BETWEEN, NEWEST, OLDEST, python_with

from orderwire.base.names import decode
from orderwire.server.broker import BrokerProcess

pytestmark = pytest.mark.spark

JOB = Path(__file__).with_name("plant_job.py")
until = Poller(interval_s=0.05).blocking


class Job:
    def __init__(self, stack, folder, command):
        self._log = folder / "job.log"
        with self._log.open("w") as log:
            self.process = subprocess.Popen(
                command,
                env=os.environ | {"PYTHONPATH": str(ROOT / "tests/support")},
                stderr=log,
                start_new_session=True,
            )
        stack.callback(self.kill)

    @property
    def log(self):
        return self._log.read_text()

    def wait_until(self, condition):
        until(lambda: self.process.poll() is not None or condition())
        assert self.process.poll() is None, self.log

    def kill(self):
        if self.process.poll() is None:
            with suppress(ProcessLookupError):
                os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()


def reading_of(row):
    is_own = abs(row["_time"].timestamp() - row["_timestamp_ms"] / 1_000) > 0.002
    values = row | {"time": row["_time"] if is_own else None}
    return row["topic"], reference_plant.Row(*map(values.get, reference_plant.Row._fields))


def failures(folder):
    """Count the missing messages by topic and reason."""
    found = Counter()
    for gap in pq.read_table(folder / "gaps").to_pylist():
        found[decode(gap["topic"]), gap["state"], gap["reason"]] += gap["count"] or 1
    return found


@pytest.mark.needs("maven", "mosquitto", "oldest-spark")
@pytest.mark.parametrize("version", [OLDEST, *BETWEEN, NEWEST])
def test_each_reading_arrives_once_and_gaps_finds_deleted_rows(tmp_path, version):
    def publish(part):
        paho.multiple([each[:4] for each in part], "127.0.0.1", plant.port)

    def batches(name):
        return len(list(tmp_path.glob(f"checkpoint/{name}/[0-9]*")))

    began = datetime.now(UTC).replace(microsecond=0) - timedelta(hours=3)
    messages = list(reference_plant.messages(start=began))
    published = Counter((each.stored_topic, row) for each in messages for row in each.rows)
    third, last = len(messages) // 3, len(messages) - 1
    deleted = (
        f"_offset in (0, {last}) or topic = 'plant/meter10' "
        "or (topic = 'tele/plug1/SENSOR' and tag = 'ENERGY.Total' and number = 141)"
    )
    delta_jars(version)  # the job has no network
    (servers,) = free_members("broker").values()
    command = [python_with(version), JOB, servers, tmp_path, str(published.total()), deleted]
    with ExitStack() as stack:
        plant = Mosquitto(stack, tmp_path)
        broker = stack.enter_context(BrokerProcess.start(tmp_path / "log", listen=servers))
        options = "--in=#", "--durability=persistent", "--kafka-topic=plant", "--mqtt-queue=100000"
        where = f"--url={plant.url}", f"--brokers={servers}", f"--spool={tmp_path}/spool"
        Bridge(stack, tmp_path, "mqtt", *options, *where).wait_for("connected to")
        publish(messages[:third])

        job = Job(stack, tmp_path, command)
        job.wait_until(lambda: batches("commits"))
        planned = batches("offsets")
        publish(messages[third : 2 * third])
        job.wait_until(lambda: batches("offsets") > planned)
        job.kill()

        job = Job(stack, tmp_path, command)
        job.wait_until(lambda: batches("commits") > planned)
        broker.stop()
        publish(messages[2 * third :])
        job.wait_until(lambda: "; retrying" in job.log)
        stack.enter_context(BrokerProcess.start(tmp_path / "log", listen=servers))
        (tmp_path / "published").touch()
        assert job.process.wait() == 0, job.log

    rows = pq.read_table(tmp_path / "before/rows").to_pylist()
    assert Counter(map(reading_of, rows)) == published
    assert failures(tmp_path / "before") == {}
    topic_at = {row["_offset"]: row["topic"] for row in rows}
    assert failures(tmp_path / "after") == {
        (topic_at[0], "lost", "deleted"): 1,
        (topic_at[last], "lost", "deleted"): 1,
        ("plant/meter10", "lost", "deleted"): 3,
        ("tele/plug1/SENSOR", "lost", "partly_deleted"): 1,
    }
