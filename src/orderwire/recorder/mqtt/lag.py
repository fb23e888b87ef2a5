"""Measures how far the bridge is behind its server, for which MQTT has no field.

A ping's response follows all that the server had sent or buffered before it. Only messages that
wait for space in the server's in-flight window come later. If that window was not full, the ping
therefore shows that the queue was *empty*: all that arrives afterwards was published after the ping
was sent. The window's size is unknown, and Mosquitto 2.0 exceeds it while it has a queue. But it
was not full if nothing was in flight, if less was than at the ping before, or if more arrives
without an acknowledgement.

The messages between two such pings are a `QueueSpan`. The queue never held more of them at once.
If the last such ping is over `BEHIND_S` old, arriving messages may have waited that long. A link
that loses only the pings delays nothing, so that also needs a late response, a silence or a rush.
"""

import math
import time
from collections.abc import Callable
from typing import NamedTuple

from orderwire.base import NS_PER_S
from orderwire.net.clock import GroupClock
from orderwire.recorder.mqtt.connection import ConnectionTotals, MqttConnection

BEHIND_S = 5.0
"""A message that may have waited for longer is marked. A busy machine causes shorter delays."""
CAUGHT_UP_S = 2.0
"""The same limit after an absence, and once the bridge is behind."""
PING_INTERVAL_S = 0.5
RUSH_BYTES = 64 << 10
"""If this much arrives before a response, the link is congested."""
_uptime_ns = GroupClock().monotonic_ns


class QueueSpan(NamedTuple):
    """What has arrived since the server's queue was last found empty."""

    since_s: float
    messages: int
    packet_ids: int
    """The messages with a QoS above 0."""
    size: int
    follows_absence: bool
    has_ended: bool


class _Response(NamedTuple):
    sent: ConnectionTotals
    received: ConnectionTotals
    unacknowledged: int


class ServerLag:
    """Follows the connections of one run. Times are values of `time.monotonic()`.

    Attributes:
        is_behind (bool): Whether the messages that arrive now may have waited for too long.
        empty_s (float): The messages that were published before this time have arrived.
        follows_stop (bool): Whether the queue may still have messages from before this run.
        heard_s (float): When a message or a response last arrived.
    """

    def __init__(self, messages_per_ping: int, on_span: Callable[[QueueSpan], None]) -> None:
        """`on_span` gets each span when it ends, and periodically before that."""
        self._messages_per_ping = messages_per_ping
        self._on_span = on_span
        self.is_behind = self.follows_stop = self._follows_absence = False
        self.empty_s = self.heard_s = time.monotonic()
        self._connection: MqttConnection | None = None
        self._start = ConnectionTotals(self.empty_s)
        """The connection's totals at `empty_s`."""
        self._undecided: _Response | None = None
        """The last response, if the window may have been full."""
        self._pinged_at = 0
        """The connection's total of messages at the last ping."""
        self._has_connected = False
        self._suspended_s = _suspended_s()
        self._saved_ms: int | None = None
        """The previous run's `earliest_ms`."""

    def resume(self, saved_ms: int | None) -> None:
        """Take the previous run's `earliest_ms`, unless the clock has gone back since."""
        is_past = saved_ms is not None and saved_ms <= time.time() * 1_000
        self._saved_ms = saved_ms if is_past else None

    @property
    def earliest_ms(self) -> int | None:
        """The Unix time after which all messages that arrive from now on were published."""
        if self.follows_stop or not self._has_connected:
            return self._saved_ms
        return int((time.time() - time.monotonic() + self.empty_s) * 1_000)

    @property
    def earliest_s(self) -> float:
        """The same on the monotonic clock, or minus infinity if it is unknown."""
        if not self.follows_stop:
            return self.empty_s
        if self._saved_ms is None:
            return -math.inf
        return self._saved_ms / 1_000 - time.time() + time.monotonic()

    def connect(self, connection: MqttConnection) -> None:
        """Follow a connection that is about to open."""
        if not self._has_connected:
            self._has_connected = self.is_behind = self.follows_stop = True
        self._count_suspension()
        self._connection = connection
        connection.on_ping_response = self._on_response
        self._start = connection.totals()
        self._follows_absence = True
        self._pinged_at = 0
        self._undecided = None

    def start_session(self) -> None:
        """Record that the server had no session, and so no queue."""
        self.empty_s = self.heard_s = time.monotonic()
        self.is_behind = self.follows_stop = self._follows_absence = False

    def disconnect(self) -> None:
        """Report the span that the connection's end has cut short."""
        if (connection := self._connection) is not None:
            self._on_span(self._span(connection.totals(), has_ended=False))
            if not self.is_behind and self._undecided is None:
                self.empty_s = max(self.empty_s, self.heard_s - PING_INTERVAL_S)
            self._connection = None

    @property
    def is_settled(self) -> bool:
        """Whether nothing suggests that messages are waiting."""
        if self.is_behind or time.monotonic() > self.empty_s + CAUGHT_UP_S:
            return False
        received = self._connection.messages if self._connection else self._start.messages
        return received - self._start.messages < 2 * self._messages_per_ping

    @property
    def _limit_s(self) -> float:
        return CAUGHT_UP_S if self.is_behind or self._follows_absence else BEHIND_S

    def tick(self) -> None:
        """Call this every `PING_INTERVAL_S`."""
        self._count_suspension()
        if self._connection is not None:
            self._on_span(self._span(self._connection.totals(), has_ended=False))
            self._ping()

    def on_read(self) -> None:
        """Call this before using `is_behind` for the messages of a read."""
        if (connection := self._connection) is None:
            return
        now_s = time.monotonic()
        last = self._undecided
        has_grown = last is not None and connection.unacknowledged > last.unacknowledged
        if last is not None and has_grown and connection.acknowledged == last.sent.acknowledged:
            self._on_empty(last, now_s)
        if not self.is_behind and now_s > self.empty_s + self._limit_s:
            was_silent = now_s > self.heard_s + self._limit_s - PING_INTERVAL_S
            self.is_behind = was_silent or connection.size - self._start.size > RUSH_BYTES
        self.heard_s = now_s
        if self.is_behind or connection.messages - self._pinged_at >= self._messages_per_ping:
            self._ping()

    def on_acknowledged(self) -> None:
        """Call this after sending acknowledgements, which make space in the window."""
        if self._undecided is not None:
            self._ping()

    def _ping(self) -> None:
        if self._connection is not None and self._connection.ping_unless_waiting():
            self._pinged_at = self._connection.messages

    def _on_response(self, sent: ConnectionTotals, unacknowledged: int) -> None:
        if (connection := self._connection) is None:
            return
        response = _Response(sent, connection.totals(), unacknowledged)
        self.heard_s = now_s = response.received.time_s
        if unacknowledged < (self._undecided.unacknowledged if self._undecided else 1):
            self._on_empty(response, now_s)
        else:
            self._undecided = response
            self.is_behind |= now_s > self.empty_s + self._limit_s
        has_made_space = connection.acknowledged > sent.acknowledged
        if has_made_space if self._undecided else self.is_behind:  # a further ping can show more
            self._ping()

    def _on_empty(self, response: _Response, now_s: float) -> None:
        span = self._span(response.received, has_ended=True)
        self._start = response.sent
        self.empty_s = max(self.empty_s, response.sent.time_s)
        self.is_behind = now_s > self.empty_s + self._limit_s
        self.follows_stop = self._follows_absence = False
        self._undecided = None
        self._on_span(span)

    def _span(self, end: ConnectionTotals, *, has_ended: bool) -> QueueSpan:
        start = self._start
        return QueueSpan(
            since_s=self.empty_s,
            messages=end.messages - start.messages,
            packet_ids=end.packet_ids - start.packet_ids,
            size=end.size - start.size,
            follows_absence=self._follows_absence,
            has_ended=has_ended,
        )

    def _count_suspension(self) -> None:
        """Move the past back by the time that the machine has slept, which the clock omits."""
        slept_s = _suspended_s() - self._suspended_s
        if slept_s > PING_INTERVAL_S:
            self._suspended_s += slept_s
            self.empty_s -= slept_s
            self.heard_s -= slept_s


def _suspended_s() -> float:
    return _uptime_ns() / NS_PER_S - time.monotonic()
