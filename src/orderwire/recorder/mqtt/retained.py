"""Passes on each retained value once, although a server replays it for every subscription.

`Values` remembers a digest of each topic's value, and saves it only once the spool or the log has
the message. A crash or a lost file therefore repeats values instead of hiding them. The digests
cover the server, the log, the prefix and the Kafka topic, so a change of those logs all values
again.

Any other replayed value is written with a mark, because its age is unknown. It may be a reading
that the bridge has missed, so it is never dropped. But a server that has crashed replays the values
of its last save. If that is possible and the topic has had the value before, it is `SUPERSEDED`,
unless `EarlierValues` finds that the server has not restarted.

A replay at QoS 1 passes through the session's queue, which drops the excess. A new MQTT 5 session
therefore subscribes at QoS 0 first. After a resumed session or a long replay, a `RetainedSnapshot`
reads the values on a second connection. If the server does not allow that, only the replay at QoS 1
remains: the bridge warns from `QUEUE_MIN` values on, and reports a gap from `QUEUE_DEFAULT`.
"""

import asyncio
import contextlib
import hashlib
import logging
import math
import secrets
import time
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Iterator, Sequence
from pathlib import Path

from msgspec.structs import replace

from orderwire.base.caches import remember
from orderwire.base.files import make_directories, write_atomically
from orderwire.recorder.mqtt.connection import MqttConnection, MqttServer, Protocol
from orderwire.recorder.mqtt.names import matches
from orderwire.recorder.mqtt.packets import MqttMessage
from orderwire.recorder.mqtt.sessions import CLIENT_ID_MAX
from orderwire.recorder.report import Report
from orderwire.records.bridged import REPLAYED, SUPERSEDED
from orderwire.records.status.records import SERVER_QUEUE

_LOG = logging.getLogger(__name__)

FILE = "mqtt-retained"
HEADER = b"orderwire-ret-1\n"
"""The file continues with pairs of digests, of a topic and of its value. The last pair counts."""
TOPICS_MAX = 200_000
"""Beyond this, the topic that has been unchanged for longest is forgotten."""
CHANGES_KEPT = 65_536
"""This many of the latest changes are remembered, across all topics."""
START_S = 0.1
"""How long a server may take from a subscription to a short replay."""
QUIET_S = 2.0
"""A replay has ended once no value has arrived for this long."""
REPLAY_ROUNDS_MAX = 60
QUEUE_MIN = 100
"""The default queue per client in Mosquitto 1."""
QUEUE_DEFAULT = 1_000
"""The same in Mosquitto 2 and EMQX."""
_DIGEST_BYTES = 8
_PAIR_BYTES = 2 * _DIGEST_BYTES


def _digest(data: bytes) -> bytes:
    return hashlib.blake2b(data, digest_size=_DIGEST_BYTES).digest()


class Values:
    """The digest of each topic's last retained value that the bridge has written."""

    def __init__(self, scope: str) -> None:
        """Start without any values.

        Values with another `scope` came from another server, or went to other topics.
        """
        self._scope = scope
        self._values: dict[bytes, bytes] = {}
        """From a topic's digest to its value's digest, in the order of their last changes."""
        self._replaced = bytearray()
        """The pairs that changes have replaced, oldest first."""
        self._unsaved: deque[tuple[float, bytes]] = deque()
        """The pairs that the file lacks, each with the time of its write. Oldest first."""
        self._path: Path | None = None
        self._pairs = 0
        """The pairs in the file, once this run has written to it."""
        self.loaded_s = math.inf
        """The `time.monotonic()` at which the loaded file was last written, if there was one."""

    def _digests(self, message: MqttMessage) -> tuple[bytes, bytes]:
        properties = repr(message.properties).encode() if message.properties else b""
        topic = f"{self._scope}\0{message.topic}".encode()
        return _digest(topic), _digest(message.payload + properties)

    def __contains__(self, message: MqttMessage) -> bool:
        topic, value = self._digests(message)
        return self._values.get(topic) == value

    def is_superseded(self, message: MqttMessage) -> bool:
        """Return whether the topic has had this value, and now has another."""
        topic, value = self._digests(message)
        return self._values.get(topic, value) != value and topic + value in self._replaced

    def _change(self, topic: bytes, value: bytes) -> None:
        if (replaced := self._values.get(topic)) is not None:
            self._replaced += topic + replaced
            del self._replaced[: -CHANGES_KEPT * _PAIR_BYTES]
        remember(self._values, topic, value, TOPICS_MAX)

    def add(self, message: MqttMessage) -> None:
        """Record a message that has just been written."""
        topic, value = self._digests(message)
        if self._values.get(topic) != value:
            self._change(topic, value)
            if self._path is not None:
                self._unsaved.append((time.monotonic(), topic + value))

    def load(self, path: Path) -> None:
        """Continue with the values in this file, and save further ones to it."""
        if path == self._path:
            return
        self._path = path
        self._pairs = 0
        self._values.clear()
        self._replaced.clear()
        try:
            for topic, value in _pairs_of(_read(path)):
                self._change(topic, value)
            if self._values:
                age_s = time.time() - path.stat().st_mtime
                self.loaded_s = time.monotonic() - age_s if age_s >= 0 else -math.inf
        except OSError as error:
            self._fail(error)

    def save(self, stored_s: float) -> None:
        """Append the values that were written before `stored_s`, which the spool or the log has.

        The file is not synced: if a power cut shortens it, those values are written again.
        """
        pairs = []
        while self._unsaved and self._unsaved[0][0] < stored_s:
            pairs.append(self._unsaved.popleft()[1])
        if not pairs or self._path is None:
            return
        try:
            if not self._pairs:  # the file may be missing, or end within a pair
                make_directories(self._path.parent)
                self._compact(self._path)
            with self._path.open("ab") as file:
                file.write(b"".join(pairs))
            self._pairs += len(pairs)
            if self._pairs > 2 * (len(self._values) + CHANGES_KEPT):
                self._compact(self._path)
        except OSError as error:
            self._fail(error)

    def _compact(self, path: Path) -> None:
        """Keep the latest changes, and each topic's value before them."""
        data = _read(path)
        start = max(0, len(data) - CHANGES_KEPT * _PAIR_BYTES)
        values: dict[bytes, bytes] = {}
        for topic, value in _pairs_of(data[:start]):
            remember(values, topic, value, TOPICS_MAX)
        pairs = b"".join(topic + value for topic, value in values.items()) + data[start:]
        write_atomically(path, HEADER + pairs, sync=False)
        self._pairs = len(pairs) // _PAIR_BYTES

    def _fail(self, error: OSError) -> None:
        assert self._path is not None
        _LOG.warning("a restart will log retained messages again: %s", error)
        with contextlib.suppress(OSError):
            self._path.unlink()  # an outdated value could hide a change
        self._path = None
        self._unsaved.clear()


def _read(path: Path) -> bytes:
    """Return the file's complete pairs."""
    content = path.read_bytes() if path.exists() else b""
    data = content[len(HEADER) :] if content.startswith(HEADER) else b""
    return data[: len(data) - len(data) % _PAIR_BYTES]


def _pairs_of(data: bytes) -> Iterator[tuple[bytes, bytes]]:
    for at in range(0, len(data), _PAIR_BYTES):
        middle = at + _DIGEST_BYTES
        yield data[at:middle], data[middle : at + _PAIR_BYTES]


class RetainedReplay:
    """The retained messages that a server sends for new subscriptions.

    They look like live ones. But there is one per topic and filter, so a device that repeats its
    value meanwhile is still counted correctly.

    Attributes:
        count (int): The messages so far.
        queued (int): Those that have passed through the server's limited queue.
        seems_complete (bool): Whether it was short and has paused. Only long ones come in batches.
    """

    def __init__(self, filters: Sequence[str], qos: int) -> None:
        self._filters = filters
        self._qos = qos
        self._arrived: Counter[str] = Counter()
        self.count = self.queued = 0
        self.seems_complete = False

    def takes(self, message: MqttMessage) -> bool:
        """Return whether a message with the retain flag belongs to the replay."""
        topic = message.topic
        expected = sum(matches(each, topic) for each in self._filters)
        if message.subscriptions:  # its copies have been removed
            expected = min(1, expected)
        if message.qos > self._qos or self._arrived[topic] >= expected:
            return False
        self._arrived[topic] += 1
        self.count += 1
        self.queued += bool(message.qos)
        return True

    async def wait_for_pause(self, connection: MqttConnection) -> None:
        """Wait for the values that the server sends at once."""
        while self.count < QUEUE_MIN and not self.seems_complete:
            before = self.count
            await asyncio.sleep(START_S)
            self.seems_complete = await connection.catch_up() and self.count == before

    async def wait(self, connection: MqttConnection) -> None:
        """Wait until the server has finished. Some send their retained messages gradually."""
        for _ in range(REPLAY_ROUNDS_MAX):
            before = self.count
            await asyncio.sleep(QUIET_S)
            if await connection.catch_up() and self.count == before:
                break


class RetainedSnapshot:
    """Reads the retained values at QoS 0 on a second connection, and passes on the changed ones.

    A session queues no change that was published at QoS 0, and a replay at QoS 1 is cut off at the
    size of the server's queue. Changing the bridge's own subscriptions to QoS 0 instead would put
    its live messages at risk.

    Attributes:
        outdated (set[str]): The caller adds the topics whose values the main connection delivers.
    """

    def __init__(
        self, main: MqttConnection, values: Values, write: Callable[[MqttMessage], None]
    ) -> None:
        self._main = main
        self._values = values
        self._write = write
        self.outdated: set[str] = set()
        self._changed: dict[str, MqttMessage] = {}
        self._topics: set[str] = set()

    async def read(self, server: MqttServer, filters: Sequence[str], started: asyncio.Event) -> int:
        """Read the retained values, and return their number. Raises OSError.

        `started` is set after the first batch.
        """
        server = replace(server, client_id=random_client_id(), session_s=0)
        protocol = Protocol.V5 if self._main.protocol is Protocol.V5 else Protocol.V311
        connection = MqttConnection(server, protocol, self._receive, lambda _mid, _code: None)
        with contextlib.closing(connection):
            await connection.open()
            for each in filters:
                await connection.subscribe_one(each, qos=0, keeps_flag=False)
            before = -1
            for _ in range(REPLAY_ROUNDS_MAX):
                responds = await connection.ping() is not None
                if connection.closed.done():
                    raise connection.closed.result()
                await self._write_changed()
                started.set()
                if responds and len(self._topics) == before:
                    break
                before = len(self._topics)
                await asyncio.sleep(QUIET_S)
        return len(self._topics)

    def _receive(self, message: MqttMessage) -> None:
        if message.retain and not message.problem:
            self._topics.add(message.topic)
            if message not in self._values:
                self._changed[message.topic] = message

    async def _write_changed(self) -> None:
        changed = self._changed
        self._changed = {}
        while changed and not await self._main.catch_up():  # it may bring the same change
            await asyncio.sleep(QUIET_S)
        for topic, message in changed.items():
            if topic not in self.outdated and message not in self._values:
                self._write(message)


class Retained:
    """Decides which retained messages to write, and fetches those that the session lacks.

    Attributes:
        may_be_outdated (bool): The caller sets it after any sign that the server may have crashed:
            a failed connection, a missing session, or a previous run without an orderly stop.
    """

    def __init__(self, report: Report, scope: str, write: Callable[[MqttMessage], None]) -> None:
        """`write` takes the values that do not come from the main connection."""
        self._report = report
        self._scope = scope
        self._write = write
        self.values = Values(scope)
        self._replay: RetainedReplay | None = None
        self._snapshot: RetainedSnapshot | None = None
        self._snapshots_work = True
        self.may_be_outdated = False

    def forget(self) -> None:
        """Forget all values. Call it for a new participant, which has none of the last values."""
        self.values = Values(self._scope)

    def expect_replay(self, filters: Sequence[str], qos: int) -> RetainedReplay:
        """Begin a replay. Call it before subscribing to filters with their retained messages."""
        self._replay = RetainedReplay(filters, qos)
        return self._replay

    def end_replay(self) -> None:
        """Take all further messages as live ones."""
        self._replay = None

    def is_replayed(self, message: MqttMessage) -> bool:
        """Count a message with the retain flag, and return whether a subscription has caused it."""
        return self._replay is not None and self._replay.takes(message)

    @property
    def seems_complete(self) -> bool:
        """Whether the replay seems to have ended, or none is expected.

        A changed value that `is_replayed` is then more likely its topic's first live one.
        """
        return self._replay is None or self._replay.seems_complete

    def mark_of(self, message: MqttMessage) -> bytes:
        """Return the header value for a replayed message."""
        is_superseded = self.may_be_outdated and self.values.is_superseded(message)
        return SUPERSEDED if is_superseded else REPLAYED

    def add(self, message: MqttMessage) -> None:
        """Record the value that a topic now has on the server."""
        self.values.add(message)
        if self._snapshot is not None:
            self._snapshot.outdated.add(message.topic)

    async def complete(
        self,
        connection: MqttConnection,
        server: MqttServer,
        filters: Sequence[str],
        subscribe: Callable[[], Awaitable[object]],
        started: asyncio.Event,
    ) -> None:
        """Get all retained values after connecting.

        `started` is set once the values that the server sends at once are written.

        If there is no second connection, `subscribe` has to cause a replay on the main one.
        """
        while not await connection.catch_up():
            await asyncio.sleep(QUIET_S)
        replay = self._replay
        if replay is not None and replay.queued < QUEUE_MIN:
            await replay.wait_for_pause(connection)
            started.set()
            await replay.wait(connection)
        count = 0
        if replay is None or replay.queued >= QUEUE_MIN:
            count = await self._read_snapshot(connection, server, filters, started)
            if replay is None and not count:  # an ACL may hide them from another client id
                replay = self.expect_replay(filters, qos=1)
                await subscribe()
                await connection.catch_up()
                await replay.wait_for_pause(connection)
            started.set()
            if replay is not None:
                await replay.wait(connection)
        self.end_replay()
        if replay is not None:
            self._report_size(max(count, replay.count), 0 if count else replay.queued)
        else:
            self._report_size(count, unchecked=0)

    async def _read_snapshot(
        self,
        connection: MqttConnection,
        server: MqttServer,
        filters: Sequence[str],
        started: asyncio.Event,
    ) -> int:
        if not self._snapshots_work:
            return 0
        self._snapshot = RetainedSnapshot(connection, self.values, self._write)
        try:
            return await self._snapshot.read(server, filters, started)
        except OSError as error:
            _LOG.info("cannot read the retained messages on a second connection: %s", error)
            return 0
        finally:
            self._snapshot = None
            # A server with one connection per user ends the main one.
            self._snapshots_work = not connection.closed.done()

    def _report_size(self, count: int, unchecked: int) -> None:
        """Report it if there are so many retained values that the server may have dropped some.

        `unchecked` counts the values of a replay at QoS 1 that no snapshot has completed.
        """
        advice = "in Mosquitto, set max_queued_messages above their number"
        text = (
            f"retained messages may be missing: the server has sent {unchecked} through a queue "
            f"that drops the excess, and a second client cannot read them; {advice}"
        )
        if unchecked >= QUEUE_DEFAULT:
            self._report.gap(text, SERVER_QUEUE)
        elif unchecked >= QUEUE_MIN:
            self._report.warn(text)
        elif count >= QUEUE_DEFAULT:  # Mosquitto 2.0.16 and later also limit QoS 0
            self._report.warn(
                f"over {QUEUE_DEFAULT:,} retained messages: a server that sends them faster than "
                f"they are read may drop some, and live messages with them; {advice}"
            )


def random_client_id() -> str:
    """Return a client id that no other client has."""
    return f"orderwire{secrets.token_hex()}"[:CLIENT_ID_MAX]
