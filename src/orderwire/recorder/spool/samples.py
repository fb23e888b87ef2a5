"""Encodes samples into the frames of a segment, and decodes them.

A frame holds a short interval of all streams, whose causes and headers compress well together.
Each payload has its own checksum, so corruption in it costs only that sample.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import accumulate, chain, repeat
from operator import itemgetter
from typing import TypeAlias

import msgspec

from orderwire.kernel import Instant
from orderwire.kernel.extras import optional_imports
from orderwire.persistence.records import Cause
from orderwire.persistence.samples import Envelope, Kept
from orderwire.recorder.spool.frames import BLOCK_BYTES, Frame, FrameReader
from orderwire.recorder.spool.state import Chunk, Update

FRAME_SAMPLES_MAX = 64
FRAME_BYTES_MAX = BLOCK_BYTES
"""Payloads that share their metadata, and are lost with it. A larger one has its own frame."""
CHUNK_SAMPLES_MAX = 1_024
CHUNK_BYTES_MAX = 1 << 20
_NO_RANK = 0
"""A frame does not store `Kept.rank`."""

Stored: TypeAlias = tuple[Kept, tuple[Cause, ...], int]
"""A sample, its causes, and the size of its Kafka record."""


class _Entry(msgspec.Struct, array_like=True, gc=False):
    sequence: int
    offset: int
    """Where the payload starts among those of the frame."""
    length: int
    checksum: int
    stamp: Instant
    number: int
    place: int
    record_bytes: int
    key: bytes | None
    headers: dict[str, bytes] | None
    causes: tuple[Cause, ...]


class FrameContent:
    """The samples of a frame that is being built."""

    def __init__(self) -> None:
        self.payloads: list[bytes] = []
        self.payload_bytes = 0
        self.entries: dict[int, list[_Entry]] = {}

    def metadata(self) -> bytes:
        """Encode everything but the payloads."""
        return msgspec.msgpack.encode(self.entries)

    def shares(self, overhead_bytes: int) -> Iterator[tuple[int, int, int]]:
        """Yield each stream, its last sample, and its share of the frame's size."""
        for stream, entries in self.entries.items():
            size = overhead_bytes * len(entries) // len(self.payloads)
            for entry in entries:
                size += entry.length
            yield stream, entries[-1].sequence, size


_decode_streams = msgspec.msgpack.Decoder(dict[int, msgspec.Raw]).decode
_decode_entries = msgspec.msgpack.Decoder(list[_Entry]).decode


def import_crc32c() -> Callable[[bytes], int]:
    """Return the payloads' checksum function, whose package only a spool needs."""
    with optional_imports("persistent"):
        from crc32c import crc32c

    return crc32c


def split_into_frames(updates: Sequence[Update]) -> Iterator[FrameContent]:
    """Group the samples of some streams by time, keeping each stream's order."""
    content = FrameContent()
    crc32c = import_crc32c()
    merged = sorted(chain.from_iterable(map(_samples_of, updates)), key=itemgetter(0))
    for _, stream, kept, causes, record_bytes in merged:
        envelope = kept.envelope
        length = len(envelope.data)
        is_full = content.payload_bytes + length > FRAME_BYTES_MAX
        if content.payloads and (is_full or len(content.payloads) == FRAME_SAMPLES_MAX):
            yield content
            content = FrameContent()
        entry = _Entry(
            kept.sequence,
            content.payload_bytes,
            length,
            crc32c(envelope.data),
            kept.stamp,
            kept.number,
            kept.place,
            record_bytes,
            envelope.key,
            envelope.headers,
            causes,
        )
        content.entries.setdefault(stream, []).append(entry)
        content.payloads.append(envelope.data)
        content.payload_bytes += length
    if content.payloads:
        yield content


def _samples_of(update: Update) -> Iterator[tuple[int, int, Kept, tuple[Cause, ...], int]]:
    """Return an update's samples as tuples that can be sorted by time.

    Each begins with the stream's latest time so far, because a clock can step back.
    """
    samples: list[Kept] = []
    causes: list[tuple[Cause, ...]] = []
    sizes: list[int] = []
    for chunk in update.chunks:
        samples += chunk.samples
        causes += chunk.causes
        sizes += chunk.sizes
    times = accumulate([kept.stamp for kept in samples], max)
    return zip(times, repeat(update.state.id), samples, causes, sizes)


def last_sequences(frame: Frame) -> dict[int, int]:
    """Return the last sample of each stream in a frame."""
    streams = _decode_streams(frame.metadata)
    return {stream: _decode_entries(raw)[-1].sequence for stream, raw in streams.items()}


def read_stamps(frame: Frame, stream: int) -> Iterator[tuple[int, int]]:
    """Yield the sequence number and the time of each of a stream's samples in a frame."""
    raw = _decode_streams(frame.metadata).get(stream)
    for entry in _decode_entries(raw) if raw is not None else ():
        yield entry.sequence, entry.stamp


def read_samples(reader: FrameReader, frame: Frame, stream: int, after: int) -> Iterator[Stored]:
    """Yield a stream's intact samples in a frame that follow a sequence number."""
    crc32c = import_crc32c()
    raw = _decode_streams(frame.metadata).get(stream)
    for entry in _decode_entries(raw) if raw is not None else ():
        if entry.sequence <= after:
            continue
        data = reader.read(frame.payloads_at + entry.offset, entry.length)
        if len(data) == entry.length and crc32c(data) == entry.checksum:
            envelope = Envelope(data, entry.key, entry.headers)
            kept = Kept(entry.sequence, envelope, entry.number, entry.stamp, entry.place, _NO_RANK)
            yield kept, entry.causes, entry.record_bytes


def into_chunks(stored: Iterable[Stored], bytes_max: float) -> list[Chunk]:
    """Group stored samples into chunks, until they total `bytes_max`.

    A new chunk starts after each gap.
    """
    runs: list[list[Stored]] = []
    total = run_start = expected = 0
    for each in stored:
        kept, _, record_bytes = each
        if (
            kept.sequence != expected
            or len(runs[-1]) == CHUNK_SAMPLES_MAX
            or total - run_start >= CHUNK_BYTES_MAX
        ):
            runs.append([])
            run_start = total
        runs[-1].append(each)
        expected = kept.sequence + 1
        total += record_bytes
        if total >= bytes_max:
            break
    chunks = []
    for run in runs:
        samples, causes, sizes = zip(*run, strict=True)
        chunks.append(Chunk(samples[-1].sequence, list(samples), list(causes), list(sizes)))
    return chunks
