"""Replay order, causal past and causal future, compared with real readers and a plain search."""

import asyncio
import time
import uuid
from contextlib import AsyncExitStack
from random import Random

import pyarrow as pa
import pytest
from broker_harness.persistent_topics import FIFO, asynchronous, consume, persistent, produce, take
from confluent_kafka.admin import AdminClient
from loopback import free_members
from order_harness import merged_replay
from order_harness.series import SimulatedBridge
from order_harness.traffic import HOUR, Traffic, in_order
from polling import DEADLINE_S
from pyspark.sql import functions as F
from view_cluster import QUICK

from orderwire import DeltaCausal, Participant, SelectiveTotal
from orderwire.messaging.total.sockets.relay import ChannelRelay
from orderwire.messaging.total.sockets.views import RelayPlace
from orderwire.net.addresses import join_address
from orderwire.net.clock import GroupClock
from orderwire.net.zookeeper.server import managed_zookeeper
from orderwire.pipeline import (
    Lake,
    OptionError,
    Recovery,
    TopicSource,
    causal_future,
    causal_past,
    ingest_table,
    replay_order,
)
from orderwire.pipeline.queries.order import queries, tasks
from orderwire.records.entries import Entry, MergeLimits
from orderwire.records.merge import Merge
from orderwire.records.records import HEADER, Cause, RecordHeader, encode_header

CAUSES = pa.list_(pa.struct([("stream", pa.int64()), ("sequence", pa.int64())]))


def conversation(rng, count, writers=4, name="t"):
    """Headers in causal order. Clocks disagree, writers restart, and causes are only direct."""
    headers, streams = [], {}
    skew = [rng.randrange(-40, 40) for _ in range(writers)]
    for step in range(count):
        writer = rng.randrange(writers)
        if writer not in streams or rng.random() < 0.03:
            streams[writer] = step + 1, 0
        stream, sequence = streams[writer] = streams[writer][0], streams[writer][1] + 1
        cited = rng.sample(headers[-8:], min(len(headers), rng.randrange(3)))
        causes = tuple(Cause(h.stream, h.sequence, h.topic, h.stamp) for h in cited)
        topic, stamp = f"{name}{writer % 3}", 10 * (100 + step + skew[writer]) + writer
        headers.append(RecordHeader(1, stream, sequence, topic, topic, f"w{writer}", stamp, causes))
    return headers


def positions(logs):
    """The (stream, sequence) of headers by partition, in the order of `replay_positions`."""
    rows = [
        {"topic": topic, "partition": partition, "offset": offset, "stream_topic": h.topic}
        | {name: getattr(h, name) for name in ("stream", "sequence", "source", "stamp")}
        | {"causes": pa.scalar([cause[:2] for cause in h.causes], CAUSES)}
        for (topic, partition), log in logs.items()
        for offset, h in enumerate(log)
    ]
    Random(0).shuffle(rows)
    found = tasks.replay_positions(pa.Table.from_pylist(rows).to_batches(50))
    table = pa.Table.from_batches(found).sort_by("position")
    assert table["position"].to_pylist() == [*range(len(table))]
    return [(row["stream"], row["sequence"]) for row in table.to_pylist()]


@pytest.mark.parametrize("seed", range(20))
def test_positions_equal_a_merge_of_the_partitions(seed):
    rng, logs = Random(seed), {}
    headers = conversation(rng, 200)
    last = {header.stream: header for header in headers}
    for header in headers:
        if last[header.stream] is header or rng.random() > seed % 2 * 0.3:  # else compacted
            log = logs.setdefault((header.topic, 0), [])
            log.append(header)
            log += rng.sample(log, rng.random() < 0.2)  # a duplicate
    merge = Merge(lambda _: True, MergeLimits())
    for _, log in sorted(logs.items()):
        entries = [
            Entry(h.stream, h.sequence, h.topic, h.source, h.stamp, h.causes, 1, offset, None)
            for offset, h in enumerate(log)
        ]
        merge.add_partition(0, len(log)).extend(entries, len(log))
    assert positions(logs) == [(e.stream, e.sequence) for e in merge.take(10**6, 10**6)]


@pytest.mark.parametrize("seed", range(10))
def test_streams_in_several_partitions_keep_causal_order_without_some_rows(seed, monkeypatch):
    monkeypatch.setattr(tasks, "_FETCH_ROWS_MAX", 4)
    rng, logs = Random(seed), {}
    kept = [header for header in conversation(rng, 200) if rng.random() < 0.7]
    skew = {header.stream: rng.randrange(-500, 500) for header in kept}
    for header in kept:
        header.stamp += skew[header.stream]
        logs.setdefault((header.topic, rng.randrange(4)), []).append(header)
    place = {key: at for at, key in enumerate(positions(logs))}
    assert len(place) == len(kept)
    for h in kept:
        for stream, sequence, *_ in (*h.causes, (h.stream, h.sequence - 1)):
            before = [at for (s, n), at in place.items() if s == stream and n <= sequence]
            assert max(before, default=-1) < place[h.stream, h.sequence]


def test_causes_that_form_a_cycle_lose_no_row():
    log = [RecordHeader(1, s, 1, "t", "t", f"w{s}", s, (Cause(3 - s, 1, "t", 0),)) for s in (1, 2)]
    assert positions({("t", 0): log}) == [(1, 1), (2, 1)]


def test_a_dead_writers_records_may_follow_those_of_its_successor():
    def record(stream, source, stamp):
        causes = tuple(Cause(each, 1, "t", 0) for each in range(1, stream))
        return RecordHeader(1, stream, 1, "t", "t", source, stamp, causes)

    late = record(1, "client", 20)
    log = [record(2, "other", 19), record(3, "client", 30), late, late]
    assert positions({("t", 0): log}) == [(1, 1), (2, 1), (3, 1)]
    merge = Merge(lambda _: True, MergeLimits())
    entries = [
        Entry(h.stream, 1, "t", h.source, h.stamp, h.causes, 1, at, None)
        for at, h in enumerate(log)
    ]
    merge.add_partition(0, len(log)).extend(entries, len(log))
    assert [each.stream for each in merge.take(10, 10)] == [1, 2, 3]


def read(spark, servers, pattern, option):
    options = {"kafka.bootstrap.servers": servers, "subscribePattern": pattern, option: "true"}
    return spark.read.format("orderwire").options(**options).load()


def values(rows):
    return [bytes(row.value) for row in rows.select("value").collect()]


async def replayed(servers, pattern):
    samples = []
    async with Participant("late", members=free_members("late"), brokers=servers) as late:
        reader = late.reader(pattern, order=FIFO, start="earliest", callback=samples.append)
        await reader.wait_replayed(DEADLINE_S)
        await late.drain()
    return [sample.data for sample in samples]


def skewed(seconds):
    return GroupClock(wall_ns=lambda: time.time_ns() + int(seconds * 1e9))


@pytest.mark.spark
def test_past_and_future_equal_a_search(spark, servers):
    name, rng = uuid.uuid4().hex, Random(1)
    headers = conversation(rng, 300, writers=12, name=name)
    pasts = {}
    for h in headers:
        direct = [cause[:2] for cause in h.causes] + [(h.stream, h.sequence - 1)] * (h.sequence > 1)
        pasts[h.stream, h.sequence] = {*direct}.union(*(pasts[key] for key in direct))
    for topic in {h.topic for h in headers}:
        own = [h for h in headers if h.topic == topic]
        produce(servers, topic, [{"headers": {HEADER: encode_header(h)}} for h in own] + [{}])
    rows = read(spark, servers, f"{name}.", "includeOrder").localCheckpoint()

    def keys(frame):
        return {*map(tuple, frame.select("_stream", "_sequence").collect())}

    stream, sequence = key = [*pasts][150]
    condition = f"_stream = {stream} and _sequence = {sequence}"
    assert keys(causal_past(rows, condition)) == pasts[key]
    row = rows.where(condition).first()
    assert keys(causal_future([rows], row)) == {each for each in pasts if key in pasts[each]}
    assert causal_past(rows, rows.where("_stream is null")).isEmpty()
    with pytest.raises(OptionError, match=r"_causes.*includeOrder"):
        replay_order(rows.drop("_causes"))


@pytest.mark.spark
@pytest.mark.parametrize("option", ["includeOrder", "includeHeaders"])
def test_some_types_of_a_bridge_keep_their_order_without_causes(spark, servers, option, caplog):
    name = uuid.uuid4().hex
    bridge = SimulatedBridge(Random(1), name, fault_ratio=0.02)
    records = [
        {"value": b"%d.%d" % (h.stream, h.sequence), "headers": {HEADER: encode_header(h)}}
        for h in bridge.log
        if h.stream <= 3
    ]
    produce(servers, name, records)
    rows = read(spark, servers, name, option).localCheckpoint()
    written = [b"%d.%d" % each for each in bridge.written if each[0] <= 3]
    selected = F.col("value") == written[120]
    assert set(values(causal_past(rows, selected))) == set(written[:120])
    assert set(values(causal_future(rows, selected))) == set(written[121:])
    assert values(replay_order(rows)) == written
    assert not caplog.messages


@pytest.mark.spark
def test_rounds_do_not_grow_with_the_length_of_a_chain(spark):
    def jobs(count, streams):
        cause = f"named_struct('stream', (id - 1) % {streams} + 1, 'sequence', id - 1)"
        rows = spark.range(1, count + 1).selectExpr(
            *("'t' _topic", "0 _partition", "id _offset", "'t' _stream_topic", "-id _stamp_ns"),
            *(f"id % {streams} + 1 _stream", "string(_stream) _source", "id _sequence"),
            f"array({cause}) _causes",
        )
        spark.sparkContext.setJobGroup(group := uuid.uuid4().hex, "")
        assert causal_past(rows, F.col("_offset") == count).count() == count - 1
        return len(spark.sparkContext.statusTracker().getJobIdsForGroup(group))

    assert jobs(100_000, 2) == jobs(10, 2) < jobs(10, 10) == jobs(20_000, 20_000)


def frame_of(spark, rows):
    names = [f"_{name}" + "_ns" * (name == "stamp") for name in rows.column_names]
    return spark.createDataFrame(rows.rename_columns(names))


@pytest.fixture
def three_slices(monkeypatch):
    monkeypatch.setattr(queries, "_slices", lambda _: 3)


@pytest.mark.spark
@pytest.mark.usefixtures("three_slices")
def test_slices_on_spark_give_the_order_of_one_task(spark, monkeypatch, caplog):
    rows = Traffic(skews=(HOUR,), duplicates=0.05, missing=0.1).rows(Random(1), 500)
    monkeypatch.setattr(queries, "replay_positions", None)
    ordered = replay_order(frame_of(spark, rows))
    found = ordered.select(*(f"_{name}" for name in (*tasks.RECORD_KEY, "position"))).collect()
    expected = in_order(merged_replay.replay_positions(rows.to_batches()))
    assert [*map(tuple, found)] == [(*key, at) for at, key in enumerate(expected)]
    assert (ordered.rdd.getNumPartitions(), caplog.messages) == (3, [])


@pytest.mark.spark
@pytest.mark.usefixtures("three_slices")
@pytest.mark.parametrize("skew", [0, HOUR], ids=["in slices", "then in one task"])
def test_long_paths_on_spark(spark, skew):
    rows = spark.range(1, 301).selectExpr(
        *("'t' _topic", "0 _partition", "id _offset", "'t' _stream_topic", "id _stream"),
        *(f"id + id % 3 * {skew} * (id % 5) _stamp_ns", "string(id) _source", "1 _sequence"),
        "array(named_struct('stream', id - 1, 'sequence', 1)) _causes",
    )
    assert causal_past(rows, "_offset = 280").count() == 279
    assert causal_future(rows, "_offset = 20").count() == 280


@pytest.mark.spark
def test_plain_records_of_a_recreated_topic_get_positions_and_a_warning(spark, caplog):
    rows = spark.range(6).selectExpr(
        *("'t' topic", "0 partition", "id % 3 offset", "id timestampMs", "id"),
        "cast(null as array<struct<key: string, value: binary>>) headers",
    )
    assert [(row.id, row._position) for row in replay_order(rows).collect()] == [
        (n, n) for n in range(6)
    ]
    assert "no row is from a persistent topic" in caplog.text


@pytest.mark.spark
@asynchronous
async def test_a_table_of_a_recreated_topic_keeps_all_rows(spark, servers, tmp_path, monkeypatch):
    name, lake, source = uuid.uuid4().hex, Lake(tmp_path), TopicSource(bootstrap=servers)
    async with Participant("ana", members=free_members("ana"), brokers=servers) as ana:
        writer = ana.writer(persistent(name, FIFO))
        for n in range(200):
            writer.write(b'{"n": %d}' % n)
        await ana.flush()
    records, admin = consume(servers, name), AdminClient({"bootstrap.servers": servers})
    for part in (records[:100], records[100:]):
        admin.delete_topics([name])[name].result(DEADLINE_S)
        produce(servers, name, [{"value": r.value(), "headers": r.headers()} for r in part])
        recovery = Recovery(accept_changed_topic=True)
        ingest_table(spark, source, lake, topics=name, table="t", recovery=recovery)
    for count in (1, 3):
        monkeypatch.setattr(queries, "_slices", lambda _, count=count: count)
        rows = replay_order(lake.read(spark, "t")).collect()
        assert [(row.n, row._position) for row in rows] == [(n, n) for n in range(200)]
    assert causal_past(lake.read(spark, "t"), rows[30]).count() == 30


@pytest.mark.spark
@pytest.mark.parametrize(
    "orders",
    [
        [DeltaCausal(lifetime_ms=ms) for ms in (50_000, 60_000)],
        [FIFO, FIFO],
    ],
    ids=["two domains", "not causal"],
)
@asynchronous
async def test_a_reply_without_a_cause_is_warned_about(spark, servers, orders, caplog):
    name, members = uuid.uuid4().hex, free_members("ana", "ben")
    heat, alarms = map(persistent, (f"{name}.heat", f"{name}.alarms"), orders)
    async with (
        Participant("ana", members=members, brokers=servers) as ana,
        Participant("ben", members=members, brokers=servers) as ben,
    ):
        ana.writer(heat).write(b"95")
        await take(ben.reader(heat, start="earliest"), 1)
        ben.writer(alarms).write(b"too hot")
        await ana.flush()
        await ben.flush()
    replay_order(read(spark, servers, f"{name}.*", "includeOrder"))
    assert f"no cause connects the topics '{alarms.name}', '{heat.name}'" in caplog.text


@pytest.mark.spark
@asynchronous
async def test_causal_order_with_restarts_duplicates_and_plain_records(spark, servers):
    name, order = uuid.uuid4().hex, DeltaCausal(lifetime_ms=60_000)
    members, number = free_members("ana", "ben"), 0
    for seconds in (0.2, -0.2):
        async with (
            Participant("ana", members=members, brokers=servers, clock=skewed(seconds)) as ana,
            Participant("ben", members=members, brokers=servers) as ben,
        ):
            sides = [
                (each.writer(persistent(f"{name}/{each.name}", order, **more)), reader)
                for each, other, more in ((ana, ben, {}), (ben, ana, {"partitions": 3}))
                for reader in [other.reader(f"{name}/{each.name}", order=order, start="latest")]
            ]
            for writer, _ in sides:
                await writer.wait_matched(1, DEADLINE_S)
            for writer, reader in sides * 10:
                writer.write(b"%d" % (number := number + 1), key=str(number))
                # For a clock that is behind, the last round's plain records are also new.
                while (await take(reader, 1))[0].data != b"%d" % number:
                    pass
            await ana.flush()
            await ben.flush()
        headers = consume(servers, f"{name}.ana")[0].headers()
        produce(servers, f"{name}.ana", [{"value": b"duplicate", "headers": headers}])
        produce(servers, f"{name}.ben", [{"value": b"copy", "headers": headers}])
        produce(servers, f"{name}.ben", [{"value": b"plain", "headers": {HEADER: b"[1,"}}])
    expected = await replayed(servers, f"{name}/*")
    assert (len(expected), b"duplicate" in expected) == (44, False)
    for option in ("includeOrder", "includeHeaders"):
        rows = read(spark, servers, f"{name}.*", option)
        assert values(replay_order(rows)) == expected
    before = values(replay_order(causal_past(rows, "string(value) = '30'")))
    assert [each for each in before if int(each) > 20] == [b"%d" % n for n in range(21, 30)]


@pytest.mark.spark
@asynchronous
async def test_tables_have_the_agreed_order_across_views_and_relays(spark, servers, tmp_path):
    name, agreed, number = uuid.uuid4().hex, [], 0
    with managed_zookeeper(settings=QUICK) as server:
        order = SelectiveTotal(zookeeper=server.address)
        async with AsyncExitStack() as relays, AsyncExitStack() as stack:

            async def new_relay():
                await relays.aclose()
                relay = await ChannelRelay.open(("127.0.0.1", 0))
                relays.push_async_callback(relay.close)
                relay.reuses_ids, where = True, join_address(*relay.address)
                place = RelayPlace(server.address, "group", where, renewed=relay.renew)
                relays.push_async_callback(place.close)
                await place.enter()

            await new_relay()
            ana = await stack.enter_async_context(Participant("ana", brokers=servers))
            witness = ana.reader(f"{name}/*", order=order)
            own = ana.writer(persistent(f"{name}/a", order))
            for seconds in (-30, -60):
                async with Participant("ben", brokers=servers, clock=skewed(seconds)) as ben:
                    for writer in [
                        own,
                        ben.writer(persistent(f"{name}/b", order, partitions=3)),
                    ] * 50:
                        writer.write(b'{"n": %d}' % (number := number + 1), key=str(number))
                        await asyncio.sleep(0)
                    agreed += [sample.data for sample in await take(witness, 100)]
                    await ben.flush()
                await ana.flush()
                if seconds == -30:
                    await new_relay()
    assert await replayed(servers, f"{name}/*") == agreed
    lake = Lake(tmp_path)
    for end in "ab":
        ingest_table(spark, TopicSource(bootstrap=servers), lake, topics=f"{name}/{end}", table=end)
    a, b = (lake.read(spark, end) for end in "ab")
    older = b.drop("_causes", "_stream_topic").withColumn("note", F.lit("text"))
    rows = replay_order(a.drop("_headers").withColumn("note", F.lit(7)), older).collect()
    assert [b'{"n": %d}' % row.n for row in rows] == agreed
    assert ({row.note for row in rows}, rows[-1]._position) == ({"7", "text"}, 199)
    assert {row._partition for row in rows} == {0, 1, 2}
    assert rows != sorted(rows, key=lambda row: row._stamp_ns)
    assert {row.n for row in causal_future([a, b], rows[70]).collect()} == {r.n for r in rows[71:]}
