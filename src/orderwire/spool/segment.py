"""One append-only file of a spool, and its index.

A commit appends frames of samples and then a summary of the streams that it has changed. The index
gets a copy of the summary. Either file therefore says which samples the segment should have, and
how to upload them, when the other is damaged. Sealing replaces the index by a single summary and
the positions of each stream's frames, so that opening a spool does not read its samples.
"""

import contextlib
import os
import time
from abc import ABC, abstractmethod
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any, NamedTuple, TypeAlias

import msgspec
from msgspec.structs import replace

from orderwire.base.files import sync_data, sync_directory, write_atomically
from orderwire.spool.frames import (
    Frame,
    FrameReader,
    FrameWriter,
    SpoolKind,
    encode_frame,
    pack,
)
from orderwire.spool.samples import (
    Stored,
    last_sequences,
    read_samples,
    read_stamps,
    split_into_frames,
)
from orderwire.spool.state import StreamState, StreamUpdate

INDEX_SYNC_S = 1.0
"""The index is only a second copy, so it is synced less often than the samples."""

States: TypeAlias = dict[int, dict[str, Any]]
"""By stream id, fields of its `StreamState`, and its `number`."""


class Name(NamedTuple):
    """A segment's number and revision, which order the segments.

    A segment that replaces several gets the next revision of the first.
    """

    number: int
    revision: int = 0

    def path(self, directory: Path, suffix: str) -> Path:
        """Return the path of the segment's file with this suffix."""
        return directory / f"{self.number:010d}-{self.revision}{suffix}"


class SegmentSpan(msgspec.Struct, array_like=True, gc=False):
    """The samples of one stream in a segment. All is zero if the segment has only its state."""

    first: int = 0
    last: int = 0
    stamp: int = 0
    """The time of the last sample."""
    size: int = 0

    def size_after(self, sequence: int) -> int:
        """Estimate the bytes of the samples that follow a sequence number."""
        if sequence >= self.last:
            return 0
        count = self.last - self.first + 1
        return max(1, self.size * min(count, self.last - sequence) // count)


class Positions(msgspec.Struct, array_like=True):
    """For each frame of one stream, its last sequence number and where it is."""

    lasts: list[int] = []
    starts: list[int] = []


class _Summary(msgspec.Struct, array_like=True):
    position: int
    """Where the commit's samples end."""
    spans: dict[int, SegmentSpan]
    states: States
    """The fields that have changed since the segment's previous commit."""
    is_sealed: bool = False


_decode_summary = msgspec.msgpack.Decoder(_Summary).decode
_decode_directory = msgspec.msgpack.Decoder(dict[int, int]).decode
_decode_positions = msgspec.msgpack.Decoder(Positions).decode


def _encode(metadata: object, *, compresses: bool = True) -> bytes:
    return pack(msgspec.msgpack.encode(metadata), compresses=compresses)


class SpoolSegment(ABC):
    """Stored samples that are removed together."""

    def __init__(self, name: Name, path: Path) -> None:
        self.name = name
        self.path = path
        self.spans: dict[int, SegmentSpan] = {}
        """By id, every stream that the segment mentions."""
        self.waiting: set[int] = set()
        """The streams that have unacknowledged samples here."""
        self.size = 0
        self.is_accounted = True
        """False if damage hides how many samples it had."""

    @abstractmethod
    def recover(self) -> States:
        """Read a segment that an earlier process has written, and return its streams' states."""

    @abstractmethod
    def samples(self, stream: int, after: int) -> Iterator[Stored]:
        """Yield a stream's intact samples that follow a sequence number."""

    @abstractmethod
    def close(self) -> None:
        """Release the files."""

    @abstractmethod
    def remove(self) -> None:
        """Delete the files."""


class FrameSegment(SpoolSegment):
    """A segment in the current format. Only the process that has created it appends to it."""

    def __init__(self, name: Name, path: Path) -> None:
        super().__init__(name, path)
        self._index_path = name.path(path.parent, ".index")
        self._data: FrameWriter | None = None
        """Open from `create` until the segment is closed, as is `_index`."""
        self._index: FrameWriter | None = None
        self._index_due: float | None = None
        """When the index must be synced; `None` while it has no unsynced summary."""
        self._states: States = {}
        self._committed: dict[int, StreamState] = {}
        """The same states as objects, which are cheaper to compare."""
        self._positions: dict[int, Positions] | None = {}
        """`None` while the index has them."""

    # Writing.

    def create(self, reserve_bytes: int) -> None:
        """Create the samples' file and the index."""
        self._index = FrameWriter(self._index_path)
        self._data = FrameWriter(self.path, reserve_bytes)
        sync_directory(self.path.parent)

    @property
    def is_deleted(self) -> bool:
        """Whether another program has removed the file that is being written."""
        return self._data is not None and not os.fstat(self._data.descriptor).st_nlink

    def commit(self, updates: Sequence[StreamUpdate]) -> None:
        """Append samples and states, and wait for the disk. After an error, only close it."""
        assert self._data is not None
        assert self._index is not None
        assert self._positions is not None
        spans = {each.state.id: self._extended_span(each) for each in updates}
        parts = []
        position = self._data.position
        for content in split_into_frames(updates):
            metadata = _encode(content.metadata())
            start = encode_frame(SpoolKind.SAMPLES, position, metadata, content.payload_bytes)
            for stream, last, size in content.shares(len(start)):
                spans[stream].size += size
                _add_position(self._positions, stream, last, position)
            parts += [start, *content.payloads]
            position += len(start) + content.payload_bytes
        summary = _Summary(position, spans, self._changed_states(updates))
        encoded = _encode(summary, compresses=bool(summary.states))  # spans alone hardly shrink
        parts.append(encode_frame(SpoolKind.SUMMARY, position, encoded))
        try:
            self._data.append(*parts)
            sync_data(self._data.descriptor)
            self._index.append(encode_frame(SpoolKind.SUMMARY, self._index.position, encoded))
        finally:
            self.size = self._data.size + self._index.size
        self._index_due = self._index_due or time.monotonic() + INDEX_SYNC_S
        self._apply(summary)

    def sync_index(self) -> None:
        """Sync the index, if that is due."""
        if self._index and self._index_due and time.monotonic() >= self._index_due:
            self._index_due = None
            sync_data(self._index.descriptor)

    def _extended_span(self, update: StreamUpdate) -> SegmentSpan:
        known = self.spans.get(update.state.id)
        span = SegmentSpan() if known is None else replace(known)
        for chunk in update.chunks:
            span.last = chunk.last
            if chunk.samples:
                span.stamp = chunk.samples[-1].stamp
            if not span.first:
                span.first = chunk.samples[0].sequence if chunk.samples else chunk.last
        return span

    def _changed_states(self, updates: Sequence[StreamUpdate]) -> States:
        changed = {}
        for number, state, _ in updates:
            if self._committed.get(state.id) == state:
                continue
            self._committed[state.id] = state
            known = self._states.get(state.id, {})
            fields = msgspec.to_builtins(state, builtin_types=[bytes]) | {"number": number}
            changes = {
                name: value
                for name, value in fields.items()
                if name not in known or known[name] != value
            }
            if changes:
                changed[state.id] = changes
        return changed

    def _apply(self, summary: _Summary) -> None:
        self.spans |= summary.spans
        for stream, changes in summary.states.items():
            self._states.setdefault(stream, {}).update(changes)

    def close(self) -> None:
        """Stop appending, and seal the index."""
        if self._data is not None:
            with contextlib.suppress(OSError):
                os.ftruncate(self._data.descriptor, self._data.position)
            self._seal()
        self._release()

    def _release(self) -> None:
        for writer in filter(None, (self._data, self._index)):
            with contextlib.suppress(OSError):
                writer.close()
        self._data = self._index = None

    def _seal(self) -> None:
        assert self._positions is not None
        summary = _Summary(position=0, spans=self.spans, states=self._states, is_sealed=True)
        index = bytearray(encode_frame(SpoolKind.SUMMARY, position=0, packed=_encode(summary)))
        directory = {}
        for stream, positions in self._positions.items():
            directory[stream] = len(index)
            index += encode_frame(SpoolKind.POSITIONS, len(index), _encode(positions))
        directory_at = len(index)
        index += encode_frame(SpoolKind.DIRECTORY, directory_at, _encode(directory))
        index += directory_at.to_bytes(4, "little")
        self._states = {}
        self._committed = {}
        with contextlib.suppress(OSError):  # the next process then reads the samples' file
            write_atomically(self._index_path, bytes(index), sync=True)
            self._positions = None
            self.size = self.path.stat().st_size + len(index)

    def remove(self) -> None:
        """Delete the segment's files.

        The index goes first, because an index without samples reports a loss.
        """
        self._release()
        self._index_path.unlink(missing_ok=True)
        self.path.unlink(missing_ok=True)

    # Reading.

    def recover(self) -> States:
        """See `SpoolSegment.recover`."""
        summaries = []
        with (
            closing(FrameReader(self._index_path)) as index,
            closing(FrameReader(self.path)) as data,
        ):
            self.size = index.size + data.size
            for frame in index.frames():
                if frame.kind == SpoolKind.SUMMARY:
                    summary = _decode_summary(frame.metadata)
                    summaries.append(summary)
                    if summary.is_sealed:
                        self.spans = summary.spans
                        self._positions = None
                        return summary.states
        summaries += self._scan()
        for summary in sorted(summaries, key=lambda each: each.position):
            self._apply(summary)
        states = self._states
        if summaries:
            self._seal()
        else:  # an interrupted first commit leaves an empty index
            self.is_accounted = not self.size or (self._index_path.exists() and not index.size)
        return states

    def _scan(self) -> list[_Summary]:
        """Find the positions and the summaries in the samples' file."""
        summaries = []
        positions: dict[int, Positions] = {}
        with closing(FrameReader(self.path)) as reader:
            for frame in reader.frames():
                if frame.kind == SpoolKind.SUMMARY:
                    summaries.append(_decode_summary(frame.metadata))
                elif frame.kind == SpoolKind.SAMPLES:
                    for stream, last in last_sequences(frame).items():
                        _add_position(positions, stream, last, frame.position)
        self._positions = positions
        return summaries

    def samples(self, stream: int, after: int) -> Iterator[Stored]:
        """See `SpoolSegment.samples`."""
        with closing(FrameReader(self.path)) as reader:
            for frame in self._frames(reader, stream, after):
                yield from read_samples(reader, frame, stream, after)

    def stamps(self, stream: int) -> Iterator[tuple[int, int]]:
        """Yield the intact sequence numbers and times of a stream, without reading payloads."""
        with closing(FrameReader(self.path)) as reader:
            for frame in self._frames(reader, stream, after=0):
                yield from read_stamps(frame, stream)

    def _frames(self, reader: FrameReader, stream: int, after: int) -> Iterator[Frame]:
        positions = self._positions_of(stream)
        first = bisect_right(positions.lasts, after)
        committed = bisect_right(positions.lasts, self.spans[stream].last)
        for position in positions.starts[first:committed]:
            frame = reader.frame_at(position)
            if frame is not None and frame.kind == SpoolKind.SAMPLES:
                yield frame

    def _positions_of(self, stream: int) -> Positions:
        if self._positions is None:
            if (positions := self._indexed_positions(stream)) is not None:
                return positions
            self._scan()
        return (self._positions or {}).get(stream, Positions())

    def _indexed_positions(self, stream: int) -> Positions | None:
        with closing(FrameReader(self._index_path)) as index:
            directory_at = int.from_bytes(index.read(max(0, index.size - 4), 4), "little")
            directory = index.frame_at(directory_at)
            if directory is None or directory.kind != SpoolKind.DIRECTORY:
                return None
            frame = index.frame_at(_decode_directory(directory.metadata).get(stream, 0))
        if frame is None or frame.kind != SpoolKind.POSITIONS:
            return None
        return _decode_positions(frame.metadata)


def _add_position(positions: dict[int, Positions], stream: int, last: int, start: int) -> None:
    if stream not in positions:
        positions[stream] = Positions()
    positions[stream].lasts.append(last)
    positions[stream].starts.append(start)
