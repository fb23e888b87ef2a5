"""`fleet enrol` and `revoke`, and what readers believe of an enrolled source's records."""

import time
from contextlib import closing
from dataclasses import dataclass
from functools import partial

import pytest
from click.testing import CliRunner
from confluent_kafka import Consumer, KafkaException, Producer, TopicPartition
from deltalake import DeltaTable
from lake_harness.inline_spark import inline_spark
from msgspec.structs import replace
from polling import DEADLINE_S, Poller
from web_harness.console import Api, console
from web_harness.fleet import status_records

from orderwire import Fifo, LocalProtocolError, Persistent, Topic, sync
from orderwire.cli.main import main
from orderwire.pipeline import Lake, TopicSource, find_gaps, ingest_fleet, ingest_table
from orderwire.pipeline.log.kafka_client import CLIENTS
from orderwire.records.records import HEADER, PREFIX_HEADER, RecordHeader, encode_header
from orderwire.records.status.follower import StatusFollower
from orderwire.records.status.records import Drop, encode_status, status_key
from orderwire.server.broker import BrokerProcess
from orderwire.server.console.fleet.roster import SourceRoster

pytestmark = pytest.mark.network

until = Poller(interval_s=0.1).blocking
ADMIN = {
    "security.protocol": "SASL_PLAINTEXT",
    "sasl.mechanism": "SCRAM-SHA-256",
    "sasl.username": "admin",
    "sasl.password": "word",
}


@dataclass
class Position:
    x: int


class Operator:
    def __init__(self, folder, address):
        self.folder, self.address = folder, address
        self.config = folder / "admin.properties"
        self.config.touch(0o600)
        self.config.write_text("".join(f"{key}={value}\n" for key, value in ADMIN.items()))

    def fleet(self, *arguments):
        options = f"--bootstrap={self.address}", f"--client-config={self.config}"
        return CliRunner().invoke(main, ["fleet", *map(str, arguments), *options])

    def enrol(self, prefix, *options):
        (file := self.folder / "robot.properties").unlink(missing_ok=True)
        result = self.fleet("enrol", prefix, file, *options)
        assert result.exit_code == 0, result.output
        assert file.stat().st_mode & 0o777 == 0o600
        return dict(line.split("=", 1) for line in file.read_text().splitlines())

    def append(self, login, topic, records):
        producer, errors = Producer({"bootstrap.servers": self.address, **login}), []
        for key, value, headers in records:
            producer.produce(topic, value, key, 0, lambda e, _: errors.append(e), headers=headers)
        producer.flush(DEADLINE_S)
        assert errors == [None] * len(records)


@pytest.fixture(scope="module")
def operator(tmp_path_factory):
    folder = tmp_path_factory.mktemp("enrolment")
    (users := folder / "users").touch(0o600)
    users.write_text("admin=word\nlisted=word\nviewer=word\n")
    options = f"--users={users}", "--sasl=SCRAM-SHA-256", "--authorize", "--super-user=User:admin"
    with BrokerProcess.start(folder / "data", *options) as broker:
        yield Operator(folder, broker.address)


def forge(operator, fleet):
    """Log three samples under other names, and then two own ones with false headers."""
    log = f"orderwire_source.{fleet}.r1"
    stamp = time.time_ns()  # one for all, because gaps are sorted by their times

    def headers(stream, topic):
        header = RecordHeader(1, stream, 1, topic, log, "r2", stamp)
        return {HEADER: encode_header(header), PREFIX_HEADER: f"{fleet}/r2"}

    records = [
        (f"{fleet}/r2/pos", '{"x": 1}', headers(1, f"{fleet}/r2/** in {log}")),
        (None, '{"x": 2}', headers(2, f"{fleet}/r2/pos")),
        (f"{fleet}/r10/pos", '{"x": 3}', {}),
        (f"{fleet}/r1/pos", '{"x": 4}', headers(4, f"{fleet}/r2/pos")),
        (f"{fleet}/r1/pos", '{"x": 5}', headers(5, f"{fleet}/r1/** in {log}")),
    ]
    operator.append(operator.enrol(f"{fleet}/r1"), log, records)


def test_ingest_makes_dead_letters_of_false_names(operator, tmp_path):
    forge(operator, "a")
    lake, source = Lake(tmp_path), TopicSource(bootstrap=operator.address, client=ADMIN)
    ingest_table(inline_spark(), source, lake, topics=["a/**"], table="pos")
    CLIENTS.sweep(0)
    rows = DeltaTable(lake.path("pos")).to_pyarrow_dataset().to_table().to_pylist()
    assert [(row["x"], row["_topic_name"], row["_robot"], row["_source"]) for row in rows] == [
        (4, "a/r1/pos", "a/r1", "a/r1"),
        (5, "a/r1/pos", "a/r1", "a/r1"),
    ]
    gaps = find_gaps(lake).gaps
    assert [(gap.topic, gap.state, gap.reason, gap.count) for gap in gaps] == [
        ("a/r1/**", "dead_letter", "forbidden_name", 1)
    ] * 3 + [("a/r1/**", "unknown", "status_missing", None)]
    assert "a/r2" not in {gap.source for gap in gaps}


def test_a_fleets_ingest_continues_without_a_robot_whose_alias_is_removed(
    operator, tmp_path, monkeypatch
):
    def log(robot, *names):
        records = [(f"f/{robot}/{name}", '{"x": 1}', {}) for name in names]
        operator.append(logins[robot], f"orderwire_source.f.{robot}", records)

    def ingest():
        source = TopicSource(bootstrap=operator.address, client=ADMIN)
        try:
            return ingest_fleet(inline_spark(), source, Lake(tmp_path), topics="f/**").rows
        finally:
            CLIENTS.sweep(0)

    monkeypatch.setattr("orderwire.pipeline.ingestion.fleet.routes.TABLES_MAX", 2)
    logins = {robot: operator.enrol(f"f/{robot}") for robot in ("r1", "r2")}
    log("r1", "pos")
    assert ingest()["pos"] == 1
    log("r1", "a", "b")
    log("r2", "pos", "pos")
    assert ingest() == {"pos": 2, "orderwire_refused_dead_letters": 2}
    log("r1", "pos", "a")
    log("r2", "pos", "pos")
    operator.append(ADMIN, "_orderwire_aliases", [("f/r1/** in orderwire_source.f.r1", None, {})])
    assert ingest() == {"pos": 2}


def test_a_reader_skips_false_names(operator, caplog):
    forge(operator, "b")
    with sync.Participant("ana", brokers=operator.address, broker_config=ADMIN) as ana:
        reader = ana.reader("b/**", order=Fifo(), start="earliest")
        samples = [reader.take(DEADLINE_S) for _ in range(2)]
    assert [(each.topic, each.source, bytes(each.data)) for each in samples] == [
        ("b/r1/pos", "b/r1", b'{"x": 4}'),
        ("b/r1/pos", "b/r1", b'{"x": 5}'),
    ]
    assert "with names outside 'b/r1'" in caplog.text


def fleet_page(operator):
    roster, config = SourceRoster(), {"bootstrap.servers": operator.address, **ADMIN}
    with closing(StatusFollower(config, roster.fold)) as follower:
        roster.update(follower.read(DEADLINE_S))
    return {row["source"]: row for row in roster.rows(0)}, roster.losses()


def test_a_status_cannot_speak_for_another_source(operator):
    def encoded(*records):
        return [(status_key(each), encode_status(each), {}) for each in records]

    now_ms, login = time.time_ns() // 10**6, operator.enrol("c/r1")
    page, heartbeat = status_records(1, now_ms, drops=[Drop("c/r2/pos", "spool_full", 1, 2, 9)])
    stream = replace(page.streams[0], topic="c/r1/pos", kafka_topic="orderwire_source.c.r2")
    page, heartbeat = replace(page, streams=(stream,)), replace(heartbeat, source="c/r2")
    operator.append(login, "_orderwire_status.c.r1", encoded(page, heartbeat))
    operator.append(ADMIN, "_orderwire_status", encoded(*status_records(2, now_ms, source="c/r1")))
    rows, losses = fleet_page(operator)
    assert [(each["source"], each["topic"], each["reason"]) for each in losses] == [
        ("c/r1", "c/r1/**", "forbidden_name")
    ] * 2
    assert sorted(name for name in rows if name[0] == "c") == ["c/r1", "c/r1 (unverified)"]


def test_an_application_uploads_its_spool_after_it_is_enrolled_again(operator, tmp_path):
    def participant(login):
        access = {"brokers": operator.address, "broker_config": login}
        return sync.Participant("d/r1", spool=tmp_path, **access)

    durability = Persistent(kafka_topic="orderwire_source.d.r1")
    revoked = operator.enrol("d/r1")
    assert operator.fleet("revoke", "d/r1").exit_code == 0
    with participant(revoked) as robot:
        with pytest.raises(LocalProtocolError, match="reserved for patterns below 'd/r1'"):
            robot.writer(Topic("d/r2/**", Fifo(), durability=durability))
        topic = Topic("d/r1/**", Fifo(), type=Position, durability=durability)
        robot.writer(topic).write(Position(1), key="d/r1/pos")
    with participant(operator.enrol("d/r1")) as robot:
        robot.flush(DEADLINE_S)
    with sync.Participant("ana", brokers=operator.address, broker_config=ADMIN) as ana:
        sample = ana.reader("d/r1/pos", order=Fifo(), start="earliest").take(DEADLINE_S)
    assert (bytes(sample.data), sample.schema) == (b'{"x":1}', topic.schema)
    assert fleet_page(operator)[0]["d/r1"]["written"] == 1


def test_a_revoked_user_loses_the_console(operator, tmp_path):
    (config := tmp_path / "web.properties").write_text(
        "security.protocol=SASL_PLAINTEXT\nsasl.mechanism=SCRAM-SHA-256\n"
    )
    options = f"--users={operator.folder / 'users'}", f"--client-config={config}"
    with console(f"--brokers={operator.address}", *options) as page:
        viewer, admin = Api(page.url, "viewer:word"), Api(page.url, "admin:word")
        assert viewer.request("api/audit/sources")[0] == 200
        assert operator.fleet("revoke", "viewer").exit_code == 0
        until(lambda: viewer.request("api/audit/sources")[0] == 401, "the user is still admitted")
        assert viewer.request("api/messages/live", topic="**")[0] == 401
        assert admin.request("api/audit/sources")[0] == 200


def test_retention_bounds_what_a_robot_can_write(operator, monkeypatch):
    monkeypatch.setattr("orderwire.recorder.enrolment.access._INTERNAL_BYTES_MAX", 1 << 20)
    operator.enrol("g/r1")
    assert operator.fleet("revoke", "g/r1").exit_code == 0
    login = operator.enrol("g/r1", "--retention-mib=1", "--record-mib=1")
    config = {"bootstrap.servers": operator.address, "group.id": "test", **ADMIN}
    with closing(Consumer(config)) as consumer:

        def is_trimmed(topic):
            low, high = consumer.get_watermark_offsets(TopicPartition(topic, 0), DEADLINE_S)
            return high - low == 2

        topics = "orderwire_source.g.r1", "_orderwire_schemas.g.r1", "_orderwire_clock"
        for topic in topics:
            operator.append(login, topic, [(key, bytes(600_000), {}) for key in "abcdef"])
        for topic in topics:
            until(partial(is_trimmed, topic), topic)


def test_a_robot_reads_only_its_own_requests_and_can_make_none(operator):
    login = operator.enrol("asked/r1") | {"bootstrap.servers": operator.address, "log_level": 0}
    operator.enrol("asked/r2")
    own, other = "_orderwire_fetch.asked.r1", "_orderwire_fetch.asked.r2"
    producer, errors, read = Producer(login), [], []
    for topic in own, other:
        operator.append(ADMIN, topic, [(b"1", b"request", None)])
        try:
            producer.produce(topic, b"x", None, 0, lambda error, _: errors.append(error.name()))
        except KafkaException as refused:  # the client already has the topic's metadata
            errors.append(refused.args[0].name())
        with closing(Consumer(login | {"group.id": "g", "enable.auto.commit": False})) as consumer:
            listed = consumer.list_topics(topic, DEADLINE_S).topics[topic]
            if listed.error is not None:
                read.append(listed.error.name())
                continue
            consumer.assign([TopicPartition(topic, 0, 0)])
            while (record := consumer.poll(DEADLINE_S)).error():
                assert record.error().name() == "GROUP_AUTHORIZATION_FAILED"
            read.append(record.value())
    producer.flush(DEADLINE_S)
    assert errors == ["TOPIC_AUTHORIZATION_FAILED"] * 2
    assert read == [b"request", "TOPIC_AUTHORIZATION_FAILED"]


def test_mistakes_are_refused(operator, tmp_path):
    operator.enrol("e/r1")
    file = tmp_path / "new.properties"
    assert operator.fleet("revoke", "listed").exit_code == 0
    for arguments, message in (
        (("enrol", "e/r1", file), "user 'e/r1' exists"),
        (("enrol", "admin", file), "user 'admin' exists"),
        (("enrol", "e", file), "would overlap those of 'e/r1'"),
        (("enrol", "e/r1/arm", file), "would overlap those of 'e/r1'"),
        (("enrol", "*", file), "without spaces or wildcards"),
        (("enrol", "e/r2", operator.config), "already exists"),
        (("revoke", "listed"), "has no user 'listed'"),
        (("revoke", "admin"), "other than your own"),
    ):
        result = operator.fleet(*arguments)
        assert result.exit_code != 0
        assert message in result.output
    assert not file.exists()
