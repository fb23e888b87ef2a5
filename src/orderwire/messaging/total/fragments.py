"""Messages too large for the relay travel as consecutive fragments.

A fragment is the byte 1, its offset and the message's size (u32 each, little endian), and its part
of the message. The message takes the position and the number of its last fragment.
"""

import struct
from collections.abc import Iterable, Iterator

from orderwire.base import ProcessId, RemoteProtocolError
from orderwire.messaging.total.sockets.pack import PackLimits
from orderwire.messaging.transport.streaming import Reassembly

FRAGMENT_BYTES = 16_000
"""Small, because acknowledgements queue behind a window of them on a slow link."""

_WHOLE_BYTES_MAX = PackLimits().message_bytes_max
_MARK = b"\x01"
_HEADER = struct.Struct("<cII")


def fragment_count(payload: bytes) -> int:
    """Return how many messages `fragments` yields."""
    return 1 if len(payload) <= _WHOLE_BYTES_MAX else -(-len(payload) // FRAGMENT_BYTES)


def fragments(payload: bytes) -> Iterator[bytes]:
    """Yield the payload itself if it fits one message, and otherwise its fragments."""
    if len(payload) <= _WHOLE_BYTES_MAX:
        yield payload
        return
    view = memoryview(payload)
    for offset in range(0, len(view), FRAGMENT_BYTES):
        yield _HEADER.pack(_MARK, offset, len(view)) + view[offset : offset + FRAGMENT_BYTES]


def joined(parts: Iterable[bytes]) -> bytes:
    """Reverse `fragments`. Raises RemoteProtocolError."""
    defragmenter = Defragmenter()
    for part in parts:
        if (whole := defragmenter.add(ProcessId(0), part)) is not None:
            return whole
    raise RemoteProtocolError("the last fragment of a message is missing")


class Defragmenter:
    """The unfinished message of each member."""

    def __init__(self) -> None:
        self._partial: dict[ProcessId, Reassembly] = {}

    def add(self, source: ProcessId, payload: bytes) -> bytes | None:
        """Return the message that this payload is or completes. Raises RemoteProtocolError."""
        if not payload.startswith(_MARK):
            return payload
        if len(payload) < _HEADER.size:
            raise RemoteProtocolError(f"truncated fragment of {len(payload)} bytes")
        _, offset, size = _HEADER.unpack_from(payload)
        partial = self._partial.setdefault(source, Reassembly())
        whole = partial.add(offset, size, memoryview(payload)[_HEADER.size :])
        if whole is None:
            return None
        del self._partial[source]
        return bytes(whole)

    def abandon(self, source: ProcessId) -> bool:
        """Forget a member that left; return whether it had an unfinished message."""
        return self._partial.pop(source, None) is not None
