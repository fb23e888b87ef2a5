"""One connection of a paho client, driven by the event loop."""

import asyncio
import contextlib
import socket
import ssl
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from enum import Enum
from typing import Any

import msgspec

from orderwire.bridges.mqtt.names import is_shared
from orderwire.bridges.mqtt.packets import Message, parse_publish

KEEPALIVE_S = 15
CONNECT_S = 10.0
RECEIVE_MAX = 4_096
"""Unacknowledged messages that an MQTT 5 server may send."""
_TURN_PACKETS = 256
_UNSUBSCRIBE_FILTERS_MAX = 8
"""Per packet. Some hosted servers disconnect above this."""


class Protocol(Enum):
    """A protocol version, in the order of preference."""

    V5 = "MQTT 5"
    V311_BRIDGE = "MQTT 3.1.1 in bridge mode"
    """Mosquitto's extension: no echo of own messages, and the retain flag as published."""
    V311 = "MQTT 3.1.1"


class Server(msgspec.Struct, frozen=True, kw_only=True):
    """Where and how to connect."""

    host: str
    port: int
    tls: ssl.SSLContext | None = None
    username: str | None = None
    password: str | None = None
    client_id: str
    session_s: int
    """How long the server keeps the session after a disconnection; 0 for a clean session."""


class RefusedError(OSError):
    """The server has rejected the login or a subscription."""


class UnsupportedError(ConnectionError):
    """The server has rejected the protocol version, or may have."""


class Connection:
    """Acknowledges no message by itself.

    Attributes:
        client (paho.mqtt.client.Client): For publishing.
        closed (asyncio.Future): Its result is why the connection ended, or what a callback raised.
        limits (dict): The properties of the server's CONNACK.
    """

    def __init__(
        self,
        server: Server,
        protocol: Protocol,
        on_message: Callable[[Message], None],
        on_acknowledged: Callable[[int, Any], None],
    ) -> None:
        from paho.mqtt import client as paho
        from paho.mqtt.enums import CallbackAPIVersion

        self.protocol, self._server, self._on_message = protocol, server, on_message
        self._loop = asyncio.get_running_loop()
        self.closed: asyncio.Future[Exception] = self._loop.create_future()
        self._response: asyncio.Future[Any] = self._loop.create_future()
        self.limits: dict[str, Any] = {}
        self.session_present = False
        self.peer, self.own_host = ("", 0), ""
        self._descriptor = -1
        self._packets = self._reads = self._reads_at_tick = self._unsubscribing = 0
        self._paused = False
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
        client.max_inflight_messages = 0  # the caller limits them
        if protocol is Protocol.V311_BRIDGE:
            client.enable_bridge_mode()
        if server.tls is not None:
            client.tls_set_context(server.tls)
        if server.username is not None:
            client.username_pw_set(server.username, server.password)

        def acknowledged(_client: Any, _data: Any, mid: int, reason: Any, _properties: Any) -> None:
            self._packets += 1
            on_acknowledged(mid, reason)

        def unsubscribed(_client: Any, _data: Any, mid: int, *_: Any) -> None:
            if mid == self._unsubscribing:
                self._response.set_result(None)

        # paho disconnects on some legal messages, and the server then sends them again.
        assert hasattr(client, "_handle_publish"), "unsupported version of paho-mqtt"
        client._handle_publish, client._handle_pubrel = self._publish_arrived, self._pubrel_arrived
        client.on_publish, client.on_unsubscribe = acknowledged, unsubscribed
        client.on_connect = lambda _client, _data, *response: self._response.set_result(response)
        client.on_subscribe = client.on_connect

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
        self.peer, self._descriptor = stream.getpeername()[:2], stream.fileno()
        self.own_host = stream.getsockname()[0]
        client.on_socket_close = lambda *_: self._unwatch()
        client.on_disconnect = self._disconnected
        client.on_socket_register_write = lambda *_: self._loop.call_soon(self._write)
        self._loop.add_reader(self._descriptor, self._read)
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
            busy = reason.getName() in ("Server unavailable", "Server busy")
            raise (ConnectionError if busy else RefusedError)(f"login refused: {reason}")
        self.session_present, self.limits = flags.session_present, vars(properties)

    def _connect(self, connected: Future[None]) -> None:
        server, options = self._server, {}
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

    async def subscribe(self, filters: list[str], identifier: int = 0) -> int:
        """Subscribe at QoS 1, and return the lowest QoS granted. Raises OSError.

        A server that supports it labels the messages of these filters with `identifier`.
        """
        # Servers limit the filters in a packet without advertising it, and disconnect above that.
        return min([await self._subscribe(each, identifier) for each in filters], default=1)

    async def _subscribe(self, topic_filter: str, identifier: int) -> int:
        from paho.mqtt.subscribeoptions import SubscribeOptions

        shared = is_shared(topic_filter)
        if shared and not self.limits.get("SharedSubscriptionAvailable", True):
            raise RefusedError(f"it has no shared subscriptions such as {topic_filter!r}")
        options: Any = 1
        properties = None
        if self.protocol is Protocol.V5:
            # No Local on a shared subscription is a protocol error.
            options = SubscribeOptions(qos=1, noLocal=not shared, retainAsPublished=True)
            if identifier and self.limits.get("SubscriptionIdentifierAvailable", True):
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
                raise RefusedError(f"subscription to {topic_filter!r} refused: {reason}")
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

    def acknowledge(self, message: Message) -> None:
        """Let the server discard a message. QoS 2 occurs in a session that another client made."""
        if message.qos == 1:
            self.client.ack(message.mid, 1)
        else:
            self.client._send_pubrec(message.mid)

    def pause(self) -> None:
        """Read nothing until `resume`, so that the server holds the messages."""
        if not self._paused and self._descriptor >= 0:
            self._paused = True
            self._loop.remove_reader(self._descriptor)

    def resume(self) -> None:
        """Read again."""
        if self._paused and self._descriptor >= 0:
            self._paused = False
            self._loop.add_reader(self._descriptor, self._read)
            self._loop.call_soon(self._read)

    async def sent(self) -> None:
        """Wait until the socket has taken all queued packets."""
        while self._descriptor >= 0 and self.client.want_write():
            await asyncio.sleep(0.005)

    def close(self) -> None:
        """Send what the socket takes at once, including a DISCONNECT, and close it."""
        if self._descriptor >= 0:
            stream = self.client.socket()
            self.client.disconnect()
            # Closing with unread data resets the connection, which may discard acknowledgements.
            with contextlib.suppress(OSError):
                for _ in range(_TURN_PACKETS):
                    stream.recv(1 << 16)
            self.client.loop_write()
            self._unwatch()
            stream.close()
        self._end(ConnectionError("connection closed"))

    def _publish_arrived(self) -> int:
        self._packets += 1
        packet, is_v5 = self.client._in_packet, self.protocol is Protocol.V5
        self._on_message(parse_publish(packet["command"], packet["packet"], is_v5))
        return 0

    def _pubrel_arrived(self) -> int:
        return int(self.client.ack(int.from_bytes(self.client._in_packet["packet"][:2]), 2))

    def _read(self) -> None:
        read = self.client.loop_read
        self._reads += 1
        try:
            for _ in range(_TURN_PACKETS):
                before = self._packets
                if self._paused or read() or self._packets == before:
                    break
        except Exception as error:
            self._end(error)
            self.pause()
        if not self.closed.done():
            self.read_at = time.monotonic()
        stream = self.client.socket()
        if not self._paused and isinstance(stream, ssl.SSLSocket) and stream.pending():
            self._loop.call_soon(self._read)

    def _write(self) -> None:
        self.client.loop_write()
        if self._descriptor < 0:
            return
        if self.client.want_write():
            self._loop.add_writer(self._descriptor, self._write)
        else:
            self._loop.remove_writer(self._descriptor)

    def _tick(self) -> None:
        self._timer = self._loop.call_later(1, self._tick)
        if self._paused or self._reads != self._reads_at_tick:
            self.client._ping_t = 0  # a PINGRESP would be behind unread messages
        self._reads_at_tick = self._reads
        self.client.loop_misc()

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


def pack(packet: str, attributes: dict[str, Any]) -> Any:
    """Return paho's `Properties` for a packet type, such as `PUBLISH`."""
    from paho.mqtt.packettypes import PacketTypes
    from paho.mqtt.properties import Properties

    properties = Properties(getattr(PacketTypes, packet))  # type: ignore[no-untyped-call]
    for name, value in attributes.items():
        setattr(properties, name, value)
    return properties
