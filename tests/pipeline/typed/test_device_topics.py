"""What devices publish, through the command and a real Spark session: text, Sparkplug, images."""

import json
import uuid
from contextlib import nullcontext

import pyarrow.parquet as pq
import pytest
from click.testing import CliRunner
from confluent_kafka import TopicPartition
from confluent_kafka.admin import AdminClient
from loopback import free_members
from registry_harness.sparkplug import metric, payload

from orderwire import Fifo, Persistent, Topic
from orderwire.base.names import topic_name
from orderwire.cli.main import main
from orderwire.pipeline import Lake
from orderwire.pipeline.spark import session
from orderwire.records.names import kafka_name
from orderwire.sync import Participant

pytestmark = pytest.mark.spark


@pytest.fixture
def lake(tmp_path):
    return Lake(tmp_path / "lake")


@pytest.fixture
def ingest(spark, servers, lake, monkeypatch):
    monkeypatch.setattr(session, "spark_session", lambda _: nullcontext(spark))

    def run(*options):
        line = ["ingest", "--address", servers, "--lake", str(lake.root), "--json", *options]
        result = CliRunner().invoke(main, line)
        assert result.exit_code == 0, result.output
        return tuple(json.loads(result.stdout)["added"].values())

    return run


@pytest.fixture
def publish(servers):
    with Participant("bridge", members=free_members("bridge"), brokers=servers) as bridge:
        writers = {}

        def run(*messages):
            for name, data in messages:
                if name not in writers:
                    topic = Topic(
                        topic_name(name), Fifo(), durability=Persistent(record_bytes_max=32 << 20)
                    )
                    writers[name] = bridge.writer(topic)
                writers[name].write(data)
            for writer in writers.values():
                writer.flush()

        yield run


def rows(lake, table, *columns):
    stored = lake.read_arrow(table).sort_by("_stamp_ns").to_pylist()
    return [tuple(map(row.__getitem__, columns)) for row in stored]


def test_text_by_mqtt_names(ingest, publish, lake):
    hall = f"/hall {uuid.uuid4().hex[:8]}"
    publish(*((f"{hall}/temp", each) for each in (b"true", b"21.50", b"")))
    assert ingest("--topic", f"{hall}/+", "--table=text", "--format=text") == (3, 0)
    assert rows(lake, "text", "value", "_tombstone") == [
        ("true", False),
        ("21.50", False),
        (None, True),
    ]
    assert ingest("--topic", f"{hall}/temp", "--table=numbers") == (3, 0)
    assert rows(lake, "numbers", "value", "value_text")[:2] == [(None, "true"), (21.5, None)]


def test_sparkplug_aliases_across_runs_rebirths_and_retention(ingest, publish, lake, servers):
    group = f"spBv1.0/{uuid.uuid4().hex[:8]}"
    birth, data = f"{group}/NBIRTH/edge", f"{group}/NDATA/edge"
    options = ("--topic-pattern", f"{group}/#", "--table=t", "--format=sparkplug")
    publish(
        (data, payload(metric(None, 1, None, 1))),
        (birth, payload(metric("a", 1, 3, 0), metric("b", 2, 7, 0))),
        (data, payload(metric(None, 1, None, 2**32 - 12))),
        (birth, payload(metric("b", 1, 7, 0))),
    )
    assert ingest(*options) == (4, 1)
    admin = AdminClient({"bootstrap.servers": servers, "log_level": 0})
    (trimmed,) = admin.delete_records([TopicPartition(kafka_name(birth), 0, 2)]).values()
    trimmed.result()
    publish((data, payload(metric(None, 1, None, 2**32 - 12))))
    assert ingest(*options, "--retry-dead-letters") == (1, 1)
    found = rows(lake, "t", "message_type", "name", "long_value")
    assert [row[1:] for row in found if row[0] == "NDATA"] == [("a", -12), ("b", 2**32 - 12)]


def test_raw_images_land_in_small_row_groups(ingest, publish, lake, spark):
    name = f"camera {uuid.uuid4().hex[:8]}/image"
    publish(*((name, bytes([number]) * 6_000_000) for number in range(5)))
    assert ingest("--topic", name) == (5, 0, 0)
    files = map(pq.read_metadata, lake.files("raw_messages"))
    assert (
        max(each.row_group(n).num_rows for each in files for n in range(each.num_row_groups)) <= 2
    )
    found = lake.read(spark, "raw_messages").selectExpr("offset", "length(value)").collect()
    assert sorted(map(tuple, found)) == [(offset, 6_000_000) for offset in range(5)]
