"""Schema changes through a transform, and partition columns, with a real Spark session."""

import re
from datetime import UTC, datetime

import pytest
from confluent_kafka import Producer
from polling import DEADLINE_S
from registry_harness.producers import framed_avro, logical, record
from registry_harness.server import RegistryServer

from orderwire.pipeline import Lake, TopicSource, ingest_table
from orderwire.pipeline.errors import LakeError

pytestmark = pytest.mark.spark
MILLIS, MICROS = logical("int", "time-millis"), logical("long", "time-micros")


@pytest.fixture
def lake(tmp_path):
    return Lake(tmp_path)


@pytest.fixture
def registry():
    with RegistryServer() as server:
        yield server


@pytest.fixture
def ingest(spark, servers, lake, new_topic, registry):
    topic = new_topic("changing", 1)

    def run(*values, **options):
        producer = Producer({"bootstrap.servers": servers, "log_level": 0})
        for value in values:
            producer.produce(topic, value)
        assert producer.flush(DEADLINE_S) == 0
        source, where = TopicSource(bootstrap=servers), {"topics": topic, "table": "t"}
        done = ingest_table(spark, source, lake, **where, schema_registry=registry.url, **options)
        return done.rows, done.dead_letters

    return run


@pytest.fixture
def avro(registry):
    def framed(**fields):
        schema = record(**{name: kind for name, (kind, _) in fields.items()})
        return framed_avro(registry, schema, {name: each for name, (_, each) in fields.items()})

    return framed


def columns(lake, *names):
    return [*lake.read_arrow("t").sort_by("_offset").select(names).to_pydict().values()]


def test_types_change_through_a_transform(lake, ingest, avro):
    def transform(rows):
        return rows.selectExpr("_offset", "_type_name", "id", "t", "u", "at", "n renamed", "level")

    same = {"id": ("long", 1)}
    old = avro(**same, t=(MILLIS, 1), u=("string", "a"), at=("long", 0), n=("int", 1))
    assert ingest(old, b'{"level": 1}', transform=transform) == (2, 0)
    assert ingest(b'{"id": "test"}', b'{"level": "high"}', transform=transform) == (1, 1)
    at, u = (logical("long", "timestamp-millis"), 0), (["long", "string"], "a")
    new = avro(**same, t=(MICROS, 1_000), u=u, at=at, n=("boolean", True))
    assert ingest(new, transform=transform) == (1, 0)
    assert columns(lake, "level") == [[None, 1, None, None]]
    assert [each[::3] for each in columns(lake, "_type_name", "id", "t", "u", "at", "renamed")] == [
        ["Order"] * 2,
        [1] * 2,
        [1_000] * 2,
        [{"string": "a", "long": None}] * 2,
        [datetime(1970, 1, 1, tzinfo=UTC)] * 2,
        ["1", "true"],
    ]


def test_a_transform_does_not_hide_a_change_of_unit(lake, ingest, avro):
    def transform(rows):
        return rows.selectExpr("_offset", "t / 1000 seconds")

    ingest(avro(t=(MILLIS, 1_000)), transform=transform)
    with pytest.raises(LakeError, match="field t has changed its unit"):
        ingest(avro(t=(MICROS, 2_000_000)), transform=transform)
    ingest(transform=transform, schema="t int")
    assert columns(lake, "seconds") == [[1, 2]]


@pytest.mark.parametrize("transform", [None, lambda rows: rows])
def test_a_declaration_narrows_a_column(spark, lake, ingest, transform):
    ingest(b'{"price": "low"}', b'{"price": 1.5}', transform=transform)
    assert ingest(
        b'{"price": 2}', b'{"price": []}', schema="price double", transform=transform
    ) == (1, 1)
    assert columns(lake, "price", "_raw") == [[None, 1.5, 2], [b'{"price":"low"}', None, None]]
    assert lake.read(spark, "t").where("price > 1").count() == 2


def test_a_misspelled_partition_column_is_reported(lake, ingest, caplog):
    assert ingest(partition_by="contry") == (0, 0)
    assert lake.version("t") is None
    assert ingest(b'{"country": "NO"}', b"{}", partition_by=["country", "contry"]) == (2, 0)
    assert re.findall(r"value for the partition column '(\w+)'", caplog.text) == ["contry"]
    assert columns(lake, "country") == [["NO", None]]
