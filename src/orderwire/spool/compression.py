"""Chooses the compression of a bridge's uploads.

Small records always compress, because their headers repeat. A large one may be a JPEG frame, on
which zstd would waste time, so a few slices of it are tried first. The largest records stay
uncompressed, because a consumer with default settings might fail to decompress them.
"""

import zlib

from orderwire.records.decompression import COMPRESSED_PAYLOAD_BYTES_MAX

CODEC_PROPERTIES = "compression.type", "compression.codec"
SMALL_RECORDS = {"compression.type": "zstd"}
LARGE_RECORDS = {"compression.type": "zstd", "compression.level": 1}
"""Producer properties."""
_SLICES = 4
_SLICE_BYTES = 512
_RATIO_MAX = 0.9


def expected_ratio(payload: bytes) -> float:
    """Estimate the share of a record that compression leaves, or return 1 to do without it."""
    if len(payload) > COMPRESSED_PAYLOAD_BYTES_MAX:
        return 1
    step = len(payload) // _SLICES
    if step < 2 * _SLICE_BYTES:
        return _RATIO_MAX
    starts = range(step // 2, len(payload), step)
    excerpt = b"".join(payload[start : start + _SLICE_BYTES] for start in starts)
    ratio = len(zlib.compress(excerpt, 1)) / len(excerpt)
    return ratio if ratio <= _RATIO_MAX else 1
