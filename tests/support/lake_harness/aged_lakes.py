"""A fleet's or a plant's lake after any number of days, with the settings of the guides.

The samples and status records of all those days pass through a real broker and a real ingest, which
writes the rows, the account and the status readings. There is one sample per topic and hour, so
that the cost of rows hides no growth. `aged_logs` then adds the commits.
"""

import json
import os
import time
import uuid
from collections import Counter
from dataclasses import dataclass
from itertools import count
from threading import Event

from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, NewTopic
from polling import DEADLINE_S

from lake_harness.aged_logs import DAY_S, History
from lake_harness.inline_spark import inline_spark
from orderwire.pipeline import Lake, Maintenance, TopicSource, ingest_fleet, ingest_table
from orderwire.pipeline.journal import fleet_layout
from orderwire.pipeline.journal.records import SharedRecords
from orderwire.pipeline.storage.delta_log import read_commit
from orderwire.records.records import RecordHeader, encode_header
from orderwire.records.status import records as status
from orderwire.records.status.topics import status_topic

HOUR_S, SECOND_NS = 3_600, 10**9
KEEP_DAYS = 365
_IDS = count(time.time_ns())


@dataclass(frozen=True)
class Workload:
    is_fleet: bool
    batches_per_day: int
    run_days: int
    """The time between two starts of a bridge."""
    sources: int = 1
    topics: int = 3
    """Per source. Each has a stream and a DDS writer, and in a fleet a table."""
    files_per_day: int = 1


FLEET = Workload(is_fleet=True, batches_per_day=288, run_days=1)
PLANT = Workload(is_fleet=False, batches_per_day=8_640, run_days=30)


def _check(error, _message):
    assert error is None, error


class _Run:
    """A bridge from one start to its stop."""

    def __init__(self, site, source, began_s, previous):
        self.site, self.source, self.previous = site, source, previous
        self.id, self.last, self.serial = next(_IDS), 0, 0
        self.began_ns = self.now_ns = int(began_s * SECOND_NS)
        self.streams = {sensor: next(_IDS) for sensor in site.sensors}
        self.topic = f"{source}/** in {site.name}"

    def write(self, time_s):
        self.last += 1
        self.now_ns = int(time_s * SECOND_NS)
        log, value = self.site.name, json.dumps({"n": self.last, "level": time_s % 7 + 0.5})
        for sensor, stream in self.streams.items():
            header = RecordHeader(1, stream, self.last, self.topic, log, "bridge", self.now_ns)
            headers = {
                "orderwire": encode_header(header),
                "orderwire-prefix": self.source,
                "dds-sample": f"{stream:032x}:{self.last}",
            }
            key, time_ms = f"{self.source}/{sensor}", int(1_000 * time_s)
            self.site.producer.produce(log, value, key, headers=headers, timestamp=time_ms)
            self.site.written += 1

    def announce(self, state):
        self.serial += 1
        log, times = self.site.name, (self.began_ns, self.now_ns)
        streams = tuple(
            status.StreamStatus(stream, self.topic, log, *[self.last] * 3, *times)
            for stream in self.streams.values()
        )
        identity = status.RunIdentity("bridge", "ros2", (f"{self.source}/**",), log, spool=1)
        continuity = status.Continuity(
            self.previous, since_boot_ms=9_000, at_shutdown=True, missed_nothing_since_boot=True
        )
        page = status.Page(self.id, self.serial, 0, streams, (), identity)
        beat = status.RunHeartbeat(
            self.id,
            self.serial,
            state,
            *times,
            self.serial,
            interval_ms=10**12,
            continuity=continuity,
        )
        for record in (page, beat):
            value, key = status.encode_status(record), status.status_key(record)
            self.site.producer.produce(status_topic(self.source), value, key)


class Site:
    """Sources and their lake. An ingest reads all status topics, so give each site a broker."""

    def __init__(self, servers, root, workload, days):
        self.servers, self.root, self.workload, self.days = servers, root, workload, days
        self.name, self.written = f"s{uuid.uuid4().hex[:8]}", 0
        self.sensors = [f"sensor{number}" for number in range(workload.topics)]
        self.tables = self.sensors if workload.is_fleet else ["plant"]
        settings = {"bootstrap.servers": servers, "log_level": 0, "linger.ms": 1}
        self.producer = Producer(
            settings | {"queue.buffering.max.messages": 0, "on_delivery": _check}
        )
        self.runs = dict.fromkeys(f"{self.name}/r{number}" for number in range(workload.sources))
        admin, logs = AdminClient(settings), [self.name, *map(status_topic, self.runs)]
        topics = [NewTopic(log, 1, config={"retention.ms": "-1"}) for log in logs]
        for log, created in admin.create_topics(topics).items():
            created.result(DEADLINE_S)
            self.producer.list_topics(log, DEADLINE_S)
        self.end_s = time.time()
        self.follow(self._past_days(), keep_days=None)
        self._add_history()

    def close(self):
        self.producer.close()

    def _past_days(self):
        for day in range(self.days):
            start_s = self.end_s - (self.days - day) * DAY_S
            if day % self.workload.run_days == 0:
                self._restart(start_s)
            for hour in range(24):
                for run in self.runs.values():
                    run.write(start_s + (hour + 0.5) * HOUR_S)
            if (self.days - day).bit_count() == 1:  # the account's files then have their real sizes
                yield
        self.write()
        yield

    def _restart(self, time_s):
        for source, run in self.runs.items():
            if run:
                run.announce("stopped")
            self.runs[source] = _Run(self, source, time_s, run.id if run else 0)

    def _journals(self):
        lake = Lake(self.root)
        yield from ((lake, table) for table in self.tables)
        if self.workload.is_fleet:
            yield fleet_layout.home_of(lake), fleet_layout.POSITION

    def _add_history(self):
        self.ingest(keep_days=None)  # it reads the latest status records
        shape = {
            "days": self.days,
            "batches_per_day": self.workload.batches_per_day,
            "files_per_day": self.workload.files_per_day,
            "end_s": self.end_s,
        }
        last = {name: History(lake, name, **shape).write() for lake, name in self._journals()}
        if last.pop(fleet_layout.POSITION, None):
            assert SharedRecords(Lake(self.root)).create(last[self.tables[0]].batch, last)

    def write(self):
        """Log a sample of every topic, and the status."""
        for run in self.runs.values():
            run.write(time.clock_gettime(time.CLOCK_REALTIME))  # a caller may advance `time.time`
            run.announce("running")
        assert self.producer.flush(DEADLINE_S) == 0

    def batches(self, number):
        """Return steps for `follow`."""
        for _ in range(number):
            self.write()
            yield

    def ingest(self, keep_days=KEEP_DAYS, **options):
        given = inline_spark(), TopicSource(bootstrap=self.servers), Lake(self.root)
        options |= {"topics": self.name, "maintenance": Maintenance(keep_days=keep_days)}
        if self.workload.is_fleet:
            ingest_fleet(*given, **options)
        else:
            ingest_table(*given, table="plant", **options)

    def follow(self, steps, **options):
        """Run an ingest. Wherever `steps` yields, it polls until it has everything."""
        stop, before = Event(), self.written

        def advance():
            if next(steps, stop) is stop:
                stop.set()
            assert self.producer.flush(DEADLINE_S) == 0

        def on_progress(progress):
            if sum(progress.rows.values()) == self.written - before:
                advance()

        advance()
        self.ingest(interval_s=1e-6, stop=stop, on_progress=on_progress, **options)

    def census(self):
        """Count the actions in all logs, and the inodes. Meant for a young lake."""
        found = Counter()
        for lake, name in self._journals():
            for version in range(lake.version(name) + 1):
                found.update(
                    kind for each in read_commit(lake.path(name), version) for kind in each
                )
            # An empty folder lasts only until the next vacuum.
            found["inodes"] += sum(
                1 + len(files) for *_, files in os.walk(lake.path(name)) if files
            )
        return Counter({k: found[k] for k in ("commitInfo", "add", "remove", "txn", "inodes")})
