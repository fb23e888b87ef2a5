"""The examples of the Spark guide and the lake guide print what the guides show."""

import json
import time
from datetime import datetime

import pytest
from confluent_kafka import Producer
from lake_harness.frames import active
from loopback import free_members
from polling import DEADLINE_S, Poller
from pyspark.sql import SparkSession
from snippets import ROOT, Snippet, run_in_shell, snippets

from orderwire.server.broker import BrokerProcess

pytestmark = pytest.mark.spark

until = Poller(interval_s=0.5).blocking
FRAME_BLOCKS = 3
"""The commands that write the first records, and the two jobs that read them as typed rows."""


def guide(name, servers, tmp_path):
    page = (ROOT / f"docs/guides/{name}.md").read_text(encoding="utf-8")
    for port, address in free_members("7401", "7402").items():
        page = page.replace(f"127.0.0.1:{port}", address)
    page = page.replace('"checkpoints/', f'"{tmp_path}/')  # the JVM has another working directory
    return [each for each in snippets(page.replace("127.0.0.1:9092", servers)) if each.output]


def test_the_first_example_streams_into_a_delta_catalog_table(delta, tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(SparkSession.Builder, "getOrCreate", lambda _: delta)
    delta.conf.set("spark.sql.sources.default", "delta")
    try:  # with its own broker, because other tests use plant/# too
        with BrokerProcess.start(tmp_path / "data") as broker, active(delta):
            commands, *jobs = guide("spark", broker.address, tmp_path)[:FRAME_BLOCKS]
            assert [job.file for job in jobs] == ["readings.py", "means.py"]
            run([commands, *jobs], tmp_path, capsys)
        assert delta.sql("describe detail plant.readings").first().format == "delta"
    finally:
        delta.conf.unset("spark.sql.sources.default")
        delta.sql("drop schema if exists plant cascade")


def test_the_watermark_survives_a_fast_clock(spark, servers, new_topic, tmp_path):
    def send(topic, celsius, *, device_s, record_s):
        stamp = {"sec": int(time.time() + device_s), "nanosec": 0}
        timestamp = int((time.time() + record_s) * 1_000)
        producer.produce(
            topic, json.dumps({"celsius": celsius, "stamp": stamp}), timestamp=timestamp
        )
        assert producer.flush(DEADLINE_S) == 0

    def means():
        rows = spark.table("means").where(f"_topic_name = '{right}'")
        return {row.mean for row in rows.collect()}

    fast, right = new_topic("fast", 1), new_topic("right", 1)
    producer = Producer({"bootstrap.servers": servers, "log_level": 0})
    (job,) = (each for each in guide("spark", servers, tmp_path) if each.file == "means.py")
    code = job.code.partition("query.processAllAvailable")[0].replace("plant/#", f"{fast},{right}")
    hour, names = 3_600, {}
    send(fast, 0, device_s=0, record_s=-5 * hour)  # in a backlog
    exec(code, names)
    until(lambda: (names["query"].lastProgress or {}).get("batchId"))  # the watermark applies
    send(right, 1, device_s=-5 * hour, record_s=-5 * hour)
    until(lambda: means() == {1})
    send(fast, 0, device_s=hour // 2, record_s=hour // 2)  # it writes to the log itself
    until(lambda: watermark_s(names["query"]) > time.time() - hour)
    assert watermark_s(names["query"]) < time.time() - 500


def watermark_s(query):
    return datetime.fromisoformat(query.lastProgress["eventTime"]["watermark"]).timestamp()


@pytest.mark.usefixtures("spark")  # the job's getOrCreate() returns the shared session
def test_examples_read_and_ingest_the_topic(servers, tmp_path, capsys, monkeypatch):
    blocks = guide("spark", servers, tmp_path)[FRAME_BLOCKS:] + guide("lake", servers, tmp_path)
    assert {"totals.py", "large.py", "alarm.py"} <= {block.file for block in blocks}
    monkeypatch.chdir(tmp_path)
    run(blocks, tmp_path, capsys)


def run(blocks, tmp_path, capsys):
    for block in blocks:
        if block.language == "sh":
            run_in_shell([Snippet("sh", "", ". .venv/bin/activate\n", ""), block], tmp_path)
            (tmp_path / ".venv").unlink()
        else:
            exec(compile(block.code, block.file, "exec"), {})
            assert capsys.readouterr().out == block.output
