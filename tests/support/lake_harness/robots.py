"""Robots whose ROS 2 records are produced directly, as their bridges would log them."""

import time
import uuid

from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, NewTopic
from polling import DEADLINE_S

from lake_harness.inline_spark import inline_spark
from orderwire import Schema
from orderwire.pipeline import Lake, TopicSource, ingest_fleet
from orderwire.records.enrolled import samples_topic
from orderwire.records.records import SCHEMA_HEADER, TYPE_HASH_HEADER
from orderwire.records.schema_topic import encode_schema, reference, schemas_topic

NAME = "acme/msg/State"


def version(fields, part=None):
    """Return a definition of `NAME`, which may use the type `Part`. Commas separate fields."""
    text = fields if part is None else f"{fields}\n{'=' * 80}\nMSG: acme/Part\n{part}"
    return Schema(NAME, "cdr", "ros2msg", text.replace(", ", "\n").encode())


class Robots:
    """Two enrolled robots, `r1` and `r2`, and their lake."""

    def __init__(self, servers, folder):
        self.lake = Lake(folder)
        self.given = inline_spark(), TopicSource(bootstrap=servers), self.lake
        self._site = f"s{uuid.uuid4().hex[:8]}"
        self.topics = {robot: samples_topic(f"{self._site}/{robot}") for robot in ("r1", "r2")}
        self._config = {"bootstrap.servers": servers, "log_level": 0}
        self._unsent = []
        self._time_ms = int(time.time() * 1_000)
        admin = AdminClient(self._config)
        names = [*self.topics.values(), *map(schemas_topic, self.topics.values())]
        for created in admin.create_topics([NewTopic(name, 1) for name in names]).values():
            created.result(DEADLINE_S)

    def log(self, robot, schema, message, type_header=None, topic="state"):
        """Queue a payload, or a value to encode, for the next `flush` or `ingest`."""
        payload = message if isinstance(message, bytes) else schema.encode(message)
        headers = {SCHEMA_HEADER: reference(schema)}
        if type_header:
            headers[TYPE_HASH_HEADER] = type_header
        log = self.topics[robot]
        self._unsent.append((schemas_topic(log), encode_schema(schema), schema.id, None))
        self._unsent.append((log, payload, f"{self._site}/{robot}/{topic}", headers))

    def flush(self):
        producer = Producer(self._config)
        for log in {each[0] for each in self._unsent}:
            producer.list_topics(log, DEADLINE_S)
        for log, value, key, headers in self._unsent:
            self._time_ms += 1
            producer.produce(log, value, key, headers=headers, timestamp=self._time_ms)
        assert producer.flush(DEADLINE_S) == 0
        self._unsent.clear()

    def ingest(self, **options):
        self.flush()
        return ingest_fleet(*self.given, topics=self.topics.values(), **options).rows

    def column(self, name, table="state"):
        return self.lake.read_arrow(table).sort_by("_timestamp_ms")[name].to_pylist()

    def rows(self, table="state"):
        """Return the fields and `_raw` in the order of `log`, without nulls."""
        rows = self.lake.read_arrow(table).sort_by("_timestamp_ms")
        names = [name for name in rows.column_names if name[0] != "_" or name == "_raw"]
        return _without_nulls(rows.select(names).to_pylist())


def _without_nulls(value):
    if isinstance(value, dict):
        return {name: _without_nulls(each) for name, each in value.items() if each is not None}
    return list(map(_without_nulls, value)) if isinstance(value, list) else value
