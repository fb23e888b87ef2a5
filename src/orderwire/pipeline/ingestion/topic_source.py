"""The brokers that a job reads from, and where it starts."""

import json
import re
from collections.abc import Iterable, Mapping
from contextlib import closing
from functools import partial

import msgspec
from pyspark.sql import DataFrame, SparkSession

from orderwire.pipeline.ingestion.brokers import BrokerProbes, NativeBrokers
from orderwire.pipeline.log import names
from orderwire.pipeline.log.java_settings import translate
from orderwire.pipeline.log.kafka_client import KafkaClient
from orderwire.pipeline.log.offsets import OffsetRange, TopicPartition, encode, refuse_unanswered
from orderwire.pipeline.log.topic_probe import JavaProbe, NativeProbe, TopicProbe
from orderwire.pipeline.source.executors import source_format
from orderwire.pipeline.source.options import CLIENT_PREFIX, parse_options
from orderwire.pipeline.source.subscription import Subscription
from orderwire.pipeline.spark import compat
from orderwire.records.names import any_name, kafka_name

OWN_FORMAT = "orderwire"
EXACT_COLUMNS = (
    "key binary, value binary, topic string, partition int, offset long, timestampMs long, "
    "timestampType int, headers array<struct<key: string, value: binary>>"
)
_INGEST_OPTIONS = {"includeHeaders": "true", "checkCorruption": "false"}
"""An ingest's commit records the offsets that were lost to corruption."""


class TopicSource(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Where topics are read."""

    bootstrap: str
    """HOST:PORT,… of the broker."""
    format: str = OWN_FORMAT
    """`orderwire`, or `kafka` where Spark's own connector is installed."""
    starting: str = "earliest"
    """`startingOffsets` of a topic that was never ingested."""
    rows_max: int | None = None
    """`maxOffsetsPerTrigger`: bounds the memory of a micro-batch."""
    client: Mapping[str, str] = {}
    """More settings of the source's client: `kafka.…` of its options."""
    starting_ms: int | None = None
    """In place of `starting`: begin with the first records from this time, in ms since 1970."""

    def __repr__(self) -> str:
        shown = msgspec.structs.asdict(self) | {"client": dict.fromkeys(self.client, "***")}
        return f"TopicSource({', '.join(f'{name}={value!r}' for name, value in shown.items())})"

    def _settings(self) -> dict[str, str]:
        """Return the client's settings, with `isolation.level=read_committed` by default.

        A table keeps its rows permanently, so aborted records are left out.
        """
        given = any(name.lower() == "isolation.level" for name in self.client)
        return {**({} if given else {"isolation.level": "read_committed"}), **self.client}

    def native_settings(self) -> dict[str, str]:
        """Return the client's settings as librdkafka takes them. Raises OptionError."""
        client = {name.lower(): value for name, value in self._settings().items()}
        return translate({"bootstrap.servers": self.bootstrap, **client})

    def _given(self, topic: str) -> dict[str, str]:
        given = {
            "kafka.bootstrap.servers": self.bootstrap,
            "subscribe": topic if self.format == OWN_FORMAT else any_name(topic),
            "startingOffsets": self.starting,
        }
        if self.starting_ms is not None:
            given["startingTimestamp"] = str(self.starting_ms)
            given["startingOffsetsByTimestampStrategy"] = "latest"
        return given | {CLIENT_PREFIX + name: value for name, value in self._settings().items()}

    def _format(self, spark: SparkSession) -> str:
        own = source_format(spark)  # tasks need this package whichever source reads the topic
        return own if self.format == OWN_FORMAT else self.format

    def batch(self, spark: SparkSession, topic: str) -> DataFrame:
        """All of a topic, as it is now."""
        given = self._given(topic)
        # Jobs scan it several times. A client of Spark Connect may not reach the brokers.
        if self.format == OWN_FORMAT and compat.has_jvm(spark):
            options = parse_options(given)
            with closing(KafkaClient(options.client)) as client:
                bounds = Subscription(options).bounds(client)
            ends = {where: marks.high for where, marks in bounds.items()}
            given["endingOffsets"] = json.dumps(encode(ends))
        return spark.read.format(self._format(spark)).options(**given).load()

    def stream(
        self, spark: SparkSession, topic: str, schema: str | None = None, *, headers: bool = False
    ) -> DataFrame:
        """A topic as a stream. With format `orderwire`, `schema` selects the columns."""
        return self._stream(spark, topic, schema, {"includeHeaders": str(headers).lower()})

    def growth(self, spark: SparkSession, topic: str) -> DataFrame:
        """Internal: a stream that only signals new records. The ingest loop checks for losses."""
        from_now = msgspec.structs.replace(self, starting="latest", starting_ms=None, rows_max=None)
        return from_now._stream(spark, topic, None, _INGEST_OPTIONS | {"failOnDataLoss": "false"})

    def _stream(
        self, spark: SparkSession, topic: str, schema: str | None, options: dict[str, str]
    ) -> DataFrame:
        given = self._given(topic) | options
        if self.rows_max is not None:
            given["maxOffsetsPerTrigger"] = str(self.rows_max)
        return spark.readStream.format(self._format(spark)).options(**given).load(schema=schema)

    def start_of(self, topic: str) -> str:
        """Return the `startingOffsets` of a topic. Raises PipelineError."""
        if self.starting_ms is None:
            return self.starting
        with closing(KafkaClient(self.native_settings().items())) as client:
            parts = client.partitions([topic])
            bounds = client.bounds(parts)
            found = (
                client.offsets_for_times(dict.fromkeys(parts, self.starting_ms)) if parts else {}
            )
        refuse_unanswered(parts, {name: found[name] for name in bounds if name in found})
        return json.dumps(encode({p: bounds[p].high if at < 0 else at for p, at in found.items()}))

    def kafka_topic(self, name: str) -> str:
        """Return the Kafka topic of a name in Kafka, Orderwire, MQTT or ROS 2.

        A Kafka topic of that very name wins. Raises OptionError if the name is ambiguous otherwise.
        """
        if kafka_name(name) == name:
            return name
        with closing(KafkaClient(self.native_settings().items())) as client:
            existing = client.topics()
            topic = names.resolve(name, existing)
            if topic not in existing and not names.has_wildcard(name):
                names.TopicCatalog(client).warn_of_shared(name)
            return topic

    def select(self, given: Iterable[str]) -> tuple[list[str], list[str]]:
        """Return the Kafka topics that these names mean, and the names that are patterns."""
        topics = []
        patterns = []
        for name in given:
            topic = self.kafka_topic(name)
            if names.has_wildcard(name) and not self.matching(re.escape(topic)):
                patterns.append(name)
            else:
                topics.append(topic)
        return list(dict.fromkeys(topics)), patterns

    def matching(self, pattern: str) -> list[str]:
        """Return the topics of which one of the names matches a regular expression as a whole.

        A pattern with the level `*` or `**`, such as `shop/*`, matches as a reader's does, and one
        with `+` or `#` as an MQTT filter. Only a pattern that starts with an underscore matches
        topics that do.
        """
        names.matcher(pattern)  # fails before connecting
        with closing(KafkaClient(self.native_settings().items())) as client:
            catalog = names.TopicCatalog(client)
        catalog.check_aliases([pattern], ())
        found = catalog.matching(pattern)
        catalog.warn_of_shared(pattern, found)
        return found

    def is_shared(self, topic: str) -> bool:
        """Return whether a Kafka topic holds many topics, keyed by their names."""
        with closing(KafkaClient(self.native_settings().items())) as client:
            catalog = names.TopicCatalog(client)
            catalog.check_aliases((), [topic])
            return topic in catalog.shared

    def probe(self, spark: SparkSession, topic: str) -> TopicProbe:
        """Connect the driver to a topic, with the client library that the format uses."""
        topic = any_name(topic)
        if self.format == "kafka":
            settings = {"bootstrap.servers": self.bootstrap, **self._settings()}
            return JavaProbe(compat.jvm(spark), topic, settings)
        return NativeProbe(topic, self.native_settings())

    def brokers(self, spark: SparkSession) -> BrokerProbes:
        """Internal: like `probe`, for any number of topics."""
        if self.format == "kafka":
            return BrokerProbes(partial(self.probe, spark))
        return NativeBrokers(self.native_settings())

    @property
    def starts_at_earliest(self) -> bool:
        """Internal: whether a new topic is read from its first record."""
        return self.starting.strip().lower() == "earliest" and self.starting_ms is None

    def read_ranges(self, spark: SparkSession, ranges: Iterable[OffsetRange]) -> DataFrame:
        """Internal: exactly these records, with their headers."""
        by_name = {TopicPartition(each.topic, each.partition): each for each in ranges}
        starts = encode({where: each.start for where, each in by_name.items()})
        ends = encode({where: each.end for where, each in by_name.items()})
        options = {
            "kafka.bootstrap.servers": self.bootstrap,
            "assign": json.dumps({topic: list(map(int, own)) for topic, own in starts.items()}),
            "startingOffsets": json.dumps(starts),
            "endingOffsets": json.dumps(ends),
            **_INGEST_OPTIONS,
        }
        options |= {CLIENT_PREFIX + name: value for name, value in self._settings().items()}
        reader = spark.read.format(self._format(spark)).options(**options)
        return reader.load(schema=EXACT_COLUMNS if self.format == OWN_FORMAT else None)
