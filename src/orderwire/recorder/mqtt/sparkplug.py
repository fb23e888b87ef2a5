"""Finds lost Sparkplug B messages. They have QoS 0, so only their `seq` reveals a loss."""

import logging
import re
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import msgspec

from orderwire.base.files import write_atomically
from orderwire.base.names import topic_name
from orderwire.base.parsing import UNREADABLE
from orderwire.recorder.mqtt.packets import MqttMessage, read_varint
from orderwire.recorder.mqtt.sparkplug_sessions import EdgeNode, NumberedMessage
from orderwire.recorder.report import Report
from orderwire.records.records import SPARKPLUG_SEQ_HEADER
from orderwire.records.sparkplug import (
    MODULUS,
    ORDER_HEADER,
    REORDER_S,
    SKIPPED_HEADER,
    SparkplugOrder,
)

_LOG = logging.getLogger(__name__)

NAMESPACE = "spBv1.0/"
UNKNOWN = b"unknown"
"""The value of `SKIPPED_HEADER` if nothing shows how many numbers are missing."""
FILE = "sparkplug.json"
NODES_MAX = 100_000
_NUMBERED = re.compile(
    r"(?P<group>(?:.*/)?spBv1\.0/[^/]+)/(?P<kind>[ND]BIRTH|[ND]DATA|[ND]DEATH)/(?P<id>[^/]+)(/[^/]+)?"
)
_TIME_FIELD = 1
_SEQ_FIELD = 3
_VARINT = 0
_LENGTH_DELIMITED = 2
_VARINT_BYTES_MAX = 10


class _Saved(msgspec.Struct):
    last: dict[str, int]
    version: int = 1


def _time_and_number(payload: bytes) -> tuple[int, int | None]:
    """Return a Sparkplug payload's timestamp and `seq`.

    It reads only the top level, so that the bridge needs no Protobuf library.
    """
    at = 0
    sent_ms = 0
    number = None
    try:
        while at < len(payload) and (number is None or not sent_ms):
            tag, at = read_varint(payload, at, _VARINT_BYTES_MAX)
            value, at = read_varint(payload, at, _VARINT_BYTES_MAX)
            field, wire_type = divmod(tag, 8)
            if wire_type == _LENGTH_DELIMITED:
                at += value
            elif wire_type != _VARINT:
                break
            elif field == _TIME_FIELD:
                sent_ms = value
            elif field == _SEQ_FIELD:
                number = value % MODULUS
    except IndexError:
        pass  # ingest reports the malformed payload
    return sent_ms, number


@dataclass(slots=True)
class _Followed:
    node: EdgeNode
    seen_s: float
    """When its last message arrived."""
    is_new: bool
    """Whether messages may be missing before its next one."""
    counts: bool = False
    """Whether its last message had the next `seq`. Some nodes always send the same."""


class NodeSequences:
    """Follows the numbers of each edge node, whose name is `spBv1.0/GROUP/NODE`."""

    def __init__(self, report: Report, receives_all: Callable[[str], bool]) -> None:
        """`receives_all` returns whether the bridge gets every message of an MQTT topic."""
        self._report = report
        self._receives_all = receives_all
        self._checked: dict[str, bool] = {}
        self._nodes: dict[str, _Followed] = {}
        self._unsettled: set[str] = set()
        self._wrapped: dict[str, tuple[float, float, int]] = {}
        """The times of two messages with one `seq`, and the loss unless an NBIRTH comes between."""
        self._unborn: dict[str, float] = {}
        """The nodes whose first message was no NBIRTH, and until when that may still arrive."""

    def check(self, message: MqttMessage, now_s: float) -> bytes | None:
        """Like `headers`, but return only the header `SKIPPED_HEADER`."""
        return self.headers(message, now_s).get(SKIPPED_HEADER)

    def headers(self, message: MqttMessage, now_s: float) -> dict[str, bytes]:
        """Check a message of the Sparkplug namespace, and return its additional headers."""
        if (topic := _NUMBERED.fullmatch(message.topic)) is None:
            return {}
        if topic["kind"] == "NDEATH":
            self._report_death(f"{topic['group']}/{topic['id']}", message)
            return {}
        sent_ms, number = _time_and_number(message.payload)
        headers = {} if number is None else {SPARKPLUG_SEQ_HEADER: b"%d" % number}
        name = f"{topic['group']}/{topic['id']}"
        if not self._is_checked(name):
            return headers
        if (followed := self._nodes.get(name)) is None:
            followed = self._nodes[name] = _Followed(EdgeNode(), now_s, is_new=True)
        node = followed.node
        previous_s = followed.seen_s
        followed.seen_s = now_s
        is_next = node.last is not None and number == (node.last + 1) % MODULUS
        may_be_old = (message.retain or message.dup) and not is_next
        if topic["kind"] == "NBIRTH":
            self._wrapped.pop(name, None)
        elif followed.counts and not may_be_old and node.has_wrapped(number, sent_ms):
            self._wrapped.setdefault(name, (previous_s, now_s, node.fewest_lost_in_wrap))
            headers[SKIPPED_HEADER] = b"%d" % (MODULUS - 1)
        followed.counts = is_next or topic["kind"] == "NBIRTH"
        if may_be_old or number is None:
            node.forget()
            followed.is_new = may_be_old
        else:
            order, skipped = node.add(
                NumberedMessage(topic["kind"], number, sent_ms, now_s, previous_s)
            )
            if order or not topic["kind"].endswith("DATA"):
                headers[ORDER_HEADER] = (order or SparkplugOrder.NEXT).encode()
            if skipped:
                headers[SKIPPED_HEADER] = b"%d" % skipped
            if topic["kind"] == "NBIRTH" and order:
                self._unborn.pop(name, None)
            elif topic["kind"] != "NBIRTH" and followed.is_new:
                headers[SKIPPED_HEADER] = UNKNOWN
                self._unborn[name] = now_s + REORDER_S
            followed.is_new = False
        if not node.is_settled:
            self._unsettled.add(name)
        return headers

    def _is_checked(self, node: str) -> bool:
        if node in self._checked:
            return self._checked[node]
        if len(self._checked) >= NODES_MAX:
            self._report.warn(f"only the first {NODES_MAX} Sparkplug nodes are checked for losses")
            return False
        recording = self._report.recording
        recording.delay_s = max(recording.delay_s, REORDER_S)
        group, _, name = node.rpartition("/")
        topics = [f"{group}/{kind}/{name}" for kind in ("NBIRTH", "NDATA")]
        # No device is named +, so only a wildcard selects it.
        topics += [f"{group}/{kind}/{name}/+" for kind in ("DBIRTH", "DDATA", "DDEATH")]
        self._checked[node] = all(map(self._receives_all, topics))
        if not self._checked[node]:
            self._nodes.pop(node, None)
            self._report.warn(
                f"lost Sparkplug messages of {group!r} go unnoticed, because --in has only a part "
                f"of a node's messages; give --in '{group}/#'"
            )
        return self._checked[node]

    def expire(self, now_s: float) -> None:
        """Report the skipped messages that have not arrived in time."""
        for name in list(self._unsettled):
            node = self._nodes[name].node
            if lost := node.expire(now_s):
                self._count_lost(name, len(lost), min(each.previous_s for each in lost))
            if node.is_settled:
                self._unsettled.remove(name)
        for name, (previous_s, arrived_s, count) in list(self._wrapped.items()):
            if arrived_s + REORDER_S <= now_s:
                del self._wrapped[name]
                self._count_lost(name, count, previous_s)
        for name in [name for name, until_s in self._unborn.items() if until_s <= now_s]:
            del self._unborn[name]
            self._report.warn(
                "a Sparkplug node was already publishing, so messages before the first one "
                f"received may be missing; that one has the header {SKIPPED_HEADER}"
            )

    def _count_lost(self, node: str, count: int, since_s: float) -> None:
        text = (
            f"messages of the Sparkplug node {node!r} did not reach the bridge: its seq has a gap; "
            "request a rebirth to get the current values"
        )
        # `seq` does not show how often it has wrapped.
        self._report.lose(self._pattern(node), "lost", text, count, since_s, is_lower_bound=True)

    def _report_death(self, node: str, death: MqttMessage) -> None:
        """Report that a node's last messages before its NDEATH may be missing.

        The next birth restarts `seq`, so nothing counts what the failed connection has lost.
        """
        if (followed := self._nodes.get(node)) is not None and not (death.retain or death.dup):
            text = f"the Sparkplug node {node!r} has disconnected; its last messages may be missing"
            self._report.miss(
                self._pattern(node), "node_death", text, count=None, since_s=followed.seen_s
            )

    def _pattern(self, node: str) -> str:
        group, _, name = topic_name(node).rpartition("/")
        return f"{self._report.recording.prefix}{group}/*/{name}/**"

    def load(self, directory: Path) -> None:
        """Load each node's last `seq`, as the previous run saved it at its stop.

        The file is removed, because a kill would leave it out of date.
        """
        path = directory / FILE
        try:
            content = path.read_bytes()
            saved_s = time.monotonic() - max(0.0, time.time() - path.stat().st_mtime)
            path.unlink()
            saved = msgspec.json.decode(content, type=_Saved)
        except FileNotFoundError:
            return
        except (OSError, *UNREADABLE) as error:
            _LOG.warning("ignoring the Sparkplug sequence numbers in %s: %s", path, error)
            return
        if saved.version == 1:
            for name, last in saved.last.items():
                self._nodes.setdefault(name, _Followed(EdgeNode(last), saved_s, is_new=False))

    def save(self, directory: Path) -> None:
        """Save each node's last `seq`, so that the next run can count the messages it missed."""
        newest = [(name, each.node.last) for name, each in self._nodes.items()][-NODES_MAX:]
        if last := {node: number for node, number in newest if number is not None}:
            try:
                write_atomically(directory / FILE, msgspec.json.encode(_Saved(last)), sync=True)
            except OSError as error:
                _LOG.warning("cannot save the Sparkplug sequence numbers: %s", error)
