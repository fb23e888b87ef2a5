"""When the MQTT bridge acknowledges a message, with a scripted connection and a real spool."""

import asyncio
import time
from contextlib import asynccontextmanager
from unittest.mock import AsyncMock

import pytest
from broker_harness.persistent_topics import asynchronous, numbers
from loopback import free_members
from spool_harness.disk import volatile_disk
from spool_harness.store import payloads_in

from orderwire import Fifo, Participant, Persistent
from orderwire.messaging import participant as opening
from orderwire.recorder.adapter import Selection
from orderwire.recorder.inbound import Inbound
from orderwire.recorder.mqtt import adapter
from orderwire.recorder.mqtt.connection import ConnectionTotals, MqttServer, Protocol
from orderwire.recorder.mqtt.packets import MqttMessage


class ScriptedConnection:
    """Replaces `Connection`. Records what a power cut at each acknowledgement would leave."""

    def __init__(self, disk, spool):
        self.protocol, self.session_present, self.limits = Protocol.V5, False, {}
        self.peer, self.own_host = ("127.0.0.1", 1883), "127.0.0.1"
        self.has_identifiers, self.is_throttled = True, False
        self.read_at = time.monotonic()
        self.messages = self.size = 0
        self.closed = asyncio.get_running_loop().create_future()
        self.subscribed = asyncio.Event()
        self.acknowledgements = asyncio.Queue()
        self._disk, self._spool = disk, spool

    def attach(self, server, protocol, on_message, on_acknowledged, on_read):
        self._on_read = on_read
        return self

    def deliver(self, packet_id, payload, *, dup=False):
        self._on_read([MqttMessage(packet_id, 1, False, dup, "a", payload)])

    def acknowledge(self, messages):
        for message in messages:
            self.acknowledgements.put_nowait((message, self._disk.synced_image(self._spool)))

    async def subscribe_one(self, topic_filter, identifier, qos, replay):
        self.subscribed.set()
        return qos

    def totals(self):
        return ConnectionTotals(time.monotonic())

    def ping_unless_waiting(self):
        return False

    async def catch_up(self):
        return True

    async def open(self):
        pass

    def resume(self):
        pass

    def close(self):
        pass


@pytest.fixture
def bridge(tmp_path, monkeypatch):
    """Return a context manager that runs a bridge whose log is unreachable."""
    monkeypatch.setattr(opening, "FIRST_ATTEMPT_S", 0.01)
    brokers, spool = free_members("log")["log"], tmp_path / "disk" / "spool"
    server = MqttServer(host="127.0.0.1", port=1883, client_id="bridge", session_s=0)

    @asynccontextmanager
    async def run():
        connection = ScriptedConnection(disk, spool)
        monkeypatch.setattr(adapter, "MqttConnection", connection.attach)
        monkeypatch.setattr(adapter.DropCounter, "open", AsyncMock())
        mqtt = adapter.MqttAdapter(Selection(["a"]), Selection([]), server, [Protocol.V5])
        async with Participant("bridge", brokers=brokers, spool=spool) as participant:
            inbound = Inbound(participant, Fifo(), Persistent(), mqtt.report)
            async with asyncio.TaskGroup() as tasks:
                running = tasks.create_task(mqtt.run(inbound))
                await connection.subscribed.wait()
                yield connection
                running.cancel()

    with volatile_disk(spool.parent) as disk:
        yield run


@asynchronous
async def test_a_message_is_durable_before_it_is_acknowledged(bridge, tmp_path):
    acknowledgements = []
    async with bridge() as connection:
        for packet_id, payload in enumerate(numbers(3), 1):
            connection.deliver(packet_id, payload)
            acknowledgements.append(await connection.acknowledgements.get())
    assert [message.payload for message, _ in acknowledgements] == numbers(3)
    for message, image in acknowledgements:
        assert message.payload in payloads_in(image, tmp_path / "rebooted")


@asynchronous
async def test_a_redelivery_is_recognised_by_its_packet_id_and_its_content(bridge, tmp_path):
    """A server that has restarted from an older state may use a packet id for another message."""
    async with bridge() as connection:
        connection.deliver(1, b"first")
        connection.deliver(1, b"first", dup=True)
        connection.deliver(1, b"second", dup=True)
        for _ in range(3):
            _, image = await connection.acknowledgements.get()
    assert payloads_in(image, tmp_path / "rebooted") == [b"first", b"second"]
