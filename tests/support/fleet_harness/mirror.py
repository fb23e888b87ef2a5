"""The robots without a bridge of their own, because 20 bridges need more than one core.

Each uploads a copy of every record that the model robot's bridge logs: samples, schemas and status.
The copy has the robot's own login, names, ids, times and readings, and the original's offset.
"""

import time
import tomllib
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from functools import cache, lru_cache, partial
from pathlib import Path
from random import Random
from threading import Event, main_thread

import msgspec
from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaException, Producer, TopicPartition
from msgspec.structs import replace
from polling import DEADLINE_S

from fleet_harness.bridge import renamed_graph, settings_file, via_header
from fleet_harness.recording import read_login
from fleet_harness.traffic import HOST_DIGITS, MIRRORED, MODEL, ROBOTS, host_id
from orderwire.records.bridged import DDS, PUBLISHER_DIGITS, VIA
from orderwire.records.enrolled import samples_topic
from orderwire.records.node_graph import GRAPH_HEADER
from orderwire.records.records import HEADER, PREFIX_HEADER, decode_header, encode_header
from orderwire.records.schema_topic import schemas_topic
from orderwire.records.status.records import (
    Page,
    StatusRecord,
    decode_status,
    encode_status,
    status_key,
)
from orderwire.records.status.topics import status_topic
from orderwire.spool.batches import INTERVAL_S
from orderwire.spool.compression import SMALL_RECORDS

_PRODUCER = SMALL_RECORDS | {
    "enable.idempotence": True,
    "linger.ms": 1_000,
    "delivery.report.only.error": True,
    "log_level": 0,
}
_RECORDS_MAX = 5_000
_STAMP_NOISE_NS = 10_000
"""Less than the time between two writes of a bridge, so that their order stays."""


class Account:
    """A robot's settings and Kafka topics."""

    def __init__(self, folder, robot):
        settings = tomllib.loads(settings_file(folder, robot).read_text())
        self.client = read_login(Path(settings["client-config"]))
        self.client["bootstrap.servers"] = settings["brokers"]
        self.samples = samples_topic(ROBOTS[robot])
        self.schemas = schemas_topic(self.samples)
        self.status = status_topic(ROBOTS[robot])
        self.names = ROBOTS[robot], self.samples, settings["me"], host_id(robot)


class Copier:
    """Uploads one robot's records."""

    def __init__(self, folder, robot, model):
        self._account = Account(folder, robot)
        self._producer = Producer(self._account.client | _PRODUCER)
        self._robot = robot
        self._host = host_id(robot).encode()
        self._prefix = ROBOTS[robot].encode()
        self._mask = Random(robot).getrandbits(62)
        self._names = dict(zip(model.names, self._account.names, strict=True))
        self._name = cache(self._renamed)
        self._cause = lru_cache(1_024)(self._own_cause)
        self._via = cache(lambda guid: via_header(robot, guid.decode()))
        self._graph = partial(renamed_graph, ROBOTS[MODEL], host_id(MODEL), robot)

    def add_schema(self, record):
        self._producer.produce(self._account.schemas, record.value(), record.key(), 0)

    def add_sample(self, record, headers, order, messages):
        time_ns, payload = messages[self._robot]
        number = self._host + headers[DDS.number_header][HOST_DIGITS:]
        headers = headers | {
            HEADER: self._order_header(order),
            DDS.time_header: b"%d" % time_ns,
            VIA: self._via(number[:PUBLISHER_DIGITS]),
            DDS.number_header: number,
            PREFIX_HEADER: self._prefix,
        }
        if GRAPH_HEADER in headers:
            headers[GRAPH_HEADER] = self._graph(headers[GRAPH_HEADER])
        key = self._name(record.key().decode())
        _, time_ms = record.timestamp()
        topic = self._account.samples
        self._producer.produce(topic, payload, key, 0, timestamp=time_ms, headers=headers)

    def add_status(self, record):
        text = self._renamed(msgspec.json.encode(decode_status(record.value())).decode())
        status = msgspec.json.decode(text, type=StatusRecord)
        status = replace(status, run=status.run ^ self._mask)
        if isinstance(status, Page):
            streams = [replace(each, id=each.id ^ self._mask) for each in status.streams]
            status = replace(status, streams=streams)
        self._producer.produce(self._account.status, encode_status(status), status_key(status), 0)

    def flush(self):
        assert self._producer.flush(DEADLINE_S) == 0

    def _order_header(self, order):
        own = replace(
            order,
            stream=order.stream ^ self._mask,
            topic=self._name(order.topic),
            kafka_topic=self._account.samples,
            source=self._name(order.source),
            stamp=self._stamp(order.stamp),
            causes=list(map(self._cause, order.causes)),
        )
        return encode_header(own)

    def _own_cause(self, cause):
        stream, sequence, topic, stamp = cause
        return stream ^ self._mask, sequence, self._name(topic), self._stamp(stamp)

    def _stamp(self, stamp):
        return stamp - stamp % _STAMP_NOISE_NS + hash((stamp, self._mask)) % _STAMP_NOISE_NS

    def _renamed(self, text):
        for old, new in self._names.items():
            text = text.replace(old, new)
        return text


class Mirror:
    def __init__(self, folder):
        self.messages = {}
        """Each robot's time and payload, by the header that numbers the model's message."""
        self.model_has_stopped = Event()
        self._model = Account(folder, MODEL)
        self._copiers = [Copier(folder, robot, self._model) for robot in MIRRORED]
        self._reader = self._model.client | read_login(folder / "admin.properties")

    def run(self):
        """Copy all records. Return the longest delay of a message, in seconds."""
        topics = self._model.schemas, self._model.samples, self._model.status
        positions = dict.fromkeys(topics, 0)
        settings = self._reader | {
            "group.id": "mirror",
            "enable.auto.commit": False,
            "log_level": 0,
        }
        late_s = 0
        with closing(Consumer(settings)) as consumer:
            consumer.assign([TopicPartition(topic, 0, OFFSET_BEGINNING) for topic in topics])
            while not (self.model_has_stopped.is_set() and _are_at_end(consumer, positions)):
                assert main_thread().is_alive()
                records = {topic: [] for topic in topics}
                for record in consumer.consume(_RECORDS_MAX, INTERVAL_S):
                    assert record.error() is None, record.error()
                    records[record.topic()].append(record)
                    positions[record.topic()] = record.offset() + 1
                self._copy(*records.values())
                for record in records[self._model.samples][:1]:
                    late_s = max(late_s, time.time() - record.timestamp()[1] / 1_000)
        assert not self.messages
        return late_s

    def _copy(self, schemas, samples, status):
        parsed = list(map(self._parse, samples))
        for copier in self._copiers:
            for record in schemas:
                copier.add_schema(record)
            for sample in parsed:
                copier.add_sample(*sample)
        self._flush()
        for copier in self._copiers:
            for record in status:
                copier.add_status(record)
        self._flush()

    def _flush(self):
        with ThreadPoolExecutor(len(self._copiers)) as pool:
            list(pool.map(Copier.flush, self._copiers))

    def _parse(self, record):
        headers = dict(record.headers())
        messages = self.messages.pop(headers[DDS.number_header].decode())
        return record, headers, decode_header(headers[HEADER]), messages


def _are_at_end(consumer, positions):
    with suppress(KafkaException):  # a leader has changed
        ends = [consumer.get_watermark_offsets(TopicPartition(topic, 0))[1] for topic in positions]
        return ends == list(positions.values())
    return False
