"""A replica's own lane: its accepted batches in arrival order, without offsets. [S004:4.3]

A *stay* is one period of ISR membership; a restart also begins a new one. A position has the stay
in its upper bits and a byte count in the lower ones. Positions are thus never reused, even if a
power failure erases a tail that peers have copied or ordered. The files `lane-<base>` are synced
only with `flush=message`, because otherwise only the log has to survive a power failure.
"""

from collections.abc import Iterator
from itertools import takewhile
from struct import Struct

from crc32c import crc32c

from orderwire.broker.log.storage import BesideDamaged, LogFile, Storage, StorageError
from orderwire.broker.replication.lanes.messages import LARGE_BYTES, Batches
from orderwire.broker.wire.batch import CRC_FROM, HEADER_BYTES, LENGTH_OVERHEAD, MAGIC
from orderwire.kafka.parts import Buffer

STAY_BITS = 40
"""Bits of a position that count bytes, which limits a stay to 1 TiB."""
SEGMENT_BYTES = 16 << 20
"""A segment of this size is closed. It is removed once all its batches are committed."""
CACHE_BYTES = 16 << 20
"""Uncommitted requests that are also kept in memory, because they are read again at once."""
_PREFIX = "lane-"
_SHAPE = Struct(">8xi4xbI")
"""batchLength, magic, CRC."""


class _Segment:
    __slots__ = ("base", "file")

    def __init__(self, base: int, file: LogFile) -> None:
        self.base = base
        self.file = file

    @property
    def end(self) -> int:
        return self.base + self.file.size


class LaneFiles:
    """The lane's segment files. All calls come from one thread."""

    def __init__(self, storage: Storage, ordered: int, segment_bytes: int = SEGMENT_BYTES) -> None:
        """Open the lane, which is already ordered below `ordered`. Raises StorageError.

        A torn tail is truncated, together with any later segments of the same stay.
        """
        self._storage = storage
        self._segment_bytes = segment_bytes
        self._segments: list[_Segment] = []
        self.cut_bytes = 0
        """The bytes removed as torn or corrupt."""
        self.uncommitted_bytes = 0
        """The bytes above the position last passed to `reclaim`."""
        self._committed = 0
        self.fresh = 0
        """The first position of the current stay; 0 until `begin`."""
        self._new_names = False
        """Whether a new segment still needs a directory sync."""
        self._broken: StorageError | None = None
        self._cache: dict[int, Batches] = {}
        """Requests by position, ascending."""
        self._cache_bytes = 0
        self._newest_stay = ordered >> STAY_BITS
        for base in _bases(storage):
            self._newest_stay = max(self._newest_stay, base >> STAY_BITS)
            self._segments.append(_Segment(base, storage.open(_name(base))))
        self.back_to(ordered)
        self.uncommitted_bytes = self.pending_bytes(ordered)

    @property
    def end(self) -> int:
        """The position after the last byte appended."""
        return max(self.fresh, self._segments[-1].end) if self._segments else self.fresh

    @property
    def start(self) -> int:
        """The position of the first byte still on disk."""
        return self._segments[0].base if self._segments else self.end

    def pending_bytes(self, ordered: int) -> int:
        """Return the number of bytes above this position."""
        pending = 0
        for segment in reversed(self._segments):
            size = segment.file.size
            ahead = segment.base - ordered
            if ahead <= 0:
                return pending + max(size + ahead, 0)
            pending += size
        return pending

    def back_to(self, ordered: int) -> None:
        """Verify the bytes above `ordered`, and truncate each stay at its first corrupt batch.

        The current stay is verified only when read, because peers may be waiting for its bytes.
        Raises StorageError.
        """
        self._cache.clear()
        self._cache_bytes = 0
        torn_stay = -1
        whole: list[_Segment] = []
        for segment in self._segments:
            stay = segment.base >> STAY_BITS
            if stay == torn_stay:
                self.cut_bytes += segment.file.size
                self._storage.remove(_name(segment.base))
                continue
            whole.append(segment)
            if segment.end > ordered and not 0 < self.fresh <= segment.base:
                valid = _valid_end(segment.file, max(ordered - segment.base, 0))
                if valid < segment.file.size:
                    self.cut_bytes += segment.file.size - valid
                    segment.file.truncate(valid)
                    torn_stay = stay
        self._segments = whole

    def begin(self, ordered: int) -> None:
        """Durably begin a new stay, above every position that was written or ordered."""
        self._newest_stay = max(self._newest_stay, ordered >> STAY_BITS) + 1
        self.fresh = self._newest_stay << STAY_BITS
        if self._segments and self._segments[-1].file.size == 0:
            self._storage.remove(_name(self._segments.pop().base))
        self._create(self.fresh)
        self._storage.sync_directory()
        self._new_names = False

    def append(self, records: Buffer) -> int:
        """Append a request's batches in one write, all or none; return their position."""
        assert self.fresh, "a lane is begun before it is appended to"
        if self._broken is not None:
            raise StorageError(f"the replication lane is offline after an error: {self._broken}")
        segment = self._segments[-1]
        size = segment.file.size
        if size >= self._segment_bytes:
            segment = self._create(segment.end)
            self._new_names = True
            size = 0
        try:
            segment.file.append(records)
        except StorageError:
            try:
                segment.file.truncate(size)
            except StorageError as error:
                self._broken = error
            raise
        self.uncommitted_bytes += len(records)
        if self._cache_bytes < CACHE_BYTES:
            self._cache[segment.base + size] = (bytearray if len(records) > LARGE_BYTES else bytes)(
                records
            )
            self._cache_bytes += len(records)
        return segment.base + size

    def cached(self, position: int, limit: int) -> Batches:
        """Return the requests in memory from this position on: one, or at most `limit` bytes."""
        found: list[Batches] = []
        end = position + limit
        while (request := self._cache.get(position)) is not None:
            position += len(request)
            if len(request) > LARGE_BYTES and not found:
                return request
            if found and (position > end or len(request) > LARGE_BYTES):
                break
            found.append(request)
        return b"".join(found)

    def sync(self) -> None:
        """Block until the last append is durable. Raises StorageError."""
        try:
            self._segments[-1].file.sync()
            if self._new_names:
                self._storage.sync_directory()
                self._new_names = False
        except StorageError as error:
            self._broken = error
            raise

    def read(self, position: int, length: int) -> tuple[int, bytes]:
        """Read up to `length` bytes of one segment, at or after `position`; return (start, bytes).
        Raises BesideDamaged if a batch is corrupt."""
        for segment in self._segments:
            if segment.end > position:
                start = max(position, segment.base)
                data = segment.file.read(start - segment.base, length)
                _check(segment, start, data, whole=start + len(data) == segment.end)
                return start, data
        return self.end, b""

    def parts(self, start: int, end: int) -> Iterator[tuple[int, Batches]]:
        """Yield (position, bytes) between two positions. Raises BesideDamaged, like `read`."""
        while start < end and (data := self.cached(start, min(end - start, LARGE_BYTES))):
            yield start, data if len(data) <= end - start else data[: end - start]
            start += len(data)
        if start >= end:
            return
        for segment in self._segments:
            if segment.end > start and segment.base < end:
                first = max(start, segment.base)
                last = min(end, segment.end)
                data = segment.file.read(first - segment.base, last - first)
                _check(segment, first, data, whole=True)
                yield first, data

    def reclaim(self, committed: int) -> None:
        """Remove the fully committed segments, except the newest."""
        while len(self._segments) > 1 and self._segments[0].end <= committed:
            self._storage.remove(_name(self._segments.pop(0).base))
        self.uncommitted_bytes = self.pending_bytes(committed)
        self._committed = committed
        for position in list(takewhile(committed.__gt__, self._cache)):
            self._cache_bytes -= len(self._cache.pop(position))

    def trim(self, above_bytes: int = 0) -> None:
        """Replace the newest file by an empty one if it exceeds this size and is all committed."""
        if (
            self.fresh
            and self._segments[-1].file.size > above_bytes
            and self.end <= self._committed
        ):
            self._create(self.end)
            self._storage.sync_directory()
            self.reclaim(self._committed)

    def _create(self, base: int) -> _Segment:
        segment = _Segment(base, self._storage.create(_name(base)))
        self._segments.append(segment)
        return segment


def whole_batches(data: Buffer, limit: int) -> int:
    """Return the size of the whole batches within `limit` bytes, but at least of the first."""
    at = 0
    while at + HEADER_BYTES <= len(data):
        length, _, _ = _SHAPE.unpack_from(data, at)
        end = at + length + LENGTH_OVERHEAD
        if end > len(data) or (end > limit and at > 0):
            break
        at = end
    return at


def _valid_end(file: LogFile, start: int) -> int:
    """Return the file position at which the valid batches from `start` on end."""
    return start + _valid_prefix(file.read(start, file.size - start))[0]


def _valid_prefix(data: bytes) -> tuple[int, bool]:
    """Return the size of the leading valid batches, and whether the rest is merely incomplete."""
    at = 0
    with memoryview(data) as view:
        while at + HEADER_BYTES <= len(data):
            length, magic, crc = _SHAPE.unpack_from(data, at)
            end = at + length + LENGTH_OVERHEAD
            if magic != MAGIC or length < HEADER_BYTES - LENGTH_OVERHEAD:
                return at, False
            if end > len(data):
                break
            if crc32c(view[at + CRC_FROM : end]) != crc:
                return at, False
            at = end
    return at, True


def _check(segment: _Segment, position: int, data: bytes, *, whole: bool) -> None:
    """Raise BesideDamaged for a corrupt batch. Unless `whole`, the last may be incomplete."""
    valid, cut_off = _valid_prefix(data)
    if valid < len(data) and (whole or not cut_off):
        raise BesideDamaged(
            f"{_name(segment.base)}: the batch at position {position + valid} is corrupt"
        )


def _name(base: int) -> str:
    return f"{_PREFIX}{base:020}"


def _bases(storage: Storage) -> list[int]:
    names = (name[len(_PREFIX) :] for name in storage.names() if name.startswith(_PREFIX))
    return sorted(int(name) for name in names if name.isdigit())
