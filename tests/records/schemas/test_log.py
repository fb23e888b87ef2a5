"""Schemas of persistent topics."""

import dataclasses
import pickle

import pydantic
import pytest
from bag_harness import TEXT
from broker_harness.persistent_topics import (
    FIFO,
    administer,
    asynchronous,
    consume,
    produce,
    take,
)
from confluent_kafka import TopicPartition
from confluent_kafka.admin import (
    AclBinding,
    AclOperation,
    AclPermissionType,
    AdminClient,
    ConfigResource,
    NewTopic,
    ResourcePatternType,
    ResourceType,
)
from polling import DEADLINE_S

from orderwire import Participant, PersistenceError, Persistent, Schema, Topic, sync
from orderwire.records.records import HEADER, SCHEMA_HEADER
from orderwire.records.schema_topic import SCHEMAS_TOPIC, LogSchemas, encode_schema, reference
from orderwire.server.broker import BrokerProcess

IMU = Schema.from_ros2("sensor_msgs/msg/Imu")


@dataclasses.dataclass
class Reading:
    bar: float


def test_version_1_of_the_stored_format():
    assert reference(TEXT) == b'{"$id":"urn:orderwire:1:3b1a5112f3bea497f3554dbe48af5b6c"}'
    assert encode_schema(TEXT) == (
        b"\x92\x01\x84\xa4name\xb3std_msgs/msg/String\xa8encoding\xa3cdr"
        b"\xafschema_encoding\xa7ros2msg\xaadefinition\xc4\x0cstring data\n"
    )


@asynchronous
async def test_a_changing_schema_outlasts_the_records_that_introduced_it(log, name):
    async with Participant("ana", brokers=log) as ana:
        for schema in (IMU, TEXT, None):
            writer = ana.writer(Topic(name, FIFO, durability=Persistent(), schema=schema))
            writer.write_many([b"a", b"b"], headers={"by": "ana"})
            writer.close()
    admin = AdminClient({"bootstrap.servers": log})
    for future in admin.delete_records([TopicPartition(name, 0, 1)]).values():
        future.result()
    async with Participant("ben", brokers=log) as ben:
        samples = await take(ben.reader(name, order=FIFO, start="earliest"), 5)
    assert [each.schema for each in samples] == [IMU, TEXT, TEXT, None, None]
    assert [each.headers for each in samples] == [{"by": b"ana"}] * 5
    records = consume(log, name)
    schemas = pickle.loads(pickle.dumps(LogSchemas({"bootstrap.servers": log})))
    assert [schemas.of(each.headers()) for each in records] == [IMU, TEXT, TEXT, None, None]
    assert [(key, len(value) < 200) for key, value in records[0].headers()] == [
        (HEADER, True),
        (SCHEMA_HEADER, True),
        ("by", True),
    ]
    (config,) = admin.describe_configs([ConfigResource("topic", SCHEMAS_TOPIC)]).values()
    assert config.result()["cleanup.policy"].value == "compact"


@asynchronous
async def test_records_refer_to_their_schema_and_stored_inline_schemas_are_read(log, name):
    topic = Topic(name, FIFO, type=Reading, durability=Persistent())
    async with Participant("ana", brokers=log) as ana:
        ana.writer(topic).write_many([Reading(1.0), Reading(2.0)])
    headers = [dict(each.headers())[SCHEMA_HEADER] for each in consume(log, name)]
    assert headers == [reference(topic.schema)] * 2
    schemas = LogSchemas({"bootstrap.servers": log})
    assert [schemas.of_header(each) for each in headers] == [topic.schema] * 2
    assert schemas.of_header(b'{"type":"integer"}').field_type().kind == "int64"  # as in 0.2.0
    assert schemas.of_header(headers[0][:-1] + b',"type":"object"}') == topic.schema  # up to 0.8.0


@asynchronous
async def test_unions_and_pydantic_models_are_replayed_with_their_schemas(log, name):
    reset = dataclasses.make_dataclass("Reset", [])
    model = pydantic.create_model("Level", metres=(float, ...))
    cases = {Reading | reset: [Reading(1.0), reset()], model: [model(metres=2)]}
    for number, (kind, values) in enumerate(cases.items()):
        topic = Topic(f"{name}/{number}", FIFO, type=kind, durability=Persistent())
        async with Participant("ana", brokers=log) as ana:
            ana.writer(topic).write_many(values)
            await ana.flush()
        async with Participant("ben", brokers=log) as ben:
            samples = await take(ben.reader(topic, start="earliest"), len(values))
        assert [sample.data for sample in samples] == values
        assert {sample.schema for sample in samples} == {topic.schema}


@asynchronous
async def test_a_missing_or_forged_schema_is_reported_and_the_sample_delivered(log, name, caplog):
    absent = Schema(name, "json")
    async with Participant("ana", brokers=log) as ana:
        ana.writer(Topic(f"{name}/other", FIFO, durability=Persistent(), schema=TEXT)).write(b"")
        await ana.flush()
        administer(log, "create_topics", NewTopic(name, 1))
        forged = [{"key": absent.id, "value": each} for each in (encode_schema(TEXT), b"?", None)]
        produce(log, SCHEMAS_TOPIC, forged)
        produce(log, name, [{"value": b"1", "headers": {SCHEMA_HEADER: reference(absent)}}])
        (sample,) = await take(ana.reader(name, order=FIFO, start="earliest"), 1)
    assert (sample.data, sample.schema) == (b"1", None)
    assert f"without their schema {absent.id}" in caplog.text


def test_a_writer_without_access_to_the_schemas_fails(tmp_path):
    (users := tmp_path / "users").touch(0o600)
    users.write_text("root=secret-word\nguest=secret-word\n")
    options = [f"--users={users}", "--sasl=SCRAM-SHA-256", "--authorize", "--super-user=User:root"]
    login = {"security.protocol": "SASL_PLAINTEXT", "sasl.mechanism": "SCRAM-SHA-256"}
    login["sasl.password"] = "secret-word"
    topic = Topic("t", FIFO, type=Reading, durability=Persistent())
    with BrokerProcess.start(tmp_path / "data", *options) as broker:
        admin = AdminClient({"bootstrap.servers": broker.address, "sasl.username": "root", **login})
        subject = ResourceType.TOPIC, "t", ResourcePatternType.LITERAL, "User:guest", "*"
        rule = AclBinding(*subject, AclOperation.ALL, AclPermissionType.ALLOW)
        admin.create_acls([rule])[rule].result(DEADLINE_S)
        config = {"sasl.username": "guest", **login}
        with (
            sync.Participant("ben", brokers=broker.address, broker_config=config) as ben,
            pytest.raises(PersistenceError, match=SCHEMAS_TOPIC),
        ):
            ben.writer(topic).flush(DEADLINE_S)
