"""Several payloads in one message, as a burst holds them. Released helpers for plain data."""

from collections.abc import Iterator, Sequence

from orderwire.ordering.bursts import BURST_SAMPLES_MAX
from orderwire.participant.envelopes import pack_envelopes, unpack_envelopes
from orderwire.persistence.samples import Envelope

BATCH_DATA_MAX = BURST_SAMPLES_MAX
"""Payloads in one message, at most."""


def pack(prefix: bytes, data: Sequence[bytes | bytearray], lengths: Sequence[int]) -> bytes:
    """Return `prefix` followed by one message with these payloads."""
    ((message, _, _),) = pack_envelopes((Envelope(bytes(each)) for each in data), 1 << 62)
    return prefix + message


def unpack(payload: bytes, at: int) -> Sequence[bytes]:
    """Return the payloads that `pack` put at this offset. Raises RemoteProtocolError."""
    return [each.data for each in unpack_envelopes(payload, at)]


def cut(lengths: Sequence[int], room: int) -> Iterator[slice]:
    """Yield runs of payloads. A run of more than one takes at most `room` bytes."""
    start = taken = 0
    for at, length in enumerate(lengths):
        size = length + 1 + max(1, (length.bit_length() + 6) // 7)
        if at > start and (taken + size > room or at - start == BATCH_DATA_MAX):
            yield slice(start, at)
            start, taken = at, 0
        taken += size
    yield slice(start, len(lengths))
