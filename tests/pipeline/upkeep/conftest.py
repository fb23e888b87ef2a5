"""A topic and its table. The tasks run in this process, so these tests start no JVM."""

import json

import pytest
from confluent_kafka import Producer
from lake_harness.inline_spark import inline_spark
from polling import DEADLINE_S

from orderwire.pipeline import Lake, TopicSource, ingest_table


class Devices:
    def __init__(self, servers, topic, folder):
        self.servers, self.topic, self.lake = servers, topic, Lake(folder)

    def send(self, records, topic=None, headers=()):
        """Produce a value per key. Dictionaries are sent as JSON."""
        producer = Producer({"bootstrap.servers": self.servers})
        for key, value in records.items():
            payload = json.dumps(value) if isinstance(value, dict) else value
            producer.produce(topic or self.topic, payload, key, headers=list(headers))
        assert producer.flush(DEADLINE_S) == 0

    def ingest(self, rows_max=None, **options):
        source = TopicSource(bootstrap=self.servers, rows_max=rows_max)
        options = {"topics": self.topic, "table": "t"} | options
        return ingest_table(inline_spark(), source, self.lake, **options)

    def column(self, name, table="t"):
        return sorted(self.lake.read_arrow(table)[name].to_pylist())


@pytest.fixture
def devices(servers, new_topic, tmp_path):
    return Devices(servers, new_topic("devices", 1), tmp_path / "lake")
