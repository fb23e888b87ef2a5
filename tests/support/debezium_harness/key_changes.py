"""What Debezium writes when a table's key changes, and for a second snapshot after that.

To renew the fixture, run `PYTHONPATH=tests/support python -m debezium_harness.key_changes`.
"""

import json
import lzma
import tempfile
import threading
from contextlib import closing, contextmanager, suppress
from functools import cache
from pathlib import Path
from typing import NamedTuple

import msgspec
from broker_harness.cluster_client import until
from confluent_kafka import Consumer, KafkaException
from debezium_harness import capture
from debezium_harness.feeds import FEEDS, Record
from polling import DEADLINE_S
from registry_harness.server import RegistryServer

from orderwire.net.child_process import log_tail, reap
from orderwire.server.broker import BrokerProcess

FIXTURE = Path(__file__).with_name("key_changes.msgpack.xz")
KEY_FEEDS = {name: FEEDS[name] | {"snapshot.mode": "always"} for name in ("json", "avro", "plain")}
_CREATE = """CREATE TABLE {t} (id int {key}, code int NOT NULL, state text);
ALTER TABLE {t} REPLICA IDENTITY FULL;
INSERT INTO {t} SELECT n, 100 + n, 'old' FROM generate_series(1, 4) n"""
_KEY, _DEFERRED = "PRIMARY KEY", "PRIMARY KEY DEFERRABLE INITIALLY DEFERRED"
_DROP = "ALTER TABLE {t} DROP CONSTRAINT {t}_pkey"
_EDIT = "UPDATE {t} SET state = 'new' WHERE code < 103; DELETE FROM {t} WHERE code = 104"
_SHIFT = "UPDATE {t} SET id = id + 1"
CASES = {
    "renamed": (_KEY, "ALTER TABLE {t} RENAME id TO item_id", _EDIT),
    "extended": (_KEY, _DROP + ", ADD PRIMARY KEY (id, code)", _EDIT),
    "replaced": (_KEY, _DROP + ", ADD PRIMARY KEY (code)", _EDIT),
    "dropped": (_KEY, _DROP, _EDIT),
    "keyless": ("", _EDIT),
    "shifted": (_DEFERRED, _SHIFT),
    "alike": (_DEFERRED, "UPDATE {t} SET code = 0", _SHIFT),
    "overlaid": (
        _DEFERRED,
        "INSERT INTO {t} VALUES (1, 0, 'new'); UPDATE {t} SET state = 'newer' WHERE code = 0; "
        "DELETE FROM {t} WHERE code = 101",
    ),
    "lowered": (_DEFERRED, "UPDATE {t} SET id = id - 1; UPDATE {t} SET id = id - 1"),
    "detoured": (_DEFERRED, "UPDATE {t} SET id = -id; UPDATE {t} SET id = 1 - id"),
    "outbox": (_KEY, "INSERT INTO {t} VALUES (9, 0, 'new'); DELETE FROM {t} WHERE id = 9"),
    "zdone": (_KEY, "INSERT INTO {t} VALUES (9, 0, 'new')"),
}
"""The key of each table, and its transactions. The last table shows how far a connector is."""


class KeyChanges(NamedTuple):
    changes: dict[str, list[Record]]
    """By topic, the first snapshot and the changes."""
    everything: dict[str, list[Record]]
    """Also the second snapshot, before which the tables without a key have got one."""
    schemas: list[str]
    sources: dict[str, list[dict]]


@cache
def key_changes():
    return msgspec.msgpack.decode(lzma.decompress(FIXTURE.read_bytes()), type=KeyChanges)


@contextmanager
def _running(folder, consumer, *addresses):
    """Yield a function that waits for a number of the last table's records from each connector."""

    def has_sent(count):
        assert worker.poll() is None, log_tail(folder / "connect.log")
        with suppress(KafkaException):  # a topic is being created
            return sum(capture.end_offsets(consumer, ".zdone").values()) >= count * len(KEY_FEEDS)
        return False

    worker = capture.connect(folder, *addresses, KEY_FEEDS)
    try:
        yield lambda count: until(lambda: has_sent(count), f"no record {count}")
    finally:
        worker.terminate()
        reap(worker, DEADLINE_S)


def record(folder, broker, registry):
    registry.RequestHandlerClass, registry.lock = capture.ApicurioHandler, threading.Lock()
    settings = {"bootstrap.servers": broker, "group.id": "capture", "enable.auto.commit": False}
    with (
        capture.postgres(folder / "postgres.log") as (port, psql),
        closing(Consumer(settings)) as consumer,
    ):
        for table, (key, *_) in CASES.items():
            psql("-c", _CREATE.format(t=table, key=key))
        psql("-c", "CREATE PUBLICATION dbz_publication FOR ALL TABLES")
        with _running(folder, consumer, broker, port, registry.url) as wait_for:
            wait_for(4)
            for table, (_, *transactions) in CASES.items():
                for each in transactions:
                    psql("-c", each.format(t=table))
            wait_for(5)
        changes = capture.all_records(consumer)
        for table in ("dropped", "keyless"):
            psql("-c", f"ALTER TABLE {table} ADD PRIMARY KEY (id)")
        with _running(folder, consumer, broker, port, registry.url) as wait_for:
            wait_for(10)
        sources = {t: json.loads(psql("-c", f"SELECT json_agg(t) FROM {t} t")) for t in CASES}
        schemas = [each["schema"] for each in registry.schemas]
        return KeyChanges(changes, capture.all_records(consumer), schemas, sources)


if __name__ == "__main__":
    with (
        tempfile.TemporaryDirectory() as scratch,
        BrokerProcess.start(Path(scratch, "data")) as running,
        RegistryServer() as server,
    ):
        recorded = record(Path(scratch), running.address, server)
    FIXTURE.write_bytes(lzma.compress(msgspec.msgpack.encode(recorded)))
