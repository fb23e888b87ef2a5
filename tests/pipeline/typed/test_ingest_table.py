"""JSON topics into typed tables: every record is one row or one dead letter."""

import json
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import UTC, datetime
from decimal import Decimal
from functools import partial
from threading import Event

import msgspec
import pytest
from confluent_kafka import Producer, TopicPartition
from confluent_kafka.admin import AdminClient
from lake_filters import OPERATORS, conditions, fill, wrong_filters
from loopback import free_members
from polling import DEADLINE_S
from pyspark.sql import functions as F

from kafka import KafkaProducer
from orderwire import Fifo, Persistent, Topic
from orderwire.pipeline.errors import (
    DataLossError,
    DeadLetterLimitError,
    LakeError,
    OptionError,
    TopicChangedError,
    WriterConflictError,
)
from orderwire.pipeline.ingestion.resume import Recovery
from orderwire.pipeline.ingestion.topic_source import TopicSource
from orderwire.pipeline.ingestion.typed.ingest import TableIngested, ingest_table
from orderwire.pipeline.maintenance.operations import optimize, status, vacuum
from orderwire.pipeline.storage.lake import Lake
from orderwire.records.names import topic_name
from orderwire.sync import Participant

pytestmark = pytest.mark.spark
TABLE, DEAD = "orders", "orders_dead_letters"
NOW_MS = time.time_ns() // 1_000_000
EARLIER_MS = NOW_MS - 86_400_000
"""Recent enough for the broker's retention."""


class Orders:
    def __init__(self, spark, servers, topic, lake):
        self.spark, self.topic, self.lake, self.pairs = spark, topic, lake, 0
        self.source = TopicSource(bootstrap=servers)
        self.settings = {"bootstrap.servers": servers, "log_level": 0}

    def write(self, *values, partition=0, **more):
        producer = Producer(self.settings)
        for value in values:
            encoded = json.dumps(value) if isinstance(value, dict) else value
            producer.produce(self.topic, encoded, partition=partition, **more)
        assert producer.flush(DEADLINE_S) == 0

    def write_pair(self):
        self.write({"id": self.pairs}, b"0%d" % self.pairs)  # JSON has no leading zeros
        self.pairs += 1

    def ingest(self, **more):
        options = {"topics": self.topic, "table": TABLE} | more
        return ingest_table(self.spark, self.source, self.lake, **options)

    def step(self, **allowed):
        self.write_pair()
        return self.ingest(recovery=Recovery(**allowed))

    def rows(self, *columns, table=TABLE):
        rows = self.lake.delta(table).to_pyarrow_dataset().to_table().to_pylist()
        return sorted((tuple(map(row.__getitem__, columns)) for row in rows), key=lambda r: r[0])

    def check(self):
        assert self.rows("id") == [(number,) for number in range(self.pairs)]
        assert sorted(int(v) for (v,) in self.rows("value", table=DEAD)) == [*range(self.pairs)]


@pytest.fixture
def orders(spark, servers, new_topic, tmp_path):
    return Orders(spark, servers, new_topic("orders", 2), Lake(tmp_path / "my lake"))


def test_records_keep_their_metadata(orders):
    headers = [("h", b"1"), ("h", None)]
    orders.write({"price": 1.5, "more": True}, None, {"price": "free"}, key=b"k", headers=headers)
    assert orders.ingest(schema="price decimal(5, 2), any variant") == TableIngested(2, 1)
    stored = [{"key": key, "value": value} for key, value in headers]
    assert orders.rows("_offset", "price", "more", "_key", "_headers", "_tombstone") == [
        (0, Decimal("1.50"), True, b"k", stored, False),
        (1, None, None, b"k", stored, True),
    ]
    assert orders.rows("offset", "value", "headers", "reason", table=DEAD) == [
        (2, b'{"price": "free"}', stored, "$.price: 'free' does not fit type decimal(5, 2)")
    ]
    assert orders.ingest(schema="any variant") == TableIngested(0, 0)
    with pytest.raises(OptionError, match=r"\$.price is decimal\(5, 2\), not double"):
        orders.ingest(schema="price double")


def test_filters_find_ingested_rows_and_dead_letters(orders):
    orders.write(
        {"orderId": 1, "item": "valve", "Price": 9.99}, {"orderId": 2, "item": "pump"}, "{"
    )
    assert orders.ingest(schema="orderid long, price decimal(9, 2)") == TableIngested(2, 1)
    assert orders.rows("orderid", "price") == [(1, Decimal("9.99")), (2, None)]
    for table in (TABLE, DEAD):
        assert wrong_filters(orders.lake, table) == []


def test_spark_filters_every_type_before_and_after_optimize(spark, tmp_path):
    fill(lake := Lake(tmp_path), "t")
    for _ in range(2):
        rows, frame = lake.read_arrow("t"), lake.read(spark, "t")
        for field, symbol, value, hits in conditions(rows):
            if symbol == "=" and value == rows[field.name].drop_null().sort()[-1].as_py():
                literal = value if field.name != "local" else F.expr(f"timestamp_ntz'{value}'")
                found = frame.where(OPERATORS[symbol](frame[field.name], literal)).select("id")
                assert {row.id for row in found.collect()} == {
                    rows["id"][at].as_py() for at in hits
                }
        optimize(lake, "t")


def test_a_corrupt_header_name_does_not_block_the_topic(orders, servers):
    class NotUtf8(str):
        def encode(self, *_):
            return b"\xff"

    with closing(KafkaProducer(bootstrap_servers=servers)) as producer:
        for name in ("a", NotUtf8("b"), "c"):
            producer.send(orders.topic, b"{}", headers=[(name, b""), ("d", b"")], partition=0).get(
                30
            )
    assert orders.ingest() == TableIngested(2, 1)
    assert orders.rows("offset", "reason", table=DEAD) == [(1, "a header's name is not UTF-8")]


class Order(msgspec.Struct):
    price: float
    seal: bytes
    note: str | None = None


def test_a_typed_persistent_topic_needs_no_schema(orders, servers):
    topic = Topic(orders.topic, Fifo(), type=Order, durability=Persistent())
    with Participant("ann", members=free_members("ann"), brokers=servers) as ann:
        writer = ann.writer(topic)
        for price in (1, 2.5):  # inference would make the first a long
            writer.write(Order(price, b"\xff"), key="k")
            writer.flush()
            assert orders.ingest() == TableIngested(1, 0)
    assert orders.rows("_sequence", "_source", "_key", "price", "seal", "note") == [
        (1, "ann", b"k", 1.0, b"\xff", None),
        (2, "ann", b"k", 2.5, b"\xff", None),
    ]


def test_new_fields_evolve_the_table(orders):
    odd = {"e": 1, "E": 2, "_offset": 3, "a.b c=`é`": 4, "": 5}
    orders.write({"id": 0, "to": {"city": "Oslo"}, "lines": [{"n": 1}], **odd})
    orders.ingest()
    orders.write({"id": 1, "to": {"City": 7}, "lines": [{"m": [2]}], "at": "2024-01-01", **odd})
    orders.ingest(schema="at timestamp_ntz")
    columns = ("id", "to", "lines", "e", "E__upper", "_offset_2", "a.b c=`é`", "_2", "at")
    expected = [
        (0, {"city": "Oslo", "City__title": None}, [{"n": 1, "m": None}], *odd.values(), None),
        (
            1,
            {"city": None, "City__title": 7},
            [{"n": None, "m": [2]}],
            *odd.values(),
            datetime(2024, 1, 1),
        ),
    ]
    assert orders.rows(*columns) == expected
    frame = Lake(orders.lake.root).read(orders.spark, TABLE).orderBy("id")
    assert [tuple(map(row.asDict(True).get, columns)) for row in frame.collect()] == expected
    assert optimize(orders.lake, TABLE).files_removed == 2
    assert orders.rows(*columns) == expected


def test_tasks_agree_on_the_inferred_types(orders, monkeypatch):
    monkeypatch.setattr("orderwire.pipeline.log.shares.ONE_TASK_ROWS_MAX", 0)
    orders.write({"id": 0, "price": 1, "E": 1}, {"id": 1}, partition=1, timestamp=EARLIER_MS)
    orders.write({"id": "x"}, {"id": 2, "price": 1.5, "e": 2})
    assert orders.ingest() == TableIngested(4, 0, strays=1)
    rows = orders.rows("_partition", "id", "id__text", "price", "E", "e__lower")
    assert {row[1:] for row in rows} == {
        (0, None, 1.0, 1, None),
        (1, None, None, None, None),
        (None, "x", None, None, None),
        (2, None, 1.5, None, 2),
    }


def crashing(monkeypatch, doomed, attempt):
    """Run an ingest that dies before its commit for which `doomed(table, application)` holds."""
    commit = Lake._commit

    def dying(lake, name, table, application, *more):
        if doomed(name, application):
            raise KeyboardInterrupt
        return commit(lake, name, table, application, *more)

    with monkeypatch.context() as patch:
        patch.setattr(Lake, "_commit", dying)
        with pytest.raises(KeyboardInterrupt):
            attempt()


def test_types_widen_exactly_once(orders, monkeypatch):
    orders.write({"id": 0, "celsius": 20, "big": 2**53 + 1, "n": 1})
    orders.ingest(schema="id long")
    orders.write({"id": 1, "celsius": 20.5, "big": 0.5}, {"id": 1.5})
    for doomed in ("widen", "ingest"):
        crashing(monkeypatch, lambda _, by, doomed=doomed: by.startswith(doomed), orders.ingest)
        vacuum(orders.lake, TABLE, 0)
    assert orders.ingest() == TableIngested(1, 1, strays=1)  # it remembers the declaration
    assert orders.rows("id", "celsius", "big") == [(0, 20.0, 2**53 + 1), (1, 20.5, None)]
    orders.ingest(schema="n decimal(5, 2)")
    assert orders.rows("id", "n") == [(0, Decimal("1.00")), (1, None)]


def test_dead_letters_are_limited_and_retried_exactly_once(orders, monkeypatch):
    orders.write({"id": 0, "at": "2024-03-09"}, {"id": 1, "at": 1_000, "more": 1}, "{junk")
    options = {"schema": "id long, at timestamp", "declared_only": True}
    with pytest.raises(DeadLetterLimitError, match=r"limit of 1, such as .* offset 1 \(\$\.at"):
        orders.ingest(**options, dead_letters_max=1)
    assert orders.ingest(**options, dead_letters_max=2) == TableIngested(1, 2)
    before = orders.lake.version(TABLE)
    retry = partial(orders.ingest, **options, epoch_unit="ms", retry_dead_letters=True)
    for doomed in (TABLE, DEAD):
        crashing(monkeypatch, lambda name, _, doomed=doomed: name == doomed, retry)
    assert retry().rows == 0
    assert orders.rows("id", "at")[1:] == [(1, datetime(1970, 1, 1, 0, 0, 1, tzinfo=UTC))]
    assert orders.rows("value", table=DEAD) == [(b"{junk",)]
    assert "more" not in orders.lake.schema(TABLE).names
    orders.lake.delta(TABLE).restore(before)
    with pytest.raises(LakeError, match="restored to a version before dead letters"):
        orders.ingest()


def test_upserts_into_partitions_exactly_once(orders, monkeypatch):
    for key, value in (("a", {"n": 1, "Site": "x"}), ("b", {"n": 2, "Site": "x"}), ("c", {"n": 3})):
        orders.write(value, key=key, timestamp=EARLIER_MS)
    orders.ingest(upsert=True, partition_by=["site", "_date"])
    for key, value in (("a", {"n": 4.5, "Site": "y"}), ("b", None), (None, {"n": 5})):
        orders.write(value, key=key, timestamp=NOW_MS)
    crashing(monkeypatch, lambda _, by: by.startswith("ingest"), orders.ingest)
    assert orders.ingest() == TableIngested(1, 1)
    today, yesterday = (
        datetime.fromtimestamp(ms // 1_000, UTC).date() for ms in (NOW_MS, EARLIER_MS)
    )
    expected = [(b"a", 4.5, "y", today), (b"c", 3.0, None, yesterday)]
    columns = ("_key", "n", "site", "_date")
    assert orders.rows(*columns) == expected
    orders.write({"n": 6, "Site": "y"}, key="d", timestamp=NOW_MS)
    orders.ingest()
    assert optimize(orders.lake, TABLE).files_removed == 2
    found = orders.lake.read(orders.spark, TABLE).where("n < 6").select(*columns).orderBy("_key")
    assert [(bytes(key), *rest) for key, *rest in found.collect()] == expected


def test_a_pattern_finds_topics_by_either_name_from_a_time(orders, new_topic):
    orders.topic = first = new_topic(prefix := f"{orders.topic}.site", 1)
    for number in range(3):
        orders.write({"id": number}, timestamp=EARLIER_MS + number)
    orders.source = msgspec.structs.replace(orders.source, starting_ms=EARLIER_MS + 2)
    pattern = f"{topic_name(prefix)}-.*"
    assert orders.ingest(topics=(), topic_pattern=pattern, partition_by="_topic").rows == 1
    orders.topic = new_topic(prefix, 1)
    orders.write({"id": 3}, timestamp=EARLIER_MS)
    assert orders.ingest(topics=(), topic_pattern=pattern).rows == 1  # a later topic, whole
    assert orders.rows("id", "_topic") == [(2, first), (3, orders.topic)]
    assert orders.ingest(topics=topic_name(first)).rows == 0


def test_topics_share_a_table(orders, new_topic):
    orders.step()
    first, orders.topic = orders.topic, new_topic("more")
    orders.write_pair()
    assert orders.ingest(topics=[first, orders.topic]) == TableIngested(1, 1)
    orders.check()


def test_a_transform_sees_each_record_once(orders):
    def lines(rows):
        return rows.selectExpr("explode(lines) line", "note", "timestamp'9999-12-31' until")

    orders.write({"lines": [1, 2], "note": "a"}, {"lines": []})
    assert orders.ingest(transform=lines) == TableIngested(2, 0)
    orders.write({"lines": [3]}, b"{junk")
    with pytest.raises(LakeError, match=r"orders\.line has type int64, not string"):
        orders.ingest(transform=lambda rows: rows.selectExpr("note line"))
    assert orders.ingest(transform=lines) == TableIngested(1, 1)
    until = datetime(9999, 12, 31, tzinfo=UTC)
    assert orders.rows("line", "note", "until") == [
        (1, "a", until),
        (2, "a", until),
        (3, None, until),
    ]
    orders.write({"lines": [3.5]})
    orders.ingest(transform=lines)
    assert orders.rows("line") == [(1.0,), (2.0,), (3.0,), (3.5,)]


def test_a_crash_at_either_commit_loses_nothing(orders, monkeypatch):
    for doomed in (TABLE, DEAD, DEAD):
        crashing(monkeypatch, lambda name, _, doomed=doomed: name == doomed, orders.step)
        vacuum(orders.lake, DEAD, 0)
    orders.step()
    orders.check()


def test_the_table_decides_where_to_continue(orders):
    lake = orders.lake

    def expire_history():
        table = lake.delta(TABLE)
        table.alter.set_table_properties({"delta.logRetentionDuration": "interval 0 seconds"})
        table.create_checkpoint()
        table.cleanup_metadata()

    orders.step()
    after_first = datetime.now(UTC)
    orders.step()
    for change in (
        lambda: lake.delta(TABLE).restore(after_first),
        lambda: lake.delta(TABLE).restore(2),
        lambda: shutil.rmtree(lake.path(TABLE)),
        lambda: shutil.rmtree(lake.path(TABLE) / "_ingest"),
        expire_history,
    ):
        change()
        orders.step()
        orders.check()
    lake.delta(TABLE).delete("id = 0")
    with pytest.raises(LakeError, match="--accept-deleted-rows"):
        orders.ingest()
    assert orders.step(accept_deleted_rows=True) == TableIngested(1, 1)


def test_a_changed_topic_and_a_gap_need_consent(orders):
    orders.step()
    admin = AdminClient(orders.settings)
    admin.delete_topics([orders.topic])[orders.topic].result()
    with pytest.raises(TopicChangedError):
        orders.step()
    orders.step(accept_changed_topic=True)
    orders.write({"id": -1})
    (trimmed,) = admin.delete_records([TopicPartition(orders.topic, 0, 5)]).values()
    trimmed.result()
    with pytest.raises(DataLossError, match="--skip-gaps"):
        orders.ingest()
    assert [gap.start for gap in orders.step(skip_gaps=True).skipped] == [4]
    orders.check()


def test_maintenance_runs_concurrently_with_a_following_ingest(orders, monkeypatch):
    lake, stop, commit = orders.lake, Event(), Lake._commit
    orders.step()

    def after_maintenance(lake, name, *more):
        optimize(lake, name)
        vacuum(lake, name, 0)
        return commit(lake, name, *more)

    monkeypatch.setattr(Lake, "_commit", after_maintenance)
    monkeypatch.setattr("orderwire.pipeline.storage.lake.LOCK_SECONDS", 0)
    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(orders.ingest, interval_s=0.1, stop=stop)
        try:
            for _ in range(2):
                orders.write_pair()
                while lake.rows(DEAD) < orders.pairs and not running.done():
                    time.sleep(0.1)
            with pytest.raises(WriterConflictError, match="another ingest into table orders"):
                orders.ingest()
        finally:
            stop.set()
            assert running.result() == TableIngested(2, 2)
    orders.check()
    assert status(lake, TABLE).offsets == {orders.topic: {0: 6, 1: 0}}


@pytest.mark.parametrize(
    ("wrong", "message"),
    [
        ({"table": "events"}, "is reserved"),
        ({"table": "../x"}, "invalid table name"),
        ({"schema": "id lung"}, "invalid schema"),
        ({"schema": "long"}, "names no fields"),
        ({"schema": "id long not null"}, "without NOT NULL"),
        ({"schema": "m map<int, int>"}, "cannot be decoded as"),
        ({"declared_only": True, "epoch_unit": "ms"}, "declare a field"),
        ({"interval_s": 0}, "must be positive"),
    ],
)
def test_invalid_arguments_write_nothing(orders, wrong, message):
    with pytest.raises(OptionError, match=message):
        orders.ingest(**wrong)
    assert not orders.lake.root.exists()
