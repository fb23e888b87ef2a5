"""The sink of the data source `orderwire`, with the columns of Spark's Kafka sink.

Delivery is at least once. A task succeeds only when the broker has acknowledged all of its rows,
and a task or micro-batch that Spark repeats writes its rows again.
"""

from collections.abc import Iterable, Iterator, Mapping
from itertools import repeat
from typing import Any

import pyarrow as pa
from confluent_kafka import KafkaError, KafkaException, Message, Producer
from pyspark.sql.datasource import DataSourceArrowWriter, WriterCommitMessage
from pyspark.sql.types import StructType

from orderwire.pipeline.errors import OptionError, PipelineError
from orderwire.pipeline.source.options import client_settings
from orderwire.pipeline.spark import compat

_TYPES = {
    "topic": ("string",),
    "value": ("string", "binary"),
    "key": ("string", "binary"),
    "partition": ("int",),
    "headers": ("array<struct<key:string,value:binary>>",),
}
_DEFAULTS = {
    "client.id": "orderwire-sink",
    "partitioner": "murmur2_random",  # a key goes to the same partition as with the Java client
    "delivery.timeout.ms": "120000",
    "message.max.bytes": str(1 << 20),
    "queue.buffering.max.kbytes": "32768",
    "log_level": "0",
}
_ANY_PARTITION = -1
_POLL_SECONDS = 0.1


class _Sink:
    """What the batch writer and the stream writer share."""

    def __init__(self, options: Mapping[str, str], schema: StructType) -> None:
        given = {name.lower(): value for name, value in options.items()}
        client = client_settings(given, {"topic", "checkpointlocation", "queryname"})
        idempotent = client.get("acks", "all") in ("all", "-1") and client.get("retries") != "0"
        self._settings = _DEFAULTS | {"enable.idempotence": str(idempotent).lower()} | client
        self._topic = given.get("topic", "").strip() or None
        self._columns: dict[str, int] = {}
        for at, field in enumerate(schema):
            name = field.name.lower()
            kind = field.dataType.simpleString()
            if name not in _TYPES or (name == "topic" and self._topic):
                continue
            if name in self._columns:
                raise OptionError(f"two columns are called {name!r}; select one of them")
            if kind not in (*_TYPES[name], "void"):
                raise OptionError(
                    f"column {name!r} has type {kind}; cast it to {' or '.join(_TYPES[name])}"
                )
            self._columns[name] = at
        if "value" not in self._columns:
            raise OptionError(
                f"no column 'value' among {schema.names}; add one, for example with "
                'selectExpr("to_json(struct(*)) as value")'
            )
        if not self._topic and "topic" not in self._columns:
            raise OptionError("no topic to write to; set the option topic or add a column 'topic'")

    def write(self, iterator: Iterator[pa.RecordBatch]) -> WriterCommitMessage:
        """Write the rows of one task and wait for their acknowledgement. Raises PipelineError."""
        task = _Task(self._settings)
        for batch in iterator:
            columns: dict[str, Iterable[Any]] = dict.fromkeys(_TYPES, repeat(None))
            columns["topic"] = repeat(self._topic)
            columns |= {name: batch.column(at).to_pylist() for name, at in self._columns.items()}
            for row in zip(*columns.values(), strict=False):
                task.send(*row)
        task.flush()
        return WriterCommitMessage()


class _Task:
    """One task's producer and its first failure."""

    def __init__(self, settings: Mapping[str, str]) -> None:
        self._servers = settings["bootstrap.servers"]
        # The callbacks do not refer to self, so the producer closes as soon as the task ends.
        failed: list[str] = []
        connection = [""]
        self._failed = failed
        self._connection = connection

        def on_delivery(error: KafkaError | None, message: Message) -> None:
            if error is not None and not failed:
                failed.append(f"topic {message.topic()!r}: {error.str()} ({error.name()})")

        def on_error(error: KafkaError) -> None:
            if error.code() in (KafkaError._AUTHENTICATION, KafkaError._SSL):
                failed.append(error.str())
            elif error.code() != KafkaError._ALL_BROKERS_DOWN:
                connection[0] = f"; last connection error: {error.str()}"

        try:
            self._producer = Producer(
                {**settings, "on_delivery": on_delivery, "error_cb": on_error}
            )
        except (KafkaException, ValueError, TypeError) as error:
            raise OptionError(f"the Kafka client rejected its options: {error}") from None

    def send(
        self,
        topic: str | None,
        value: str | bytes | None,
        key: str | bytes | None,
        partition: int | None,
        headers: list[dict[str, Any] | None] | None,
    ) -> None:
        if not topic:
            raise PipelineError(f"a row has topic {topic!r}; fill it in or set the option topic")
        if partition is None:
            partition = _ANY_PARTITION
        elif partition < 0:
            raise PipelineError(f"a row has partition {partition}; expected 0 or more, or null")
        pairs = []
        for header in headers or ():
            if header is None or header["key"] is None:
                raise PipelineError(f"a row for topic {topic!r} has a header without a key")
            pairs.append((header["key"], header["value"]))
        while not self._failed:
            try:
                self._producer.produce(topic, value, key, partition, headers=pairs or None)
                return
            except BufferError:
                if not len(self._producer):
                    self._failed.append("a row exceeds kafka.queue.buffering.max.kbytes")
                self._producer.poll(_POLL_SECONDS)
            except KafkaException as error:
                self._failed.append(f"topic {topic!r}: {error.args[0].str()}")
        raise self._failure()

    def flush(self) -> None:
        while self._producer.flush(_POLL_SECONDS) and not self._failed:
            pass
        if self._failed:
            raise self._failure()

    def _failure(self) -> PipelineError:
        self._producer.purge(blocking=False)
        return PipelineError(
            f"cannot write to {self._servers}: {self._failed[0]}{self._connection[0]}. Other rows "
            "may have been written, and running the job again repeats them"
        )


class OrderwireWriter(_Sink, DataSourceArrowWriter):
    """The writer behind `df.write`."""


class OrderwireStreamWriter(_Sink, compat.DataSourceStreamArrowWriter):
    """The writer behind `df.writeStream`."""
