"""What Debezium wrote for the SQL scripts in this folder, and what PostgreSQL held afterwards."""

import lzma
import time
from functools import cache
from pathlib import Path
from typing import NamedTuple

import msgspec
from confluent_kafka import Producer
from polling import DEADLINE_S

FIXTURE = Path(__file__).with_name("capture.msgpack.xz")
TABLES = ("types", "extremes", "orders", "keyed", "docs", "whole", "floats")
_NOW_MS = int(time.time() * 1_000)


def _converters(name, settings):
    own = {"": name} | {f".{key}": value for key, value in settings.items()}
    return {f"{at}.converter{key}": value for at in ("key", "value") for key, value in own.items()}


_BARE = _converters("org.apache.kafka.connect.json.JsonConverter", {"schemas.enable": "false"})
_AVRO = _converters(
    "io.apicurio.registry.utils.converter.AvroConverter",
    {
        "apicurio.registry.url": "{registry}/apis/registry/v2",
        "apicurio.registry.auto-register": "true",
        "apicurio.registry.dereference-schema": "true",
        "apicurio.registry.headers.enabled": "false",
        "apicurio.registry.as-confluent": "true",
    },
) | {"schema.name.adjustment.mode": "avro"}
FEEDS = {
    "json": {"provide.transaction.metadata": "true", "heartbeat.interval.ms": "600000"},
    "avro": _AVRO | {"tombstones.on.delete": "false"},
    "bare": _BARE | {"time.precision.mode": "microseconds", "decimal.handling.mode": "string"},
    "plain": _BARE,
    "connect": _AVRO | {"time.precision.mode": "connect", "decimal.handling.mode": "double"},
    "iso": {
        "time.precision.mode": "isostring",
        "decimal.handling.mode": "string",
        "binary.handling.mode": "hex",
    },
    "nanos": {"time.precision.mode": "nanoseconds", "hstore.handling.mode": "map"},
    "adaptive": {"time.precision.mode": "adaptive", "tombstones.on.delete": "false"},
    "structured": {"time.precision.mode": "structured"},
}
"""The settings of each connector, by the prefix of its topics."""


class Record(NamedTuple):
    partition: int
    offset: int
    timestamp_ms: int
    key: bytes | None
    headers: list[tuple[str, bytes]]
    value: bytes | None


class Source(NamedTuple):
    types: dict[str, str]
    rows: str
    """`SELECT *` as JSON."""


class Capture(NamedTuple):
    topics: dict[str, list[Record]]
    schemas: list[str]
    """The registry's, from id 1."""
    sources: dict[str, Source]


def save(capture):
    FIXTURE.write_bytes(lzma.compress(msgspec.msgpack.encode(capture)))


@cache
def recorded():
    return msgspec.msgpack.decode(lzma.decompress(FIXTURE.read_bytes()), type=Capture)


def events(table, feed="json"):
    """Return a table's recorded events, by time."""
    records = recorded().topics[f"{feed}.public.{table}"]
    return sorted(records, key=lambda each: (each.timestamp_ms, each.offset))


def produce(servers, topic, records):
    """Write records to their partitions, with the same intervals, ending about now."""
    producer = Producer({"bootstrap.servers": servers, "log_level": 0, "linger.ms": 0})
    shift = _NOW_MS - recorded().topics["json.public.done"][0].timestamp_ms
    producer.list_topics(topic, DEADLINE_S)
    for each in records:
        producer.produce(
            topic,
            each.value,
            each.key,
            each.partition,
            timestamp=each.timestamp_ms + shift,
            headers=each.headers,
        )
    assert producer.flush(DEADLINE_S) == 0
