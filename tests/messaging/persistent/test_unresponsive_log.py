"""A request to an unresponsive broker does not block the participant's event loop."""

import asyncio
import threading

from broker_harness.persistent_topics import asynchronous
from polling import DEADLINE_S

from orderwire import Fifo, Participant, Persistent, Position, Topic


class Consumer:
    """Delays a commit, and records the calls that confluent-kafka would block meanwhile."""

    def __init__(self, real):
        self.real, self.blocked = real, []
        self.committing, self.respond = threading.Event(), threading.Event()

    def commit(self, **options):
        self.committing.set()
        self.respond.wait(DEADLINE_S)
        return self.real.commit(**options)

    def __getattr__(self, name):
        method = getattr(self.real, name)

        def call(*args, **options):
            waiting = self.committing.is_set() and not self.respond.is_set()
            if waiting and threading.current_thread() is threading.main_thread():
                self.blocked.append(name)
            return method(*args, **options)

        return call


@asynchronous
async def test_the_event_loop_leaves_a_busy_consumer_alone(orderwire_broker, name):
    topic = Topic(name, Fifo(), durability=Persistent())
    async with Participant("ana", brokers=orderwire_broker) as ana:
        writer = ana.writer(topic)
        writer.write(b"logged")
        await writer.flush()
        reader = ana.reader(topic, start=Position(name))
        await reader.read(DEADLINE_S)
        reader._tail._consumer = consumer = Consumer(reader._tail._consumer)
        reader._tail._positions.reconnect(consumer)
        commit = asyncio.ensure_future(reader.commit(DEADLINE_S))
        assert await asyncio.to_thread(consumer.committing.wait, DEADLINE_S)
        commit.cancel()  # as a timeout does; the request continues
        try:
            for _ in range(5):
                writer.write(b"live")
                assert (await reader.read(DEADLINE_S)).data == b"live"
                await asyncio.sleep(0.02)
        finally:
            consumer.respond.set()
        assert consumer.blocked == []
        await reader.commit(DEADLINE_S)
