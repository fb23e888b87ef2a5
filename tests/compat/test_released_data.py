"""Data written by earlier releases opens with the same content, and accepts new writes."""

import asyncio
import json
import operator
from datetime import UTC, datetime, timedelta
from decimal import Decimal

import pytest
import released
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from loopback import free_members
from public_interface import json_keys
from released import digest, expected, run, unpack

from orderwire import Credentials, Fifo, Participant, Persistent, Position, Topic, sync
from orderwire.aio.launch.broker import BrokerProcess
from orderwire.aio.net.identity import Identity
from orderwire.aio.security.authority import Authority
from orderwire.participant.recording import Recording
from orderwire.pipeline.lake import Lake
from orderwire.trace.reader import read_trace

each_release = pytest.mark.parametrize("release", released.RELEASES)


def assert_same(table, wanted):
    assert digest(table, wanted["columns"]) == wanted


@pytest.mark.parametrize(
    "deployment",
    [
        "standalone",
        *(pytest.param(d, marks=pytest.mark.extended) for d in released.DEPLOYMENTS[1:]),
    ],
)
def test_records_offsets_users_and_acls(deployment, tmp_path):
    folder, wanted = unpack(deployment, tmp_path), expected(deployment)
    with released.start(deployment, folder) as brokers:
        assert released.broker_content(brokers.address) == wanted
    with released.start(deployment, folder) as brokers:  # now from the migrated data
        assert released.broker_content(brokers.address) == wanted
        root = released.login(brokers.address, "root")
        released.produce(root, "gzip")
        records = released.records(root, 120)
    assert len(records) == 120
    assert [record for record in wanted["records"] if record not in records] == []


@pytest.mark.parametrize(
    "deployment",
    [
        "standalone",
        pytest.param("active-standby", marks=pytest.mark.extended),
        *(
            pytest.param(d, marks=pytest.mark.slow)
            for d in ("active-active", "active-active-lanes")
        ),
    ],
)
def test_compacted_logs_transactions_and_both_group_protocols(deployment, tmp_path):
    folder, wanted = unpack(deployment, tmp_path, "0.2.0"), expected(deployment, "0.2.0")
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


@pytest.mark.extended
def test_up_resumes_persistent_topics_at_their_positions(tmp_path):
    data = unpack("up", tmp_path, "0.2.0") / "data"
    with (
        released.serving("up", "--data", data, "--listen=127.0.0.1:0", "--no-web") as up,
        sync.Participant("ana", address=up[0]["address"]) as ana,
    ):
        for name, order in released.PLANT.items():
            topic = Topic(name, order=order, durability=Persistent())
            resumed = ana.reader(topic, start=Position(name.replace("/", "-")))
            assert [resumed.take(30).data for _ in range(2)] == [b"4", b"5"]
            writer = ana.writer(topic)
            writer.write(b"6", key=b"k6", headers={"h": b"\xff"})
            writer.flush()
            assert resumed.take(30).data == b"6"
            reader = ana.reader(topic, start="earliest")
            for number in range(7):
                sample = reader.take(30)
                assert (sample.source, sample.headers) == ("ana", {"h": b"\xff"})
                assert (sample.key, sample.data) == (b"k%d" % number, b"%d" % number)


def test_recording_with_keys_headers_and_orders(tmp_path):
    recording = Recording(unpack("up", tmp_path, "0.2.0") / "recording.arrow")
    assert recording.order == Fifo()
    assert recording.table.select(["source", "data", "key"]).to_pydict() == {
        "source": ["ana", "ana"],
        "data": [b"one", b"two"],
        "key": [b"k", None],
    }
    assert recording.table["headers"][0].as_py() == [("h", b"\xff")]


def test_protocol_inputs_with_bursts_replay_identically(tmp_path):
    folder = unpack("inputs", tmp_path, "0.2.0")
    for name, wanted in expected("inputs", "0.2.0").items():
        (replayed,) = run("sim", "replay", "--inputs", folder / name)
        assert {key: replayed[key] for key in wanted} == wanted


def redate(folder, name):
    """Sign a certificate again, unchanged except that it is valid today."""
    path, now = folder / f"{name}.pem", datetime.now(UTC)
    old = x509.load_pem_x509_certificate(path.read_bytes())
    valid = now - timedelta(days=1), now + timedelta(days=365)
    builder = x509.CertificateBuilder(
        old.issuer, old.subject, old.public_key(), old.serial_number, *valid, list(old.extensions)
    )
    key = serialization.load_pem_private_key((folder / "ca.key").read_bytes(), None)
    path.write_bytes(builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM))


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
            await writer.wait_matched(1, 30)
            writer.write(b"21")
            return await reader.read(30)

    assert operator.attrgetter("source", "data")(asyncio.run(exchange())) == ("ben", b"21")


@each_release
def test_trace_recording_and_lake(release, tmp_path):
    folder, wanted = unpack("files", tmp_path, release), expected("files", release)
    assert_same(read_trace(folder / "trace.arrow"), wanted["trace"])
    assert_same(read_trace(folder / "trace.parquet"), wanted["trace"])
    recording = Recording(folder / "recording.arrow")
    assert_same(recording.table, wanted["recording"])
    assert recording.order == Fifo()
    for name in ("raw_messages", "events", "dests"):
        assert_same(Lake(folder / "lake").read_arrow(name), wanted["lake"][name])


@each_release
def test_replication_history(release, tmp_path):
    (report,) = run("audit", unpack("history", tmp_path, release) / "history.parquet")
    wanted = expected("history", release)["audit"]
    assert json_keys(wanted) <= json_keys(report)
    counts = operator.itemgetter("id", "verdict", "examined")
    assert set(map(counts, wanted["checks"])) <= set(map(counts, report["checks"]))


@pytest.mark.extended
@pytest.mark.spark
@pytest.mark.parametrize("release", ["0.1.0", pytest.param("0.2.0", marks=pytest.mark.slow)])
def test_ingest_continues_from_the_checkpoint(release, tmp_path):
    folder, wanted = unpack("files", tmp_path, release), expected("files", release)
    with BrokerProcess.start(folder / "broker", "--topic-config=retention.ms=-1") as broker:
        source = ("--bootstrap", broker.address)
        run("topic", "write", "lines", *source, stdin="100\n101\n")
        options = ("--lake", folder / "lake", "--topic=lines", "--trace-topic=trace")
        printed = released.finish(released.spawn("ingest", *source, *options))
    assert set(wanted["ingest"]) <= json_keys(printed)
    lake = Lake(folder / "lake")
    assert sorted(map(int, lake.read_arrow("raw_messages")["value"].to_pylist())) == [*range(102)]
    for name in ("events", "dests"):
        assert_same(lake.read_arrow(name), wanted["lake"][name])


def test_typed_table_and_dead_letters(tmp_path):
    lake = Lake(unpack("typed", tmp_path, "0.2.0") / "lake")
    for name, wanted in expected("typed", "0.2.0")["lake"].items():
        assert_same(lake.read_arrow(name), wanted)


@pytest.mark.extended
@pytest.mark.spark
def test_typed_ingest_continues_from_its_commit_record(tmp_path):
    folder = unpack("typed", tmp_path, "0.2.0")
    row = {"id": 8, "price": 8.25, "at": "2026-01-09T12:00:00Z", "place": {"shelf": 8}}
    with BrokerProcess.start(folder / "broker", "--topic-config=retention.ms=-1") as broker:
        source = ("--bootstrap", broker.address)
        run("topic", "write", "sales", *source, stdin=f"{json.dumps(row)}\n[\n")
        ingest = released.spawn("ingest", *source, "--lake", folder / "lake", *released.TYPED)
        assert set(expected("typed", "0.2.0")["ingest"]) <= json_keys(released.finish(ingest))
    lake = Lake(folder / "lake")
    rows = lake.read_arrow("sales").sort_by("id").select(list(row)).to_pylist()
    assert [list(each.values()) for each in rows] == [
        [n, Decimal(f"{n}.25"), datetime(2026, 1, n + 1, 12, tzinfo=UTC), {"shelf": n}]
        for n in range(9)
    ]
    dead = lake.read_arrow("sales_dead_letters").sort_by("offset")["value"].to_pylist()
    assert dead == [b"not JSON\n", b'{"id": "x"}\n', b"[\n"]
