"""The ordering metadata of a live persistent sample, carried in `Sample.meta`."""

import struct
from collections.abc import Sequence
from functools import lru_cache

import msgspec

from orderwire.base.parsing import UNREADABLE
from orderwire.messaging.samples import Sample
from orderwire.records.past import Past
from orderwire.records.records import CACHED_BYTES_MAX, Cause
from orderwire.records.samples import FIXED, TAG

encode_causes = msgspec.msgpack.Encoder().encode
_decode_causes = msgspec.msgpack.Decoder(tuple[Cause, ...]).decode
_cached_causes = lru_cache(256)(_decode_causes)
_SIZE = FIXED.size
_STREAM_END = 9
_unpack = FIXED.unpack_from


def encode_past(causes: tuple[Cause, ...]) -> bytes:
    """Return metadata that only passes on causes. Its stream is 0."""
    return FIXED.pack(TAG, 0, 0, 0) + encode_causes(causes)


def decode_meta(meta: bytes | None) -> tuple[int, int, int, tuple[Cause, ...]] | None:
    """Return stream, sequence, previous timestamp and causes; `None` for other metadata."""
    if not meta or meta[0] != TAG:
        return None
    try:
        _, stream, sequence, previous = _unpack(meta)
        if len(meta) == _SIZE:
            return stream, sequence, previous, ()
        decode = _cached_causes if len(meta) <= CACHED_BYTES_MAX else _decode_causes
        return stream, sequence, previous, decode(meta[_SIZE:])
    except (struct.error, *UNREADABLE):
        return None


def decode_run(samples: Sequence[Sample]) -> tuple[int, int, int, tuple[Cause, ...]] | None:
    """Return the first sample's metadata if the rest follow it in its stream without new causes."""
    first, last = decode_meta(samples[0].meta), decode_meta(samples[-1].meta)
    if not (first and last and first[0] and last[1] - first[1] == len(samples) - 1):
        return None
    head = samples[0].meta or b""
    stream, causes = head[:_STREAM_END], head[_SIZE:]
    for sample in samples:
        meta = sample.meta
        if not meta or meta[:_STREAM_END] != stream or meta[_SIZE:] not in (causes, b""):
            return None
    return first


def observe(past: Past, samples: Sequence[Sample]) -> None:
    """Add live samples and their causes to a participant's causal past."""
    if len(samples) > 2 and decode_run(samples):
        samples = samples[0], samples[-1]
    for sample in samples:
        if (meta := decode_meta(sample.meta)) is not None:
            stream, sequence, _, causes = meta
            if causes:
                past.update(causes)
            if stream:
                past.add(stream, sequence, sample.topic, sample.stamp)
