"""Judges whether the queue that the server keeps for the bridge has overflowed.

MQTT does not report that. Two things show it nevertheless. A backlog that is shorter than the queue
was never cut, which makes a stop harmless. And Mosquitto assigns a packet id before it drops a
message, so a jump in otherwise consecutive ids is a loss, whatever has delayed the bridge.
"""

import time
from collections import deque

from orderwire.bridges.mqtt.connection import RECEIVE_MAX
from orderwire.bridges.mqtt.packets import Message
from orderwire.bridges.report import Report

WINDOW_MIN = 10
"""A server with a backlog keeps at least this many messages in flight."""
DRAIN_S = 60.0
"""A backlog that lasts longer proves nothing."""
JUMP_MAX = 60_000
"""A greater difference of two ids is a step back, on a server that reuses them."""
_IDS = 65_535
_WARNING_S = 10.0


class ServerQueue:
    """Follows the messages of one run.

    Attributes:
        is_draining (bool): Whether the backlog of the last stop is still being measured. Messages
            must then be acknowledged without a delay, so that only a backlog fills the window.
    """

    def __init__(self, report: Report, size: int) -> None:
        """`size` is the server's limit, or 0 if it has none."""
        self._report, self._size = report, size
        self.is_draining = False
        self._received = self._most_unacknowledged = 0
        self._drained_below, self._drain_until_s = WINDOW_MIN, time.monotonic() + DRAIN_S
        self._last_id: int | None = None
        self._has_connected = self._has_consecutive_ids = False
        self._marks = deque([(0, time.monotonic())])
        """Values of `_received` with their times, back to one that precedes a whole queue."""
        self._warn_at = 0.0

    def connect(self, *, has_session: bool, is_version_5: bool) -> None:
        """Before version 5, Mosquitto also skips an id for each overlapping subscription."""
        is_first, self._has_connected = not self._has_connected, True
        self.is_draining = is_first and has_session and self._report.recording.can_resume
        self._has_consecutive_ids = is_version_5
        self._most_unacknowledged += WINDOW_MIN  # the first check comes too early

    def disconnect(self) -> None:
        """Forget the ids, because the next connection repeats some."""
        self._last_id, self.is_draining = None, False

    def add(self, messages: list[Message], unacknowledged: int) -> None:
        """Count messages with QoS 1."""
        self._most_unacknowledged = max(self._most_unacknowledged, unacknowledged)
        self._received += len(messages)
        last_id = self._last_id
        for message in messages:
            if last_id is not None and message.mid != last_id + 1:
                self._check_jump((message.mid - last_id - 1) % _IDS)
            # `Retained` completes a replay that the queue has cut.
            last_id = None if message.retain or message.dup else message.mid
        self._last_id = last_id

    def add_unqueued(self) -> None:
        """Note a message with QoS 0. A server does not keep those for a stopped bridge."""
        recording = self._report.recording
        if recording.is_resumable:
            recording.is_resumable = self.is_draining = False
            recording.set_missed_nothing(False)

    def check(self, unacknowledged: int) -> None:
        """Call this about once a second."""
        marks = self._marks
        if self._received != marks[-1][0]:
            marks.append((self._received, time.monotonic()))
        while len(marks) > 1 and marks[1][0] + self._size + RECEIVE_MAX <= self._received:
            marks.popleft()
        if self.is_draining:
            self._check_backlog()
        self._most_unacknowledged = unacknowledged

    def _check_backlog(self) -> None:
        if 0 < self._size <= self._received or time.monotonic() > self._drain_until_s:
            self.is_draining = False
        elif not self._size or self._most_unacknowledged < self._drained_below:
            self.is_draining = False
            self._report.recording.set_missed_nothing(True)
        # A backlog keeps the window full, and this many have fitted into it.
        self._drained_below = max(self._drained_below, self._most_unacknowledged // 4)

    def _check_jump(self, skipped: int) -> None:
        if skipped > JUMP_MAX:
            self._has_consecutive_ids = False
        if not (skipped and self._has_consecutive_ids):
            return
        recording, (received, since_s) = self._report.recording, self._marks[0]
        if not received and recording.interrupted_s < since_s:  # it may date from the last stop
            self.is_draining = False
            recording.set_missed_nothing(False)
        since_s = max(since_s, recording.interrupted_s)
        if time.monotonic() < self._warn_at:
            recording.add("", "server_queue", None, since_s)
            return
        self._warn_at = time.monotonic() + _WARNING_S
        self._report.gap(
            "the MQTT server has dropped messages that waited for the bridge; in Mosquitto, raise "
            "max_queued_messages",
            "server_queue",
            since_s=since_s,
        )
