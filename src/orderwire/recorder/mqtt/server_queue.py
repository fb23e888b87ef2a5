"""What the bridge knows and assumes about the queue that the server keeps for it.

MQTT does not report dropped messages, and nothing in it proves that none was dropped. A server may
discard a message before it assigns a packet id, and Sparkplug's `seq` wraps and omits commands. An
absence of the bridge is therefore unknown, unless the operator trusts the session.

Packet ids can only show a loss: a jump in otherwise consecutive ids is one. Such a jump, or a
missing session, is reported with a time that overlaps the absence, which voids the trust in it.
"""

import asyncio
import logging
import time
from collections import deque
from pathlib import Path
from typing import Literal

from orderwire.base.parsing import UNREADABLE
from orderwire.recorder.mqtt.connection import PING_S, RECEIVE_MAX, MqttConnection, Protocol
from orderwire.recorder.mqtt.packets import MqttMessage
from orderwire.recorder.report import Report
from orderwire.recorder.state_files import CheckedFile, read_state, write_state
from orderwire.records.status.assumptions import (
    MQTT_3,
    PACKET_IDS,
    QOS_0,
    REUSED_PACKET_IDS,
    TRUSTED_SESSION,
)
from orderwire.records.status.records import DISCONNECTED, SERVER_QUEUE, SESSION_LOST

_LOG = logging.getLogger(__name__)

FILE = "mqtt-packet-id.json"
JUMP_MAX = 60_000
"""A greater difference of two ids may be a step back, on a server that reuses them."""
_IDS = 65_535
_WARNING_S = 10.0


class _Saved(CheckedFile, frozen=True):
    version: Literal[1]
    last_id: int


class ServerQueue:
    """Follows the packet ids of one run, to detect messages that the server has dropped.

    Attributes:
        has_qos_0 (bool): Whether a live message has arrived with QoS 0. A server does not send
            such a message again, so a broken connection loses those in flight.
    """

    def __init__(self, report: Report, size: int, *, is_trusted: bool = False) -> None:
        """`size` is the server's limit, which bounds how long ago an overflow has begun."""
        self._report = report
        self._size = size
        self._is_trusted = is_trusted
        self.has_qos_0 = False
        self._id_assumption = PACKET_IDS
        self._received = 0
        self._last_id: int | None = None
        self._is_resuming = True
        """Whether the connection has delivered no new packet id yet."""
        self._has_lost_session = False
        self._absent_since_s: float | None = time.monotonic()
        """The start of the earliest absence whose messages may still be in the queue."""
        self._marks = deque([(0, time.monotonic())])
        """Values of `_received` with their times, back to one that precedes a whole queue."""
        self._warn_at = 0.0
        self._report_assumptions()

    def use(self, protocol: Protocol) -> None:
        """Record the connection's protocol version, which decides what packet ids can show.

        Before version 5, a server may also skip an id for each overlapping subscription.
        """
        if protocol is not Protocol.V5:
            self._id_assumption = MQTT_3
            self._report_assumptions()

    def start_session(self, *, was_expected: bool) -> None:
        """Record that the server had no session. `was_expected`: this process has had one."""
        self._last_id = None
        self._has_lost_session = True
        text = "the MQTT server has lost the session and the messages in it"
        if was_expected and self._is_trusted:
            self._report.gap(text, SESSION_LOST, since_s=self._absent_since_s)
        elif was_expected:
            self._report.gap(text, DISCONNECTED)

    async def drain(self, connection: MqttConnection) -> None:
        """Wait for the messages of the last absence, and only then excuse a trusted stop."""
        if not self._is_trusted:
            return
        while not await connection.catch_up():
            await asyncio.sleep(PING_S)
        self._absent_since_s = None
        if not self._has_lost_session:
            self._report.recording.set_missed_nothing(True)

    def disconnect(self, since_s: float) -> None:
        """Record that nothing has arrived since then. The next connection repeats some ids."""
        self._is_resuming = True
        if self._absent_since_s is None:
            self._absent_since_s = since_s

    def has_received(self, message: MqttMessage) -> bool:
        """Return whether the server is repeating a message that this run has already received."""
        return self._is_repeated(message, self._received)

    def _is_repeated(self, message: MqttMessage, depth: int) -> bool:
        if self._last_id is None or not (message.dup and self._is_resuming):
            return False
        is_recent = (self._last_id - message.mid) % _IDS < min(depth, _IDS // 2)
        return is_recent and self._id_assumption != REUSED_PACKET_IDS

    def add(self, messages: list[MqttMessage]) -> None:
        """Follow the packet ids of the messages of one read."""
        for message in messages:
            if not message.qos:
                continue
            if self._is_resuming:
                if self._is_repeated(message, _IDS):
                    continue
                self._check_first(message.mid)
            elif message.mid - 1 != self._last_id:
                self._check_jump(message.mid)
            self._last_id = message.mid
            self._received += 1

    def add_qos_0(self) -> None:
        """Record that a live message has arrived with QoS 0."""
        if not self.has_qos_0:
            self.has_qos_0 = True
            self._report_assumptions()

    def mark_time(self) -> None:
        """Record how many messages have arrived by now. Call this about once a second."""
        marks = self._marks
        if self._received != marks[-1][0]:
            marks.append((self._received, time.monotonic()))
        while len(marks) > 1 and marks[1][0] + self._size + RECEIVE_MAX <= self._received:
            marks.popleft()

    def _skipped_before(self, packet_id: int) -> int:
        if self._last_id is None or self._id_assumption != PACKET_IDS:
            return 0
        return (packet_id - self._last_id - 1) % _IDS

    def _check_first(self, packet_id: int) -> None:
        """Check that the ids continue after an absence. A server may also start again at 1."""
        self._is_resuming = False
        if self._is_trusted and packet_id != 1 and self._skipped_before(packet_id):
            self._report_loss(
                "the MQTT server has not kept all messages while the bridge was away, despite "
                "--mqtt-trust-session; check for a crash, a full queue and expiring messages"
            )

    def _check_jump(self, packet_id: int) -> None:
        skipped = self._skipped_before(packet_id)
        # A server that takes the lowest free id steps back before it exceeds the in-flight limit.
        if skipped > JUMP_MAX and packet_id <= RECEIVE_MAX:
            self._id_assumption = REUSED_PACKET_IDS
            self._report_assumptions()
        elif skipped:
            self._report_loss(
                "the MQTT server has dropped messages that waited for the bridge; in Mosquitto, "
                "raise max_queued_messages"
            )

    def _report_loss(self, text: str) -> None:
        recording = self._report.recording
        _, since_s = self._marks[0]
        if not self._is_trusted:  # each earlier interruption is a gap of its own
            since_s = max(since_s, recording.interrupted_s)
        if time.monotonic() < self._warn_at:
            recording.add("", SERVER_QUEUE, None, since_s)
            return
        self._warn_at = time.monotonic() + _WARNING_S
        self._report.gap(text, SERVER_QUEUE, since_s=since_s)

    def _report_assumptions(self) -> None:
        names = [self._id_assumption]
        if self.has_qos_0:
            names.append(QOS_0)
        if self._is_trusted:
            names.append(TRUSTED_SESSION)
        keeps_messages = self._is_trusted and not self.has_qos_0
        self._report.recording.assume(tuple(names), source_keeps_messages=keeps_messages)

    def load(self, directory: Path) -> None:
        """Load the last packet id that the previous run saved at its stop.

        The file is removed, because a kill would leave it out of date.
        """
        path = directory / FILE
        try:
            saved = read_state(path, _Saved)
            path.unlink()
        except FileNotFoundError:
            return
        except (OSError, *UNREADABLE) as error:
            _LOG.warning("ignoring the last MQTT packet id in %s: %s", path, error)
            return
        if self._report.recording.can_resume:
            self._last_id = saved.last_id

    def save(self, directory: Path) -> None:
        """Save the last packet id, so that the next run can check that the ids continue."""
        if self._is_trusted and self._last_id is not None and self._id_assumption == PACKET_IDS:
            try:
                write_state(directory / FILE, _Saved(version=1, last_id=self._last_id), sync=True)
            except OSError as error:
                _LOG.warning("cannot save the last MQTT packet id: %s", error)
