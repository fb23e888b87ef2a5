"""The compression formats of chunks, messages and whole files."""

import bz2
from contextlib import suppress
from typing import Any, BinaryIO

from orderwire.base.extras import optional_imports

BLOCK_BYTES_MAX = 1 << 30
ZSTD_MAGIC = b"\x28\xb5\x2f\xfd"


def zstd_reader(source: bytes | BinaryIO) -> Any:
    """Return a file with the content of all frames."""
    with optional_imports():
        import zstandard

    decompressor = zstandard.ZstdDecompressor(max_window_size=BLOCK_BYTES_MAX)
    return decompressor.stream_reader(source, read_across_frames=True)


def decompress_chunk(compression: str, data: bytes, size: int) -> bytes:
    """Return exactly `size` bytes from any number of frames, which padding may follow.

    Raises ValueError, and the errors of the libraries.
    """
    if size > BLOCK_BYTES_MAX:
        raise ValueError(f"it announces {size} bytes, at most {BLOCK_BYTES_MAX}")
    if compression == "zstd":
        reader = zstd_reader(data)
        data = reader.read(size)
        with suppress(Exception):  # padding is not a frame
            data += reader.read(1)
    elif compression == "lz4":
        with optional_imports():
            from lz4.frame import LZ4FrameDecompressor  # type: ignore[import-untyped]

        data = _frames(LZ4FrameDecompressor, data, size)
    elif compression == "bz2":
        data = _frames(bz2.BZ2Decompressor, data, size)
    elif compression:
        raise ValueError(f"unknown compression {compression[:20]!r}")
    if len(data) != size:
        raise ValueError(f"it does not have the {size} bytes that it announces")
    return data


def _frames(create: Any, data: bytes, size: int) -> bytes:
    parts = []
    while data and size > 0:
        frame = create()
        parts.append(frame.decompress(data, size + 1))
        if not frame.eof:
            raise ValueError("a compressed frame does not end where it should")
        data, size = frame.unused_data, size - len(parts[-1])
    return b"".join(parts)


def decompress_message(data: bytes) -> bytes:
    """Undo rosbag2's message compression. No CDR payload begins like a zstd frame."""
    if not data.startswith(ZSTD_MAGIC):
        return data
    with optional_imports():
        import zstandard

    size = zstandard.frame_content_size(data)
    if size < 0:
        return zstandard.decompress(data, BLOCK_BYTES_MAX)
    return decompress_chunk("zstd", data, size)
