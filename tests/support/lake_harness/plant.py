"""Devices that log numbered records on a real broker, and every kind of ingest of them."""

import json
import uuid
from contextlib import nullcontext
from threading import Event
from unittest.mock import patch

from confluent_kafka import Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewPartitions, NewTopic
from polling import DEADLINE_S

from lake_harness.inline_spark import inline_spark
from orderwire.pipeline import Lake, Recovery, TopicSource, ingest_fleet, ingest_table
from orderwire.pipeline.ingestion.builtin import follow_ingest, ingest
from orderwire.trace import events
from orderwire.trace.reader import record_bytes
from orderwire.trace.schema import table_from_events

KINDS = ("raw", "typed", "upsert", "fleet")
"""Those that need no JVM. The other is `trace`."""


def expired_leases():
    """Let every writer take every lock."""
    return patch.object(Lake, "lock", lambda *_, **__: nullcontext())


class Polls(Event):
    """The `stop` of a following ingest, which runs one step of a generator between its polls."""

    def __init__(self, steps):
        super().__init__()
        self.steps = steps

    def wait(self, timeout=None):
        if next(self.steps, self) is self:
            self.set()
        return self.is_set()


class Plant:
    """Topics `SITE.dN.SENSOR`. A fleet's ingest gives each of the two sensors a table."""

    def __init__(self, servers, root, kind, spark=None):
        self.servers, self.root, self.kind = servers, root, kind
        self.spark = spark or inline_spark()
        self.site, self.count = f"s{uuid.uuid4().hex[:8]}", 0
        self.settings = {"bootstrap.servers": servers, "log_level": 0, "linger.ms": 0}
        self.settings["allow.auto.create.topics"] = False
        self.admin, self.producer = AdminClient(self.settings), Producer(self.settings)
        self.fields = {}
        """Further fields of every record from now on."""
        self.logs = {}
        """The numbers of the records in each topic and partition, by offset."""

    @property
    def topics(self):
        return list(dict.fromkeys(topic for topic, _ in self.logs))

    def close(self):
        for done in self.admin.delete_topics(self.topics).values() if self.logs else ():
            done.result(DEADLINE_S)
        self.admin = self.producer = None

    def add_topic(self):
        number = len(self.topics)
        topic = f"{self.site}.d{number}.{('heat', 'flow')[number % 2]}"
        self.admin.create_topics([NewTopic(topic, 1, 1)])[topic].result(DEADLINE_S)
        return self._added(topic, 0)

    def add_partition(self, topic):
        number = sum(name == topic for name, _ in self.logs)
        self.admin.create_partitions([NewPartitions(topic, number + 1)])[topic].result(DEADLINE_S)
        return self._added(topic, number)

    def _added(self, topic, number):
        self.producer.list_topics(topic, DEADLINE_S)
        self.logs[topic, number] = []
        return topic, number

    def write(self, where, count=1, *, undecodable=False):
        topic, partition = where
        headers = {"orderwire-prefix": "/".join(topic.split(".")[:2])}
        for number in range(self.count, self.count + count):
            value = "{" if undecodable else json.dumps({"n": number, **self.fields})
            if self.kind == "trace":
                value = _trace_record(number)
            self.producer.produce(topic, value, str(number), partition, headers=headers)
            self.logs[where].append(number)
        self.count += count
        assert self.producer.flush(DEADLINE_S) == 0

    def expire(self, where, offset):
        self.admin.list_topics(where[0], DEADLINE_S)  # it may not know a new partition
        (done,) = self.admin.delete_records([TopicPartition(*where, offset)]).values()
        done.result(DEADLINE_S)

    def ingest(self, stop=None, *, rows_max=None, skip_gaps=False, topics=None, **options):
        """Run once, or follow until `stop`."""
        given = self.spark, TopicSource(bootstrap=self.servers, rows_max=rows_max), Lake(self.root)
        options["trace_topics" if self.kind == "trace" else "topics"] = topics or [f"{self.site}/#"]
        options.setdefault("recovery", Recovery(skip_gaps=skip_gaps))
        if self.kind in ("raw", "trace"):
            return (
                follow_ingest(*given, stop=stop, **options) if stop else ingest(*given, **options)
            )
        options |= {"stop": stop, "interval_s": 1 if stop else None}
        if self.kind == "fleet":
            return ingest_fleet(*given, **options)
        options.setdefault("table", "plant")
        return ingest_table(*given, upsert=self.kind == "upsert", **options)

    def stored(self):
        """Return the numbers of all rows and dead letters, sorted."""
        lake, numbers = Lake(self.root), []
        if self.kind == "trace":
            numbers = sorted(lake.read_arrow("events")["number"].to_pylist())
            assert sorted(lake.read_arrow("dests")["number"].to_pylist()) == numbers
            return numbers
        for table in lake.tables():
            for row in lake.read_arrow(table).to_pylist():
                numbers.append(number := int(row.get("_key") or row["key"]))
                topic, partition, offset = (
                    row.get(name, row.get(f"_{name}")) for name in ("topic", "partition", "offset")
                )
                assert number == row.get("n", number) == self.logs[topic, partition][offset]
                assert self.kind != "fleet" or table.startswith(topic.rpartition(".")[2])
        return sorted(numbers)


def _trace_record(number):
    send = events.Event(
        run_id="r",
        process=0,
        position=number,
        kind=events.EventKind.SEND,
        time_ns=number,
        clock_ns=number,
        source=0,
        number=number,
        destinations=b"\x02",
    )
    return record_bytes(table_from_events([send]).to_batches()[0])
