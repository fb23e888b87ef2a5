"""Decides whether the server's queue for the bridge has overflowed, whatever the messages' QoS.

Two kinds of evidence meet here. A `QueueSpan` shows whether this bridge's queue can have been full.
The server's `DropCounter` shows, some seconds later, whether any client's queue was.

| The span has | The counter rose | It did not | There is no counter |
|---|---|---|---|
| A whole queue of messages | A gap | No gap | A gap |
| Enough to fill a smaller queue than the stated one | A gap | No gap | No gap |
| Less | No gap | No gap | No gap |

Until a span is decided, the run does not cover its time.
"""

import asyncio
import math
from typing import NamedTuple

from orderwire.recorder.mqtt.connection import RECEIVE_MAX
from orderwire.recorder.mqtt.drop_counter import DropCounter
from orderwire.recorder.mqtt.lag import QueueSpan
from orderwire.recorder.mqtt.server_queue import ServerQueue
from orderwire.recorder.report import Report
from orderwire.records.status.records import SERVER_QUEUE

WAIT_S = 75.0
"""How long a running bridge waits for the counter's next report."""
WINDOW_MIN = 20
"""Mosquitto's default in-flight window for MQTT 3.1.1. It drops nothing with fewer messages."""
SOCKET_BYTES = 256 << 10
"""Mosquitto queues QoS 0 only once the sockets' buffers are full, which takes about this much."""


class _Suspect(NamedTuple):
    span: QueueSpan
    is_whole_queue: bool


class Overflows:
    """Reports the overflows of one run."""

    def __init__(self, report: Report, queue: ServerQueue, counter: DropCounter) -> None:
        self._report = report
        self._queue = queue
        self._counter = counter
        self._suspects: dict[float, _Suspect] = {}
        """The undecided spans by their start."""
        self._has_suspects = asyncio.Event()

    @property
    def doubted_s(self) -> float:
        """The start of the earliest undecided span, or infinity."""
        return min(self._suspects, default=math.inf)

    def add(self, span: QueueSpan) -> None:
        """Include a span, or its continuation."""
        queue = self._queue
        is_watched = self._is_watched(span)
        is_whole_queue = 0 < queue.size <= span.messages
        if span.follows_absence:
            # The operator vouches for the absence, and an overflow would have left a jump by now.
            if queue.is_trusted and queue.ids_show_drops and span.messages > queue.size:
                self._suspects.pop(span.since_s, None)
                return
        elif is_watched and self._ids_suffice and span.size < SOCKET_BYTES:
            is_whole_queue &= span.messages >= RECEIVE_MAX  # Mosquitto sends that many at once
        fills_window = span.packet_ids >= WINDOW_MIN and not queue.ids_show_drops
        fills_socket = span.messages >= WINDOW_MIN and span.size >= SOCKET_BYTES and queue.has_qos_0
        if is_whole_queue or (is_watched and (fills_window or fills_socket)):
            self._suspects[span.since_s] = _Suspect(span, is_whole_queue)
            self._has_suspects.set()

    def _is_watched(self, span: QueueSpan) -> bool:
        """Return whether the counter covers a span. A restart of the server resets it."""
        return self._counter.since_s <= span.since_s and not span.follows_absence

    @property
    def _ids_suffice(self) -> bool:
        """Whether each drop leaves a jump in the packet ids, which `ServerQueue` reports."""
        return self._counter.is_open and self._queue.ids_show_drops and not self._queue.has_qos_0

    def on_packet_id(self) -> None:
        """Call this when a new packet id has arrived, which shows any drops of the ended spans."""
        if self._suspects and self._ids_suffice:
            self._suspects = {at: it for at, it in self._suspects.items() if not it.span.has_ended}

    async def keep_deciding(self) -> None:
        """Decide each span as soon as possible, until cancelled."""
        while True:
            await self._has_suspects.wait()
            await self._counter.has_tried.wait()
            self._has_suspects.clear()
            await self.decide(WAIT_S)

    async def decide(self, timeout_s: float) -> None:
        """Wait for the counter's next report, and decide the present spans."""
        if not (suspects := dict(self._suspects)):
            return
        has_reported = await self._counter.wait_for_report(timeout_s)
        for since_s, suspect in suspects.items():
            if since_s not in self._suspects:
                continue
            if self._suspects[since_s] is suspect:  # otherwise it has grown meanwhile
                del self._suspects[since_s]
            is_watched = self._is_watched(suspect.span)
            if is_watched and self._counter.rose_s >= since_s:
                self._queue.report_overflow(since_s)
            elif suspect.is_whole_queue and not (is_watched and has_reported):
                text = (
                    "a whole queue of messages has waited for the bridge, so the MQTT server may "
                    "have dropped further ones; if its queue is larger, give --mqtt-queue"
                )
                self._report.miss("", SERVER_QUEUE, text, None, since_s)
