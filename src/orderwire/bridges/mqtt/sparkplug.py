"""Finds lost Sparkplug B messages. They have QoS 0, so only their `seq` reveals a loss.

An edge node numbers its messages and those of its devices from 0 to 255, across their topics.
"""

import logging
import math
import re
import time
from collections.abc import Callable
from functools import lru_cache
from pathlib import Path

import msgspec

from orderwire.bridges.mqtt.packets import Message, read_varint
from orderwire.bridges.report import Report
from orderwire.kernel.files import write_atomically
from orderwire.kernel.names import topic_name
from orderwire.kernel.parsing import UNREADABLE
from orderwire.persistence.records import SPARKPLUG_SEQ_HEADER

_LOG = logging.getLogger(__name__)

NAMESPACE = "spBv1.0/"
SKIPPED = "sparkplug-skipped"
"""Header with the count of sequence numbers that are missing before a message, or `UNKNOWN`."""
UNKNOWN = b"unknown"
FILE = "sparkplug.json"
NODES_MAX = 100_000
REORDER_S = 2.0
"""How long a skipped message may still arrive. MQTT orders messages only within a topic."""
_MODULUS = 256
_NUMBERED = re.compile(
    r"(?P<group>(?:.*/)?spBv1\.0/[^/]+)/(?P<kind>[ND]BIRTH|[ND]DATA|DDEATH)/(?P<id>[^/]+)(/[^/]+)?"
)
_SEQ_FIELD = 3
_VARINT, _LENGTH_DELIMITED = 0, 2
_VARINT_BYTES_MAX = 10


class _Saved(msgspec.Struct):
    last: dict[str, int]
    version: int = 1


@lru_cache(1)  # for the header, and for the check
def sequence_number(payload: bytes) -> int | None:
    """Read `seq` from the top level of a payload, so that the bridge needs no Protobuf library."""
    at = 0
    try:
        while at < len(payload):
            tag, at = read_varint(payload, at, _VARINT_BYTES_MAX)
            value, at = read_varint(payload, at, _VARINT_BYTES_MAX)
            field, wire_type = divmod(tag, 8)
            if wire_type == _LENGTH_DELIMITED:
                at += value
            elif wire_type != _VARINT:
                break
            elif field == _SEQ_FIELD:
                return value % _MODULUS
    except IndexError:
        pass  # ingest reports the malformed payload
    return None


class Sequences:
    """Follows the numbers of each edge node, whose name is `spBv1.0/GROUP/NODE`."""

    def __init__(self, report: Report, receives_all: Callable[[str], bool]) -> None:
        """`receives_all` returns whether the bridge gets every message of an MQTT topic."""
        self._report, self._receives_all = report, receives_all
        self._checked: dict[str, bool] = {}
        self._last: dict[str, int | None] = {}
        """None if the node's next message cannot be checked."""
        self._awaited: dict[str, dict[int, float]] = {}
        """By node, the skipped numbers and when they count as lost."""
        self._seen_s: dict[str, float] = {}
        """When each node's last message arrived."""
        self._skipped_since_s: dict[str, float] = {}
        """The same, for the message before its oldest awaited one."""

    def headers(self, message: Message, now_s: float) -> dict[str, bytes]:
        """Check a message of the Sparkplug namespace, and return its additional headers."""
        headers = {}
        number = sequence_number(message.payload) if _NUMBERED.fullmatch(message.topic) else None
        if number is not None:
            headers[SPARKPLUG_SEQ_HEADER] = b"%d" % number
        if skipped := self.check(message, now_s):
            headers[SKIPPED] = skipped
        return headers

    def check(self, message: Message, now_s: float) -> bytes | None:
        """Return the header `SKIPPED` of a message, if it needs one."""
        if (topic := _NUMBERED.fullmatch(message.topic)) is None:
            return None
        node = f"{topic['group']}/{topic['id']}"
        if not self._is_checked(node):
            return None
        if node not in self._awaited:
            self._skipped_since_s[node] = self._seen_s.get(node, now_s)
        self._seen_s[node] = now_s
        number, last = sequence_number(message.payload), self._last.get(node)
        is_next = last is not None and number == (last + 1) % _MODULUS
        if (message.retain or message.dup) and not is_next:  # it may be of any age
            self._last.pop(node, None)
            return None
        if topic["kind"] == "NBIRTH" or number is None:
            self._expire(node, math.inf)
            self._last[node] = number
            return None
        if last is not None:
            return self._advance(node, last, number, now_s)
        is_first = node not in self._last
        self._last[node] = number
        if not is_first:
            return None
        self._report.warn(
            "a Sparkplug node was already publishing, so messages before the first one received "
            f"may be missing; that one has the header {SKIPPED}"
        )
        return UNKNOWN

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
            self._last.pop(node, None)
            self._report.warn(
                f"lost Sparkplug messages of {group!r} go unnoticed, because --in has only a part "
                f"of a node's messages; give --in '{group}/#'"
            )
        return self._checked[node]

    def _advance(self, node: str, last: int, number: int, now_s: float) -> bytes | None:
        skipped = (number - last - 1) % _MODULUS
        is_behind = skipped >= _MODULUS // 2
        if number == last:
            return None
        if is_behind and number in self._awaited.get(node, ()):
            del self._awaited[node][number]
            return None
        self._last[node] = number
        if not skipped:
            return None
        awaited = self._awaited.setdefault(node, {})
        missing = {(last + 1 + step) % _MODULUS for step in range(skipped)}
        self._count_lost(node, len(missing & awaited.keys()))  # the numbers have wrapped since
        awaited |= dict.fromkeys(missing, now_s + REORDER_S)
        return b"%d" % skipped

    def expire(self, now_s: float) -> None:
        """Report the skipped messages that have not arrived in time."""
        for node in list(self._awaited):
            self._expire(node, now_s)

    def _expire(self, node: str, now_s: float) -> None:
        awaited = self._awaited.pop(node, {})
        if remaining := {number: until for number, until in awaited.items() if until > now_s}:
            self._awaited[node] = remaining
        self._count_lost(node, len(awaited) - len(remaining))

    def _count_lost(self, node: str, count: int) -> None:
        if not count:
            return
        text = (
            f"messages of the Sparkplug node {node!r} did not reach the bridge: its seq has a gap; "
            "request a rebirth to get the current values"
        )
        group, _, name = topic_name(node).rpartition("/")
        pattern = f"{self._report.recording.prefix}{group}/*/{name}/**"
        self._report.lose(pattern, "lost", text, count, self._skipped_since_s[node])

    def load(self, directory: Path) -> None:
        """Continue after a stop. The file is removed, because a kill would leave it out of date."""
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
            self._last = {**saved.last, **self._last}
            self._seen_s = dict.fromkeys(saved.last, saved_s) | self._seen_s

    def save(self, directory: Path) -> None:
        """Let the next run count what is published until it starts."""
        newest = list(self._last.items())[-NODES_MAX:]
        if last := {node: number for node, number in newest if number is not None}:
            try:
                write_atomically(directory / FILE, msgspec.json.encode(_Saved(last)), sync=True)
            except OSError as error:
                _LOG.warning("cannot save the Sparkplug sequence numbers: %s", error)
