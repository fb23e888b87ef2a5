"""Carries messages between an MQTT server and Orderwire."""

import asyncio
import contextlib
import logging
import math
import socket
import ssl
import time
from collections.abc import Coroutine
from functools import partial
from typing import Any

from msgspec.structs import replace

from orderwire.base import NS_PER_MS, NS_PER_S
from orderwire.base.backoff import Backoff
from orderwire.base.names import topic_name
from orderwire.net.addresses import is_loopback, join_address
from orderwire.participant import Sample
from orderwire.recorder.adapter import FROM_LOG, Adapter, Selection, is_transient_local
from orderwire.recorder.inbound import WRITERS_MAX, Inbound, InboundChannel, Shortcut
from orderwire.recorder.mqtt.connection import (
    PING_S,
    MqttConnection,
    MqttRefusedError,
    MqttServer,
    Protocol,
    UnsupportedError,
)
from orderwire.recorder.mqtt.drop_counter import REPORT_S, DropCounter
from orderwire.recorder.mqtt.earlier_values import EarlierValues
from orderwire.recorder.mqtt.echoes import Echoes
from orderwire.recorder.mqtt.lag import BEHIND_S, PING_INTERVAL_S, QueueSpan, ServerLag
from orderwire.recorder.mqtt.names import is_shortened, unshared
from orderwire.recorder.mqtt.overflows import Overflows
from orderwire.recorder.mqtt.pacing import Pacer
from orderwire.recorder.mqtt.packets import MqttMessage
from orderwire.recorder.mqtt.properties import (
    KEY,
    PUBLISHER,
    REPLAY,
    RETAIN,
    TOPIC,
    headers_of,
)
from orderwire.recorder.mqtt.publishing import (
    MqttPublisher,
    Publication,
    topic_of,
)
from orderwire.recorder.mqtt.receipt_file import FILE as RECEIPTS_FILE
from orderwire.recorder.mqtt.receipt_file import ReceiptFile
from orderwire.recorder.mqtt.receipts import Receipts, RepeatVerdict
from orderwire.recorder.mqtt.retained import FILE, QUEUE_DEFAULT, Retained
from orderwire.recorder.mqtt.server_queue import ServerQueue
from orderwire.recorder.mqtt.sessions import MqttSessions
from orderwire.recorder.mqtt.sparkplug import NAMESPACE, NodeSequences
from orderwire.recorder.mqtt.subscription import MqttSubscription
from orderwire.records.bridged import QUEUED_HEADER, REPEAT_HEADER, SUPERSEDED, VIA, WAIT_UNKNOWN
from orderwire.records.durability import TransientLocal
from orderwire.records.status.records import MAYBE_REPEATED, QUEUED, QUEUED_IN_STOP

_LOG = logging.getLogger(__name__)

RECONNECT_MIN_S = 0.1
RECONNECT_MAX_S = 5.0
ORDERED_TOPICS_MAX = 32
"""MQTT itself orders messages only within a topic."""
LATE_S = 5.0
"""Without a maximum age, the bridge warns when it publishes an older live sample."""
QUIET_S = 30.0
"""The bridge warns if it has been connected for this long without a first message."""
RETAINED_S = 3.0
"""How long the report of a connection waits for its retained messages."""
ROUTES_MAX = 4 * WRITERS_MAX
SHARED_ROUTES_MAX = 8_192
"""Cached topics. In a shared Kafka topic, memory should not grow with their number."""
PINGS_PER_QUEUE = 8
"""How often the server's queue is probed while as many messages arrive as it holds."""
_REPEATED = {REPEAT_HEADER: b"1"}
_WATCH_S = 1.0
_TIMER_SLACK_S = 0.001
_RETAINED = TransientLocal()
_BRIEF_S = 2 * RECONNECT_MAX_S
_STALL = (
    "messages from the MQTT server are not acknowledged",
    "the server drops what exceeds its queue, in Mosquitto max_queued_messages (default 1,000)",
)


class MqttAdapter(Adapter):
    """The adapter for an MQTT server. It subscribes and publishes at QoS 1."""

    _inbound: Inbound
    _receipts: Receipts
    _has_receipts: bool
    """Whether `_receipts` are those of the session that the run has chosen."""
    _lag: ServerLag
    _counter: DropCounter
    _overflows: Overflows
    _earlier: EarlierValues

    def __init__(
        self,
        topics_in: Selection,
        topics_out: Selection,
        server: MqttServer,
        protocols: list[Protocol],
        *,
        origin: str | None = None,
        retained: Selection | None = None,
        sessions: MqttSessions | None = None,
        max_age_s: float = 0,
        destination: str = "",
        queue_size: int = QUEUE_DEFAULT,
        trusts_session: bool = False,
    ) -> None:
        """Create the adapter. `run` connects.

        `protocols` are tried in order. `origin` names the server for loop prevention.

        All samples of the `retained` topics are published as retained. `sessions` chooses the
        client id, instead of `server`. Unless `max_age_s` is 0, older samples are not published.
        `destination` identifies where messages are logged; a new one gets all retained values.
        `queue_size` is the number of messages that the server keeps for a client; 0 is no limit.
        `trusts_session` is the operator's word that it keeps all while the bridge is away.
        """
        import paho.mqtt.client  # noqa: F401 (a missing extra fails before joining)

        selected = Selection([*map(unshared, topics_in.patterns)], topics_in.excluded)
        super().__init__(selected, topics_out)
        self._server = server
        self._protocols = protocols
        self._address = join_address(server.host, server.port)
        self._given_origin = origin
        self._origins: list[bytes] = []
        self._aliases: set[bytes] = set()
        """All names of the server, including those that it has without `origin`."""
        self._retained_out = retained
        self._sessions = sessions
        self._max_age_s = max_age_s
        self.holds_writers = not max_age_s
        self._subscription = MqttSubscription(
            topics_in, self.report, lasts=bool(server.session_s), restore=self._restore
        )
        self._retained = Retained(
            self.report, f"{self._address} {destination}", self._write_replayed
        )
        self._sequences = NodeSequences(self.report, self._subscription.receives_all)
        self._served_until_ns = time.monotonic_ns()
        """Earlier samples predate this bridge, or reached it before it joined again."""
        self._connection: MqttConnection | None = None
        self._named: MqttConnection | None = None
        """The connection from which `_origins` derive."""
        self._has_connected = self._has_received = self._subscribed = self._stopping = False
        self._is_serving = False
        self._routes: dict[str, tuple[InboundChannel, dict[str, bytes]] | None] = {}
        self._shortcuts: dict[str, Shortcut] = {}
        """For the routes whose messages need only be written, unless they have properties."""
        self._owed: dict[int, MqttMessage] = {}
        """Written and not acknowledged, by packet id. A resumed session delivers them again."""
        self._due: list[MqttMessage] = []
        """What the next round acknowledges on the current connection."""
        self._pacer = Pacer(0)
        self._queue_size = queue_size
        self._trusts_session = trusts_session
        self._is_finishing = False
        self._unread_s = math.inf
        """Since when messages were waiting in the server's queue as the run ended, if any were."""
        self._is_recording = False
        """Whether the incoming messages are logged, so that their times and losses matter."""
        self._marks: dict[str, bytes] = {}
        """The headers that the present message gets because it is late or may be a repeat."""
        self._unwritten_since_s = -math.inf
        """The messages that have arrived and are not written yet were published after this time."""
        self._queue = ServerQueue(self.report, queue_size)
        self._queue.use(protocols[0])
        self._batch_timer: asyncio.TimerHandle | None = None
        self._arrived = asyncio.Event()
        self._settled = asyncio.Event()
        self._publisher = MqttPublisher(self.report, self._published, self._on_publish_result)
        self._echoes = Echoes()
        self.report.set_connected("mqtt", False)

    async def run(self, inbound: Inbound) -> None:
        """See `Adapter.run`. Raises OSError if the first login or certificate is rejected."""
        if self._owed and not self._inbound.complete:
            self._owed.clear()
        self._inbound = inbound
        self._subscribed = self._is_finishing = False
        inbound.ordered_topics_max = ORDERED_TOPICS_MAX
        self._routes.clear()
        self._shortcuts.clear()
        self._retained.forget()
        self._retained.may_be_outdated = not self.report.recording.can_resume
        self._queue = ServerQueue(self.report, self._queue_size, is_trusted=self._trusts_session)
        self._is_recording = inbound.persistent and bool(self.topics_in)
        self._receipts = Receipts()
        self._has_receipts = False
        self._counter = DropCounter()
        self._earlier = EarlierValues(self._counter, self._write_extra)
        self._overflows = Overflows(self.report, self._queue, self._counter)
        messages_per_ping = max(self._queue_size, QUEUE_DEFAULT) // PINGS_PER_QUEUE
        self._lag = ServerLag(messages_per_ping, self._on_span)
        if (spool := inbound.participant.spool) is not None:
            self._sequences.load(spool.directory)
            self._queue.load(spool.directory)
            self._pacer = Pacer(spool.sync_ms / 1_000)
        work = [self._stay_connected(), self._acknowledge(), self._watch()]
        if self._is_recording:
            work += [self._watch_lag(), self._overflows.keep_deciding()]
        tasks = [*map(asyncio.ensure_future, work)]
        try:
            # Unlike `gather`, a cancelled `wait` leaves the connection open for `_finish`.
            failed, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_EXCEPTION)
            failed.pop().result()
        finally:
            self.report.recording.end()
            self._served_until_ns = time.monotonic_ns()
            await self._finish()
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)
            self._receipts.close()
            self._retained.values.save(self.report.recording.stored_s)
            self._sequences.expire(math.inf)
            if spool is not None:
                self._sequences.save(spool.directory)
            await self._finish_account()

    async def _finish(self) -> None:
        """Receive the QoS 0 messages in flight. If that fails, the stop cannot be excused."""
        connection = self._connection
        is_complete = False
        self._is_finishing = True
        is_settled = connection is None or not self._is_recording or self._lag.is_settled
        is_needed = self._server.session_s and (self._trusts_session or self._queue.has_qos_0)
        if is_needed and self._stopping and self._is_serving and connection is not None:
            is_complete = await connection.finish()
        self._unread_s = math.inf if is_settled else self._lag.empty_s
        self.report.recording.is_resumable = is_complete or not self._queue.has_qos_0

    async def _finish_account(self) -> None:
        """Wait for the server's count of dropped messages, if a recent burst needs it."""
        with contextlib.closing(self._counter):
            await self._overflows.decide(REPORT_S)
        self.report.recording.doubted_s = self._unread_s

    async def _watch_lag(self) -> None:
        while True:
            await asyncio.sleep(PING_INTERVAL_S)
            self._lag.tick()
            # Reading has paused, and the last messages get their time only when they are written.
            waited_s = time.monotonic() - self._lag.heard_s
            if self._inbound.backlog and waited_s > BEHIND_S - PING_INTERVAL_S:
                marks = self._queued_mark()
                self._inbound.mark_backlog(marks)
                self._report_marks(marks)

    def _queued_mark(self) -> dict[str, bytes]:
        """Return the header of a late message, which holds until `_watch_lag` would renew it."""
        wait_s = time.monotonic() + BEHIND_S - self._unwritten_since_s
        return {QUEUED_HEADER: b"%d" % math.ceil(wait_s) if wait_s < math.inf else WAIT_UNKNOWN}

    def _on_span(self, span: QueueSpan) -> None:
        self._overflows.add(span)
        if span.has_ended and span.follows_absence:
            self._receipts.end_repeats()
        self.report.recording.doubted_s = min(self._lag.empty_s, self._overflows.doubted_s)

    async def _watch_counter(self, connection: MqttConnection) -> None:
        # On a server with one connection per user, a second one would discard the session.
        while not self._counter.has_tried.is_set() and not await connection.catch_up():
            await asyncio.sleep(PING_S)
        if not self._counter.has_tried.is_set():
            await self._open_counter(connection)
        while self._counter.is_open:
            await self._counter.wait_closed()
            await asyncio.sleep(RECONNECT_MAX_S)
            await self._open_counter(connection)

    async def _open_counter(self, connection: MqttConnection) -> None:
        await self._counter.open(self._server, connection)
        self._queue.use_counter(is_read=self._counter.is_open)
        if self._counter.is_open:
            self._receipts.expect_ascending_ids()
            self._lag.tick()  # begins a span that the counter covers

    async def _watch(self) -> None:
        """Periodically report missing messages, and save the digests of retained values."""
        quiet_s = 0.0
        while True:
            await asyncio.sleep(_WATCH_S)
            self._sequences.expire(time.monotonic())
            self._queue.mark_time()
            self._retained.values.save(self.report.recording.stored_s)
            if self.topics_in and self._is_serving and not self._has_received:
                quiet_s += _WATCH_S
                if quiet_s >= QUIET_S:
                    self.report.warn(
                        f"no message has matched --in for {QUIET_S:g} s; check the patterns, and "
                        "that the server's ACL lets this client read them"
                    )

    async def _stay_connected(self) -> None:
        backoff = Backoff(RECONNECT_MIN_S, RECONNECT_MAX_S)
        reported = ""
        was_brief = False
        while True:
            began = time.monotonic()
            try:
                await self._connect_and_serve()
            except OSError as error:
                if self._is_finishing:
                    return
                self._retained.may_be_outdated = True
                text = f"MQTT server {self._address}: {error}"
                final = MqttRefusedError | UnsupportedError | ssl.SSLCertVerificationError
                if isinstance(error, final) and not self._has_connected:
                    raise OSError(text) from None
                is_brief = self._is_serving and time.monotonic() < began + _BRIEF_S
                if is_brief and was_brief and self._server.session_s:
                    self.report.warn(
                        "if disconnections continue, another client may be using this session; "
                        "give each bridge its own --mqtt-client-id"
                    )
                was_brief = is_brief
                if text != reported or self._is_serving:
                    reported = text
                    _LOG.warning("%s; reconnecting", text)
            finally:
                self._disconnect()
            if time.monotonic() - began > RECONNECT_MAX_S:
                backoff.reset()
            await asyncio.sleep(backoff.next())

    async def _connect_and_serve(self) -> None:
        connection = await self._resume()
        lasts = bool(self._server.session_s)
        if not connection.session_present:
            self._owed.clear()
            self._retained.may_be_outdated = True
            had_session = self._has_connected and lasts and bool(self.topics_in)
            self._queue.start_session(was_expected=had_session)
            self._receipts.earliest_ms = time.time_ns() // NS_PER_MS
            self._receipts.clear()
            if self._is_recording:
                await self._open_counter(connection)
            self._lag.start_session()
        if not (self._subscribed and connection.session_present):
            self._subscribed = False  # the connection may end after some of the filters
            await self._subscription.establish(connection, self._retained.expect_replay)
        if self._sessions is not None:
            self._sessions.save(connection.session_present or self._has_connected)
        kept_s = connection.limits.get("SessionExpiryInterval", self._server.session_s)
        if kept_s < self._server.session_s:
            self.report.warn(f"the MQTT server keeps the session for only {kept_s} s")
        self._has_connected = self._subscribed = True
        tasks = [*map(asyncio.ensure_future, self._work_of(connection))]
        try:
            waiting: set[asyncio.Future[Any]] = {connection.closed, *tasks}
            while not connection.closed.done():
                done, waiting = await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
                for each in done:
                    each.result()
            raise connection.closed.result()
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    def _work_of(self, connection: MqttConnection) -> list[Coroutine[Any, Any, None]]:
        """Return the tasks that last as long as a connection at most."""
        subscription = self._subscription
        has_values = asyncio.Event()
        work = [self._start_serving(connection, has_values), self._queue.drain(connection)]
        if subscription.retaining:
            work += [self._complete_replay(connection, has_values), self._earlier.keep_deciding()]
        else:
            has_values.set()
        if self._is_recording:
            work += [self._watch_counter(connection)]
        if not connection.has_identifiers:
            work += [subscription.unlabelled.end_runs(connection)]
        if connection.protocol is not Protocol.V5:
            work += [self._publisher.watch(connection), self._echoes.test_server(connection)]
        return work

    async def _complete_replay(self, connection: MqttConnection, has_values: asyncio.Event) -> None:
        filters = self._subscription.retaining
        replay = partial(self._subscription.request_replay, connection)
        await self._retained.complete(connection, self._server, filters, replay, has_values)
        self._earlier.is_replay_complete = True

    async def _start_serving(self, connection: MqttConnection, has_values: asyncio.Event) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(RETAINED_S):
                await has_values.wait()
                if self._is_recording:
                    await self._counter.has_tried.wait()
        self._is_serving = True
        self.report.set_connected("mqtt", True)
        state = "resumed" if connection.session_present else "new"
        session = f", {state} session {self._server.client_id}" if self._server.session_s else ""
        _LOG.info("connected to %s with %s%s", self._address, connection.protocol.value, session)
        self._publisher.connect(connection)

    async def _resume(self) -> MqttConnection:
        """Connect with the first of the possible client ids that has a session."""
        if (sessions := self._sessions) is None:
            return await self._open(self._server)
        while True:
            self._server = replace(self._server, client_id=sessions.current.client_id)
            self._subscription.resume(sessions.current)
            if self._inbound.persistent:
                spool = self._inbound.participant.spool
                path = spool.directory / FILE if spool else sessions.path("retained")
                self._retained.values.load(path)
                if not self._has_connected:
                    self._earlier.lose_contact(self._retained.values.loaded_s)
            if self._is_recording and not self._has_receipts:
                await self._load_receipts(sessions)
            try:
                connection = await self._open(self._server)
            except MqttRefusedError:
                if not sessions.is_guess:
                    raise
                self._disconnect()
                sessions.skip()
                continue
            if connection.session_present or not sessions.has_alternative:
                sessions.choose()
                self._has_receipts = True
                return connection
            connection.close()
            sessions.skip()
            # A clean start removes the session that the attempt has created.
            (await self._open(replace(self._server, session_s=0))).close()

    async def _load_receipts(self, sessions: MqttSessions) -> None:
        spool = self._inbound.participant.spool
        path = spool.directory / RECEIPTS_FILE if spool else sessions.path("receipts")
        file = ReceiptFile(path, self._server.client_id)
        can_resume = self.report.recording.can_resume
        await self._receipts.load(file, self._inbound.are_stored, was_acknowledged=can_resume)
        self._lag.resume(self._receipts.earliest_ms)
        self._queue.resume(self._receipts.last_id if self._receipts.ids_ascend else None)

    async def _open(self, server: MqttServer) -> MqttConnection:
        for protocol in self._protocols:
            acknowledged = self._publisher.acknowledged
            connection = MqttConnection(
                server,
                protocol,
                on_message=None,
                on_acknowledged=acknowledged,
                on_read=self._receive,
            )
            self._connection = connection
            self._queue.use(protocol)
            self._receipts.begin_connection(after_failure=self._has_connected)
            if self._is_recording:
                self._lag.connect(connection)
            try:
                await connection.open()
                self._lag.tick()
                break
            except UnsupportedError:
                connection.close()
                if protocol is self._protocols[-1]:
                    raise
        self._name_origin(connection)
        return connection

    def _name_origin(self, connection: MqttConnection) -> None:
        self._named = connection
        (host, port) = connection.peer
        # One name may have several addresses, and one address several names.
        hosts = [] if is_loopback(host) else [self._server.host, host]
        if is_loopback(host) or host == connection.own_host:
            hosts.append(socket.gethostname())
        names = [f"mqtt://{join_address(each, port)}".encode() for each in dict.fromkeys(hosts)]
        self._origins = [f"mqtt://{self._given_origin}".encode()] if self._given_origin else names
        self._aliases.update(names, self._origins)

    def _disconnect(self) -> None:
        since_s = None
        if self._connection is not None:
            since_s = self._connection.read_at
            self._connection.close()
            self._earlier.lose_contact(since_s)
        self._lag.disconnect()
        if not self._is_finishing:
            self._counter.close()
        self.report.recording.doubted_s = self._overflows.doubted_s
        self._connection = None
        self._is_serving = False
        self._due = []
        self._publisher.disconnect()
        self._retained.end_replay()
        self._queue.disconnect(since_s or time.monotonic())
        self.report.set_connected("mqtt", False, since_s)

    # From MQTT to Orderwire.

    def _receive(self, messages: list[MqttMessage]) -> None:
        """Write the messages of one read, and acknowledge those that need not be stored."""
        connection = self._connection
        inbound = self._inbound
        owed = self._owed
        assert connection is not None
        subscription = self._subscription
        receipts = self._receipts
        due = []
        size = 0
        leaves_to_session = self._stopping and self._server.session_s
        may_take_shortcuts = connection.protocol is not Protocol.V311 and not self._echoes
        self._lag.on_read()
        if not inbound.backlog:
            self._unwritten_since_s = self._lag.earliest_s
        marks = self._queued_mark() if self._lag.is_behind else {}
        has_taken_shortcut = False
        received = receipts.count
        for message in messages:
            verdict = None
            if message.qos:
                is_owed = message.dup and message.has_content_of(owed.get(message.mid))
                if leaves_to_session and not (is_owed or subscription.awaits(message)):
                    continue
                due.append(message)
                size += len(message.payload)
                if message.dup or receipts.is_resuming:
                    verdict = RepeatVerdict.REPEAT if is_owed else receipts.judge(message)
                    if verdict is RepeatVerdict.REPEAT:
                        self.report.events["in", "duplicate"] += 1
                        self._queue.skip(message.mid)
                        continue
                    message.dup = (
                        verdict is RepeatVerdict.UNCERTAIN
                    )  # from here on, it may be stored
            elif not message.retain:
                self._queue.add_qos_0()
            self._marks = marks | _REPEATED if message.dup else marks
            if message.retain:
                self._receive_retained(message, connection)
            elif self._is_copy(message, connection):
                pass
            elif (
                may_take_shortcuts
                and self._marks is marks
                and not (message.properties or message.problem)
                and (shortcut := self._shortcuts.get(message.topic))
                and inbound.write_directly(shortcut, message.payload, {**marks} if marks else None)
            ):
                has_taken_shortcut = True
            else:
                self._write(message, connection)
            if message.qos:
                receipts.add(message, inbound.last_place(), is_judged=verdict is not None)
                self._queue.add(message.mid)
        if marks and has_taken_shortcut:
            self._report_marks(marks)
        if receipts.count != received:
            receipts.save()
            self._overflows.on_packet_id()
        now_s = time.monotonic()
        if inbound.persistent and not self._publisher.unacknowledged:
            connection.read_pause_s = self._pacer.read_pause_s(len(messages), now_s)
        if inbound.backlog:
            connection.pause()
            self._arrived.set()
        if due and (inbound.persistent or inbound.backlog or owed):
            owed.update({message.mid: message for message in due})
            self._due += due
            self._pacer.add(size, now_s, len(due))
            self._check_batch()
        else:
            connection.acknowledge(due)

    def _is_copy(self, message: MqttMessage, connection: MqttConnection) -> bool:
        """Return whether another filter has delivered a message. If it may have, mark it."""
        if self._subscription.is_copy(message, connection):
            self.report.events["in", "duplicate"] += 1
            return True
        if self._subscription.doubted is message:
            self._marks = self._marks | _REPEATED
        return False

    def _receive_retained(self, message: MqttMessage, connection: MqttConnection) -> None:
        # Without identifiers, the copies of a replay cannot be counted as those of live messages.
        is_replayed = not message.subscriptions and self._retained.is_replayed(message)
        if not is_replayed and self._is_copy(message, connection):
            return
        if message.subscriptions:
            is_replayed = self._retained.is_replayed(message)
        if is_replayed and message in self._retained.values:
            self.report.events["in", "unchanged"] += 1
            return
        if (
            (is_replayed and not self._retained.seems_complete)
            or connection.protocol is Protocol.V311  # which sets the flag only in a replay
            or message.dup
        ):
            self._write_replayed(message)
            return
        if not message.qos:
            self._queue.add_qos_0()
        self._write(message, connection)

    def _restore(self, message: MqttMessage) -> None:
        """Write a message that was wrongly skipped as a duplicate."""
        self.report.events["in", "duplicate"] -= 1
        self._write_extra(message)

    def _write_replayed(self, message: MqttMessage) -> None:
        """Write a retained value whose age is unknown."""
        mark = self._retained.mark_of(message)
        if mark == SUPERSEDED and self._is_recording and not (message.dup or self._stopping):
            self._earlier.hold(message)
        else:
            self._write_extra(message, mark)

    def _write_extra(self, message: MqttMessage, mark: bytes | None = None) -> None:
        """Write a message that is not live, without the marks of the present one."""
        assert self._connection is not None
        marks = self._marks
        self._marks = {}
        self._write(message, self._connection, mark)
        self._marks = marks
        if self._inbound.backlog:
            self._arrived.set()

    def _write(
        self, message: MqttMessage, connection: MqttConnection, mark: bytes | None = None
    ) -> None:
        """Route a message to its channel and write it, or count why it is not written.

        `mark` is the header `REPLAY` of a message that is not live.
        """
        topic = message.topic
        if message.retain and topic in self._earlier.held:
            self._earlier.release([topic])
        if message.problem:
            text = f"dropping malformed messages of {topic!r}: {message.problem}"
            self.report.lose(self._inbound.full_name(topic_name(topic)), "invalid", text)
        elif route := self._routes[topic] if topic in self._routes else self._route(topic):
            channel, headers = route
            if mark is not None:
                headers = headers | {REPLAY: mark}
                self._marks = _REPEATED if message.dup else {}  # its age is unknown anyway
            self._forward(message, connection, channel, headers)
            # Plain MQTT 3.1.1 clears the retain flag of live messages.
            if message.retain or connection.protocol is Protocol.V311:
                self._retained.add(message)
        else:
            self.report.events["in", "unselected"] += 1

    def _route(self, topic: str) -> tuple[InboundChannel, dict[str, bytes]] | None:
        assert self._connection is not None
        if self._named is not self._connection:  # a session's messages can follow CONNACK at once
            self._name_origin(self._connection)
        if len(self._routes) >= (SHARED_ROUTES_MAX if self._inbound.shares_log else ROUTES_MAX):
            self._routes = {k: v for k, v in self._routes.items() if v and v[0].writer}
            self._shortcuts = {k: v for k, v in self._shortcuts.items() if k in self._routes}
        name = topic_name(topic)
        route = None
        if self._subscription.selects(name, topic, self._connection):
            channel = self._inbound.channel(name, _RETAINED)
            headers = {VIA: b" ".join(self._origins)}
            if (name != topic and is_shortened(name, topic)) or not channel.name.endswith(name):
                headers[TOPIC] = topic.encode()
            route = channel, headers
            if NAMESPACE not in topic and (shortcut := self._inbound.shortcut(channel, headers)):
                self._shortcuts[topic] = shortcut
        self._routes[topic] = route
        return route

    def _forward(
        self,
        message: MqttMessage,
        connection: MqttConnection,
        channel: InboundChannel,
        headers: dict[str, bytes],
    ) -> None:
        inbound = self._inbound
        key = None
        payload = message.payload
        self._has_received = True
        if NAMESPACE in message.topic:
            headers = headers | self._sequences.headers(message, time.monotonic())
        if connection.protocol is Protocol.V5:
            looped = False
            if own := message.properties and headers_of(message.properties):
                publisher = own.pop(PUBLISHER, b"").decode(errors="replace")
                looped = bool(publisher) and publisher in inbound.participant.members
                key = own.pop(KEY, None)
                earlier = own.get(VIA, b"").split()
                via = b" ".join(dict.fromkeys([*earlier, *self._origins]))
                headers = own | headers | {VIA: via}
        else:
            looped = bool(self._echoes) and self._echoes.cancel(message.topic, payload)
        if looped:
            self.report.events["in", "looped"] += 1
            return
        keep = message.retain or connection.protocol is Protocol.V311 or bool(inbound.durability)
        if message.retain and not payload:
            inbound.clear(channel)
            keep = False
        if message.retain or (keep and isinstance(channel.topic.durability, TransientLocal)):
            headers = headers | {RETAIN: b"%d" % message.retain}
        if self._marks:
            headers = headers | self._marks
            self._report_marks(self._marks)
        inbound.write(channel, payload, key, headers, keep)

    def _report_marks(self, marks: dict[str, bytes]) -> None:
        """Put the times of messages with these headers into the status records."""
        recording = self.report.recording
        if QUEUED_HEADER in marks:
            reason = QUEUED_IN_STOP if self._lag.follows_stop else QUEUED
            recording.add("", reason, None, self._lag.empty_s)
        if REPEAT_HEADER in marks:
            recording.add("", MAYBE_REPEATED, None, None)
            self.report.events["in", MAYBE_REPEATED] += 1

    async def _acknowledge(self) -> None:
        while True:
            await self._arrived.wait()
            self._arrived.clear()
            self._pacer.end_batch(time.monotonic())
            connection = self._connection
            due = self._due
            self._due = []
            received = self._receipts.count
            # A stopping bridge leaves messages to the session, although they have arrived.
            earliest_ms = self._receipts.earliest_ms if self._stopping else self._lag.earliest_ms
            with self.report.waiting(*_STALL):
                await self._inbound.drain()
                if self._connection is not None:
                    self._connection.resume()
                if due:
                    await self._inbound.flush()
                    self._receipts.earliest_ms = earliest_ms
                    self._receipts.save(stored_count=received)
                    self._retained.values.save(self.report.recording.stored_s)
            if connection is not None and not connection.closed.done():
                for message in due:
                    self._owed.pop(message.mid, None)
                connection.acknowledge(due)
                self._lag.on_acknowledged()
            self._settled.set()

    def _check_batch(self) -> None:
        """Start a round of acknowledgements, unless further messages may share its sync."""
        loop = asyncio.get_running_loop()
        timer = self._batch_timer
        delay_s = 0 if self._stopping else self._pacer.delay_s(time.monotonic())
        if timer is not None:
            if delay_s and timer.when() <= loop.time() + delay_s + _TIMER_SLACK_S:
                return
            timer.cancel()
        self._batch_timer = loop.call_later(delay_s, self._on_batch_timer) if delay_s else None
        if not delay_s:
            self._arrived.set()

    def _on_batch_timer(self) -> None:
        self._batch_timer = None
        if self._due:
            self._check_batch()

    async def stop_input(self) -> None:
        """Acknowledge all that has been written, so that the next run does not repeat it."""
        self._stopping = True
        earliest_ms = self._lag.earliest_ms
        self._earlier.release([*self._earlier.held])
        for _ in range(2):  # the round in progress, and a whole one
            self._settled.clear()
            self._arrived.set()
            await self._settled.wait()
        self._receipts.earliest_ms = earliest_ms
        if (connection := self._connection) is not None:
            await connection.sent()
            # The next run could not tell its first messages from these, if they get the same ids.
            is_needed = self._is_recording and not self._receipts.ids_ascend
            if is_needed and await connection.ping() is not None and not self._owed:
                self._receipts.clear()

    # From Orderwire to MQTT.

    async def send(self, sample: Sample) -> None:
        """See `Adapter.send`."""
        await self._publisher.wait_ready()
        if not self._aliases.isdisjoint(sample.headers.get(VIA, b"").split()):
            self.report.events["out", "looped"] += 1
        elif sample.replayed and self._is_old(sample) and not self._retains(sample):
            self.report.events["out", "old"] += 1
        else:
            name = self._inbound.participant.name
            retain = self._retains(sample)
            expires_s = time.monotonic() + self._lifetime_s(sample)
            self._publisher.publish(Publication(sample, topic_of(sample), retain, name, expires_s))

    def _is_old(self, sample: Sample) -> bool:
        """Return whether a sample is a last value from before the start, such as a past command."""
        age_ns = sample.delivered - sample.stamp
        return sample.meta != FROM_LOG and age_ns > time.monotonic_ns() - self._served_until_ns

    def _retains(self, sample: Sample) -> bool:
        if self._retained_out and sample.topic in self._retained_out:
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

    def _may_echo(self, publication: Publication) -> bool:
        """Return whether a publication may come back without a property that identifies it."""
        assert self._connection is not None
        protocol = self._connection.protocol
        if protocol is Protocol.V5 or publication.sample.topic not in self.topics_in:
            return False
        return self._echoes.in_bridge_mode or not self._depends_on_bridge_mode(publication)

    def _depends_on_bridge_mode(self, publication: Publication) -> bool:
        """Return whether only MQTT 3.1.1's bridge mode keeps a publication from coming back.

        Bridge mode prevents no echo through a shared subscription.
        """
        assert self._connection is not None
        in_bridge_mode = self._connection.protocol is Protocol.V311_BRIDGE
        return in_bridge_mode and self._subscription.receives_all(publication.topic)

    def _published(self, publication: Publication) -> None:
        if self._may_echo(publication):
            self._echoes.expect(publication.topic, publication.sample.data)

    def _on_publish_result(self, publication: Publication, is_accepted: bool) -> None:
        if self._connection is None:
            return
        topic = publication.topic
        payload = publication.sample.data
        if is_accepted and publication.retain and publication.sample.topic in self.topics_in:
            self._retained.add(
                MqttMessage(mid=0, qos=0, retain=True, dup=False, topic=topic, payload=payload)
            )
        if not self._may_echo(publication):
            return
        if not is_accepted:
            self._echoes.withdraw(topic, payload)
        elif self._depends_on_bridge_mode(publication):
            self._echoes.accepted(topic, payload)

    async def flush(self) -> None:
        """See `Adapter.flush`."""
        await self._publisher.flush()

    @property
    def unacknowledged(self) -> int:
        """See `Adapter.unacknowledged`."""
        return self._publisher.unacknowledged
