"""The limits of a sample, and its form as one message of a burst."""

from collections.abc import Iterable, Mapping
from typing import TypeAlias

from orderwire.base import parsed
from orderwire.messaging.causal.core.bursts import BurstBuilder, BurstCursor
from orderwire.records.samples import Envelope, decode_headers, encode_headers

KEY_BYTES_MAX = 4_096
HEADERS_BYTES_MAX = 16_384
"""Limit of one sample's encoded headers."""
_NO_NUMBER = 0
_NO_STAMP = 0

Key: TypeAlias = bytes | str | None
HeaderValues: TypeAlias = Mapping[str, bytes | str] | None


def pack_envelopes(envelopes: Iterable[Envelope], room: int) -> list[tuple[bytes, int, int]]:
    """Pack messages of about `room` bytes; return each with its sample count and payload bytes."""
    builder = BurstBuilder(1)
    messages = []

    def finish() -> None:
        if samples := builder.samples:
            messages.append((b"".join(builder.finish()), samples, builder.data_bytes))

    for each in envelopes:
        if not builder.samples or not builder.fits(1, each.size + len(each.meta or b"")):
            finish()
            builder.start(_NO_NUMBER, _NO_STAMP, room)
        headers = encode_headers(each.headers) if each.headers else None
        builder.add(b"", each.data, each.key, headers, each.meta, _NO_STAMP, builder.samples > 0)
    finish()
    return messages


def unpack_envelopes(payload: bytes, at: int) -> list[Envelope]:
    """Parse the message of `pack_envelopes` at this offset. Raises `RemoteProtocolError`."""
    cursor = BurstCursor(memoryview(payload)[at:], 0)
    envelopes = []
    while cursor.advance():
        headers = parsed(decode_headers, cursor.headers, "headers") if cursor.headers else None
        envelopes.append(Envelope(cursor.data(), cursor.key, headers, cursor.meta))
    return envelopes
