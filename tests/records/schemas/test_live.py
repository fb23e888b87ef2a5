"""A writer's schema reaches its live readers."""

import asyncio
import dataclasses
import pickle

import pytest
from broker_harness.persistent_topics import asynchronous
from certificates import Authority
from every_order import every_order, group, learn, take
from google.protobuf.type_pb2 import Field
from loopback import free_members
from polling import DEADLINE_S
from view_cluster import views

from orderwire import (
    Fifo,
    LocalProtocolError,
    Participant,
    PayloadTypeError,
    Schema,
    SelectiveTotal,
    Topic,
    TransientLocal,
)
from orderwire.messaging.routing import declared_schemas

OLD = Schema("v1", "json", "jsonschema", b"{}")
NEW = Schema("v2", "json", "jsonschema", b'{"title":"%s"}' % (b"x" * 700_000))


@dataclasses.dataclass
class Reading:
    bar: float


def test_a_topic_derives_its_schema_and_stays_picklable():
    topic = Topic("t", Fifo(), type=Field)
    assert (topic.schema.name, topic.schema.encoding) == ("google.protobuf.Field", "protobuf")
    assert pickle.loads(pickle.dumps(topic)) == topic
    assert Topic("t", Fifo(), type=Reading).schema.schema_encoding == "jsonschema"
    with pytest.raises(PayloadTypeError, match="takes Field, got bytes"):
        topic.encode(b"")


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"type": Reading, "schema": OLD}, "either type= or schema="),
        ({"schema": Reading}, "for a class, use type="),
        ({"schema": Schema("x", "cdr", "ros2msg", bytes(1 << 20))}, "at most 786432"),
    ],
)
def test_invalid_topics(options, message):
    with pytest.raises(LocalProtocolError, match=message):
        Topic("t", Fifo(), **options)


@every_order
@asynchronous
async def test_each_sample_has_its_own_writers_schema_from_the_first_write(kind):
    async with group(kind, "carl") as (order, ana, ben, carl):
        readers = [ana.reader("t/*", order=order), ben.reader("t/*", order=order)]
        markers = carl.reader("marker", order=order)
        await learn(ana, ben)
        schemas = [OLD, NEW, None, OLD, OLD]
        writers = [ana.writer(Topic("t/a", order, schema=each)) for each in schemas]
        for number, writer in enumerate(writers):
            writer.write(b"%d" % number)
        for reader in readers:
            received = {int(s.data): s.schema for s in await take(reader, 5)}
            assert received == dict(enumerate(schemas))
        # A joining writer sends to its whole group, so those samples may be in flight to Carl.
        marker = ana.writer(Topic("marker", order))
        await marker.wait_matched(1, DEADLINE_S)
        marker.write(b"")
        await take(markers, 1)
        late = carl.reader(Topic("t/a", order))
        await writers[0].wait_matched(3, DEADLINE_S)
        writers[0].write_many([b"1", b"2"])
        assert [each.schema for each in await take(late, 2)] == [OLD, OLD]


@pytest.mark.parametrize("kind", ["fifo", "total"])
@asynchronous
async def test_protobuf_history_reaches_typed_and_raw_late_readers(kind):
    async with group(kind) as (order, ana, ben):
        ben.reader("joins/the/group", order=order)
        topic = Topic("t", order, type=Field, durability=TransientLocal())
        ana.writer(topic).write(Field(name="a", number=7))
        await ana.flush()
        (typed,) = await take(ben.reader(topic), 1)
        (raw,) = await take(ben.reader("*", order=order, durability=TransientLocal()), 1)
    assert typed.data == Field(name="a", number=7)
    assert raw.schema.decode(raw.data)["number"] == 7


@pytest.mark.parametrize("arrives", [True, False])
@asynchronous
async def test_messages_that_overtake_their_declaration_wait_in_order(arrives, monkeypatch):
    async with group("fifo") as (order, ana, ben):
        reader, plain = ben.reader("*", order=order), ana.writer(Topic("plain", order))
        await plain.wait_matched(1, DEADLINE_S)
        await learn(ana, ben)
        (domain,) = [each for each in ben._domains if each.key == order.key]
        if not arrives:
            domain._postponed._wait_s = 0.05
        delayed, send = [], ana.matching._send
        monkeypatch.setattr(ana.matching, "_send", lambda *message: delayed.append(message))
        ana.writer(Topic("typed", order, schema=OLD)).write(b"1")
        plain.write(b"2")
        await ana.flush()
        if arrives:
            await asyncio.sleep(10 * declared_schemas._RETRY_S)
            assert reader.pending == 0
            for message in delayed:
                send(*message)
        samples = await take(reader, 2)
    assert [(s.data, s.schema) for s in samples] == [(b"1", OLD if arrives else None), (b"2", None)]


def test_declarations_send_a_shared_schema_once_and_fit_control_messages():
    other = Schema("v3", "json", "jsonschema", NEW.definition)
    topics = [
        declared_schemas.Declare(n, f"t{n}", "fifo", schema=(NEW, other)[n % 2]) for n in range(100)
    ]
    sizes = [
        sum(map(len, map(declared_schemas.encode, part)))
        for part in declared_schemas.state_parts(topics)
    ]
    assert len(sizes) == 2
    assert max(sizes) < 750_000


@asynchronous
async def test_a_member_that_joins_an_encrypted_domain_later_gets_shared_schemas(tmp_path):
    authority, members = Authority(tmp_path, "ca"), free_members("ana", "ben")

    def participant(name):
        credentials = authority.credentials(name)
        return Participant(name, members=members, restarted=False, credentials=credentials)

    async with participant("ana") as ana:
        schemas = [NEW, OLD, NEW, Schema("v3", "json", "jsonschema", NEW.definition)]
        writers = [ana.writer(Topic(f"t{n}", Fifo(), schema=s)) for n, s in enumerate(schemas)]
        async with participant("ben") as ben:
            reader = ben.reader("*")
            for writer in writers:
                await writer.wait_matched(1, DEADLINE_S)
                writer.write(b"")
            assert [each.schema for each in await take(reader, 4)] == schemas


@asynchronous
async def test_members_of_later_views_get_the_schema():
    members = free_members("ana", "ben", "carl")
    async with views("group") as zookeeper, Participant("ana", members=members) as ana:
        topic = Topic("t", SelectiveTotal(zookeeper=zookeeper), schema=OLD)
        writer = ana.writer(topic)
        for name in ("ben", "carl"):  # the second may get the first one's id
            async with Participant(name, members=members) as other:
                reader = other.reader(topic)
                while not reader.pending:
                    writer.write(b"")
                    await asyncio.sleep(0.05)
                assert (await reader.read()).schema == OLD
