"""Reads Mosquitto's count of the messages that it has dropped, for all its clients together.

Every `sys_interval`, Mosquitto publishes its uptime, and then the count if that has changed. Some
versions let the retained count expire, so only the uptime shows that the counter is there.

The topics have a connection of their own. In the bridge's session they would wait behind the queue
that they describe, and fill it while the bridge is away.
"""

import asyncio
import logging
import math
import re
import time

from msgspec.structs import replace

from orderwire.recorder.mqtt.connection import MqttConnection, MqttServer, Protocol
from orderwire.recorder.mqtt.packets import MqttMessage
from orderwire.recorder.mqtt.retained import random_client_id

_LOG = logging.getLogger(__name__)

DROPPED = "$SYS/broker/publish/messages/dropped"
UPTIME = "$SYS/broker/uptime"
REPORT_S = 12.5
"""By default, Mosquitto reports every 11 s."""
_SECONDS = re.compile(rb"([0-9]{1,12}) seconds")


class DropCounter:
    """Times are values of `time.monotonic()`.

    Attributes:
        since_s (float): Each drop after this time shows in `rose_s`. Infinity without a counter.
        rose_s (float): When a higher count last arrived.
        has_tried (asyncio.Event): Set from the end of `open` until `close`.
    """

    def __init__(self) -> None:
        self.since_s = math.inf
        self.rose_s = -math.inf
        self.has_tried = asyncio.Event()
        self._connection: MqttConnection | None = None
        self._is_allowed = True
        self._count: bytes | None = None
        self._uptime_s: int | None = None
        self._started_s = math.inf
        """The server has started by this time."""
        self._reported = asyncio.Event()
        """Set by each report, and by the end of the connection."""

    @property
    def is_open(self) -> bool:
        """Whether the counter is being read."""
        return self._connection is not None and not self._connection.closed.done()

    async def open(self, server: MqttServer, main: MqttConnection) -> None:
        """Begin to read the counter, if the server has one and lets a second client read it."""
        if self._is_allowed and not self.is_open:
            server = replace(server, client_id=random_client_id(), session_s=0)
            protocol = Protocol.V5 if main.protocol is Protocol.V5 else Protocol.V311
            connection = MqttConnection(server, protocol, self._receive, lambda _mid, _code: None)
            try:
                await self._subscribe(connection)
            except OSError as error:
                _LOG.info("cannot read the MQTT server's count of dropped messages: %s", error)
            finally:
                if connection is not self._connection:
                    connection.close()
                # A server with one connection per user ends the main one.
                self._is_allowed = not main.closed.done()
        self.has_tried.set()

    async def _subscribe(self, connection: MqttConnection) -> None:
        self._disconnect()
        await connection.open()
        for topic in DROPPED, UPTIME:
            await connection.subscribe_one(topic, qos=0, keeps_flag=False)
        await connection.ping()
        if self._uptime_s is None:
            raise OSError(f"it publishes no {UPTIME}, or its ACL hides that")
        self._connection = connection
        connection.closed.add_done_callback(lambda _: self._reported.set())
        self.since_s = time.monotonic() - (self._uptime_s if self._count == b"0" else 0)

    def _receive(self, message: MqttMessage) -> None:
        if message.topic == UPTIME and (seconds := _SECONDS.fullmatch(message.payload)):
            self._uptime_s = int(seconds[1])
            self._started_s = time.monotonic() - self._uptime_s + 1  # it counts whole seconds
            self._reported.set()
        elif message.topic == DROPPED:
            if not message.retain and message.payload not in (self._count, b"0"):
                self.rose_s = time.monotonic()
            self._count = message.payload

    async def has_run_since(self, time_s: float) -> bool:
        """Return whether the uptime shows that the server has not restarted after a time."""
        if self._started_s >= time_s:  # the retained uptime is that of the last report
            await self.wait_for_report(REPORT_S)
        return self.is_open and self._started_s < time_s

    async def wait_closed(self) -> None:
        """Wait until the counter's connection has failed."""
        if self._connection is not None:
            await asyncio.wait([self._connection.closed])

    async def wait_for_report(self, timeout_s: float) -> bool:
        """Wait until `rose_s` includes all drops so far. Return False if that does not happen."""
        if (connection := self._connection) is None:
            return False
        try:
            async with asyncio.timeout(timeout_s):
                await _round_trip(connection)  # an earlier report may still be on its way
                if self.is_open:
                    self._reported.clear()
                await self._reported.wait()
                await _round_trip(connection)  # the count follows the uptime
        except (TimeoutError, ConnectionError):
            return False
        return True

    def close(self) -> None:
        """Stop reading the counter."""
        self.has_tried.clear()
        self._disconnect()

    def _disconnect(self) -> None:
        self._count = self._uptime_s = None
        self.since_s = math.inf
        if self._connection is not None:
            self._connection.close()
            self._connection = None


async def _round_trip(connection: MqttConnection) -> None:
    while await connection.ping() is None:
        if connection.closed.done():
            raise ConnectionError
