"""Topics, Kafka clients and records for the tests of persistent topics."""

import asyncio
import functools
from contextlib import AsyncExitStack, closing

from confluent_kafka import OFFSET_BEGINNING, Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient
from loopback import free_members
from polling import DEADLINE_S

from orderwire import Fifo, Participant, Persistent, SelectiveTotal, Topic
from orderwire.messaging.total.sockets.relay import ChannelRelay
from orderwire.records.records import HEADER, Cause, RecordHeader, encode_header

FIFO = Fifo()


def asynchronous(test):
    @functools.wraps(test)
    def run(**fixtures):
        asyncio.run(asyncio.wait_for(test(**fixtures), DEADLINE_S))

    return run


def persistent(name, order=FIFO, **options):
    return Topic(name, order, durability=Persistent(**options))


def numbers(*bounds):
    return [b"%d" % each for each in range(*bounds)]


async def take(reader, count):
    return [await reader.read(DEADLINE_S) for _ in range(count)]


async def data(reader, count):
    return [sample.data for sample in await take(reader, count)]


def administer(brokers, method, subject):
    admin = AdminClient({"bootstrap.servers": brokers})
    for future in getattr(admin, method)([subject]).values():
        future.result(DEADLINE_S)


def produce(brokers, name, records):
    producer = Producer({"bootstrap.servers": brokers, "max.in.flight": 1})
    producer.list_topics(name, DEADLINE_S)
    for record in records:
        producer.produce(name, **record)
    assert producer.flush(DEADLINE_S) == 0


def consume(brokers, name, partition=0):
    config = {"bootstrap.servers": brokers, "group.id": "plain", "enable.partition.eof": True}
    config |= {"enable.auto.commit": False, "fetch.wait.max.ms": 10}
    with closing(Consumer(config)) as consumer:
        consumer.assign([TopicPartition(name, partition, OFFSET_BEGINNING)])
        records = []
        while not (record := consumer.poll(DEADLINE_S)).error():
            records.append(record)
        return records


def logged(name, stream, sequence, *causes):
    """A record as a writer appends it."""
    causes = tuple(Cause(*each, name, 1) for each in causes)
    header = RecordHeader(1, stream, sequence, name, name, f"w{stream}", 1, causes)
    return {"value": b"%d.%d" % (stream, sequence), "headers": {HEADER: encode_header(header)}}


async def answer_requests(brokers, name, order, count=1, **options):
    """Ben answers each of Ana's requests with its key. Only he flushes, so he may log first."""
    group = free_members("ana", "ben")
    async with AsyncExitStack() as stack:
        if isinstance(order, SelectiveTotal):
            stack.push_async_callback((relay := await ChannelRelay.open(("127.0.0.1", 0))).close)
            order = SelectiveTotal(relay=f"127.0.0.1:{relay.address[1]}")
        topic = persistent(name, order, **options)
        ana, ben = [
            await stack.enter_async_context(Participant(each, members=group, brokers=brokers))
            for each in group
        ]
        inbox, asks, answers = ben.reader(topic, own=False), ana.writer(topic), ben.writer(topic)
        await asks.wait_matched(timeout_s=DEADLINE_S)
        for job in range(count):
            asks.write(b'{"state": "requested"}', key=str(job))
            await inbox.read(DEADLINE_S)
            answers.write(b'{"state": "done"}', key=str(job))
            await answers.flush(DEADLINE_S)
