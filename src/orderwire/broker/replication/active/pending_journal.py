"""The journal of batches that have offsets above the log end and wait for a round. [9.5]

Offsets may have gaps but never overlap. A batch that moves to the log needs no tombstone, because
opening skips everything below the log end. An orphaned batch gets one.
"""

from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterator

from crc32c import crc32c

from orderwire.broker.log import Refused, Storage
from orderwire.broker.replication.active.batch_store import (
    FILE_BYTES,
    BatchPlace,
    BatchStore,
    StoreRecovery,
)
from orderwire.broker.wire.batch import (
    CRC_FROM,
    HEADER_BYTES,
    MAGIC,
    BatchHeader,
)
from orderwire.kafka.error_codes import ErrorCode

_NAME = "pending"


class PendingJournal:
    """One replica's pending batches, indexed by offset."""

    def __init__(
        self, storage: Storage, bytes_max: int, log_end: int, *, file_bytes: int = FILE_BYTES
    ) -> None:
        """Open the journal of a log that ends at `log_end`. Raises StorageError."""
        self._store = BatchStore(storage, _NAME, file_bytes)
        self._bytes_max = bytes_max
        self._bases: list[int] = []
        self._entries: dict[int, tuple[BatchPlace, BatchHeader]] = {}
        for place, header in list(self._store):
            if header.base_offset < log_end:
                self._store.forget(place)
                continue
            for older in list(self.overlapping(header.base_offset, header.last_offset)):
                self._store.forget(self._unindex(older.base_offset))  # The later write wins.
            self._index(place, header)

    @property
    def recovery(self) -> StoreRecovery:
        """The problems found on opening."""
        return self._store.recovery

    @property
    def kept_bytes(self) -> int:
        """The size of the pending batches."""
        return self._store.kept_bytes

    @property
    def end_offset(self) -> int:
        """The offset after the last pending batch; 0 if there is none."""
        return self._entries[self._bases[-1]][1].last_offset + 1 if self._bases else 0

    def __len__(self) -> int:
        return len(self._bases)

    def append_all(
        self, records: memoryview, batches: list[tuple[int, BatchHeader]]
    ) -> Refused | None:
        """Store the listed batches, which must ascend, in one write. They are refused if one is
        corrupt, overlaps another or exceeds the size limit. On StorageError, nothing is stored."""
        size = 0
        free_from = self.end_offset
        next_offset = -1
        for at, header in batches:
            length = header.size_bytes
            base, last = header.base_offset, header.base_offset + header.last_offset_delta
            size += length
            if (
                header.magic != MAGIC
                or length < HEADER_BYTES
                or at + length > len(records)
                or header.count < 1
                or last < base
                or crc32c(records[at + CRC_FROM : at + length]) != header.crc
            ):
                message = f"{length} bytes are not one complete batch"
                return Refused(ErrorCode.CORRUPT_MESSAGE, message)
            other = next(self.overlapping(base, last), None) if base < free_from else None
            if other is not None or base < next_offset:
                where = "" if other is None else f" at {other.base_offset} … {other.last_offset}"
                return Refused(
                    ErrorCode.OFFSET_OUT_OF_RANGE,
                    f"a batch at offsets {base} … {last} would overlap another{where}",
                )
            next_offset = last + 1
        if self.kept_bytes + size > self._bytes_max:
            return Refused(
                ErrorCode.NOT_ENOUGH_REPLICAS,
                f"{self.kept_bytes} bytes await synchronisation; the limit is {self._bytes_max}",
            )
        places = self._store.append_all(records, batches)
        for place, (_, header) in zip(places, batches, strict=True):
            self._index(place, header)
        return None

    def at(self, base_offset: int) -> BatchHeader | None:
        """Return the batch that starts at this offset."""
        found = self._entries.get(base_offset)
        return None if found is None else found[1]

    def covering(self, offset: int) -> BatchHeader | None:
        """Return the batch that contains this offset."""
        return next(self.overlapping(offset, offset), None)

    def overlapping(self, first: int, last: int) -> Iterator[BatchHeader]:
        """Yield the batches with an offset from `first` to `last`, inclusive, ascending."""
        at = max(bisect_right(self._bases, first) - 1, 0)
        for number in range(at, len(self._bases)):
            base = self._bases[number]
            if base > last:
                return
            header = self._entries[base][1]
            if header.last_offset >= first:
                yield header

    def held(self, above: int) -> list[BatchHeader]:
        """Return the batches that start above this offset, ascending."""
        return [self._entries[base][1] for base in self._bases[bisect_right(self._bases, above) :]]

    def read(self, base_offset: int) -> bytes:
        """Read the batch that starts at this offset. Raises KeyError, LogDamaged."""
        return self._store.read(self._entries[base_offset][0])

    def read_run(self, start: int, end: int, bytes_max: int) -> bytes:
        """Read consecutive batches in [start, end), up to `bytes_max` but at least one; empty if
        none starts at `start`. Raises LogDamaged."""
        places: list[BatchPlace] = []
        size = 0
        for number in range(bisect_left(self._bases, start), len(self._bases)):
            place, header = self._entries[self._bases[number]]
            length = header.size_bytes
            next_offset = header.base_offset + header.last_offset_delta + 1
            if (
                header.base_offset != start
                or next_offset > end
                or (size and size + length > bytes_max)
            ):
                break
            places.append(place)
            size += length
            start = next_offset
        return self._store.read_all(places)

    def forget_below(self, offset: int) -> None:
        """Drop the batches that start below `offset`, up to which the log must be durable."""
        at = bisect_left(self._bases, offset)
        for base in self._bases[:at]:
            self._store.forget(self._entries.pop(base)[0])
        del self._bases[:at]

    def drop(self, base_offset: int) -> None:
        """Remove an orphaned batch permanently; durable after the next sync. [S004:R8]"""
        self._store.drop(self._unindex(base_offset))

    def sync(self) -> None:
        """Block until everything is durable. Raises StorageError."""
        self._store.sync()

    def _index(self, place: BatchPlace, header: BatchHeader) -> None:
        if not self._bases or header.base_offset > self._bases[-1]:
            self._bases.append(header.base_offset)
        else:
            insort(self._bases, header.base_offset)
        self._entries[header.base_offset] = (place, header)

    def _unindex(self, base_offset: int) -> BatchPlace:
        place, _ = self._entries.pop(base_offset)
        del self._bases[bisect_left(self._bases, base_offset)]
        return place
