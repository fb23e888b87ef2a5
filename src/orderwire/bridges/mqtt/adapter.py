"""Carries messages between an MQTT server and Orderwire."""

import asyncio
import contextlib
import logging
import math
import socket
import ssl
import time
from collections import OrderedDict, deque
from functools import lru_cache
from typing import Any

from msgspec.structs import replace

from orderwire.aio.net.addresses import is_loopback, join_address
from orderwire.bridges.adapter import FROM_LOG, VIA, Adapter, Selection, is_transient_local
from orderwire.bridges.inbound import WRITERS_MAX, Channel, Inbound
from orderwire.bridges.mqtt.connection import (
    Connection,
    Protocol,
    RefusedError,
    Server,
    UnsupportedError,
    pack,
)
from orderwire.bridges.mqtt.names import is_shortened, is_topic, to_mqtt, unshared
from orderwire.bridges.mqtt.pacing import Pacer
from orderwire.bridges.mqtt.packets import Message
from orderwire.bridges.mqtt.properties import (
    KEY,
    PUBLISHER,
    RETAIN,
    TOPIC,
    headers_of,
    properties_of,
)
from orderwire.bridges.mqtt.sessions import Sessions
from orderwire.bridges.mqtt.sparkplug import NAMESPACE, Sequences
from orderwire.bridges.mqtt.subscription import Subscription
from orderwire.bridges.names import topic_name
from orderwire.kernel import NS_PER_S, MessageTooLargeError
from orderwire.kernel.backoff import Backoff
from orderwire.participant import Sample
from orderwire.participant.durability import TransientLocal

_LOG = logging.getLogger(__name__)

RECONNECT_MIN_S, RECONNECT_MAX_S = 0.1, 5.0
SEND_WINDOW = 20
"""Unacknowledged publications, unless an MQTT 5 server states its limit."""
SEND_WINDOW_MAX = 256
ATTEMPTS_MAX = 5
"""An MQTT 3.1.1 server can refuse a publication only by disconnecting."""
ORDERED_TOPICS_MAX = 32
"""MQTT itself orders messages only within a topic."""
ECHO_S = 30.0
ECHOES_MAX = 65_536
"""How long, and for how many publications, an MQTT 3.1.1 server's echo is expected."""
LATE_S = 5.0
"""Without a maximum age, the bridge warns when it publishes an older live sample."""
QUIET_S = 30.0
"""The bridge warns if it has been connected for this long without a first message."""
_WATCH_S = 1.0
_PACKET_OVERHEAD_BYTES = 9
_RETAINED = TransientLocal()
_BRIEF_S = 2 * RECONNECT_MAX_S
_STALL = (
    "messages from the MQTT server are not acknowledged",
    "the server drops what exceeds its queue, in Mosquitto max_queued_messages (default 1,000)",
)

_mqtt_name = lru_cache(WRITERS_MAX)(to_mqtt)


class Echoes:
    """Recognises own publications by topic and payload: each cancels one equal arrival."""

    def __init__(self) -> None:
        self._expected: OrderedDict[int, tuple[int, float]] = OrderedDict()

    def expect(self, topic: str, payload: bytes) -> None:
        """Record a publication."""
        digest = hash((topic, payload))
        count, until = self._expected.pop(digest, (0, 0.0))
        now = time.monotonic()
        self._expected[digest] = (count + 1 if now < until else 1), now + ECHO_S
        if len(self._expected) > ECHOES_MAX:
            self._expected.popitem(last=False)

    def cancel(self, topic: str, payload: bytes) -> bool:
        """Return whether this arrival is an echo."""
        if not self._expected:
            return False
        digest = hash((topic, payload))
        count, until = self._expected.pop(digest, (0, 0.0))
        if count > 1:
            self._expected[digest] = count - 1, until
        return time.monotonic() < until


class MqttAdapter(Adapter):
    """Subscribes and publishes at QoS 1."""

    _inbound: Inbound

    def __init__(
        self,
        topics_in: Selection,
        topics_out: Selection,
        server: Server,
        protocols: list[Protocol],
        *,
        origin: str | None = None,
        retained: Selection | None = None,
        sessions: Sessions | None = None,
        max_age_s: float = 0,
    ) -> None:
        """`protocols` are tried in order. `origin` names the server for loop prevention.

        All samples of the `retained` topics are published as retained. `sessions` chooses the
        client id, instead of `server`. Unless `max_age_s` is 0, older samples are not published.
        """
        import paho.mqtt.client  # noqa: F401 (a missing extra fails before joining)

        super().__init__(Selection([*map(unshared, topics_in.patterns)]), topics_out)
        self._server, self._protocols = server, protocols
        self._address = join_address(server.host, server.port)
        self._given_origin = origin
        self._origins: list[bytes] = []
        self._aliases: set[bytes] = set()
        """All names of the server, including those that it has without `origin`."""
        self._retained, self._sessions = retained, sessions
        self._max_age_s = max_age_s
        self.holds_writers = not max_age_s
        self._subscription = Subscription(topics_in, self.report, lasts=bool(server.session_s))
        self._sequences = Sequences(self.report, self._subscription.receives_all)
        self._served_until_ns = time.monotonic_ns()
        """Earlier samples predate this bridge, or reached it before it joined again."""
        self._connection: Connection | None = None
        self._named: Connection | None = None
        """The connection from which `_origins` derive."""
        self._has_connected = self._has_received = self._subscribed = self._stopping = False
        self._routes: dict[str, tuple[Channel, dict[str, bytes]] | None] = {}
        self._owed: dict[int, Message] = {}
        """Written and not acknowledged, by packet id. A resumed session delivers them again."""
        self._due: list[Message] = []
        """What the next round acknowledges on the current connection."""
        self._pacer = Pacer(0)
        self._arrived, self._settled = asyncio.Event(), asyncio.Event()
        self._in_flight: dict[int, Sample] = {}
        self._resend: deque[Sample] = deque()
        self._attempts = 0
        """Connections that ended while the oldest publication was unacknowledged."""
        self._window = 0
        """0 while there is no connection to publish on."""
        self._progress = asyncio.Event()
        self._echoes = Echoes()
        self.report.set_connected("mqtt", False)

    async def run(self, inbound: Inbound) -> None:
        """See `Adapter.run`. Raises OSError if the first login or certificate is rejected."""
        if self._owed and not self._inbound.complete:
            self._owed.clear()
        self._inbound, self._subscribed = inbound, False
        inbound.ordered_topics_max = ORDERED_TOPICS_MAX
        self._routes.clear()
        if (spool := inbound.participant.spool) is not None:
            self._sequences.load(spool.directory)
            self._pacer = Pacer(spool.sync_ms / 1_000)
        work = self._stay_connected(), self._acknowledge(), self._watch()
        tasks = [*map(asyncio.ensure_future, work)]
        try:
            await asyncio.gather(*tasks)
        finally:
            self._served_until_ns = time.monotonic_ns()
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)
            self._sequences.expire(math.inf)
            if spool is not None:
                self._sequences.save(spool.directory)

    async def _watch(self) -> None:
        """Report the messages that do not arrive."""
        quiet_s = 0.0
        while True:
            await asyncio.sleep(_WATCH_S)
            self._sequences.expire(time.monotonic())
            if self.topics_in and self._window and not self._has_received:
                quiet_s += _WATCH_S
                if quiet_s >= QUIET_S:
                    self.report.warn(
                        f"no message has matched --in for {QUIET_S:g} s; check the patterns, and "
                        "that the server's ACL lets this client read them"
                    )

    async def _stay_connected(self) -> None:
        backoff, reported = Backoff(RECONNECT_MIN_S, RECONNECT_MAX_S), ""
        while True:
            began = time.monotonic()
            try:
                await self._connect_and_serve()
            except OSError as error:
                text = f"MQTT server {self._address}: {error}"
                final = RefusedError | UnsupportedError | ssl.SSLCertVerificationError
                if isinstance(error, final) and not self._has_connected:
                    raise OSError(text) from None
                if self._window and self._server.session_s and time.monotonic() < began + _BRIEF_S:
                    self.report.warn(
                        "if disconnections continue, another client may be using this session; "
                        "give each bridge its own --mqtt-client-id"
                    )
                if text != reported or self._window:
                    _LOG.warning("%s; reconnecting", reported := text)
            finally:
                self._disconnect()
            if time.monotonic() - began > RECONNECT_MAX_S:
                backoff.reset()
            await asyncio.sleep(backoff.next())

    async def _connect_and_serve(self) -> None:
        connection, lasts = await self._resume(), bool(self._server.session_s)
        if not connection.session_present:
            self._owed.clear()
            if self._has_connected and lasts and self.topics_in:
                self.report.gap("the MQTT server has lost the session and the messages in it")
        # Subscribing again would repeat the retained messages.
        if not (self._subscribed and connection.session_present):
            self._subscribed = False  # the connection may end after some of the filters
            await self._subscription.establish(connection)
        if self._sessions is not None:
            self._sessions.save(connection.session_present or self._has_connected)
        kept_s = connection.limits.get("SessionExpiryInterval", self._server.session_s)
        if kept_s < self._server.session_s:
            self.report.warn(f"the MQTT server keeps the session for only {kept_s} s")
        self._has_connected = self._subscribed = True
        self.report.set_connected("mqtt", True)
        self.report.recording.connected()
        state = "resumed" if connection.session_present else "new"
        session = f", {state} session {self._server.client_id}" if lasts else ""
        _LOG.info("connected to %s with %s%s", self._address, connection.protocol.value, session)
        self._window = min(connection.limits.get("ReceiveMaximum", SEND_WINDOW), SEND_WINDOW_MAX)
        self._publish_again()
        raise await connection.closed

    async def _resume(self) -> Connection:
        """Connect with the first of the possible client ids that has a session."""
        if (sessions := self._sessions) is None:
            return await self._open(self._server)
        while True:
            self._server = replace(self._server, client_id=sessions.current.client_id)
            self._subscription.earlier = sessions.current.patterns
            try:
                connection = await self._open(self._server)
            except RefusedError:
                if not sessions.is_guess:
                    raise
                self._disconnect()
                sessions.skip()
                continue
            if connection.session_present or not sessions.has_alternative:
                sessions.choose()
                return connection
            connection.close()
            sessions.skip()
            # A clean start removes the session that the attempt has created.
            (await self._open(replace(self._server, session_s=0))).close()

    async def _open(self, server: Server) -> Connection:
        for protocol in self._protocols:
            connection = Connection(server, protocol, self._receive, self._acknowledged)
            self._connection = connection
            try:
                await connection.open()
                break
            except UnsupportedError:
                connection.close()
                if protocol is self._protocols[-1]:
                    raise
        self._name_origin(connection)
        return connection

    def _name_origin(self, connection: Connection) -> None:
        self._named, (host, port) = connection, connection.peer
        # One name may have several addresses, and one address several names.
        hosts = [] if is_loopback(host) else [self._server.host, host]
        if is_loopback(host) or host == connection.own_host:
            hosts.append(socket.gethostname())
        names = [f"mqtt://{join_address(each, port)}".encode() for each in dict.fromkeys(hosts)]
        self._origins = [f"mqtt://{self._given_origin}".encode()] if self._given_origin else names
        self._aliases.update(names, self._origins)

    def _disconnect(self) -> None:
        if self._connection is not None:
            self.report.recording.disconnected(self._connection.read_at)
            self._connection.close()
        self._connection, self._window = None, 0
        self._due = []
        self._attempts += bool(self._in_flight)
        self._resend.extendleft(reversed(self._in_flight.values()))
        self._in_flight.clear()
        if self._attempts >= ATTEMPTS_MAX:
            self._attempts, topic = 0, self._resend.popleft().topic
            text = f"dropping a sample of {topic!r}: the server disconnects whenever it is sent"
            self.report.drop("out", "refused", text)
        self.report.set_connected("mqtt", False)

    # From MQTT to Orderwire.

    def _receive(self, message: Message) -> None:
        connection, inbound = self._connection, self._inbound
        assert connection is not None
        is_redelivery = message.dup and message.has_content_of(self._owed.get(message.mid))
        if self._stopping and self._server.session_s and message.qos and not is_redelivery:
            return  # the session keeps it for the next run
        if is_redelivery or self._subscription.is_copy(message, connection):
            self.report.events["in", "duplicate"] += 1
        elif message.problem:
            text = f"dropping malformed messages of {message.topic!r}: {message.problem}"
            self.report.lose(inbound.full_name(topic_name(message.topic)), "invalid", text)
        else:
            topic = message.topic
            if route := self._routes[topic] if topic in self._routes else self._route(topic):
                self._forward(message, connection, *route)
            else:
                self.report.events["in", "unselected"] += 1
        if inbound.backlog:
            connection.pause()
            self._arrived.set()
        if message.qos and (inbound.persistent or inbound.backlog or self._owed):
            self._owed[message.mid] = message
            self._due.append(message)
            self._pacer.add(len(message.payload), time.monotonic())
            self._arrived.set()
        elif message.qos:
            connection.acknowledge(message)

    def _route(self, topic: str) -> tuple[Channel, dict[str, bytes]] | None:
        assert self._connection is not None
        if self._named is not self._connection:  # a session's messages can follow CONNACK at once
            self._name_origin(self._connection)
        if len(self._routes) >= 4 * WRITERS_MAX:
            self._routes = {k: v for k, v in self._routes.items() if v and v[0].writer}
        name, route = topic_name(topic), None
        if self._subscription.selects(name, topic, self._connection):
            channel, headers = (
                self._inbound.channel(name, _RETAINED),
                {VIA: b" ".join(self._origins)},
            )
            if (name != topic and is_shortened(name, topic)) or not channel.name.endswith(name):
                headers[TOPIC] = topic.encode()
            route = channel, headers
        if not self._inbound.shares_log:  # then memory does not grow with the number of topics
            self._routes[topic] = route
        return route

    def _forward(
        self, message: Message, connection: Connection, channel: Channel, headers: dict[str, bytes]
    ) -> None:
        inbound, key, payload = self._inbound, None, message.payload
        self._has_received = True
        if NAMESPACE in message.topic:
            headers = headers | self._sequences.headers(message, time.monotonic())
        if connection.protocol is Protocol.V5:
            looped = False
            if own := message.properties and headers_of(message.properties):
                publisher = own.pop(PUBLISHER, b"").decode(errors="replace")
                looped = bool(publisher) and publisher in inbound.participant.members
                key, earlier = own.pop(KEY, None), own.get(VIA, b"").split()
                via = b" ".join(dict.fromkeys([*earlier, *self._origins]))
                headers = own | headers | {VIA: via}
        else:
            looped = self._echoes.cancel(message.topic, payload)
        if looped:
            self.report.events["in", "looped"] += 1
            return
        # Plain MQTT 3.1.1 clears the retain flag of live messages.
        keep = message.retain or connection.protocol is Protocol.V311 or bool(inbound.durability)
        if message.retain and not payload:
            inbound.clear(channel)
            keep = False
        if message.retain or (keep and isinstance(channel.topic.durability, TransientLocal)):
            headers = headers | {RETAIN: b"%d" % message.retain}
        inbound.write(channel, payload, key, headers, keep)

    async def _acknowledge(self) -> None:
        while True:
            await self._arrived.wait()
            await self._fill_batch()
            self._arrived.clear()
            connection, due, self._due = self._connection, self._due, []
            with self.report.waiting(*_STALL):
                await self._inbound.drain()
                if self._connection is not None:
                    self._connection.resume()
                if due:
                    await self._inbound.flush()
            if connection is not None and not connection.closed.done():
                for message in due:
                    self._owed.pop(message.mid, None)
                    connection.acknowledge(message)
            self._settled.set()

    async def _fill_batch(self) -> None:
        """Let further messages share the next sync of the spool."""
        while not (self._stopping or self._inbound.backlog):
            if not (delay_s := self._pacer.delay_s(time.monotonic())):
                break
            self._arrived.clear()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(delay_s):
                    await self._arrived.wait()
        self._pacer.end_batch(time.monotonic())

    async def stop_input(self) -> None:
        """Acknowledge all that has been written, so that the next run does not repeat it."""
        self._stopping = True
        for _ in range(2):  # the round in progress, and a whole one
            self._settled.clear()
            self._arrived.set()
            await self._settled.wait()
        if self._connection is not None:
            await self._connection.sent()

    # From Orderwire to MQTT.

    async def send(self, sample: Sample) -> None:
        """See `Adapter.send`."""
        while len(self._in_flight) >= self._window or self._resend:
            self._progress.clear()
            await self._progress.wait()
        if not self._aliases.isdisjoint(sample.headers.get(VIA, b"").split()):
            self.report.events["out", "looped"] += 1
        elif sample.replayed and self._is_old(sample) and not self._retains(sample):
            self.report.events["out", "old"] += 1
        else:
            self._publish(sample)

    def _is_old(self, sample: Sample) -> bool:
        """Return whether it is a last value from before the start, such as a past command."""
        age_ns = sample.delivered - sample.stamp
        return sample.meta != FROM_LOG and age_ns > time.monotonic_ns() - self._served_until_ns

    def _retains(self, sample: Sample) -> bool:
        if self._retained and sample.topic in self._retained:
            return True
        flag = sample.headers.get(RETAIN)
        return is_transient_local(sample) if flag is None else flag == b"1"

    def _lifetime_s(self, sample: Sample) -> float:
        """Return how much longer a sample may be delivered. A retained one is state, and stays."""
        if self._retains(sample):
            return math.inf
        age_s = (self._inbound.participant.now_ns() - sample.stamp) / NS_PER_S
        if self._max_age_s:
            return self._max_age_s - max(0, age_s)
        if age_s > LATE_S and sample.meta != FROM_LOG:
            self.report.warn(
                f"publishing samples that are over {LATE_S:g} s old; if they are commands, give "
                "--max-age-ms to drop them instead"
            )
        return math.inf

    def _publish(self, sample: Sample) -> None:
        connection = self._connection
        assert connection is not None
        if (lifetime_s := self._lifetime_s(sample)) <= 0:
            self._attempts = 0
            text = f"dropping samples of {sample.topic!r} that are older than --max-age-ms"
            self.report.drop("out", "stale", text)
            return
        topic, limits, properties = _mqtt_name(sample.topic), connection.limits, None
        if TOPIC in sample.headers:
            whole = sample.headers[TOPIC].decode(errors="replace")
            topic = whole if topic_name(whole) == sample.topic and is_topic(whole) else topic
        if connection.protocol is Protocol.V5:
            try:
                attributes = properties_of(sample, self._inbound.participant.name)
                if lifetime_s < math.inf:  # it also expires in the queue of an absent subscriber
                    attributes["MessageExpiryInterval"] = math.ceil(lifetime_s)
                properties = pack("PUBLISH", attributes)
            except MessageTooLargeError as error:
                self.report.drop("out", "too_large", f"dropping a sample of {topic!r}: {error}")
                return
            if largest := limits.get("MaximumPacketSize"):
                size = len(topic.encode()) + len(properties.pack()) + len(sample.data)
                if size + _PACKET_OVERHEAD_BYTES > largest:
                    text = f"dropping samples of {topic!r} above the server's {largest} bytes"
                    self.report.drop("out", "too_large", text)
                    return
        elif sample.topic in self.topics_in and (
            # Bridge mode prevents no echo through a shared subscription.
            connection.protocol is Protocol.V311 or not self._subscription.receives_all(topic)
        ):
            self._echoes.expect(topic, sample.data)
        retain = self._retains(sample) and bool(limits.get("RetainAvailable", True))
        qos = min(1, limits.get("MaximumQoS", 1))
        if not qos:
            self.report.warn("the MQTT server accepts only QoS 0, so it confirms no sample")
        mid = connection.client.publish(topic, sample.data, qos, retain, properties).mid
        self._in_flight[mid] = sample

    def _publish_again(self) -> None:
        """Resend one sample at a time, which shows whether one causes the disconnections."""
        while self._resend and self._window and not self._in_flight:
            self._publish(self._resend.popleft())
        self._progress.set()

    def _acknowledged(self, mid: int, reason: Any) -> None:
        if (sample := self._in_flight.pop(mid, None)) is None:
            return
        self._attempts = 0
        if reason.is_failure:
            self.report.drop("out", "refused", f"the server refuses {sample.topic!r}: {reason}")
        else:
            self.report.events["out", "forwarded"] += 1
        if self._resend:  # paho holds a lock during this callback
            asyncio.get_running_loop().call_soon(self._publish_again)
        self._progress.set()

    async def flush(self) -> None:
        """See `Adapter.flush`."""
        while self.unacknowledged:
            self._progress.clear()
            await self._progress.wait()

    @property
    def unacknowledged(self) -> int:
        """See `Adapter.unacknowledged`."""
        return len(self._in_flight) + len(self._resend)
