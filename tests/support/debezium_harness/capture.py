"""A real PostgreSQL and Debezium, which write the changes of two SQL scripts to a broker.

To renew the fixture, run `PYTHONPATH=tests/support python -m debezium_harness.capture`.
"""

import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
from contextlib import closing, contextmanager, suppress
from pathlib import Path

from apache_kafka import java
from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaException, TopicPartition
from debezium_harness.feeds import FEEDS, TABLES, Capture, Record, Source, save
from loopback import free_members
from maven import resolve_jars
from polling import DEADLINE_S, Poller
from registry_harness.server import RegistryServer, _Handler

from orderwire.net.child_process import log_tail, reap, spawn
from orderwire.server.broker import BrokerProcess

PLUGINS = (
    "io.debezium:debezium-connector-postgres:3.7.1.Final",
    "io.apicurio:apicurio-registry-utils-converter:2.6.13.Final",
    "org.slf4j:slf4j-simple:1.7.36",
)
HERE = Path(__file__).parent
until = Poller(interval_s=0.5).blocking
WORKER = {
    "key.converter": "org.apache.kafka.connect.json.JsonConverter",
    "value.converter": "org.apache.kafka.connect.json.JsonConverter",
    "plugin.discovery": "service_load",
}
CONNECTOR = {
    "connector.class": "io.debezium.connector.postgresql.PostgresConnector",
    "plugin.name": "pgoutput",
    "database.hostname": "127.0.0.1",
    "database.user": "postgres",
    "database.dbname": "postgres",
    "skipped.operations": "none",
    "topic.creation.default.partitions": 3,
    "topic.creation.default.replication.factor": 1,
}
COLUMN_TYPES = """SELECT json_object_agg(attname, format_type(atttypid, NULL) ORDER BY attnum)
FROM pg_attribute WHERE attrelid = '{}'::regclass AND attnum > 0 AND NOT attisdropped"""


class ApicurioHandler(_Handler):
    def do_POST(self):
        """Register a schema through Apicurio's own interface."""
        schema = self.rfile.read(int(self.headers["Content-Length"])).decode()
        if "extended" in self.headers["Content-Type"]:
            schema = json.loads(schema)["content"]
        subject = self.headers["X-Registry-ArtifactId"]
        with self.server.lock:
            number = int.from_bytes(self.server.register(subject, schema))
        content = json.dumps({"id": subject, "globalId": number, "contentId": number}).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)


@contextmanager
def postgres(log):
    """Yield the port of a new server, and a function that runs `psql` with arguments."""
    found = [*Path("/usr/lib/postgresql").glob("*/bin/initdb"), shutil.which("initdb")][0]
    assert found, "initdb is missing: install PostgreSQL (Debian: apt-get install postgresql)"
    programs, port = Path(found).resolve().parent, free_members("db")["db"].rpartition(":")[2]
    user = "nobody" if os.geteuid() == 0 else None  # the server refuses to run as root

    def psql(*arguments):
        command = [programs / "psql", "-XAtq", "-vON_ERROR_STOP=1", "-h127.0.0.1", f"-p{port}"]
        done = subprocess.run(
            [*command, "-Upostgres", *arguments], capture_output=True, text=True, check=False
        )
        assert done.returncode == 0, done.stderr
        return done.stdout

    with tempfile.TemporaryDirectory() as data:
        if user:
            shutil.chown(data, user)
        create = [programs / "initdb", "-N", "-Atrust", "-Upostgres", "-EUTF8", "--no-locale", data]
        subprocess.run(create, user=user, cwd=data, check=True, capture_output=True)
        settings = ["-cwal_level=logical", "-cfsync=off", "-cTimeZone=UTC", "-k", data]
        command = [str(programs / "postgres"), "-D", data, "-h127.0.0.1", f"-p{port}", *settings]
        server = spawn(command, log, user=user, cwd=data)
        try:
            until(lambda: "ready to accept" in log.read_text(), "PostgreSQL did not start")
            yield port, psql
        finally:
            server.send_signal(signal.SIGQUIT)
            reap(server, DEADLINE_S)


def _properties(file, settings):
    file.write_text("".join(f"{name}={value}\n" for name, value in settings.items()))
    return str(file)


def connect(folder, broker, port, registry, feeds=FEEDS):
    """Start a worker with a connector for each feed."""
    worker = WORKER | {
        "bootstrap.servers": broker,
        "listeners": f"http://{free_members('rest')['rest']}",
        "offset.storage.file.filename": folder / "offsets",
    }
    files = [_properties(folder / "worker.properties", worker)]
    for name, settings in feeds.items():
        own = dict.fromkeys(("name", "slot.name", "topic.prefix"), name) | {"database.port": port}
        own |= {key: value.format(registry=registry) for key, value in settings.items()}
        files.append(_properties(folder / f"{name}.properties", CONNECTOR | own))
    *command, jars = java("connect-runtime")
    jars = os.pathsep.join([jars, *(jar for each in PLUGINS for jar in resolve_jars(each))])
    main = "org.apache.kafka.connect.cli.ConnectStandalone"
    return spawn([*command, jars, main, *files], folder / "connect.log")


def end_offsets(consumer, suffix=""):
    def end(*where):
        return consumer.get_watermark_offsets(TopicPartition(*where), DEADLINE_S)[1]

    return {
        (topic, number): end(topic, number)
        for topic, about in consumer.list_topics(timeout=DEADLINE_S).topics.items()
        for number in about.partitions
        if topic.endswith(suffix) and not topic.startswith(("__consumer", "_orderwire"))
    }


def all_records(consumer):
    ends, topics = end_offsets(consumer), {}
    consumer.assign([TopicPartition(*each, OFFSET_BEGINNING) for each in ends])
    for _ in range(sum(ends.values())):
        each = consumer.poll(DEADLINE_S)
        position = each.partition(), each.offset(), each.timestamp()[1]
        record = Record(*position, each.key(), each.headers() or [], each.value())
        topics.setdefault(each.topic(), []).append(record)
    return topics


def capture(folder, broker, registry, feeds=FEEDS):
    """Run the scripts; return what the connectors wrote and what the tables hold afterwards."""
    registry.RequestHandlerClass, registry.lock = ApicurioHandler, threading.Lock()
    settings = {"bootstrap.servers": broker, "group.id": "capture", "enable.auto.commit": False}
    with postgres(folder / "postgres.log") as (port, psql), closing(Consumer(settings)) as consumer:

        def marked(count):
            """Every connector has sent this many records of the table that is changed last."""
            assert worker.poll() is None, log_tail(folder / "connect.log")
            with suppress(KafkaException):  # a topic is being created
                return sum(end_offsets(consumer, ".done").values()) == count * len(feeds)
            return False

        psql("-f", HERE / "before.sql")
        worker = connect(folder, broker, port, registry.url, feeds)
        try:
            until(lambda: marked(1), f"no snapshot; see {folder}/connect.log")
            psql("-f", HERE / "changes.sql")
            until(lambda: marked(2), f"no changes; see {folder}/connect.log")
            worker.terminate()  # which flushes the other topics
        finally:
            reap(worker, DEADLINE_S if worker.poll() is None and not sys.exception() else 0)
        sources = {
            table: Source(
                json.loads(psql("-c", COLUMN_TYPES.format(table))),
                psql("-c", f"SELECT json_agg(t) FROM (SELECT * FROM {table}) t"),
            )
            for table in TABLES
        }
        return Capture(
            all_records(consumer), [each["schema"] for each in registry.schemas], sources
        )


if __name__ == "__main__":
    scratch = Path(tempfile.mkdtemp())
    with BrokerProcess.start(scratch / "data") as running, RegistryServer() as server:
        save(capture(scratch, running.address, server))
    shutil.rmtree(scratch)
