"""The stored streams of a spool: which segments have their samples, and which can be removed.

All streams append to one active segment. A segment is needed for as long as any stream has
unacknowledged samples in it, so sparse segments are merged. A crash during a commit or a merge can
leave a sample in two segments, and reading skips the repetition.

Corruption does not keep a spool from opening. `load` omits the samples that it cannot read, and the
backlog notices the gap in their numbers. If the directory is deleted while in use, the store
creates it again and continues.
"""

import contextlib
import logging
import math
import os
import time
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

import msgspec

from orderwire.base import LocalProtocolError
from orderwire.base.files import sync_directory
from orderwire.base.parsing import UNREADABLE
from orderwire.records.durability import SPOOL_BYTES_DEFAULT, SPOOL_BYTES_MIN
from orderwire.spool.directory import NEWEST, Directory
from orderwire.spool.samples import Stored, import_crc32c, into_chunks
from orderwire.spool.segment import FrameSegment, Name, SpoolSegment, States
from orderwire.spool.state import Chunk, FoundStream, StreamState, StreamUpdate
from orderwire.spool.version1 import DatabaseSegment

_LOG = logging.getLogger(__name__)

LOCK_WAIT_S = 1.0
"""A process that was killed a moment ago may still hold the lock."""
RESERVE_BYTES_MAX = 1 << 30
"""A spool leaves this much of its file system free, or a twentieth if that is less."""
BATCH_BYTES_MAX = 16 << 20
"""The samples of one commit, and the size at which a segment is sealed."""
EMPTY_BYTES_MAX = 512 << 10
"""A spool without samples removes its files once they are larger."""
_PREALLOCATED_BYTES_MAX = 256 << 10


class _Stream:
    """A stream that some segment mentions."""

    def __init__(self, number: int, state: StreamState) -> None:
        self.number, self.state = number, state
        self.segments: deque[SpoolSegment] = deque()
        """Those that have unacknowledged samples."""
        self.span_bytes = 0
        """Its size in these."""
        self.mentions: set[SpoolSegment] = set()
        """All segments that name the stream, even if they have none of its unacknowledged
        samples."""

    def add(self, segment: SpoolSegment, known_bytes: int = 0) -> None:
        """Include the newest segment, of which `known_bytes` may have been counted before."""
        self.mentions.add(segment)
        span = segment.spans[self.state.id]
        if self.state.id in segment.waiting:
            self.span_bytes += span.size - known_bytes
        elif span.last > self.state.acknowledged:
            segment.waiting.add(self.state.id)
            self.segments.append(segment)
            self.span_bytes += span.size

    def release(self, last: float) -> None:
        """Leave the segments that have no later sample."""
        while self.segments and self.segments[0].spans[self.state.id].last <= last:
            segment = self.segments.popleft()
            segment.waiting.remove(self.state.id)
            self.span_bytes -= segment.spans[self.state.id].size

    @property
    def size(self) -> int:
        """Bytes of its unacknowledged samples."""
        if not self.segments:
            return 0
        oldest = self.segments[0].spans[self.state.id]
        return self.span_bytes - oldest.size + oldest.size_after(self.state.acknowledged)

    def samples(self, segments: Iterable[SpoolSegment], after: int) -> Iterator[Stored]:
        """Yield each intact sample once. Segments overlap after an interrupted commit or merge."""
        for segment in segments:
            if segment.spans[self.state.id].last > after:
                for stored in segment.samples(self.state.id, after):
                    yield stored
                    after = stored[0].sequence


class Store:
    """Its methods block, raise OSError, and must all be called from one thread."""

    def __init__(self, directory: Path, bytes_max: int = SPOOL_BYTES_DEFAULT) -> None:
        import_crc32c()  # fails before any sample is accepted
        self.directory, self.bytes_max = directory, bytes_max
        self.sizes: dict[int, int] = {}
        """Bytes of each stream that has samples here, by id."""
        self.used_bytes = self.free_bytes = 0
        """As of the last call. `free_bytes` respects the limit and the file system's reserve."""
        self.batch_bytes = BATCH_BYTES_MAX
        """The size limit of one commit; at most a sixteenth of the spool's capacity."""
        self.unreadable: list[str] = []
        """The files whose samples could not even be counted."""
        self.deleted_at = -math.inf
        """The monotonic time at which the spool was last found to have been deleted."""
        self._directory = Directory(directory)
        self._segments: list[SpoolSegment] = []
        self._active: FrameSegment | None = None
        """The segment to which commits append, if one is open."""
        self._number = 0
        self._streams: dict[int, _Stream] = {}
        self._unsaved: set[int] = set()
        """Streams whose state the next commit must include."""
        self._is_open = False

    def open(self, wait_s: float = LOCK_WAIT_S) -> list[FoundStream]:
        """Become the owner, and return the streams in the order of their creation."""
        with self._translating_errors():
            self._directory.acquire(wait_s)
            self._recover()
            self.batch_bytes = 0
            self._measure()
            capacity = max(self.used_bytes + self.free_bytes, SPOOL_BYTES_MIN)
            self.batch_bytes = min(BATCH_BYTES_MAX, capacity // 16)
            self._measure()
        self._is_open = True
        found = []
        for stream in map(self._streams.__getitem__, self.sizes):
            spans = [each.spans[stream.state.id] for each in stream.segments]
            newest = max(spans, key=lambda span: span.last)
            found.append(FoundStream(stream.number, stream.state, newest.last, newest.stamp))
        return sorted(found, key=lambda each: each.number)

    def close(self) -> None:
        """Release the spool. Without samples, its segments are removed."""
        with contextlib.suppress(OSError):
            is_empty = self._is_open and not self.sizes
            if is_empty and all(each.is_accounted for each in self._segments):
                self._remove(list(self._segments))
        for segment in self._segments:
            segment.close()
        self._is_open = False
        self._directory.release()

    def save(self, updates: Sequence[StreamUpdate]) -> None:
        """Delete acknowledged samples, add the new ones, and wait for the disk."""
        with self._translating_errors():
            self._check_presence()
            for update in updates:
                self._set_state(update)
            additions = [each for each in updates if each.chunks]
            is_empty = not (self.sizes or additions)
            if is_empty and (self._active is None or self.used_bytes > EMPTY_BYTES_MAX):
                self._remove(list(self._segments))
            else:
                self._commit_and_remove(additions)
            self._measure()
            if self._merge_sparse_segments():
                self._commit_and_remove([])
                self._measure()

    def load(self, requests: Sequence[tuple[int, int, int]]) -> list[list[Chunk]]:
        """Return the chunks of each stream id after a sequence number, up to about a size."""
        loaded = []
        with self._translating_errors():
            self._check_presence()
            for stream_id, after, size in requests:
                stream = self._streams.get(stream_id)
                samples = stream.samples(stream.segments, after) if stream else ()
                loaded.append(into_chunks(samples, size))
        return loaded

    def cluster(self) -> str:
        """Return the id of the cluster that was last reached, if any."""
        with self._translating_errors():
            return self._directory.cluster()

    def bind(self, cluster: str) -> None:
        """Record the cluster that the samples are for."""
        with self._translating_errors():
            self._directory.bind(cluster)

    def _recover(self) -> None:
        self._segments = self._directory.segments()
        states: States = {}
        for segment in self._segments:
            self._number = segment.name.number
            for stream_id, fields in segment.recover().items():
                states.setdefault(stream_id, {}).update(fields)
        for stream_id, fields in states.items():
            with contextlib.suppress(KeyError, LocalProtocolError, *UNREADABLE):
                state = msgspec.convert(fields, StreamState)
                self._streams[stream_id] = _Stream(fields["number"], state)
        for segment in self._segments:
            for stream_id in list(segment.spans):
                if stream_id in self._streams:
                    self._streams[stream_id].add(segment)
                elif segment.spans.pop(stream_id).last:  # no copy of its topic's name is left
                    segment.is_accounted = False
            if not segment.is_accounted:
                self.unreadable.append(segment.path.name)
        for stream in self._streams.values():
            self._update_size(stream)

    def _check_presence(self) -> None:
        if not self._directory.is_owned:
            self._directory.recreate()
        elif self._active is None or not self._active.is_deleted:
            return
        _LOG.error("the spool %s was deleted while in use; starting a new one", self.directory)
        self.deleted_at = time.monotonic()
        self._seal()
        self._unsaved.update(self.sizes)
        for segment in self._segments:
            if not segment.path.exists():
                segment.size = 0

    def _set_state(self, update: StreamUpdate) -> None:
        number, state, chunks = update
        if (stream := self._streams.get(state.id)) is None:
            if chunks:
                self._streams[state.id] = _Stream(number, state)
        elif state != stream.state:
            stream.state = state
            self._unsaved.add(state.id)
            stream.release(state.acknowledged)
            self._update_size(stream)

    def _update_size(self, stream: _Stream) -> None:
        if size := stream.size:
            self.sizes[stream.state.id] = size
        else:
            self.sizes.pop(stream.state.id, None)

    def _commit_and_remove(self, additions: Sequence[StreamUpdate]) -> None:
        if self._active is not None and self._active.size >= self.batch_bytes:
            self._seal()
        unused = [s for s in self._segments if not s.waiting and s is not self._active]
        for stream_id in {stream_id for segment in unused for stream_id in segment.spans}:
            if self._streams[stream_id].mentions.difference(unused):
                self._unsaved.add(stream_id)  # or an older state would apply again
        try:
            self._commit(additions)
        except OSError:
            self._seal()  # the next attempt uses other blocks
            raise
        finally:
            self._remove(unused)  # on a full disk, only this may be possible

    def _commit(self, additions: Sequence[StreamUpdate]) -> None:
        if self._active is not None:
            self._active.sync_index()
        updates = {each.state.id: each for each in additions}
        for stream_id in self._unsaved - updates.keys():
            stream = self._streams[stream_id]
            updates[stream_id] = StreamUpdate(stream.number, stream.state, ())
        if not updates:
            return
        segment = self._active or self._start_segment()
        known = {key: segment.spans[key].size for key in updates if key in segment.spans}
        segment.commit(list(updates.values()))
        self._unsaved.clear()
        for stream_id in updates:
            self._streams[stream_id].add(segment, known.get(stream_id, 0))
            self._update_size(self._streams[stream_id])

    def _start_segment(self) -> FrameSegment:
        self._vacate_newest()
        self._number += 1
        self._active = FrameSegment(Name(self._number), self.directory / NEWEST)
        self._segments.append(self._active)
        self._active.create(min(_PREALLOCATED_BYTES_MAX, self.batch_bytes // 8))
        return self._active

    def _vacate_newest(self) -> None:
        if self._segments and (segment := self._segments[-1]).path.name == NEWEST:
            path = segment.name.path(self.directory, ".db")
            with contextlib.suppress(FileNotFoundError):
                segment.path.rename(path)
            segment.path = path

    def _seal(self) -> None:
        if self._active is not None:
            self._active.close()
            self._active = None

    def _remove(self, segments: Sequence[SpoolSegment]) -> None:
        """Delete segments, oldest first, so that a crash leaves the latest states."""
        for segment in segments:
            if segment is self._active:
                self._active = None
            if not segment.is_accounted:
                segment.close()
                with contextlib.suppress(FileNotFoundError):
                    segment.path.rename(segment.name.path(self.directory, ".corrupt"))
            segment.remove()
            self._segments.remove(segment)
            for stream_id in segment.spans:
                mentions = self._streams[stream_id].mentions
                mentions.remove(segment)
                if not mentions:
                    del self._streams[stream_id]
                    self._unsaved.discard(stream_id)
            sync_directory(self.directory)

    def _waiting_bytes(self, segment: SpoolSegment) -> int:
        return sum(
            segment.spans[stream_id].size_after(self._streams[stream_id].state.acknowledged)
            for stream_id in segment.waiting
        )

    def _merge_sparse_segments(self) -> bool:
        """Free the space of acknowledged samples that share segments with a blocked stream."""
        if self.used_bytes - sum(self.sizes.values()) <= max(self.free_bytes, self.batch_bytes):
            return False
        if not (group := self._sparse_group()):
            return False
        updates = []
        for stream_id in {stream_id for segment in group for stream_id in segment.waiting}:
            stream = self._streams[stream_id]
            own = [segment for segment in group if stream_id in segment.waiting]
            chunks = into_chunks(stream.samples(own, stream.state.acknowledged), math.inf)
            last = max(segment.spans[stream_id].last for segment in own)
            updates.append(StreamUpdate(stream.number, stream.state, [*chunks, Chunk(last)]))
        number = group[0].name.number
        revision = max(each.name.revision for each in self._segments if each.name.number == number)
        name = Name(number, revision + 1)
        merged = FrameSegment(name, name.path(self.directory, ".db"))
        try:
            merged.create(0)
            merged.commit(updates)
        except OSError:
            merged.remove()
            raise
        merged.close()
        self._segments = sorted([*self._segments, merged], key=lambda each: each.name)
        for stream in map(self._streams.__getitem__, merged.spans):
            remaining = {merged, *stream.segments}.difference(group)
            stream.release(math.inf)
            for segment in sorted(remaining, key=lambda each: each.name):
                stream.add(segment)
            self._update_size(stream)
        return True

    def _sparse_group(self) -> list[SpoolSegment]:
        """Return consecutive sealed segments, of whose samples the log has at least a third."""
        group: list[SpoolSegment] = []
        waiting = stored = 0
        for segment in self._segments[:-1]:
            its_waiting = self._waiting_bytes(segment)
            if waiting + its_waiting > self.batch_bytes:
                group, waiting, stored = [], 0, 0
            if its_waiting > self.batch_bytes:
                continue
            group.append(segment)
            waiting += its_waiting
            stored += sum(span.size for span in segment.spans.values())
            if 3 * (stored - waiting) >= max(stored, self.batch_bytes):
                return group
        return []

    def _measure(self) -> None:
        # A database of format 1 may have filled the spool, and stays until all of it is uploaded.
        self.used_bytes = sum(
            self._waiting_bytes(each) if isinstance(each, DatabaseSegment) else each.size
            for each in self._segments
        )
        available = available_bytes(self.directory)
        self.free_bytes = min(self.bytes_max - self.used_bytes, available) - 2 * self.batch_bytes

    @contextlib.contextmanager
    def _translating_errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            problem = error.strerror or error
            raise OSError(f"cannot use the spool {self.directory}: {problem}") from None


def available_bytes(directory: Path, reserves: int = 1) -> int:
    """Return the free space of a file system, less this multiple of its reserve."""
    disk = os.statvfs(directory)
    reserve = min(RESERVE_BYTES_MAX, disk.f_blocks * disk.f_frsize // 20)
    return disk.f_bavail * disk.f_frsize - reserves * reserve


def waiting_samples(directory: Path) -> int:
    """Count a spool's samples, unless it is in use or unreadable."""
    with contextlib.suppress(OSError), contextlib.closing(Store(directory)) as store:
        if directory.is_dir():
            return sum(each.last - each.state.acknowledged for each in store.open(0))
    return 0
