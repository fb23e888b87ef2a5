"""A small MQTT server with the behaviours that Mosquitto lacks, and a bridge in this process."""

import asyncio
import contextlib
import itertools
from types import SimpleNamespace

from polling import Poller

from orderwire import Fifo, Participant
from orderwire.recorder.adapter import Selection
from orderwire.recorder.inbound import Inbound
from orderwire.recorder.mqtt.adapter import MqttAdapter
from orderwire.recorder.mqtt.connection import MqttServer
from orderwire.recorder.mqtt.names import pattern_of

IGNORE, DISCONNECT = "ignore", "disconnect"


def varint(value):
    return bytes([value]) if value < 128 else bytes([value & 127 | 128]) + varint(value >> 7)


def packet(header, body):
    return bytes([header]) + varint(len(body)) + body


def selects(topic_filter, topic):
    wanted, levels = topic_filter.split("/"), topic.split("/")
    if wanted[-1] == "#":
        wanted, levels = wanted[:-1], levels[: len(wanted) - 1]
    pairs = zip(wanted, levels, strict=False)
    return len(wanted) == len(levels) and all(a in ("+", b) for a, b in pairs)


class Fields:
    def __init__(self, data):
        self.rest = data

    def take(self, size):
        taken, self.rest = self.rest[:size], self.rest[size:]
        return taken

    def number(self):
        [byte] = self.take(1)
        return byte if byte < 128 else byte & 127 | self.number() << 7

    def text(self):
        return self.take(int.from_bytes(self.take(2))).decode()


class MockServer:
    """Has no sessions and no retained messages.

    `copies` is `each` for a message per matching filter, as EMQX sends, or `one`. `respond` gets a
    payload and returns a reason code, `IGNORE` or `DISCONNECT`. Without `echoes`, a client does not
    receive its own publications.
    """

    def __init__(self, *, copies="each", identifiers=True, echoes=True, levels_max=99):
        self.copies, self.identifiers = copies, identifiers
        self.echoes, self.levels_max = echoes, levels_max
        self.respond = lambda payload: 0
        self.denied_filters = ()
        self.clients, self.accepted, self.connections = [], [], 0

    def send(self, topic, payload, qos=1, origin=None):
        for client in self.clients:
            labels = [label for each, label in client.filters.items() if selects(each, topic)]
            if not labels or (client is origin and not self.echoes):
                continue
            for group in [[each] for each in labels] if self.copies == "each" else [labels]:
                body = len(topic).to_bytes(2) + topic.encode()
                body += next(client.ids).to_bytes(2) if qos else b""
                if client.is_v5:
                    properties = b"".join(group)
                    body += varint(len(properties)) + properties
                client.writer.write(packet(0x30 | qos << 1, body + payload))

    async def serve(self, reader, writer):
        client = SimpleNamespace(writer=writer, filters={}, ids=itertools.count(1), is_v5=False)
        self.clients.append(client)
        self.connections += 1
        with contextlib.closing(writer), contextlib.suppress(EOFError, ConnectionError):
            while not writer.is_closing():
                [header], size, shift = await reader.readexactly(1), 0, 0
                while (byte := (await reader.readexactly(1))[0]) > 127:
                    size, shift = size | (byte & 127) << shift, shift + 7
                body = await reader.readexactly(size | byte << shift)
                self._handle(client, header >> 4, Fields(body))
        self.clients.remove(client)

    def _handle(self, client, kind, fields):
        write, none = client.writer.write, b"\0" * client.is_v5
        if kind == 1:
            client.is_v5 = fields.rest[6] == 5
            limits = b"\0" if self.identifiers else b"\x02\x29\x00"
            write(packet(0x20, b"\0\0" + limits * client.is_v5))
        elif kind == 8:
            mid = fields.take(2)
            label = fields.take(fields.number()) if client.is_v5 else b""
            is_allowed = (topic_filter := fields.text()).count("/") < self.levels_max
            is_allowed &= topic_filter not in self.denied_filters
            if is_allowed:
                client.filters[topic_filter] = label
            write(packet(0x90, mid + none + bytes([fields.rest[0] & 3 if is_allowed else 0x80])))
        elif kind == 3:
            topic, mid = fields.text(), fields.take(2)
            fields.take(fields.number() if client.is_v5 else 0)
            response = self.respond(fields.rest)
            if response == DISCONNECT:
                write(packet(0xE0, b"\x96\x00") * client.is_v5)
                client.writer.close()
            elif response != IGNORE:
                write(packet(0x40, mid + bytes([response]) * client.is_v5))
            if response == 0:
                self.accepted.append(fields.rest)
                self.send(topic, fields.rest, origin=client)
        elif kind == 12:
            write(packet(0xD0, b""))


eventually = Poller(interval_s=0.005).until


@contextlib.asynccontextmanager
async def bridged(server, protocol, patterns=(), excluded=(), session_s=0):
    """Yield an adapter that is connected to the server, and the list of the payloads it writes."""
    topics = Selection([*map(pattern_of, patterns)], [*map(pattern_of, excluded)])
    written = []
    async with (
        await asyncio.start_server(server.serve, "127.0.0.1", 0) as listener,
        Participant("bridge") as participant,
        asyncio.TaskGroup() as tasks,
    ):
        port = listener.sockets[0].getsockname()[1]
        address = MqttServer(host="127.0.0.1", port=port, client_id="bridge", session_s=session_s)
        adapter = MqttAdapter(topics, Selection(["**"]), address, [protocol])
        inbound = Inbound(participant, Fifo(), None, adapter.report)
        inbound.write = lambda _channel, data, *_: written.append(data)
        running = tasks.create_task(adapter.run(inbound))
        await eventually(lambda: "not connected to mqtt" not in adapter.report.unready())
        yield adapter, written
        running.cancel()
        await eventually(lambda: not server.clients)
