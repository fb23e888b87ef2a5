"""TO: all members order every message, and those that are not destinations then drop it.

This is the paper's baseline, which shows what ST saves by selecting destinations. On the wire each
message is addressed to all members, and its real destinations precede its payload.
"""

import msgspec

from orderwire.base import (
    Destinations,
    Effects,
    Instant,
    ProcessId,
    RemoteProtocolError,
    read_varint,
    write_varint,
)
from orderwire.messaging.causal.core.pdu import Multicast
from orderwire.messaging.total.core.pdu import Data, Pdu, Rtx
from orderwire.messaging.total.core.tachikawa_st import TachikawaST


class TotalTO(TachikawaST):
    """One member."""

    NAME = "total-to"

    def receive(self, source: ProcessId, pdu: Pdu, now: Instant) -> Effects:
        """Handle a PDU. Raises RemoteProtocolError if its real destinations are malformed."""
        if isinstance(pdu, Data | Rtx) and pdu.destinations:
            _inner_destinations(pdu.payload)
        return super().receive(source, pdu, now)

    def _on_the_wire(self, command: Multicast) -> tuple[int, bytes]:
        members = self._streams.members
        mask = command.destinations & members
        if not mask:
            return 0, b""
        inner = mask.to_bytes((mask.bit_length() + 7) // 8, "little")
        front = bytearray()
        write_varint(front, len(inner))
        return members, bytes(front) + inner + command.payload

    def _deliver(self, effects: Effects, message: Data | Rtx, source: int, now: Instant) -> None:
        mask, start = _inner_destinations(message.payload)
        if mask >> self.me & 1:
            own = msgspec.structs.replace(
                message,
                destinations=Destinations(mask),
                payload=message.payload[start:],
                control_bytes=message.control_bytes + start,
            )
            super()._deliver(effects, own, source, now)


def _inner_destinations(payload: bytes) -> tuple[int, int]:
    """Return a message's real destinations, and the offset of its application payload."""
    size, at = read_varint(payload, 0)
    if at + size > len(payload):
        raise RemoteProtocolError(
            f"{size} bytes of destinations run past the end of {len(payload)} bytes of payload"
        )
    return int.from_bytes(payload[at : at + size], "little"), at + size
