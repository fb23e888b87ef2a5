"""Publishes Orderwire's samples on an MQTT server, in order and once if the server allows it.

An MQTT 5 server throttles with a reason code, and a 3.1.1 server by not acknowledging. Both cause a
retry after a pause. A retry after a late acknowledgement or a broken connection can deliver a
sample twice. A sample is dropped and counted if it is too old or too large, if the server refuses
it, or if `ATTEMPTS_MAX` connections end while it is unacknowledged.
"""

import asyncio
import math
import time
from collections import deque
from collections.abc import Callable
from functools import lru_cache
from typing import Any

import msgspec

from orderwire.base import MessageTooLargeError
from orderwire.base.backoff import Backoff
from orderwire.base.names import topic_name
from orderwire.participant import Sample
from orderwire.recorder.inbound import WRITERS_MAX
from orderwire.recorder.mqtt.connection import THROTTLING, MqttConnection, Protocol, pack
from orderwire.recorder.mqtt.names import is_topic, to_mqtt
from orderwire.recorder.mqtt.properties import TOPIC, properties_of
from orderwire.recorder.report import Report

SEND_WINDOW = 20
"""The most unacknowledged publications, unless an MQTT 5 server states its limit."""
SEND_WINDOW_MAX = 256
GROW_S, IDLE_S = 1.0, 10.0
"""The window doubles after samples have waited for `GROW_S`, and is 1 again after `IDLE_S`."""
THROTTLED_S = 600.0
"""The window stays at 1 for this long after the server has throttled."""
RETRY_MIN_S, RETRY_MAX_S = 0.05, 2.0
ACKNOWLEDGE_S, ACKNOWLEDGE_MAX_S = 2.0, 30.0
"""How long a server that responds to pings may take to acknowledge. A late response doubles it."""
GAP_MIN_S, GAP_MAX_S, GAP_DECAY_S = 0.002, 1.0, 10.0
"""The pause between publications doubles when one is ignored, and then decays."""
ATTEMPTS_MAX = 5
"""An MQTT 3.1.1 server can refuse a publication only by disconnecting."""
_FAILURE = 0x80
_REFUSALS = {
    0x87: "Not authorized",
    0x90: "Topic name invalid",
    0x95: "Packet too large",
    0x99: "Payload format invalid",
}
_PACKET_OVERHEAD_BYTES = 9

_mqtt_name = lru_cache(WRITERS_MAX)(to_mqtt)


class Publication(msgspec.Struct):
    """A sample on its way to the server."""

    sample: Sample
    topic: str
    retain: bool
    publisher: str
    """The bridge's name."""
    expires_s: float
    """A value of `time.monotonic()`, or infinity."""
    order: int = 0
    mid: int = 0
    """The packet id of an attempt on this connection whose acknowledgement is overdue."""


def topic_of(sample: Sample) -> str:
    """Return the MQTT name of a sample's topic."""
    if TOPIC in sample.headers:
        whole = sample.headers[TOPIC].decode(errors="replace")
        if topic_name(whole) == sample.topic and is_topic(whole):
            return whole
    return _mqtt_name(sample.topic)


class MqttPublisher:
    """Keeps each publication until the server has accepted it or refused it for good.

    A server may throttle one publication and accept the next, so only a window of 1 keeps their
    order for certain. The window therefore opens only for a flow that one publication per round
    trip cannot carry, and retries are sent one at a time.
    """

    def __init__(
        self,
        report: Report,
        on_sent: Callable[[Publication], None],
        on_result: Callable[[Publication, bool], None],
    ) -> None:
        """`on_result` follows `on_sent` with whether the server has accepted that attempt."""
        self._report, self._on_sent, self._on_result = report, on_sent, on_result
        self._connection: MqttConnection | None = None
        self._in_flight: dict[int, Publication] = {}
        """By packet id, the publications that await a response on the present connection."""
        self._retries: deque[Publication] = deque()
        """Sorted by `order`. No new publication is sent until it is empty."""
        self._count = self._waiting = 0
        """The last `order` that was assigned, and the number of callers in `wait_ready`."""
        self._attempts = 0
        """Connections that ended while the oldest publication was unacknowledged."""
        self._window, self._window_max = 1, SEND_WINDOW
        """How many publications may be in flight now, and at most on this connection."""
        self._grows_at = self._responded_at = -math.inf
        self._gap_s = 0.0
        self._ack_timeout = Backoff(ACKNOWLEDGE_S, ACKNOWLEDGE_MAX_S)
        self._backoff = Backoff(RETRY_MIN_S, RETRY_MAX_S)
        self._pause: asyncio.TimerHandle | None = None
        self._progress, self._has_sent = asyncio.Event(), asyncio.Event()

    @property
    def unacknowledged(self) -> int:
        """The publications that are in flight or wait for a retry."""
        return len(self._in_flight) + len(self._retries)

    def connect(self, connection: MqttConnection) -> None:
        """Start publishing on a connection."""
        self._connection, self._window = connection, 1
        limit = connection.limits.get("ReceiveMaximum", SEND_WINDOW)
        self._window_max = min(limit, SEND_WINDOW_MAX)
        self._retry()

    def disconnect(self) -> None:
        """Keep the unacknowledged publications for the next connection."""
        connection, self._connection = self._connection, None
        if connection is not None and connection.is_throttled:
            self._throttle()
        else:
            self._attempts += bool(self._in_flight)
        self._requeue(*self._in_flight)
        for publication in self._retries:
            publication.mid = 0
        if self._attempts >= ATTEMPTS_MAX:
            self._attempts, topic = 0, self._retries.popleft().sample.topic
            text = f"dropping a sample of {topic!r}: the server disconnects whenever it is sent"
            self._report.drop("out", "refused", text)
            self._progress.set()

    async def wait_ready(self) -> None:
        """Wait until `publish` may be called."""
        if time.monotonic() > self._responded_at + IDLE_S:
            self._window = 1
        self._waiting += 1
        try:
            while (
                not self._connection
                or self._retries
                or self._pause
                or len(self._in_flight) >= self._window
            ):
                self._progress.clear()
                await self._progress.wait()
        finally:
            self._waiting -= 1

    async def flush(self) -> None:
        """Wait until no publication is unacknowledged."""
        while self.unacknowledged:
            self._progress.clear()
            await self._progress.wait()

    def publish(self, publication: Publication) -> None:
        """Send a new publication, or count it as dropped."""
        self._count = publication.order = self._count + 1
        self._send(publication)

    def _send(self, publication: Publication) -> None:
        connection, sample, topic = self._connection, publication.sample, publication.topic
        assert connection is not None
        if (lifetime_s := publication.expires_s - time.monotonic()) <= 0:
            self._attempts = 0
            text = f"dropping samples of {sample.topic!r} that are older than --max-age-ms"
            self._report.drop("out", "stale", text)
            return
        limits, properties = connection.limits, None
        if connection.protocol is Protocol.V5:
            try:
                properties = _properties(publication, lifetime_s, limits.get("MaximumPacketSize"))
            except MessageTooLargeError as error:
                self._report.drop("out", "too_large", f"dropping a sample of {topic!r}: {error}")
                return
        if not limits.get("MaximumQoS", 1):
            self._report.warn("the MQTT server accepts only QoS 0, so it confirms no sample")
        retain = publication.retain and bool(limits.get("RetainAvailable", True))
        mid = connection.publish(topic, sample.data, retain, properties, publication.mid)
        self._in_flight[mid] = publication
        self._on_sent(publication)
        self._has_sent.set()

    def acknowledged(self, mid: int, code: int) -> None:
        """Handle a PUBACK with its reason code."""
        now = self._responded_at = time.monotonic()
        self._attempts = 0
        if code in THROTTLING and mid in self._in_flight:
            self._report.warn(f"the MQTT server throttles --out ({THROTTLING[code]}); retrying")
            self._in_flight[mid].mid = 0
            self._on_result(self._in_flight[mid], False)
            self._requeue(mid)
            self._throttle()
            return
        if mid not in self._in_flight:
            self._ack_timeout.increase()
        if (publication := self._in_flight.pop(mid, None) or self._take_late(mid)) is None:
            return
        self._on_result(publication, code < _FAILURE)
        if code < _FAILURE:
            self._report.events["out", "forwarded"] += 1
            self._backoff.reset()
            if self._retries and self._retries[0].order < publication.order:
                self._report.warn("the MQTT server has accepted samples ahead of a throttled one")
        else:
            reason = _REFUSALS.get(code, f"reason code {code:#x}")
            text = f"the server refuses {publication.sample.topic!r}: {reason}"
            self._report.drop("out", "refused", text)
        self._pace(now)
        self._retry()

    def _pace(self, now: float) -> None:
        self._gap_s *= 1 - self._gap_s / GAP_DECAY_S
        if self._gap_s > GAP_MIN_S:
            self._pause_for(self._gap_s)
        if not self._waiting and not self._in_flight:
            self._grows_at = max(self._grows_at, now + GROW_S)
        elif now >= self._grows_at:
            if now < self._grows_at + GROW_S:  # otherwise the server has stalled
                self._window = min(2 * self._window, self._window_max)
            self._grows_at = now + GROW_S

    def _take_late(self, mid: int) -> Publication | None:
        """Cancel the retry of a publication whose acknowledgement was only slow."""
        for index, publication in enumerate(self._retries):
            if publication.mid == mid:
                del self._retries[index]
                return publication
        return None

    def _requeue(self, *mids: int) -> None:
        retries = [*self._retries, *map(self._in_flight.pop, mids)]
        self._retries = deque(sorted(retries, key=lambda each: each.order))

    def _throttle(self) -> None:
        self._window, self._grows_at = 1, time.monotonic() + THROTTLED_S
        self._pause_for(self._backoff.next())

    def _pause_for(self, seconds: float) -> None:
        def end_pause() -> None:
            self._pause = None
            self._retry()

        if self._pause is None:
            self._pause = asyncio.get_running_loop().call_later(seconds, end_pause)

    def _retry(self) -> None:
        while self._retries and self._connection and not (self._in_flight or self._pause):
            self._send(self._retries.popleft())
        self._progress.set()

    async def watch(self, connection: MqttConnection) -> None:
        """Repeat the publications that an MQTT 3.1.1 server ignores, until cancelled.

        That version has no reason codes, so a server throttles by not acknowledging. A slow link
        or a stalled server also delays the pings, and causes no retry.
        """
        while True:
            while not self._in_flight:
                self._has_sent.clear()
                await self._has_sent.wait()
            mid, oldest = next(iter(self._in_flight.items()))
            for _ in range(2):
                await asyncio.sleep(self._ack_timeout.delay / 2)
                if self._in_flight.get(mid) is not oldest or await connection.ping() is None:
                    break
            else:
                self._repeat_ignored(mid, oldest)

    def _repeat_ignored(self, mid: int, oldest: Publication) -> None:
        if self._in_flight.get(mid) is oldest:
            self._report.warn("the MQTT server does not acknowledge some --out samples; retrying")
            if not oldest.mid:
                self._gap_s = min(2 * max(self._gap_s, GAP_MIN_S), GAP_MAX_S)
            for each, publication in self._in_flight.items():
                publication.mid = each
                self._on_result(publication, False)
            self._requeue(*self._in_flight)
            self._throttle()


def _properties(publication: Publication, lifetime_s: float, packet_bytes_max: int | None) -> Any:
    """Return paho's `Properties`. Raises MessageTooLargeError."""
    attributes = properties_of(publication.sample, publication.publisher)
    if lifetime_s < math.inf:  # it also expires in the queue of an absent subscriber
        attributes["MessageExpiryInterval"] = math.ceil(lifetime_s)
    properties = pack("PUBLISH", attributes)
    if packet_bytes_max:
        size = len(publication.topic.encode()) + len(properties.pack())
        if size + len(publication.sample.data) + _PACKET_OVERHEAD_BYTES > packet_bytes_max:
            raise MessageTooLargeError(f"it exceeds the server's {packet_bytes_max} bytes")
    return properties
