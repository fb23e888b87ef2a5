"""A seeded model of an upserted table, on a real broker and real Delta files.

Writers are simulated, so that the seed decides when each record reaches the log. A writer of an
ordered key has seen that key's previous record, so the right table is a fold in the order of
writing. Writers of a contested key have not, and the fold is over a real reader's replay.
"""

import json
import time
import zlib
from collections import deque
from contextlib import suppress
from random import Random
from threading import Event
from unittest.mock import patch

from confluent_kafka import KafkaException, Producer
from confluent_kafka.admin import AdminClient, NewPartitions, NewTopic
from loopback import free_members
from polling import DEADLINE_S, Poller

from orderwire import Fifo, Persistent, Topic
from orderwire.pipeline.ingestion.resume import Recovery
from orderwire.pipeline.ingestion.topic_source import TopicSource
from orderwire.pipeline.ingestion.typed.ingest import ingest_table
from orderwire.pipeline.maintenance.operations import optimize, vacuum
from orderwire.pipeline.storage.lake import Lake
from orderwire.records.past import Past
from orderwire.records.records import HEADER, RecordHeader, SpreadHeader, encode_header
from orderwire.records.routing import Router
from orderwire.sync import Participant

ORDERS = ("plain", "fifo", "causal", "total")
PLACES = ("x", "São Paulo", "a/b=c %20", None)
KEYS, WRITERS, MS = 6, 3, 1_000_000


class Killed(BaseException):
    pass


class Writer:
    def __init__(self, name, stream, skew_ns):
        self.name, self.stream, self.skew_ns, self.sequence = name, stream, skew_ns, 0
        self.past, self.unlogged = Past(), deque()
        self.router = Router(lambda key, count: zlib.crc32(key) % count, 0)


class Model:
    """`exact` is false if the ingest's window is too short for contested keys and skewed clocks."""

    def __init__(self, spark, servers, folder, seed, *, sql=None, exact=True):
        self.spark, self.servers, self.sql, self.rng = spark, servers, sql, Random(seed)
        self.lake, self.topic = Lake(folder), f"model{seed}x{time.time_ns()}"
        self.order, self.partitions = ORDERS[seed % len(ORDERS)], self.rng.choice([1, 1, 3])
        self.partition_by = self.rng.choice([(), ("place",)])
        self.settings = {"bootstrap.servers": servers, "log_level": 0, "linger.ms": 0}
        self.admin, self.producer = AdminClient(self.settings), None
        self.now, self.count = (time.time_ns() // MS - 3_600_000) * MS, 0
        self.skew_ms = self.rng.choice([0, 20]) if exact and self.order != "plain" else 0
        self.contests, self.version, self.recreated = exact, 0, False
        self.expected, self.last, self.everything, self.logged = {}, {}, [], 0
        self.writers = [self.new_writer(number) for number in range(WRITERS)]
        self.steps, self.kills = [], 0
        self.create()

    def run(self, count=60):
        weights = {
            "write": 8, "reply": 8, "delete": 3, "contest": 6, "append": 9, "add_partitions": 1,
            "change_schema": 0.7, "restart_writer": 0.5, "ingest_some": 3, "kill": 1,
            "optimize": 0.7, "spark_optimize": 0.7, "recreate": 0.3, "check": 0.5,
        }  # fmt: skip
        for step in [*self.rng.choices([*weights], [*weights.values()], k=count), "check"]:
            self.steps.append(step)
            getattr(self, step)()

    def new_writer(self, number):
        skew_ns = self.rng.randint(-self.skew_ms, self.skew_ms) * MS + number
        return Writer(f"w{number}", self.rng.randrange(1, 2**63), skew_ns)

    def create(self):
        new = NewTopic(self.topic, self.partitions, 1)
        self.admin.create_topics([new])[self.topic].result(DEADLINE_S)
        self.producer, self.logged = None, 0

    def write(self, *, delete=False, turn=0):
        key = self.rng.randrange(KEYS)
        owner, seen = self.last.get(key, (key % WRITERS, ()))
        number = (owner + turn * (self.order != "fifo")) % WRITERS
        if self.order != "fifo":
            self.writers[number].past.update(seen)
        self.expected[b"k%d" % key] = self.send(number, b"k%d" % key, delete)
        self.last[key] = number, self.everything[-1]

    def reply(self):
        self.write(turn=self.rng.randrange(1, WRITERS))

    def delete(self):
        self.write(delete=True, turn=self.rng.randrange(WRITERS))

    def contest(self):
        if self.contests:
            key = b"c%d" % self.rng.randrange(2)
            self.send(self.rng.randrange(WRITERS), key, self.rng.random() < 0.2)

    def send(self, number, key, delete):
        writer, self.now, self.count = self.writers[number], self.now + MS, self.count + 1
        value = {"n": self.count + (self.version > 1) / 2, "place": self.rng.choice(PLACES)}
        value = None if delete else value | {f"added{self.version}": True}
        if self.order == "total" and self.everything:
            writer.past.update(self.everything[-1])
        stamp, writer.sequence = self.now + writer.skew_ns, writer.sequence + 1
        writer.router.partitions = self.partitions
        route = writer.router.route(key, 1, stamp, writer.past.causes(writer.stream), 0)
        writer.past.add(writer.stream, writer.sequence, self.topic, stamp)
        self.everything.append(writer.past.causes())
        fields = writer.stream, writer.sequence, *[self.topic] * 2, writer.name, stamp, route.causes
        header = RecordHeader(1, *fields)
        if route.spread:
            header = SpreadHeader(2, *fields, spread=route.spread)
        headers = [(HEADER, encode_header(header))] * (self.order != "plain")
        writer.unlogged.append((route.partition, key, value and json.dumps(value), stamp, headers))
        if self.order == "plain":
            self.log(writer, writer.unlogged.copy())
        return value

    def log(self, writer, records):
        self.producer = self.producer or Producer(self.settings)
        for record in records:
            writer.unlogged.remove(record)
            partition, key, value, stamp, headers = record
            self.producer.produce(
                self.topic, value, key, partition, timestamp=stamp // MS, headers=headers
            )
            self.logged += 1
        assert self.producer.flush(DEADLINE_S) == 0

    def append(self):
        """Log a prefix of what one writer has for some partitions."""
        writer, slow = self.rng.choice(self.writers), self.rng.randrange(2 * self.partitions)
        records = [each for each in writer.unlogged if each[0] != slow]
        self.log(writer, records[: self.rng.randint(1, 6)])

    def flush(self):
        for writer in self.rng.sample(self.writers, WRITERS):
            self.log(writer, writer.unlogged.copy())

    def add_partitions(self):
        self.partitions += self.rng.randint(1, 3)
        more = NewPartitions(self.topic, self.partitions)
        self.admin.create_partitions([more])[self.topic].result(DEADLINE_S)
        self.producer = None

    def change_schema(self):
        self.version += 1

    def restart_writer(self):
        """The new incarnation has read the log. Its clock has passed that of every writer."""
        self.flush()
        self.now += 3 * self.skew_ms * MS
        number = self.rng.randrange(WRITERS)
        self.writers[number] = self.new_writer(number)

    def ingest(self, rows_max=None, at_commit=lambda stop, done: None):
        commit, stop = Lake._commit, Event()

        def observed(*arguments):
            at_commit(stop, False)
            result = commit(*arguments)
            at_commit(stop, True)
            return result

        with patch.object(Lake, "_commit", observed), suppress(Killed):
            ingest_table(
                self.spark, TopicSource(bootstrap=self.servers, rows_max=rows_max), self.lake,
                topics=self.topic, table="t", upsert=True, partition_by=self.partition_by,
                stop=stop, recovery=Recovery(accept_changed_topic=self.recreated),
            )  # fmt: skip

    def ingest_some(self):
        rng = self.rng
        self.ingest(rng.choice([1, 2, 5, 20]), lambda stop, _: rng.random() < 0.2 and stop.set())

    def kill(self):
        def die(*_):
            if self.rng.random() < 0.4:
                self.kills += 1
                raise Killed

        self.ingest(self.rng.choice([2, 20]), die)

    def optimize(self):
        if "t" in self.lake.tables():
            optimize(self.lake, "t")
            vacuum(self.lake, "t", 0)

    def spark_optimize(self):
        if self.sql and "t" in self.lake.tables():
            self.sql(f"OPTIMIZE delta.`{self.lake.path('t')}`")

    def recreate(self):
        """Rows of the old log stay. The new one's records replace them, even with older times."""
        self.check()
        self.admin.delete_topics([self.topic])[self.topic].result(DEADLINE_S)
        Poller().blocking(self.try_to_create, "the deletion has not finished")
        self.recreated = True
        if self.rng.random() < 0.5:  # the writers continue, and name causes that no log has
            self.contests = False
        else:
            self.now -= 1_000 * MS
            self.last, self.everything = {}, []
            self.writers = [self.new_writer(number) for number in range(WRITERS)]

    def try_to_create(self):
        with suppress(KafkaException):
            self.create()
            return True
        return False

    def replay(self):
        topic = Topic(self.topic, Fifo(), durability=Persistent())
        with Participant("r", members=free_members("r"), brokers=self.servers) as late:
            reader = late.reader(topic, start="earliest")
            samples = [reader.read(DEADLINE_S) for _ in range(self.logged)]
        return {each.key: json.loads(each.data or "null") for each in samples}

    def check(self):
        self.flush()
        self.ingest(self.rng.choice([None, 7, 15]))
        for key, value in self.replay().items() if self.contests else ():
            if key.startswith(b"k"):
                assert value == self.expected[key], f"the reader has the wrong {key}"
            self.expected[key] = value
        rows = self.lake.read_arrow("t").to_pylist() if "t" in self.lake.tables() else []
        found = [(row["_key"], _fields(row)) for row in rows]
        wanted = [(key, _fields(value)) for key, value in self.expected.items() if value]
        assert sorted(found) == sorted(wanted), f"{self.order}: {' '.join(self.steps)}"


def _fields(row):
    return sorted((name, value) for name, value in row.items() if name[0] != "_" and value)
