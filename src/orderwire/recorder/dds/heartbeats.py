"""Asks a newly discovered Fast DDS writer for a heartbeat.

Cyclone holds a reliable writer's samples until a heartbeat shows where they begin. Fast DDS sends
one when it discovers a reader, but Cyclone ignores it if it does not know the writer yet. The next
one follows 3 s after the next sample, however much later that is. Cyclone's own request has the
sequence number 1, and Fast DDS answers only those with 0.

Only a reader that is older than its writer's discovery needs this. The answer may end at an old
sample that is stuck in the writer's history, so the bridge also avoids such readers where it can.
"""

import heapq
import re
import socket
import struct
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from ipaddress import IPv4Address

from orderwire.recorder.dds.endpoints import FAST_DDS, EndpointChange, Profile
from orderwire.records.node_graph import participant_of

DELAYS_S = (0.0, 0.3, 1.0, 2.0)
"""After a writer's discovery. A node's socket can overflow while it discovers the bridge."""
_ADDRESS = re.compile(r"udp/([\d.]+):(\d+)")
_DATA_PORT_OFFSET = 1
"""Cyclone lists a participant's discovery ports. Its writers use the next one (RTPS 9.6.1)."""
_PREFIX_BYTES = 12
_HEADER = b"RTPS\x02\x01\x01\x10"
"""RTPS 2.1 from Cyclone DDS."""
_SUBMESSAGE = struct.Struct("<BBH")
_INFO_DST = 0x0E
_ACKNACK = 0x06
_LITTLE_ENDIAN = 1
_EMPTY_SET = bytes(12)
"""The sequence number 0, and no bits."""
_COUNT = struct.pack("<I", 1)
"""Cyclone's first ACKNACK has the same count, and a writer ignores whichever comes second."""


class Heartbeats:
    """Sends the requests for the readers of one participant."""

    def __init__(self) -> None:
        self._readers: dict[str, dict[int, str]] = defaultdict(dict)
        """By topic and id, the GUID of each reliable reader."""
        self._addresses: dict[str, list[tuple[str, int]]] = {}
        """Of the present participants, by their GUID's prefix."""
        self._requests: list[tuple[float, str, str]] = []
        """A heap with the time of each, and the GUIDs of its reader and its writer."""

    def add_reader(self, number: int, profile: Profile, guid: str) -> None:
        """Record that a reader has been created."""
        if profile.reliable:
            self._readers[profile.topic][number] = guid

    def remove_reader(self, number: int, profile: Profile) -> None:
        """Record that a reader has been deleted."""
        self._readers[profile.topic].pop(number, None)
        if not self._readers[profile.topic]:
            del self._readers[profile.topic]

    def follow_participant(self, change: EndpointChange) -> None:
        """Learn or forget a participant's addresses."""
        prefix = participant_of(change.guid)
        if not change.is_alive:
            self._addresses.pop(prefix, None)
        elif change.addresses:
            self._addresses[prefix] = list(_data_addresses(change.addresses))

    def follow_writer(self, change: EndpointChange) -> None:
        """Schedule the requests for a writer that has appeared."""
        writer = change.endpoint
        if writer is None or not (writer.profile.reliable and writer.guid.startswith(FAST_DDS)):
            return
        # Cyclone may be about to request a durable writer's history, which must not come second.
        delays_s = DELAYS_S[1:] if writer.profile.durable else DELAYS_S
        now_s = time.monotonic()
        for reader in self._readers.get(writer.profile.topic, {}).values():
            for delay_s in delays_s:
                heapq.heappush(self._requests, (now_s + delay_s, reader, writer.guid))

    def send_due(self) -> None:
        """Send the requests whose time has come."""
        due = set()
        while self._requests and self._requests[0][0] <= time.monotonic():
            _, reader, writer = heapq.heappop(self._requests)
            due.add((reader, writer))
        for reader, writer in due:
            packet = _request(bytes.fromhex(reader), bytes.fromhex(writer))
            for address in self._addresses.get(participant_of(writer), ()):
                _send(packet, address)


def _data_addresses(listed: str) -> Iterator[tuple[str, int]]:
    """Yield the unicast addresses. A participant can replace Cyclone's list with any text."""
    for host, port in _ADDRESS.findall(listed):
        with suppress(ValueError):
            if not IPv4Address(host).is_multicast:
                yield host, int(port) + _DATA_PORT_OFFSET


def _request(reader: bytes, writer: bytes) -> bytes:
    """Return a packet with a preemptive ACKNACK (RTPS 8.3.7.1), given the two GUIDs."""
    entities = reader[_PREFIX_BYTES:] + writer[_PREFIX_BYTES:]
    destination = _submessage(_INFO_DST, writer[:_PREFIX_BYTES])
    acknack = _submessage(_ACKNACK, entities + _EMPTY_SET + _COUNT)
    return _HEADER + reader[:_PREFIX_BYTES] + destination + acknack


def _submessage(kind: int, body: bytes) -> bytes:
    return _SUBMESSAGE.pack(kind, _LITTLE_ENDIAN, len(body)) + body


def _send(packet: bytes, address: tuple[str, int]) -> None:
    """A failure leaves the writer's next sample late, but does not lose it."""
    with suppress(OSError, OverflowError), socket.socket(type=socket.SOCK_DGRAM) as sender:
        sender.sendto(packet, socket.MSG_DONTWAIT, address)
