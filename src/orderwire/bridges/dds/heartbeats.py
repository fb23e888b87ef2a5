"""Asks a newly discovered Fast DDS writer for a heartbeat.

Cyclone holds a reliable writer's samples until a heartbeat shows where they begin. Fast DDS sends
one when it discovers a reader, but Cyclone ignores it if it does not know the writer yet. The next
one follows 3 s after the next sample, however much later that is. Cyclone's own request has the
sequence number 1, and Fast DDS answers only those with 0.

Only a reader that is older than its writer's discovery needs this. A transient-local one does not,
because its writer repeats the heartbeat until the history is acknowledged.
"""

import contextlib
import re
import socket
import struct
from collections import defaultdict
from ipaddress import IPv4Address
from typing import TypeVar

from orderwire.bridges.dds.endpoints import Change, Profile
from orderwire.persistence.node_graph import participant_of

_Key = TypeVar("_Key")

_FAST_DDS = "010f"
"""The vendor id, with which its GUIDs begin."""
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
"""A writer ignores it once Cyclone has acknowledged anything."""


class Heartbeats:
    """Sends the requests for the readers of one participant."""

    def __init__(self) -> None:
        self._readers: dict[str, dict[int, str]] = defaultdict(dict)
        """By topic and id, the GUID of each reader that needs requests."""
        self._addresses: dict[str, list[tuple[str, int]]] = {}
        """Of the present participants, by their GUID's prefix."""
        self._due: dict[str, dict[str, str]] = defaultdict(dict)
        """By participant, the topic of each writer that was reported before it."""

    def add_reader(self, number: int, profile: Profile, guid: str) -> None:
        """Record that a reader has been created."""
        if profile.reliable and not profile.durable:
            self._readers[profile.topic][number] = guid

    def remove_reader(self, number: int, profile: Profile) -> None:
        """Record that a reader has been deleted."""
        _remove(self._readers, profile.topic, number)

    def follow_participant(self, change: Change) -> None:
        """Learn or forget a participant's addresses."""
        prefix = participant_of(change.guid)
        if not change.is_alive:
            self._addresses.pop(prefix, None)
        elif change.addresses and prefix.startswith(_FAST_DDS):
            self._addresses[prefix] = [
                (host, int(port) + _DATA_PORT_OFFSET)
                for host, port in _ADDRESS.findall(change.addresses)
                if not IPv4Address(host).is_multicast
            ]
            self._send_due(prefix)

    def follow_writer(self, change: Change) -> None:
        """Send the requests to a writer that has appeared."""
        prefix = participant_of(change.guid)
        if not change.is_alive:
            _remove(self._due, prefix, change.guid)
        elif change.endpoint is not None and prefix.startswith(_FAST_DDS):
            profile = change.endpoint.profile
            if profile.reliable and profile.topic in self._readers:
                self._due[prefix][change.guid] = profile.topic
                self._send_due(prefix)

    def _send_due(self, prefix: str) -> None:
        if (addresses := self._addresses.get(prefix)) is None:
            return
        for writer, topic in self._due.pop(prefix, {}).items():
            for reader in self._readers.get(topic, {}).values():
                _send(_request(bytes.fromhex(reader), bytes.fromhex(writer)), addresses)


def _remove(groups: dict[str, dict[_Key, str]], name: str, key: _Key) -> None:
    if (group := groups.get(name)) is not None:
        group.pop(key, None)
        if not group:
            del groups[name]


def _request(reader: bytes, writer: bytes) -> bytes:
    """Return a packet with a preemptive ACKNACK (RTPS 8.3.7.1), given the two GUIDs."""
    entities = reader[_PREFIX_BYTES:] + writer[_PREFIX_BYTES:]
    destination = _submessage(_INFO_DST, writer[:_PREFIX_BYTES])
    acknack = _submessage(_ACKNACK, entities + _EMPTY_SET + _COUNT)
    return _HEADER + reader[:_PREFIX_BYTES] + destination + acknack


def _submessage(kind: int, body: bytes) -> bytes:
    return _SUBMESSAGE.pack(kind, _LITTLE_ENDIAN, len(body)) + body


def _send(packet: bytes, addresses: list[tuple[str, int]]) -> None:
    """A request that is lost leaves the writer's first sample late, but does not lose it."""
    for address in addresses:
        with contextlib.suppress(OSError), socket.socket(type=socket.SOCK_DGRAM) as sender:
            sender.sendto(packet, socket.MSG_DONTWAIT, address)
