"""The rate of `--format debezium --upsert`.

The events are those of the tests' fixture, each with a key of its own, in four partitions. Inserts
have five columns. For large values, half of the events insert rows with nine values of 2.4 kB, and
the others update them without those values. Each feed fills a new table in a warm local[2] session.
"""

import io
import json
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import fastavro
from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, NewTopic

from orderwire.pipeline import Lake, TopicSource, ingest_table
from orderwire.pipeline.spark.session import SessionSettings, spark_session
from orderwire.server.broker import BrokerProcess

sys.path += [str(Path(__file__).parents[1]), str(Path(__file__).parents[2] / "tests/support")]
from debezium_harness.feeds import events, recorded
from harness import arguments, report
from registry_harness.server import RegistryServer

PARTITIONS = 4
FEEDS = {
    "JSON with schemas": ("json", "orders", "r", 200_000),
    "JSON without schemas": ("bare", "orders", "r", 200_000),
    "Avro": ("avro", "orders", "r", 200_000),
    "Avro with large values": ("avro", "docs", "ru", 10_000),
}
"""The fixture's feed and table, the operations per key, and the number of keys."""


def copies(content: bytes, count: int) -> Iterator[bytes]:
    """Yield a key or an event with each id."""
    schema = None
    document: Any
    if content[0]:
        document = json.loads(content)
    else:
        text = recorded().schemas[int.from_bytes(content[:5]) - 1]
        schema = fastavro.parse_schema(json.loads(text.replace("logicalType", "unused")))
        document = fastavro.schemaless_reader(io.BytesIO(content[5:]), schema, None)
    payload = document.get("payload", document)
    for number in range(count):
        payload.get("after", payload)["id"] = number
        if schema:
            fastavro.schemaless_writer(written := io.BytesIO(), schema, document)
            yield content[:5] + written.getvalue()
        else:
            yield json.dumps(document, separators=(",", ":")).encode()


def produce(servers: str, feed: str, table: str, operations: str, keys: int) -> None:
    topic, settings = f"{feed}.{table}", {"bootstrap.servers": servers, "log_level": 0}
    admin, producer = AdminClient(settings), Producer(settings | {"linger.ms": 50})
    admin.create_topics([NewTopic(topic, PARTITIONS, 1)])[topic].result()
    listed = events(table, feed)
    of_one_key = [each for each in listed if each.key == listed[0].key]
    for event in of_one_key[: len(operations)]:
        pairs = zip(copies(event.key, keys), copies(event.value, keys), strict=True)
        for number, (key, value) in enumerate(pairs):
            producer.produce(topic, value, key, number % PARTITIONS, headers=event.headers)
            if number % 10_000 == 0:
                producer.flush()
    producer.flush()


def main() -> None:
    options, rates = arguments(__doc__, repeats=3).parse_args(), {}
    with (
        tempfile.TemporaryDirectory() as folder,
        BrokerProcess.start(Path(folder, "broker")) as broker,
        RegistryServer() as registry,
        spark_session(SessionSettings(master="local[2]", scratch=folder)) as spark,
    ):
        for schema in recorded().schemas:
            registry.register("all", schema)
        for title, (feed, table, operations, size) in FEEDS.items():
            keys, walls = size // 100 if options.quick else size, []
            produce(broker.address, feed, table, operations, keys)
            for run in range(options.repeats + 1):
                lake, start = Lake(Path(folder, f"{feed}-{table}-{run}")), time.perf_counter()
                added = ingest_table(
                    *(spark, TopicSource(bootstrap=broker.address), lake),
                    topics=f"{feed}.{table}",
                    table="t",
                    upsert=True,
                    payload_format="debezium",
                    schema_registry=registry.url if feed == "avro" else None,
                )
                walls.append(time.perf_counter() - start)
                assert (added.rows, added.dead_letters) == (keys, 0)
                assert lake.read_arrow("t")["_inexact"].null_count == keys
            rates[title] = round(keys * len(operations) / statistics.median(walls[1:]))
    ours = {"events_per_s": rates}
    report(
        "debezium", ours=ours, rivals={}, ratios={}, repeats=options.repeats, as_json=options.json
    )


if __name__ == "__main__":
    main()
