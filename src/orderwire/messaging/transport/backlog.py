"""The input of a paused lane, kept unread and unacknowledged.  Decision 0141.

The sender's windows fill, so it stops. They also limit what a backlog can hold.
"""

from collections import deque

from orderwire.base import NS_PER_MS
from orderwire.messaging.transport.frames import DATA, HEAD

BYTES_MAX = 16 << 20
"""Twice a sender's windows. Input beyond it is dropped, and retransmitted later."""
EXCESS_BYTES_MAX = 32 << 20
"""What a paused channel still delivers from the backlogs of peers that have disconnected."""
DELAY_NS = 5 * NS_PER_MS
"""A longer wait would look like congestion to the sender."""

_ENTRY_BYTES = 128


def is_heartbeat(data: bytes | memoryview) -> bool:
    """Whether this is a DATA datagram without PDUs."""
    return data[0] == DATA and not HEAD.unpack_from(data)[4]


class ReceiveBacklog:
    """Datagrams and stream frames in the order of their arrival."""

    __slots__ = ("_entries", "size")

    def __init__(self) -> None:
        self._entries: deque[tuple[bytes, int]] = deque()
        self.size = 0
        """The memory in use, in bytes."""

    def add(self, data: bytes, arrived: int) -> bool:
        """Keep an input, and return whether it fits. A heartbeat replaces one just before it."""
        entries = self._entries
        if entries and is_heartbeat(data) and is_heartbeat(entries[-1][0]):
            self.size -= len(entries.pop()[0]) + _ENTRY_BYTES
        elif self.size > BYTES_MAX:
            return False
        entries.append((data, arrived))
        self.size += len(data) + _ENTRY_BYTES
        return True

    def pop(self) -> tuple[bytes, int]:
        """Remove the oldest input, and return it with its arrival time."""
        entry = self._entries.popleft()
        self.size -= len(entry[0]) + _ENTRY_BYTES
        return entry
