"""A sample as it was written, and as histories, the spool and the ring keep it."""

import struct

import msgspec

from orderwire.base import Instant

TAG = ord("P")
FIXED = struct.Struct("<BQQq")
"""The start of a persistent sample's `Envelope.meta`: `TAG`, stream, sequence number and the
previous sample's timestamp. Any causes follow."""
NO_RANK = 0
"""The `Kept.rank` of a sample that is only passed to the log."""

encode_headers = msgspec.msgpack.Encoder().encode
decode_headers = msgspec.msgpack.Decoder(dict[str, bytes]).decode


class Envelope(msgspec.Struct, frozen=True, gc=False, array_like=True, omit_defaults=True):
    """One sample as written."""

    data: bytes
    key: bytes | None = None
    headers: dict[str, bytes] | None = None
    meta: bytes | None = None
    """Opaque to the transport and the ordering protocol; delivered as `Sample.meta`."""

    @property
    def size(self) -> int:
        """Bytes of payload, key and encoded headers."""
        headers = len(encode_headers(self.headers)) if self.headers else 0
        return len(self.data) + len(self.key or b"") + headers


class Kept(msgspec.Struct, gc=False, array_like=True):
    """A sample in a history."""

    sequence: int
    envelope: Envelope
    number: int
    stamp: Instant
    place: int
    rank: int
    """Position among the writes to all of the participant's histories."""
    agreed: tuple[int, int] | None = None
    """With total order, once it is delivered: the view, and its position in that view."""
