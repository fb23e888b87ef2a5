"""One connection of a paho client, driven by the event loop."""

import asyncio
import contextlib
import io
import socket
import ssl
import threading
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from enum import Enum
from typing import Any, NamedTuple

import msgspec

from orderwire.recorder.mqtt.names import is_shared
from orderwire.recorder.mqtt.packets import (
    MqttMessage,
    acknowledgements,
    parse_publish,
    read_varint,
)

KEEPALIVE_S = 15
CONNECT_S = 10.0
RECEIVE_MAX = 4_096
"""Unacknowledged messages that an MQTT 5 server may send."""
PING_S = 3.0
"""How long `ping` and each step of `catch_up` wait."""
CATCH_UP_S = 60.0
THROTTLING = {0x89: "Server busy", 0x96: "Message rate too high", 0x97: "Quota exceeded"}
"""The reason codes after which the same publication can succeed."""
_BUSY = ("Server unavailable", "Connection rate exceeded", *THROTTLING.values())
_READ_BYTES = 1 << 16
_CLOSING_READS = 256
_LENGTH_BYTES_MAX = 4
_QOS_0 = 0
_QOS_1 = 1
_NO_PACKET_ID = 0
_SUCCESS = 0
"""A reason code."""
_NO_TYPE = 0
_PUBLISH = 3
_PUBACK = 4
_PUBREL = 6
_PINGREQ = 12
_PINGRESP = 13
_DISCONNECT = 14
_UNSUBSCRIBE_FILTERS_MAX = 8
"""Per packet. Some hosted servers disconnect above this."""
_UNUSED_FILTER = "orderwire/unused"


class Protocol(Enum):
    """A protocol version, in the order of preference."""

    V5 = "MQTT 5"
    V311_BRIDGE = "MQTT 3.1.1 in bridge mode"
    """Mosquitto's extension: no echo of own messages, and the retain flag as published."""
    V311 = "MQTT 3.1.1"


class MqttServer(msgspec.Struct, frozen=True, kw_only=True):
    """An MQTT server's address, with the login and the session to use there."""

    host: str
    port: int
    tls: ssl.SSLContext | None = None
    username: str | None = None
    password: str | None = None
    client_id: str
    session_s: int
    """How long the server keeps the session after a disconnection; 0 for a clean session."""


class ConnectionTotals(NamedTuple):
    """A connection's totals at a value of `time.monotonic()`."""

    time_s: float
    messages: int = 0
    packet_ids: int = 0
    """The messages with a QoS above 0."""
    size: int = 0
    acknowledged: int = 0


class MqttRefusedError(OSError):
    """The server has rejected the login or a subscription."""


class UnsupportedError(ConnectionError):
    """The server has rejected the protocol version, or may have."""


class MqttConnection:
    """A connection to an MQTT server. It acknowledges no message by itself.

    It reads the socket in blocks, and passes only the rare packets on to paho.

    Attributes:
        read_pause_s (float): `on_read` may set this to delay the next read.
        is_throttled (bool): The server has disconnected because of a rate or a quota.
        closed (asyncio.Future): Its result is why the connection ended, or what a callback raised.
        limits (dict): The properties of the server's CONNACK.
        messages (int): The number received so far.
        acknowledged (int): The number acknowledged so far.
        size (int): The bytes received so far.
        on_ping_response (Callable): Gets the `totals` at a ping, and the result of `ping`.
    """

    def __init__(
        self,
        server: MqttServer,
        protocol: Protocol,
        on_message: Callable[[MqttMessage], None] | None,
        on_acknowledged: Callable[[int, int], None],
        *,
        on_read: Callable[[list[MqttMessage]], None] | None = None,
    ) -> None:
        """Create the paho client. `open` connects it.

        `on_acknowledged` gets the packet id of a publication and the reason code.

        `on_message` gets each message, and `on_read` all messages of one read.
        """
        from paho.mqtt import client as paho
        from paho.mqtt.enums import CallbackAPIVersion

        self.protocol = protocol
        self._server = server
        self._on_message = on_message
        self._on_read = on_read
        self._on_acknowledged = on_acknowledged
        self._loop = asyncio.get_running_loop()
        self.closed: asyncio.Future[Exception] = self._loop.create_future()
        self._response: asyncio.Future[Any] = self._loop.create_future()
        self.limits: dict[str, Any] = {}
        self.session_present = self.is_throttled = False
        self.peer = ("", 0)
        self.own_host = ""
        self._descriptor = -1
        self._reads = self._reads_at_tick = self._unsubscribing = 0
        self._partial = bytearray()
        """The start of an incomplete packet."""
        self._packet_bytes = 0
        """The whole size of that packet, if it is known."""
        self.messages = self.size = self._packet_ids = self.acknowledged = 0
        self._has_acknowledged = asyncio.Event()
        self._pings: deque[tuple[ConnectionTotals, asyncio.Future[int]]] = deque()
        self.on_ping_response: Callable[[ConnectionTotals, int], None] = lambda _sent, _count: None
        self._probe = 0, 0.0
        """The packet id and the time of the last request that tests for lost responses."""
        self._may_ping = False
        """Set from the server's CONNACK until the DISCONNECT."""
        self._paused = self._is_watching = self._is_writing = False
        self.read_pause_s = 0.0
        self._next_read: asyncio.TimerHandle | None = None
        self._timer: asyncio.TimerHandle | None = None
        self.client: Any = paho.Client(
            CallbackAPIVersion.VERSION2,
            server.client_id,
            clean_session=None if protocol is Protocol.V5 else not server.session_s,
            protocol=paho.MQTTv5 if protocol is Protocol.V5 else paho.MQTTv311,
            reconnect_on_failure=False,
            manual_ack=True,
        )
        self.read_at = time.monotonic()
        """When data last arrived. A broken connection may go unnoticed for a while."""
        client: Any = self.client
        if protocol is Protocol.V311_BRIDGE:
            client.enable_bridge_mode()
        if server.tls is not None:
            client.tls_set_context(server.tls)
        if server.username is not None:
            client.username_pw_set(server.username, server.password)

        def written(_client: Any, _data: Any, mid: int, *_: Any) -> None:
            self._loop.call_soon(on_acknowledged, mid, _SUCCESS)

        def send_ping() -> Any:
            self._pings.append((self.totals(), self._loop.create_future()))
            return paho.Client._send_pingreq(client)

        def unsubscribed(_client: Any, _data: Any, mid: int, *_: Any) -> None:
            if mid == self._unsubscribing:
                self._response.set_result(None)
            probe_id, probed_s = self._probe
            while mid == probe_id and self._pings and self._pings[0][0].time_s < probed_s:
                self._pings.popleft()

        def responded(_client: Any, _data: Any, *response: Any) -> None:
            self._response.set_result(response)

        def connected(_client: Any, _data: Any, flags: Any, reason: Any, properties: Any) -> None:
            self._may_ping = not reason.is_failure
            self._response.set_result((flags, reason, properties))

        for name in ("_send_pingreq", "_send_publish", "_packet_queue", "_sock_recv"):
            assert hasattr(client, name), "unsupported version of paho-mqtt"
        client._send_pingreq = send_ping  # also counts those of the keep-alive
        client.on_publish = written
        client.on_unsubscribe = unsubscribed
        client.on_connect = connected
        client.on_subscribe = responded

    async def open(self) -> None:
        """Connect and log in. Raises OSError."""
        # A daemon thread, so that a stop need not wait for DNS or TCP timeouts.
        connected: Future[None] = Future()
        threading.Thread(target=self._connect, args=[connected], daemon=True).start()
        await asyncio.wrap_future(connected)
        client = self.client
        if (stream := client.socket()) is None:
            raise ConnectionError("the server closed the connection")
        stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.peer = stream.getpeername()[:2]
        self._descriptor = stream.fileno()
        self.own_host = stream.getsockname()[0]
        client.on_socket_close = lambda *_: self._unwatch()
        client.on_disconnect = self._disconnected
        client.on_socket_register_write = lambda *_: self._loop.call_soon(self._write)
        self._watch(True)
        self._write()
        self._tick()
        try:
            flags, reason, properties = await self._await_response()
        except ConnectionError as error:
            if self.protocol is Protocol.V311_BRIDGE:
                raise UnsupportedError(str(error)) from None
            raise ConnectionError(
                f"{error} before the login; check the port, mqtt:// or mqtts://, --protocol and "
                "whether it requires a client certificate"
            ) from None
        if reason == "Unsupported protocol version":
            raise UnsupportedError(f"the server does not support {self.protocol.value}")
        if reason.is_failure:
            busy = reason.getName() in _BUSY
            raise (ConnectionError if busy else MqttRefusedError)(f"login refused: {reason}")
        self.session_present = flags.session_present
        self.limits = vars(properties)

    def _connect(self, connected: Future[None]) -> None:
        server = self._server
        options = {}
        if self.protocol is Protocol.V5:
            asked = {"SessionExpiryInterval": server.session_s, "ReceiveMaximum": RECEIVE_MAX}
            options = {"clean_start": not server.session_s, "properties": pack("CONNECT", asked)}
        if connected.set_running_or_notify_cancel():
            try:
                self.client.connect(server.host, server.port, KEEPALIVE_S, **options)
            except Exception as error:
                connected.set_exception(error)
            else:
                connected.set_result(None)

    async def _await_response(self) -> Any:
        waits = [self._response, self.closed]
        while True:  # the response may follow a long queue of messages
            reads = self._reads
            await asyncio.wait(waits, timeout=CONNECT_S, return_when=asyncio.FIRST_COMPLETED)
            if self._response.done():
                return self._response.result()
            if self.closed.done():
                raise self.closed.result()
            if not self._paused and self._reads == reads:
                raise TimeoutError(f"no response within {CONNECT_S:g} s")

    @property
    def has_identifiers(self) -> bool:
        """Whether the server labels each message with the identifiers of its subscriptions."""
        available = self.limits.get("SubscriptionIdentifierAvailable", True)
        return self.protocol is Protocol.V5 and bool(available)

    async def subscribe(self, filters: list[str], identifier: int = 0) -> int:
        """Subscribe at QoS 1, and return the lowest QoS granted. Raises OSError."""
        return min([await self.subscribe_one(each, identifier) for each in filters], default=1)

    async def subscribe_one(
        self,
        topic_filter: str,
        identifier: int = 0,
        *,
        qos: int = 1,
        replay: bool = True,
        keeps_flag: bool = True,
    ) -> int:
        """Subscribe to one filter, and return the QoS that the server grants. Raises OSError.

        Without `replay`, an MQTT 5 server does not send the retained messages. Without
        `keeps_flag`, it clears the retain flag of live ones. Each filter has its own packet,
        because servers limit their number without advertising it.
        """
        from paho.mqtt.subscribeoptions import SubscribeOptions

        shared = is_shared(topic_filter)
        if shared and not self.limits.get("SharedSubscriptionAvailable", True):
            raise MqttRefusedError(f"it has no shared subscriptions such as {topic_filter!r}")
        options: Any = qos
        properties = None
        if self.protocol is Protocol.V5:
            handling = 0 if replay or shared else SubscribeOptions.RETAIN_DO_NOT_SEND
            # No Local on a shared subscription is a protocol error.
            options = SubscribeOptions(
                qos, noLocal=not shared, retainAsPublished=keeps_flag, retainHandling=handling
            )
            if identifier and self.has_identifiers:
                properties = pack("SUBSCRIBE", {"SubscriptionIdentifier": identifier})
        self._response = self._loop.create_future()
        self.client.subscribe([(topic_filter, options)], properties=properties)
        try:
            _, reasons, _ = await self._await_response()
        except ConnectionError as error:
            raise ConnectionError(
                f"{error} while subscribing to {topic_filter!r}; if this repeats, check the "
                "client's permissions and the server's limit on subscriptions"
            ) from None
        for reason in reasons:
            if reason.is_failure:
                raise MqttRefusedError(_refusal(topic_filter, str(reason)))
        return int(min((reason.value for reason in reasons), default=1))

    def unsubscribe_nowait(self, filters: list[str]) -> int:
        """Send UNSUBSCRIBE packets, and return the id of the last one."""
        mid = 0
        for at in range(0, len(filters), _UNSUBSCRIBE_FILTERS_MAX):
            _, mid = self.client.unsubscribe(filters[at : at + _UNSUBSCRIBE_FILTERS_MAX])
        return mid

    async def unsubscribe(self, filters: list[str]) -> None:
        """Remove these subscriptions if they exist. Raises OSError."""
        if filters:
            self._response = self._loop.create_future()
            self._unsubscribing = self.unsubscribe_nowait(filters)
            await self._await_response()
            self._unsubscribing = 0

    def publish(
        self, topic: str, payload: bytes, retain: bool, properties: Any, repeats: int = 0
    ) -> int:
        """Publish at QoS 1 if the server allows it, and return the packet id.

        `repeats` is the id of an unacknowledged attempt. At QoS 0, a publication counts as
        acknowledged once the socket has it.
        """
        client = self.client
        if not self.limits.get("MaximumQoS", 1):
            return int(client.publish(topic, payload, _QOS_0, retain, properties).mid)
        mid = repeats or client._mid_generate()
        name = topic.encode()
        dup = bool(repeats)
        client._send_publish(mid, name, payload, _QOS_1, retain, dup, properties=properties)
        return int(mid)

    def acknowledge(self, messages: list[MqttMessage]) -> None:
        """Let the server discard these messages, with one write."""
        if messages:
            self.acknowledged += len(messages)
            self.client._packet_queue(
                _PUBACK << 4, acknowledgements(messages), _NO_PACKET_ID, _QOS_1
            )
            self._has_acknowledged.set()

    @property
    def unacknowledged(self) -> int:
        """The received messages that are still to be acknowledged."""
        return self._packet_ids - self.acknowledged

    def totals(self) -> ConnectionTotals:
        """Return the present totals."""
        now_s = time.monotonic()
        return ConnectionTotals(
            now_s, self.messages, self._packet_ids, self.size, self.acknowledged
        )

    def _send_ping(self) -> asyncio.Future[int]:
        """Send a ping that does not start paho's timeout for the keep-alive."""
        response = self._loop.create_future()
        self._pings.append((self.totals(), response))
        self.client._packet_queue(_NO_TYPE, bytes([_PINGREQ << 4, 0]), _NO_PACKET_ID, _QOS_0)
        return response

    def ping_unless_waiting(self) -> bool:
        """Send a ping for `on_ping_response`. Return False if an earlier one has no response."""
        if self._pings or not self._may_ping or self.closed.done():
            return False
        self._send_ping()
        return True

    async def ping(self) -> int | None:
        """Send a ping, and thereby wait for the server's responses to all earlier packets.

        Return the number of messages that the server has in flight then, or `None` after a timeout.
        """
        if self.closed.done():
            return None
        response = self._send_ping() if self._may_ping else self._loop.create_future()
        waits: list[asyncio.Future[Any]] = [response, self.closed]
        await asyncio.wait(waits, timeout=PING_S, return_when=asyncio.FIRST_COMPLETED)
        return response.result() if response.done() else None

    async def catch_up(self) -> bool:
        """Wait until the messages in the server's queue have arrived; return False if that stalls.

        While the server has a queue, it refills its in-flight window after each acknowledgement.
        The queue is therefore empty once fewer messages are unacknowledged than before.
        """
        before = 1
        deadline = self._loop.time() + CATCH_UP_S
        while self._loop.time() < deadline:
            acknowledged = self.acknowledged
            if (count := await self.ping()) is None:
                break
            if count < before:
                return True
            before = count
            if acknowledged == self.acknowledged:
                self._has_acknowledged.clear()
                try:
                    await asyncio.wait_for(self._has_acknowledged.wait(), PING_S)
                except TimeoutError:
                    break
        return False

    def pause(self) -> None:
        """Read nothing until `resume`, so that the server holds the messages."""
        if not self._paused and self._descriptor >= 0:
            self._paused = True
            self._watch(False)

    def resume(self) -> None:
        """Resume reading after `pause`."""
        if self._paused and self._descriptor >= 0:
            self._paused = False
            self._loop.call_soon(self._read)

    async def sent(self) -> None:
        """Wait until the socket has taken all queued packets."""
        while self._descriptor >= 0 and self.client.want_write():
            await asyncio.sleep(0.005)

    async def finish(self) -> bool:
        """Disconnect, and receive until the server closes. Return False if that fails.

        `close` discards the messages in flight, and a server does not repeat those with QoS 0.
        """
        if await self.ping() is None or self.closed.done():
            return False
        self._may_ping = False  # a server that closes with unread data resets the connection
        packet = bytes([_DISCONNECT << 4, 0])
        # paho would close the socket at once if it were given the packet's type.
        self.client._packet_queue(_NO_TYPE, packet, _NO_PACKET_ID, _QOS_0)
        await asyncio.wait([self.closed], timeout=PING_S)
        return self.closed.done() and not self._partial

    def close(self) -> None:
        """Send as much as the socket takes at once, including a DISCONNECT, and close it."""
        if self._descriptor >= 0:
            stream = self.client.socket()
            self.client.disconnect()
            # Closing with unread data resets the connection, which may discard acknowledgements.
            with contextlib.suppress(OSError):
                for _ in range(_CLOSING_READS):
                    stream.recv(_READ_BYTES)
            self.client.loop_write()
            self._unwatch()
            stream.close()
        self._end(ConnectionError("connection closed"))

    def _watch(self, wanted: bool) -> None:
        """Choose whether arriving data causes a read."""
        if wanted != self._is_watching and self._descriptor >= 0:
            self._is_watching = wanted
            if wanted:
                self._loop.add_reader(self._descriptor, self._read)
            else:
                self._loop.remove_reader(self._descriptor)

    def _read(self) -> None:
        if self._next_read is not None:
            self._next_read.cancel()
        if self._paused or self._descriptor < 0:
            return
        stream = self.client.socket()
        self.read_pause_s = 0.0
        try:
            if data := _receive(stream):
                self._reads += 1
                self.size += len(data)
                self.read_at = time.monotonic()
                self._split(data)
        except Exception as error:
            self._end(error)
            self.pause()
        if self._paused or self._descriptor < 0:
            return
        if isinstance(stream, ssl.SSLSocket) and stream.pending():
            self._next_read = self._loop.call_later(0, self._read)
        elif self.read_pause_s and len(data) < _READ_BYTES:
            self._watch(False)
            self._next_read = self._loop.call_later(self.read_pause_s, self._read)
        else:
            self._watch(True)

    def _split(self, data: bytes) -> None:
        """Handle the complete packets, and keep the rest for the next read."""
        if self._partial:
            self._partial += data
            if len(self._partial) < self._packet_bytes:
                return
            data = bytes(self._partial)
            self._partial = bytearray()
        messages: list[MqttMessage] = []
        at = 0
        size = len(data)
        is_v5 = self.protocol is Protocol.V5
        self._packet_bytes = 0
        while at + 1 < size:
            header = data[at]
            length = data[at + 1]
            start = at + 2
            if length > 127:
                try:
                    length, start = read_varint(data, at + 1, _LENGTH_BYTES_MAX)
                except IndexError:
                    if size - at > _LENGTH_BYTES_MAX:
                        raise ConnectionError("malformed packet length") from None
                    break
            if (end := start + length) > size:
                self._packet_bytes = end - at
                break
            if header >> 4 == _PUBLISH:
                messages.append(parse_publish(header, data[start:end], is_v5))
            else:
                self._deliver(messages)
                messages = []
                self._handle(data[at:end], data[start:end])
                if self._descriptor < 0:
                    return
            at = end
        self._partial += data[at:]
        self._deliver(messages)

    def _deliver(self, messages: list[MqttMessage]) -> None:
        if messages:
            self.messages += len(messages)
            self._packet_ids += len([each for each in messages if each.qos])
            if self._on_read is not None:
                self._on_read(messages)
            if self._on_message is not None:
                for message in messages:
                    self._on_message(message)

    def _handle(self, packet: bytes, body: bytes) -> None:
        kind = packet[0] >> 4
        if kind == _PUBACK:  # paho disconnects on a code that MQTT does not list for PUBACK
            self._on_acknowledged(int.from_bytes(body[:2]), int.from_bytes(body[2:3]))
        elif kind == _PUBREL:
            self.client.ack(int.from_bytes(body[:2]), 2)
        else:
            if kind == _PINGRESP and self._pings:
                sent, response = self._pings.popleft()
                response.set_result(self._packet_ids - sent.acknowledged)
                self.on_ping_response(sent, response.result())
            elif kind == _DISCONNECT:
                self.is_throttled = int.from_bytes(body[:1]) in THROTTLING
            self.client._sock_recv = io.BytesIO(packet).read
            self.client.loop_read()

    def _write(self) -> None:
        self.client.loop_write()
        if self._descriptor < 0:
            return
        if self.client.want_write():
            self._is_writing = True
            self._loop.add_writer(self._descriptor, self._write)
        elif self._is_writing:
            self._is_writing = False
            self._loop.remove_writer(self._descriptor)

    def _tick(self) -> None:
        self._timer = self._loop.call_later(1, self._tick)
        if self._paused or self._reads != self._reads_at_tick:
            self.client._ping_t = 0  # a PINGRESP would be behind unread messages
        self._reads_at_tick = self._reads
        self._probe_for_lost_pings()
        self.client.loop_misc()

    def _probe_for_lost_pings(self) -> None:
        """Follow an overdue ping with a request that has a packet id.

        Mosquitto 2.0.16 and later also drop a ping's response if the queue is full. Responses
        have no number, so each later one would be taken for that of the previous ping.
        """
        now_s = time.monotonic()
        is_overdue = self._pings and max(self._pings[0][0].time_s, self._probe[1]) + PING_S < now_s
        if is_overdue and self._may_ping and not self._paused:
            self._probe = self.unsubscribe_nowait([_UNUSED_FILTER]), now_s

    def _disconnected(self, _client: Any, _data: Any, flags: Any, reason: Any, _: Any) -> None:
        known = flags.is_disconnect_packet_from_server or reason == "Keep alive timeout"
        self._end(ConnectionError(f"disconnected: {reason}" if known else "connection closed"))

    def _end(self, error: Exception) -> None:
        if not self.closed.done():
            self.closed.set_result(error)

    def _unwatch(self) -> None:
        if self._descriptor >= 0:
            self._loop.remove_reader(self._descriptor)
            self._loop.remove_writer(self._descriptor)
            self._descriptor = -1
        if self._timer is not None:
            self._timer.cancel()


def _refusal(topic_filter: str, reason: str) -> str:
    text = f"subscription to {topic_filter!r} refused: {reason}; allow it in the server's ACL, or "
    if topic_filter in ("#", "+/#"):
        return text + "give --in '+/+/#' --in '+', which select the same topics"
    return text + "give --in patterns that this client may read"


def _receive(stream: socket.socket) -> bytes:
    """Read up to about `_READ_BYTES` from a socket. Raises ConnectionError at the end."""
    data = b""
    try:
        while len(data) < _READ_BYTES and (more := stream.recv(_READ_BYTES)):
            data += more
            if not isinstance(stream, ssl.SSLSocket):  # which returns one record at a time
                break
    except (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError):
        return data
    except OSError:
        pass
    if not data:
        raise ConnectionError("connection closed")
    return data


def pack(packet: str, attributes: dict[str, Any]) -> Any:
    """Return paho's `Properties` for a packet type, such as `PUBLISH`."""
    from paho.mqtt.packettypes import PacketTypes
    from paho.mqtt.properties import Properties

    properties = Properties(getattr(PacketTypes, packet))  # type: ignore[no-untyped-call]
    for name, value in attributes.items():
        setattr(properties, name, value)
    return properties
