"""The edge workload's proxy removes records without an error at the producer or the broker."""

import asyncio
import socket
from contextlib import ExitStack, closing

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition
from polling import DEADLINE_S

from orderwire_lab.chaos.edge.proxy import Proxy
from orderwire_lab.chaos.journal import Journal, Journals
from orderwire_lab.chaos.network import SERVER, HostNetwork, obstacle
from orderwire_lab.chaos.servers import ChaosServers

pytestmark = pytest.mark.network

NAMES = [f"round-1/robot odom {number}" for number in range(12)]
REMOVED = {0, 4, 6, 7, 8, 11}
"""A batch's first record, a middle one, a whole batch, and a last record."""


def produce_and_read(servers):
    errors, common = [], {"bootstrap.servers": servers.brokers}
    with servers.network.entered("robot"):
        strict = {"enable.idempotence": True, "enable.gapless.guarantee": True}
        producer = Producer(common | strict | {"batch.num.messages": 3})
        for name in NAMES:
            producer.produce("t", name, partition=0, on_delivery=lambda e, _: errors.append(e))
        producer.flush(DEADLINE_S)
        with closing(Consumer(common | {"group.id": "g", "enable.auto.commit": False})) as consumer:
            _, end = consumer.get_watermark_offsets(TopicPartition("t", 0), DEADLINE_S)
            consumer.assign([TopicPartition("t", 0, 0)])
            return errors, [
                (e.offset(), e.value().decode()) for e in consumer.consume(end, DEADLINE_S)
            ]


async def through_proxy(servers):
    def new_socket():
        with servers.network.entered(SERVER):
            return socket.socket()

    try:
        await servers.start()
        host, port = servers.brokers.split(":")
        proxy = Proxy(Journal(servers.folder, "run"), (host, int(port)), new_socket)
        numbers = iter(range(len(NAMES)))
        proxy.removes = lambda: next(numbers) in REMOVED
        async with proxy.listening() as proxy_port:
            with servers.network.redirecting("robot", SERVER, int(port), proxy_port):
                return await asyncio.to_thread(produce_and_read, servers)
    finally:
        await servers.stop()


@pytest.mark.needs("root")
def test_removed_records_are_acknowledged_and_leave_no_hole_in_the_offsets(tmp_path):
    if problem := obstacle():
        pytest.skip(problem)
    with ExitStack() as stack:
        network = HostNetwork([SERVER, "robot"], stack, isolated=True)
        servers = ChaosServers(tmp_path, network, encrypted=False, brokers=1)
        errors, logged = asyncio.run(through_proxy(servers))
    removed = {NAMES[number] for number in REMOVED}
    assert errors == [None] * len(NAMES)
    assert logged == list(enumerate(name for name in NAMES if name not in removed))
    assert {each["id"] for each in Journals(tmp_path).read()} == removed
