"""Data written by earlier releases opens with the same content, and accepts new writes."""

import ast
import asyncio
import json
import operator
from datetime import UTC, datetime
from decimal import Decimal

import pytest
import released
from bag_harness import TEXT, text, write_mcap
from bridge_harness import released_robots as robots
from confluent_kafka import Producer
from deltalake import DeltaTable
from loopback import free_members
from polling import DEADLINE_S
from public_interface import json_keys
from released import (
    digest,
    expected,
    redate,
    releases_with,
    run,
    run_inline,
    stored_records,
    unpack,
)
from sweeps import swept

from orderwire import (
    Credentials,
    Fifo,
    LocalProtocolError,
    Participant,
    Persistent,
    Position,
    Topic,
    sync,
)
from orderwire.cli.shell.mcap_files import topic_of
from orderwire.messaging.recording import Recording
from orderwire.net.identity import Identity
from orderwire.net.security.authority import Authority
from orderwire.pipeline.storage.lake import Lake
from orderwire.records.bags.playback import open_bag
from orderwire.server.broker import BrokerProcess
from orderwire.trace.reader import read_trace

LATER_RELEASES = released.RELEASES[1:]
BROKER = "--topic-config=retention.ms=-1"


def each_release(name):
    """Run a test for each release that has this fixture. The first case is the newest."""
    return pytest.mark.parametrize("release", releases_with(name))


def assert_same(table, wanted):
    assert digest(table, wanted["columns"]) == wanted


@pytest.mark.parametrize(
    "deployment",
    [
        "standalone",
        *released.DEPLOYMENTS[1:],
    ],
)
def test_records_offsets_users_and_acls(deployment, tmp_path):
    folder, wanted = unpack(deployment, tmp_path), expected(deployment)
    if deployment in ("standalone", "active-standby"):  # the migration is the same in every mode
        with released.start(deployment, folder) as brokers:
            assert released.broker_content(brokers.address) == wanted
    with released.start(deployment, folder) as brokers:
        assert released.broker_content(brokers.address) == wanted
        root = released.login(brokers.address, "root")
        released.produce(root, "gzip")
        records = released.records(root, 120)
    assert len(records) == 120
    assert [record for record in wanted["records"] if record not in records] == []


@pytest.mark.parametrize(
    ("deployment", "release"),
    [
        *(("standalone", release) for release in LATER_RELEASES),
        ("active-standby", "0.2.0"),
        *swept((d, "0.2.0") for d in released.DEPLOYMENTS[2:]),
    ],
)
def test_compacted_logs_transactions_and_both_group_protocols(deployment, release, tmp_path):
    folder, wanted = unpack(deployment, tmp_path, release), expected(deployment, release)
    prices = wanted.pop("prices")
    with released.start(deployment, folder) as brokers:
        root = released.login(brokers.address, "root")
        # Offsets come first: once the fixture is a week old, they expire a minute after the start.
        assert [released.offsets(root, group) for group in ("classic", "consumer")] == [[3, 5]] * 2
        if deployment in released.TRANSACTIONAL:
            assert released.offsets(root, "transactional") == [11, 13]
        assert released.broker_content(brokers.address) == wanted
        assert released.records(root, 5, "prices") == prices
        if deployment in released.TRANSACTIONAL:
            released.transaction(root, "open", "new").commit_transaction()  # aborts the open one
            for isolation, values in (
                ("read_committed", ["committed", "new"]),
                ("read_uncommitted", ["committed", "aborted", "open", "new"]),
            ):
                client = root | {"isolation.level": isolation}
                rows = released.records(client, 2 * len(values), "payments")
                assert [row[2].split("'")[1] for row in rows] == 2 * values


@each_release("up")
def test_up_resumes_persistent_topics_at_their_positions(release, tmp_path):
    data = unpack("up", tmp_path, release) / "data"
    with (
        released.serving("up", "--data", data, "--listen=127.0.0.1:0", "--no-web") as up,
        sync.Participant("ana", address=up[0]["address"]) as ana,
    ):
        for name, order in released.PLANT.items():
            topic = Topic(name, order=order, durability=Persistent())
            resumed = ana.reader(topic, start=Position(name.replace("/", "-")))
            assert [resumed.take(DEADLINE_S).data for _ in range(2)] == [b"4", b"5"]
            writer = ana.writer(topic)
            writer.write(b"6", key=b"k6", headers={"h": b"\xff"})
            writer.flush()
            assert resumed.take(DEADLINE_S).data == b"6"
            reader = ana.reader(topic, start="earliest")
            for number in range(7):
                sample = reader.take(DEADLINE_S)
                assert (sample.source, sample.headers) == ("ana", {"h": b"\xff"})
                assert (sample.key, sample.data) == (b"k%d" % number, b"%d" % number)


@each_release("partitions")
def test_partitioned_topics_resume_at_their_positions_with_their_schemas(release, tmp_path):
    with (
        BrokerProcess.start(unpack("partitions", tmp_path, release) / "broker", BROKER) as broker,
        sync.Participant("ana", brokers=broker.address) as ana,
    ):
        # The fixture has the formats that it is meant to have.
        offsets = [*stored_records(broker.address, "__consumer_offsets")]
        assert {each.value()[:2] for each in offsets if each.key()[:2] == b"\0\1"} == {b"\0\4"}
        assert {
            (each.partition(), json.loads(each.headers()[0][1])[0])
            for each in stored_records(broker.address, "plant.text")
        } == {(0, 1), (0, 2), (1, 2), (2, 2)}
        assert len([*stored_records(broker.address, "_orderwire_schemas")]) == 2

        for name, described, encode, field in (
            (
                "readings",
                {"type": released.Reading},
                lambda n: released.Reading(n, "bar"),
                "number",
            ),
            ("text", {"schema": TEXT}, text, "data"),
        ):
            durability = Persistent(partitions=3)
            untyped = Topic(f"plant/{name}", Fifo(), durability=durability)
            replayed = ana.reader(untyped, start="earliest")
            for number in range(12):  # before any write, which would store the schema again
                sample = replayed.take(DEADLINE_S)
                assert int(sample.schema.decode(sample.data)[field]) == number
                assert (sample.source, sample.headers) == ("ana", {"h": b"\xff"})
                assert (sample.key, sample.dropped_before) == (b"k%d" % number, 0)
            topic = Topic(untyped.name, Fifo(), durability=durability, **described)
            resumed, writer = ana.reader(topic, start=Position(name)), ana.writer(topic)
            assert [resumed.take(DEADLINE_S).data for _ in range(4)] == [*map(encode, range(8, 12))]
            writer.write(encode(12), key=b"k12")
            assert writer.flush() == {}
            assert resumed.take(DEADLINE_S).data == encode(12)


@pytest.mark.parametrize(
    ("release", "ros_topic"), [("0.3.0", "plant/text"), ("0.4.0", "/plant/text")]
)
def test_mcap_recording(release, ros_topic, tmp_path):
    messages = [*open_bag(unpack("partitions", tmp_path, release) / "recording.mcap").messages()]
    assert [(m.channel.topic, m.channel.schema.decode(m.data)) for m in messages] == [
        *(("plant/readings", {"number": n, "unit": "bar"}) for n in range(12)),
        *((ros_topic, {"data": str(n)}) for n in range(12)),
    ]
    details = [(m.details.source, m.details.key, m.details.headers) for m in messages]
    assert details == 2 * [("ana", b"k%d" % n, {"h": b"\xff"}) for n in range(12)]
    assert {topic_of(m.channel, None).order for m in messages} == {Fifo()}


@each_release("up")
def test_recording_with_keys_headers_and_orders(release, tmp_path):
    recording = Recording(unpack("up", tmp_path, release) / "recording.arrow")
    assert recording.order == Fifo()
    assert recording.table.select(["source", "data", "key"]).to_pydict() == {
        "source": ["ana", "ana"],
        "data": [b"one", b"two"],
        "key": [b"k", None],
    }
    assert recording.table["headers"][0].as_py() == [("h", b"\xff")]


@pytest.mark.parametrize(("release", "version"), [("0.2.0", 2), ("0.3.0", 3), ("0.4.0", 3)])
def test_protocol_inputs_with_bursts_replay_identically(release, version, tmp_path):
    folder = unpack("inputs", tmp_path, release)
    for name, wanted in expected("inputs", release).items():
        assert json.loads((folder / name).read_text().partition("\n")[0])["version"] == version
        (replayed,) = run("sim", "replay", "--inputs", folder / name)
        assert {key: replayed[key] for key in wanted} == wanted


@pytest.mark.parametrize("release", releases_with("certificates")[:-1])  # 0.2.0 cannot revoke
def test_a_revoked_certificate_stays_revoked(release, tmp_path):
    folder = unpack("certificates", tmp_path, release)
    for name in ("ca", "ben", "eve"):
        redate(folder, name)
    assert Authority(folder).revoke("ana") == 1  # extends the list, which also renews it
    files = {name: (folder / f"{name}.pem", folder / f"{name}.key") for name in ("ben", "eve")}
    ben = Credentials.load(cert=files["ben"][0], key=files["ben"][1], ca=folder / "ca.pem")
    assert ben.identity == Identity("ben", ("plant/**",), ("plant/*",), total_order=True)
    with pytest.raises(LocalProtocolError, match="revoked"):
        Credentials.load(cert=files["eve"][0], key=files["eve"][1], ca=folder / "ca.pem")


def test_certificates_keep_their_permissions_and_their_ca_issues_more(tmp_path):
    folder = unpack("certificates", tmp_path, "0.2.0")
    for name in ("ca", "ana", "ben"):
        redate(folder, name)
    Authority(folder).issue("zoe")
    ana, ben, zoe = (
        Credentials.load(cert=folder / f"{n}.pem", key=folder / f"{n}.key", ca=folder / "ca.pem")
        for n in ("ana", "ben", "zoe")
    )
    assert ana.identity == Identity("ana")
    assert ben.identity == Identity("ben", ("plant/**",), ("plant/*",), total_order=True)

    async def exchange():
        members, topic = free_members("ben", "zoe"), Topic("plant/heat", order=Fifo())
        async with (
            Participant("ben", members=members, credentials=ben) as old,
            Participant("zoe", members=members, credentials=zoe) as new,
        ):
            reader, writer = new.reader(topic), old.writer(topic)
            await writer.wait_matched(1, DEADLINE_S)
            writer.write(b"21")
            return await reader.read(DEADLINE_S)

    assert operator.attrgetter("source", "data")(asyncio.run(exchange())) == ("ben", b"21")


@each_release("files")
def test_trace_recording_and_lake(release, tmp_path):
    folder, wanted = unpack("files", tmp_path, release), expected("files", release)
    assert_same(read_trace(folder / "trace.arrow"), wanted["trace"])
    assert_same(read_trace(folder / "trace.parquet"), wanted["trace"])
    recording = Recording(folder / "recording.arrow")
    assert_same(recording.table, wanted["recording"])
    assert recording.order == Fifo()
    for name in ("raw_messages", "events", "dests"):
        assert_same(Lake(folder / "lake").read_arrow(name), wanted["lake"][name])


@each_release("history")
def test_replication_history(release, tmp_path):
    (report,) = run("audit", unpack("history", tmp_path, release) / "history.parquet")
    wanted = expected("history", release)["audit"]
    assert json_keys(wanted) <= json_keys(report)
    counts = operator.itemgetter("id", "verdict", "examined")
    assert set(map(counts, wanted["checks"])) <= set(map(counts, report["checks"]))


@pytest.fixture(scope="module")
def run_on_spark():
    with released.spark_commands() as function:
        yield function


@pytest.mark.spark
@each_release("files")
def test_ingest_continues_from_the_checkpoint(release, run_on_spark, tmp_path):
    folder, wanted = unpack("files", tmp_path, release), expected("files", release)
    with BrokerProcess.start(folder / "broker", BROKER) as broker:
        source = ("--bootstrap", broker.address)
        run("topic", "write", "lines", *source, stdin="100\n101\n")
        options = ("--lake", folder / "lake", "--topic=lines", "--trace-topic=trace")
        printed = run_on_spark("ingest", *source, *options)
    assert set(wanted["ingest"]) <= json_keys(printed)
    lake = Lake(folder / "lake")
    assert sorted(map(int, lake.read_arrow("raw_messages")["value"].to_pylist())) == [*range(102)]
    for name in ("events", "dests"):
        assert_same(lake.read_arrow(name), wanted["lake"][name])


@pytest.mark.parametrize(
    ("fixture", "release"),
    [
        (name, release)
        for name in ("typed", "tables", "fleet", "migrated", "upserts", "devices", "enrolled")
        for release in releases_with(name)
    ],
)
def test_typed_tables_and_dead_letters(fixture, release, tmp_path):
    lake = Lake(unpack(fixture, tmp_path, release) / "lake")
    for name, wanted in expected(fixture, release)["lake"].items():
        assert_same(lake.read_arrow(name), wanted)


@pytest.mark.spark
def test_typed_ingest_continues_from_its_commit_record(run_on_spark, tmp_path):
    folder = unpack("typed", tmp_path, "0.2.0")
    row = {"id": 8, "price": 8.25, "at": "2026-01-09T12:00:00Z", "place": {"shelf": 8}}
    with BrokerProcess.start(folder / "broker", BROKER) as broker:
        source = ("--bootstrap", broker.address)
        run("topic", "write", "sales", *source, stdin=f"{json.dumps(row)}\n[\n")
        printed = run_on_spark("ingest", *source, "--lake", folder / "lake", *released.TYPED)
        assert set(expected("typed", "0.2.0")["ingest"]) <= json_keys(printed)
    lake = Lake(folder / "lake")
    rows = lake.read_arrow("sales").sort_by("id").select(list(row)).to_pylist()
    assert [list(each.values()) for each in rows] == [
        [n, Decimal(f"{n}.25"), datetime(2026, 1, n + 1, 12, tzinfo=UTC), {"shelf": n}]
        for n in range(9)
    ]
    dead = lake.read_arrow("sales_dead_letters").sort_by("offset")["value"].to_pylist()
    assert dead == [b"not JSON\n", b'{"id": "x"}\n', b"[\n"]


@pytest.mark.spark
@each_release("tables")
def test_widened_partitioned_and_upserted_tables_continue(release, run_on_spark, tmp_path):
    folder, printed = unpack("tables", tmp_path, release), []
    added = [("c", {"id": 5, "site": "west", "level": 5, "note": 9}), ("x", {"id": "declared"})]
    with BrokerProcess.start(folder / "broker", BROKER) as broker:
        for name in released.TABLES:  # without options, which each table must remember
            released.produce_json(broker.address, name, *added)
            target = ("--lake", folder / "lake", f"--topic={name}", f"--table={name}")
            printed += run_on_spark("ingest", "--bootstrap", broker.address, *target)
    assert set(expected("tables", release)["ingest"]) <= json_keys(printed)
    lake = Lake(folder / "lake")

    def columns(table, *names):
        return [*lake.read_arrow(table).sort_by("id").select(names).to_pydict().values()]

    assert columns("widened", "level", "note") == [
        [1.0, 2.0, 3.0, 4.5, 5.0],
        ["5", "6", "7", '"n/a"', "9"],
    ]
    assert columns("partitioned", "site") == [["north", "south", "south", "a/b c", "west"]]
    partitions = DeltaTable(folder / "lake/partitioned").partitions()
    assert {each["site"] for each in partitions} == {"north", "south", "a/b c", "west"}
    assert columns("upserted", "_key", "id") == [[b"a", b"c"], [4, 5]]
    for name in released.TABLES:
        assert lake.read_arrow(f"{name}_dead_letters")["key"].to_pylist() == [b"x"]


@pytest.mark.spark
@each_release("tables")
def test_an_ingested_bag_is_not_ingested_again(release, run_on_spark, tmp_path):
    folder = unpack("tables", tmp_path, release)
    (record,) = folder.glob("lake/_bags/*.json")
    assert json.loads(record.read_text())["version"] == 1
    write_mcap(folder / "bags/b.mcap", [("/robot/text", TEXT, 2_000, text(12))])
    printed = run_on_spark("ingest", "--lake", folder / "lake", "--file", folder / "bags")
    assert set(expected("tables", release)["ingest --file"]) <= json_keys(printed)
    rows = Lake(folder / "lake").read_arrow("robot.text").sort_by("_log_time_ns")
    assert rows["data"].to_pylist() == [str(number) for number in range(13)]


@pytest.mark.parametrize("release", ["0.7.0"])
def test_a_fleets_lake_has_commit_records_of_version_3(release, tmp_path):
    folder = unpack("fleet", tmp_path, release)
    for name in "lake", "interrupted":
        records = [json.loads(each.read_text()) for each in folder.glob(f"{name}/_fleet/records/*")]
        assert {each["version"] for each in records} == {3}
    assert any(folder.glob("interrupted/_fleet/staged/*/*.streams"))


def has_unfinished_batch(lake):
    position = json.loads((lake / "_fleet/position.json").read_text())
    if position["version"] == 1:
        return position["batch"] > position["finished"]
    return any(lake.glob("_fleet/staged/*/*"))


@pytest.mark.parametrize(
    ("fixture", "name", "release"),
    [
        (fixture, name, release)
        for fixture, name in (("fleet", "lake"), ("fleet", "interrupted"), ("migrated", "lake"))
        for release in releases_with(fixture)
    ],
)
def test_a_fleet_ingest_continues_from_its_position(fixture, name, release, tmp_path):
    folder = unpack(fixture, tmp_path, release)
    assert has_unfinished_batch(folder / name) == (name == "interrupted")
    with robots.start_broker(folder / "broker") as broker:
        robots.drive(broker.address, "r1", [6])
        robots.drive(broker.address, "r3", [0])
        options = ("--bootstrap", broker.address, "--lake", folder / name, *robots.FLEET_INGEST)
        printed = run_inline("ingest", *options)
        run_inline("ingest", *options)  # finds the position that this release has stored
    assert set(expected(fixture, release)["ingest"]) <= json_keys(printed)
    lake, counts = Lake(folder / name), {"fleet/r1": 7, "fleet/r2": 6, "fleet/r3": 1}
    for table, column in (("text", "data"), ("status", "number"), ("battery", "number")):
        rows = lake.read_arrow(table).to_pylist()
        assert sorted((row["_robot"], row["_topic_name"], int(row[column])) for row in rows) == [
            (robot, f"{robot}/{table}", n) for robot, count in counts.items() for n in range(count)
        ]
    assert lake.read_arrow("text_dead_letters")["value"].to_pylist() == [b"undecodable"] * 6


@pytest.mark.spark
@each_release("upserts")
def test_an_upsert_index_ranks_records_that_arrive_late(release, run_on_spark, tmp_path):
    folder, wanted, printed = unpack("upserts", tmp_path, release), expected("upserts", release), []
    with robots.start_broker(folder / "broker") as broker:
        producer = Producer({"bootstrap.servers": broker.address})
        producer.produce("jobs", **ast.literal_eval(wanted["request"]))
        producer.produce("jobs", '{"state": "new"}', "1")
        for key, timestamp in (("a", 1_000), ("b", 1_000), ("d", 1_000), ("c", 3_000)):
            producer.produce("stock", '{"count": 2}', key, 1, timestamp=timestamp)
        assert producer.flush(DEADLINE_S) == 0
        for name in ("stock", "jobs"):
            target = ("--lake", folder / "lake", f"--topic={name}", f"--table={name}")
            printed += run_on_spark("ingest", "--bootstrap", broker.address, *target)
    assert set(wanted["ingest"]) <= json_keys(printed)

    def by_key(table, column):
        rows = Lake(folder / "lake").read_arrow(table).to_pylist()
        return sorted((row["_key"], row[column]) for row in rows)

    assert by_key("stock", "count") == [(b"a", 1), (b"c", 2), (b"d", 2)]
    assert by_key("jobs", "state") == [(b"0", "done"), (b"1", "new")]
