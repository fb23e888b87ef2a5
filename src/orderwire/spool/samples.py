"""Encodes samples into the frames of a segment, and decodes them.

A frame holds a short interval of all streams, whose causes and headers compress well together.
Each payload has its own checksum, so corruption in it costs only that sample.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain
from operator import itemgetter
from typing import TypeAlias

import msgspec

from orderwire.base import Instant
from orderwire.base.extras import optional_imports
from orderwire.records.records import Cause
from orderwire.records.samples import Envelope, Kept
from orderwire.spool.frames import BLOCK_BYTES, Frame, FrameReader
from orderwire.spool.record import NumberedSample
from orderwire.spool.state import Chunk, StreamUpdate

FRAME_SAMPLES_MAX = 64
FRAME_BYTES_MAX = BLOCK_BYTES
"""Payloads that share their metadata, and are lost with it. A larger one has its own frame."""
CHUNK_SAMPLES_MAX = 1_024
CHUNK_BYTES_MAX = 1 << 20
_NO_RANK = 0
"""A frame does not store `Kept.rank`."""

Stored: TypeAlias = tuple[Kept, tuple[Cause, ...], int]
"""A sample, its causes, and the size of its Kafka record."""
_Timed: TypeAlias = tuple[int, int, NumberedSample, tuple[Cause, ...], int]


class _Entry(msgspec.Struct, array_like=True, gc=False):
    sequence: int
    offset: int
    """Where the payload starts among those of the frame."""
    length: int
    checksum: int
    """The payload's CRC-32C."""
    stamp: Instant
    number: int
    place: int
    record_bytes: int
    """The most that its Kafka record can take."""
    key: bytes | None
    headers: dict[str, bytes] | None
    causes: tuple[Cause, ...]


class _Share:
    """One stream's samples in a frame."""

    def __init__(self, stream: int) -> None:
        self.stream = stream
        self.entries: list[_Entry] = []
        self.payload_bytes = 0


class FrameContent:
    """The samples of a frame that is being built."""

    def __init__(self) -> None:
        self.payloads: list[bytes] = []
        self.payload_bytes = 0
        self._shares: dict[int, _Share] = {}

    def fits(self, length: int) -> bool:
        """Return whether the frame has space for a payload."""
        count = len(self.payloads)
        is_full = count == FRAME_SAMPLES_MAX or self.payload_bytes + length > FRAME_BYTES_MAX
        return not (count and is_full)

    def add(self, stream: int, entry: _Entry, data: bytes) -> None:
        """Append a sample, whose entry has the present `payload_bytes` as its offset."""
        share = self._shares.get(stream)
        if share is None:
            share = self._shares[stream] = _Share(stream)
        share.entries.append(entry)
        share.payload_bytes += len(data)
        self.payloads.append(data)
        self.payload_bytes += len(data)

    def metadata(self) -> dict[int, list[_Entry]]:
        """Return everything but the payloads."""
        metadata = {}
        for share in self._shares.values():
            metadata[share.stream] = share.entries
        return metadata

    def shares(self, overhead_bytes: int) -> list[tuple[int, int, int]]:
        """Return each stream, its last sample, and its share of the frame's size."""
        shares = []
        for share in self._shares.values():
            overhead = overhead_bytes * len(share.entries) // len(self.payloads)
            shares.append(
                (share.stream, share.entries[-1].sequence, share.payload_bytes + overhead)
            )
        return shares


_decode_streams = msgspec.msgpack.Decoder(dict[int, msgspec.Raw]).decode
_decode_entries = msgspec.msgpack.Decoder(list[_Entry]).decode


def import_crc32c() -> Callable[[bytes], int]:
    """Return the payloads' checksum function, whose package only a spool needs."""
    with optional_imports("persistent"):
        from crc32c import crc32c

    return crc32c


def split_into_frames(updates: Sequence[StreamUpdate]) -> list[FrameContent]:
    """Group the samples of some streams by time, keeping each stream's order."""
    frames = []
    content = None
    crc32c = import_crc32c()
    merged = sorted(chain.from_iterable(map(_samples_of, updates)), key=itemgetter(0))
    for _, stream, kept, causes, record_bytes in merged:
        envelope = kept.envelope
        data = envelope.data
        if content is None or not content.fits(len(data)):
            content = FrameContent()
            frames.append(content)
        entry = _Entry(
            kept.sequence,
            content.payload_bytes,
            len(data),
            crc32c(data),
            kept.stamp,
            kept.number,
            kept.place,
            record_bytes,
            envelope.key,
            envelope.headers,
            causes,
        )
        content.add(stream, entry, data)
    return frames


def _samples_of(update: StreamUpdate) -> list[_Timed]:
    """Return an update's samples as tuples that can be sorted by time.

    Each begins with the stream's latest time so far, because a clock can step back.
    """
    timed: list[_Timed] = []
    stream = update.state.id
    latest = None
    for chunk in update.chunks:
        for kept, causes, size in zip(chunk.samples, chunk.causes, chunk.sizes, strict=True):
            stamp = kept.stamp
            if latest is None or stamp > latest:
                latest = stamp
            timed.append((latest, stream, kept, causes, size))
    return timed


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
