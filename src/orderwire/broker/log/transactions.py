"""The transactions of one partition: open and aborted ones, and the epochs that fence producers.

All of it follows from the log's batches. It is saved and rebuilt as part of the producer state.
"""

from array import array
from bisect import bisect_left
from collections import deque
from collections.abc import Iterator
from struct import Struct

import msgspec

from orderwire.broker.log.model import Refused
from orderwire.broker.wire.batch import CONTROL, TRANSACTIONAL, BatchHeader, walk
from orderwire.broker.wire.marker import Marker, read_marker
from orderwire.kafka.error_codes import ErrorCode
from orderwire.kafka.parts import Buffer

_ABORTED = Struct("<qqqq")
"""In a snapshot: the fields of `Aborted`, then the first offset that was still open."""
_UNCOMMITTED_MARKERS_MAX = 1_024
UNVERIFIED = Refused(
    ErrorCode.INVALID_TXN_STATE, "the partition is not part of an ongoing transaction"
)


class Aborted(msgspec.Struct, frozen=True, gc=False):
    """An aborted transaction: its producer's transactional batches in this range do not count."""

    producer_id: int
    first_offset: int
    marker_offset: int


class TransactionalProducer(msgspec.Struct, gc=False, array_like=True):
    """What a partition knows of a producer that has used transactions."""

    epoch: int
    seen_ms: int
    first_offset: int = -1
    """Of its open transaction; -1 if there is none."""
    coordinator_epoch: int = -1
    """Of its last marker, like the next two fields."""
    marker_ms: int = -1
    """The time of the decision; -1 if unknown, as in a snapshot of release 0.5.0."""
    committed: bool = False


class TransactionSnapshot(msgspec.Struct, array_like=True):
    """The transactional part of a producer snapshot."""

    version: int
    producers: dict[int, TransactionalProducer]
    aborted: bytes


class TransactionIndex:
    """The transaction state at the end of a log."""

    def __init__(self) -> None:
        self.producers: dict[int, TransactionalProducer] = {}
        """Least recently seen first."""
        self.open: dict[int, int] = {}
        """The first offset of each producer's open transaction, ascending."""
        self.in_doubt: set[int] = set()
        """The producers in `open` whose outcome an operator must decide. Not saved."""
        self.verdict: tuple[int, int] | Refused = UNVERIFIED
        """The producer id and epoch verified for the next append, or the reason to refuse it."""
        self._ending: deque[tuple[int, int]] = deque(maxlen=_UNCOMMITTED_MARKERS_MAX)
        """First and marker offset of transactions whose marker may not be replicated yet."""
        self._aborted = bytearray()
        self._aborted_markers = array("q")

    def check_batch(self, producer_id: int, epoch: int) -> Refused | None:
        """Refuse a transactional batch that no marker is certain to follow."""
        known = self.producers.get(producer_id)
        if known is not None and epoch < known.epoch:
            return _fenced(producer_id, epoch, known)
        if self.is_open(producer_id, epoch) or self.verdict == (producer_id, epoch):
            return None
        return self.verdict if isinstance(self.verdict, Refused) else UNVERIFIED

    def check_marker(self, marker: Marker) -> Refused | None:
        """Refuse the marker of an earlier producer epoch or of a deposed coordinator."""
        known = self.producers.get(marker.producer_id)
        if known is None:
            return None
        if marker.producer_epoch < known.epoch:
            return _fenced(marker.producer_id, marker.producer_epoch, known)
        if marker.coordinator_epoch < known.coordinator_epoch:
            return Refused(
                ErrorCode.TRANSACTION_COORDINATOR_FENCED,
                f"coordinator epoch {marker.coordinator_epoch} is older than"
                f" {known.coordinator_epoch}",
            )
        return None

    def is_open(self, producer_id: int, epoch: int) -> bool:
        """Whether the producer has an open transaction in this epoch."""
        return producer_id in self.open and self.producers[producer_id].epoch == epoch

    def note_all(self, batches: Buffer, now_ms: int) -> None:
        """Apply the transactional batches among those that were just appended."""
        for at, header in walk(batches):
            if header.attributes & TRANSACTIONAL:
                self.note(header, batches, at, now_ms)

    def note(self, header: BatchHeader, data: Buffer, at: int, now_ms: int) -> None:
        """Apply one transactional batch. It is read from `data` only if it is a control batch."""
        producer_id = header.producer_id
        known = self.producers.pop(producer_id, None) or TransactionalProducer(0, now_ms)
        self.producers[producer_id] = known
        known.epoch = max(known.epoch, header.producer_epoch)
        known.seen_ms = now_ms
        if not header.attributes & CONTROL:
            known.first_offset = self.open.setdefault(producer_id, header.base_offset)
            return
        marker = read_marker(data, at)
        if marker is None:
            return
        end = header.last_offset
        known.coordinator_epoch = marker.coordinator_epoch
        known.marker_ms, known.committed = header.base_timestamp, marker.commit
        self.in_doubt.discard(producer_id)
        known.first_offset = -1
        first = self.open.pop(producer_id, None)
        if first is None:
            return
        self._ending.append((first, end))
        if not marker.commit:
            still_open = next(iter(self.open.values()), end + 1)
            self._aborted += _ABORTED.pack(producer_id, first, end, still_open)
            self._aborted_markers.append(end)

    def stable_end(self, high_watermark: int) -> int:
        """Return the first offset of a transaction that is undecided below the high watermark."""
        ending = self._ending
        if not ending and not self.open:
            return high_watermark
        while ending and ending[0][1] < high_watermark:
            ending.popleft()
        oldest = next(iter(self.open.values()), high_watermark)
        return min(high_watermark, oldest, *(first for first, _ in ending))

    def has_aborted_from(self, offset: int) -> bool:
        """Whether an abort marker is at or after this offset."""
        return bool(self._aborted_markers) and self._aborted_markers[-1] >= offset

    def aborted(self, start: int, end: int) -> Iterator[Aborted]:
        """Yield the aborted transactions that overlap `start` up to `end`, in marker order."""
        for row in range(bisect_left(self._aborted_markers, start), len(self._aborted_markers)):
            producer_id, first, marker, still_open = _ABORTED.unpack_from(
                self._aborted, row * _ABORTED.size
            )
            if first < end:
                yield Aborted(producer_id, first, marker)
            if still_open >= end:
                return

    def forget_before(self, offset: int) -> None:
        """Drop the aborted transactions that end before the log's start."""
        count = bisect_left(self._aborted_markers, offset)
        del self._aborted_markers[:count]
        del self._aborted[: count * _ABORTED.size]

    def expire(self, before_ms: int, producers_max: int) -> None:
        """Forget idle producers, and the oldest beyond a number, unless they are in `open`."""
        excess = len(self.producers) - producers_max
        expired: list[int] = []
        for producer_id, known in self.producers.items():
            if known.seen_ms >= before_ms and len(expired) >= excess:
                break
            if producer_id not in self.open:
                expired.append(producer_id)
        for producer_id in expired:
            del self.producers[producer_id]

    def snapshot(self) -> TransactionSnapshot | None:
        """Return the state to be encoded at once; None for a log without transactions."""
        if not self.producers and not self._aborted:
            return None
        return TransactionSnapshot(1, self.producers, bytes(self._aborted))

    def restore(self, snapshot: TransactionSnapshot) -> None:
        """Fill an empty index."""
        self.producers = snapshot.producers
        firsts = sorted((known.first_offset, key) for key, known in self.producers.items())
        self.open = {producer_id: first for first, producer_id in firsts if first >= 0}
        self._aborted = bytearray(snapshot.aborted)
        self._aborted_markers = array("q", (row[2] for row in _ABORTED.iter_unpack(self._aborted)))


def _fenced(producer_id: int, epoch: int, known: TransactionalProducer) -> Refused:
    return Refused(
        ErrorCode.INVALID_PRODUCER_EPOCH,
        f"producer {producer_id} has epoch {known.epoch}; {epoch} is fenced",
    )
