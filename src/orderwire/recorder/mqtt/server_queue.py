"""What the bridge knows and assumes about the queue that the server keeps for it.

MQTT does not report dropped messages, and nothing in it proves that none was dropped. A server may
discard a message before it assigns a packet id, and Sparkplug's `seq` wraps and omits commands. An
absence of the bridge is therefore unknown, unless the operator trusts the session.

Packet ids can only show a loss: a jump in otherwise consecutive ids is one. Such a jump, or a
missing session, is reported with a time that overlaps the absence, which voids the trust in it.
`Overflows` finds the losses that leave no jump.
"""

import asyncio
import logging
import time
from collections import deque
from pathlib import Path
from typing import Literal

from orderwire.base.parsing import UNREADABLE
from orderwire.recorder.mqtt.connection import PING_S, RECEIVE_MAX, MqttConnection, Protocol
from orderwire.recorder.mqtt.packets import PACKET_IDS
from orderwire.recorder.report import Report
from orderwire.recorder.state_files import CheckedFile, read_state
from orderwire.records.status.assumptions import DROP_COUNTER, QUEUE_SIZE, TRUSTED_SESSION
from orderwire.records.status.records import DISCONNECTED, SERVER_QUEUE, SESSION_LOST

_LOG = logging.getLogger(__name__)

FILE = "mqtt-packet-id.json"
JUMP_MAX = 60_000
"""A greater difference of two ids may be a step back, on a server that reuses them."""
_WARNING_S = 10.0


class _Saved(CheckedFile, frozen=True):
    version: Literal[1]
    last_id: int


class ServerQueue:
    """Follows the packet ids of one run, to detect messages that the server has dropped.

    Attributes:
        has_qos_0 (bool): Whether a live message has arrived with QoS 0. A server does not send
            such a message again, so a broken connection loses those in flight.
        ids_show_drops (bool): Whether a jump in the packet ids means that messages were dropped.
    """

    def __init__(self, report: Report, size: int, *, is_trusted: bool = False) -> None:
        """`size` is the server's limit, which bounds how long ago an overflow has begun."""
        self._report = report
        self.size = size
        self.is_trusted = is_trusted
        self.has_qos_0 = False
        self.ids_show_drops = True
        self._assumptions: set[str] = set()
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
            self.ids_show_drops = False

    def start_session(self, *, was_expected: bool) -> None:
        """Record that the server had no session. `was_expected`: this process has had one."""
        self._last_id = None
        self._has_lost_session = True
        text = "the MQTT server has lost the session and the messages in it"
        if was_expected and self.is_trusted:
            self._report.gap(text, SESSION_LOST, since_s=self._absent_since_s)
        elif was_expected:
            self._report.gap(text, DISCONNECTED)

    async def drain(self, connection: MqttConnection) -> None:
        """Wait for the messages of the last absence, and only then excuse a trusted stop."""
        if not self.is_trusted:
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

    def add(self, packet_id: int) -> None:
        """Follow the packet id of a message that is no repeat."""
        if self._is_resuming:
            self._check_first(packet_id)
        elif packet_id - 1 != self._last_id:
            self._check_jump(packet_id)
        self._last_id = packet_id
        self._received += 1

    def skip(self, packet_id: int) -> None:
        """Pass over the packet id of a repeat, which can lie between new messages after a kill."""
        if not self._is_resuming and self._last_id == packet_id - 1:
            self._last_id = packet_id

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
        while len(marks) > 1 and marks[1][0] + self.size + RECEIVE_MAX <= self._received:
            marks.popleft()

    def _skipped_before(self, packet_id: int) -> int:
        if self._last_id is None or not self.ids_show_drops:
            return 0
        return (packet_id - self._last_id - 1) % PACKET_IDS

    def _check_first(self, packet_id: int) -> None:
        """Check that the ids continue after an absence. A server may also start again at 1."""
        self._is_resuming = False
        if self.is_trusted and packet_id != 1 and self._skipped_before(packet_id):
            self._report_loss(
                "the MQTT server has not kept all messages while the bridge was away, despite "
                "--mqtt-trust-session; check for a crash, a full queue and expiring messages"
            )

    def _check_jump(self, packet_id: int) -> None:
        skipped = self._skipped_before(packet_id)
        # A server that takes the lowest free id steps back before it exceeds the in-flight limit.
        if skipped > JUMP_MAX and packet_id <= RECEIVE_MAX:
            self.ids_show_drops = False
        elif skipped:
            self.report_overflow()

    def report_overflow(self, since_s: float | None = None) -> None:
        """Report dropped messages, by default since a whole queue ago."""
        self._report_loss(
            "the MQTT server has dropped messages that waited for the bridge; in Mosquitto, "
            "raise max_queued_messages",
            since_s,
        )

    def _report_loss(self, text: str, since_s: float | None = None) -> None:
        recording = self._report.recording
        if since_s is None:
            _, since_s = self._marks[0]
            if not self.is_trusted:  # each earlier interruption is a gap of its own
                since_s = max(since_s, recording.interrupted_s)
        if time.monotonic() < self._warn_at:
            recording.add("", SERVER_QUEUE, None, since_s)
            return
        self._warn_at = time.monotonic() + _WARNING_S
        self._report.gap(text, SERVER_QUEUE, since_s=since_s)

    def use_counter(self, *, is_read: bool) -> None:
        """Record whether the bridge reads the server's count of dropped messages from now on."""
        self._assumptions.add(DROP_COUNTER if is_read else QUEUE_SIZE)
        self._report_assumptions()

    def _report_assumptions(self) -> None:
        names = sorted(self._assumptions) or [QUEUE_SIZE]
        if self.is_trusted:
            names.append(TRUSTED_SESSION)
        keeps_messages = self.is_trusted and not self.has_qos_0
        self._report.recording.assume(tuple(names), source_keeps_messages=keeps_messages)

    def load(self, directory: Path) -> None:
        """Load and remove the last packet id that release 0.8.0 saved at its stop."""
        path = directory / FILE
        try:
            saved = read_state(path, _Saved)
            path.unlink()
        except FileNotFoundError:
            return
        except (OSError, *UNREADABLE) as error:
            _LOG.warning("ignoring the last MQTT packet id in %s: %s", path, error)
            return
        self.resume(saved.last_id)

    def resume(self, last_id: int | None) -> None:
        """Expect the ids to continue from the previous run, if that stopped in order."""
        if last_id is not None and self._report.recording.can_resume:
            self._last_id = last_id
