"""Helpers for typed DataFrames. `Frame` calls the data source as Spark does, but without a JVM."""

import json
import pickle
from contextlib import contextmanager
from functools import partial

import pyarrow as pa
from confluent_kafka import Producer
from polling import DEADLINE_S
from pyspark.sql.datasource import CaseInsensitiveDict, InputPartition
from pyspark.sql.types import StructType

from orderwire.pipeline.source.datasource import OrderwireDataSource
from orderwire.pipeline.source.frames import columns
from orderwire.pipeline.source.options import parse_options
from orderwire.pipeline.spark.compat import ReadAllAvailable, arrow_schema, spark_schema


def struct(**types):
    """Return a Spark schema, given Arrow's types. Parsing DDL would need a JVM."""
    return spark_schema(pa.schema(types))


def produce(servers, topic, *values, key=None):
    producer = Producer({"bootstrap.servers": servers, "log_level": 0, "linger.ms": 0})
    producer.list_topics(topic, DEADLINE_S)
    for value in values:
        producer.produce(topic, value, key, 0)
    assert producer.flush(DEADLINE_S) == 0


@contextmanager
def active(session):
    """Make a session the JVM's active one. In any other, `toTable` fails for a Delta table."""
    sessions = session._jvm.SparkSession
    before = sessions.active()
    sessions.setActiveSession(session._jsparkSession)
    try:
        yield
    finally:
        sessions.setActiveSession(before)


def _stored(offset):
    return json.loads(json.dumps(offset))


def _sent(value):
    return pickle.loads(pickle.dumps(value))


class Frame:
    """A loaded source. `fields` stands for the option `schema`, and `only` for `.schema()`."""

    def __init__(self, servers, topics, fields=None, only=None, **options):
        given = {"kafka.bootstrap.servers": servers, "topics": topics, "decode": "json"} | options
        given = {name: str(value) for name, value in given.items() if value is not None}
        source = OrderwireDataSource(CaseInsensitiveDict(given))
        if only is None:
            if fields is None:
                source.schema()
                fields = columns.fields_of(source._inferred)
            metadata = spark_schema(columns.metadata_columns(parse_options(given).decode))
            only = StructType([*fields, *metadata])
        self.source, self.schema = _sent(source), only
        self.fields = fields.names if fields else []
        self._stream = self.position = None

    def tasks(self):
        return self.source.reader(self.schema).partitions()

    def read(self):
        """Return the rows of a batch query."""
        return self.view()()

    def view(self):
        """Plan a batch, and return a function that runs those tasks, as Spark does for a view."""
        reader = self.source.reader(self.schema)
        return partial(self._rows, reader, reader.partitions() or [InputPartition(None)])

    def prepare(self):
        """Plan the next micro-batch, and return a function that runs its tasks."""
        stream = self._stream = self._stream or self.source.streamReader(self.schema)
        start = stream.initialOffset() if self.position is None else self.position
        self.position = _stored(stream.latestOffset(start, ReadAllAvailable()))
        return partial(self._run, stream.partitions(start, self.position))

    def replay(self, start, end):
        """Return the rows of the micro-batch that a restarted query had not committed."""
        stream = self._stream = self.source.streamReader(self.schema)
        assert stream.partitions(end, end) == []
        self.position = end
        return self._run(stream.partitions(start or stream.initialOffset(), end))

    def trigger(self):
        """Return the rows of the next micro-batch. Set `position` first to restart a query."""
        return self.prepare()()

    def _run(self, tasks):
        return self._rows(self.source.streamReader(self.schema), tasks)

    def stop(self):
        if self._stream:
            self._stream.stop()

    def _rows(self, reader, tasks):
        expected = arrow_schema(self.schema)
        batches = [batch for task in tasks for batch in _sent(reader).read(_sent(task))]
        assert all(batch.schema.equals(expected) for batch in batches)
        return pa.Table.from_batches(batches, expected)
