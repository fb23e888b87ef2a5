"""Turn lane slices into log batches: assign offsets, and drop duplicates and gaps. [S004:4.3]

Only the leader checks sequence numbers, and its cut lists the batches that it left out. Every
member therefore writes the same bytes, whatever its own producer state or clock.
"""

from collections.abc import Callable, Iterable
from struct import Struct

from orderwire.base.errors import RemoteProtocolError
from orderwire.broker.log import LogAppended, ProducerBatch
from orderwire.broker.log.producers import ProducerTable
from orderwire.broker.replication.gaps import retriable
from orderwire.broker.replication.lanes.messages import LARGE_BYTES, Batches, LaneSlice
from orderwire.broker.wire.batch import HEADER_BYTES, LENGTH_OVERHEAD, PLACE
from orderwire.kafka.error_codes import ErrorCode

Parts = Iterable[tuple[int, Batches]]
"""(position, bytes) pairs, each of whole batches."""

_shape = Struct(">8xi11xi16xqhi").unpack_from
"""Reads batchLength, lastOffsetDelta, producerId, producerEpoch and baseSequence."""
_LEAST_LENGTH = HEADER_BYTES - LENGTH_OVERHEAD
_place = PLACE.pack_into


class SequenceJudge:
    """Checks the sequence numbers of idempotent producers for one cut, in log order.

    A batch gets offsets only if it is the producer's next. A duplicate is answered with the first
    copy's offset, and a gap with a retriable error. A producer's batches thus enter the log once
    and in order, whichever lanes they came through.

    An unknown (new or expired) producer may start at any sequence number in the lane that it is
    bound to, and only at 0 in another. Its batches from before the owner's current stay in the ISR
    are left out: the log may already have them, and if not, they were never acknowledged.
    """

    def __init__(self, table: ProducerTable, bound: dict[int, int]) -> None:
        self._table = table
        self._bound = bound
        self._overlay = ProducerTable()
        """The producer state after the batches accepted so far in this cut."""

    def judge(
        self, broker: int, producer_id: int, epoch: int, batch: ProducerBatch, *, old: bool
    ) -> tuple[int, int] | None:
        """Return None if the batch is accepted, otherwise (error code, offset of the first copy).
        The offset is −1 unless the code is NONE. `broker` owns the batch's lane, and `old` is
        whether the batch precedes that owner's current stay in the ISR."""
        first, last = batch.first_sequence, batch.last_sequence
        if producer_id in self._overlay:
            found = self._overlay.check(producer_id, epoch, first, last)
            if found is not None and not isinstance(found, LogAppended):
                earlier = self._table.check(producer_id, epoch, first, last)
                found = earlier if isinstance(earlier, LogAppended) else found
        elif producer_id in self._table:
            found = self._table.check(producer_id, epoch, first, last)
        elif old or (first > 0 and self._bound.get(producer_id, broker) != broker):
            return ErrorCode.NOT_ENOUGH_REPLICAS, -1
        else:
            found = None
        if found is None:
            self._overlay.note(producer_id, epoch, batch, 0)
            return None
        if isinstance(found, LogAppended):
            return ErrorCode.NONE, found.base_offset
        return retriable(found).error, -1


class PlacedSlice:
    """A lane slice with offsets and epoch set, ready to be appended to the log."""

    def __init__(self, epoch: int, offset: int) -> None:
        self.runs: list[bytearray | memoryview] = []
        """The bytes, in order. Large parts stay separate: a copy costs more than a write."""
        self.next_offset = offset
        self.places: dict[int, int] = {}
        """Lane position of each accepted batch → its base offset."""
        self.producers: list[int] = []
        """The producer ids of the accepted batches, without consecutive repeats."""
        self.left_out: list[tuple[int, int, int]] = []
        """As in `LaneSlice`; filled by `decide`."""
        self._epoch = epoch

    def place(self, parts: Parts, piece: LaneSlice) -> None:
        """As member, set offsets and epoch as the cut specifies. Raises RemoteProtocolError."""
        out = {position for position, _, _ in piece.left_out}
        self._assign_offsets(parts, lambda position, *_: position in out if out else None)

    def decide(self, parts: Parts, broker: int, fresh: int, judge: SequenceJudge) -> None:
        """As leader, set offsets and epoch, and leave out the batches that `judge` rejects."""

        def is_rejected(
            position: int, producer_id: int, epoch: int, sequence: int, delta: int, offset: int
        ) -> bool:
            if producer_id < 0 or sequence < 0:
                return False
            last = (sequence + delta) & 0x7FFF_FFFF
            batch = ProducerBatch(sequence, last, offset, offset + delta)
            verdict = judge.judge(broker, producer_id, epoch, batch, old=position < fresh)
            if verdict is None:
                return False
            self.left_out.append((position, *verdict))
            return True

        self._assign_offsets(parts, is_rejected)

    def _assign_offsets(self, parts: Parts, is_rejected: Callable[..., bool | None]) -> None:
        epoch = self._epoch
        offset = self.next_offset
        places = self.places
        producers = self.producers
        newest = -1
        for start, data in parts:
            # Editing in place is safe: a later cut would overwrite the offsets and epochs.
            reuse = len(data) > LARGE_BYTES
            records = data if reuse and isinstance(data, bytearray) else bytearray(data)
            size = len(records)
            at = kept = 0
            while at < size:
                if at + HEADER_BYTES > size:
                    raise _no_batch(at, size)
                length, delta, producer_id, producer_epoch, sequence = _shape(records, at)
                end = at + length + LENGTH_OVERHEAD
                if length < _LEAST_LENGTH or delta < 0 or end > size:
                    raise _no_batch(at, size)
                position = start + at
                if is_rejected(position, producer_id, producer_epoch, sequence, delta, offset):
                    self._take(records, kept, at)
                    kept = end
                else:
                    _place(records, at, offset, length, epoch)
                    places[position] = offset
                    offset += delta + 1
                    if producer_id != newest:
                        newest = producer_id
                        producers.append(producer_id)
                at = end
            self._take(records, kept, size)
        self.next_offset = offset

    def _take(self, records: bytearray, start: int, end: int) -> None:
        size = end - start
        if not size:
            return
        run = records if size == len(records) else memoryview(records)[start:end]
        last = self.runs[-1] if self.runs else None
        if isinstance(last, bytearray) and len(last) + size <= LARGE_BYTES:
            last += run
        else:
            self.runs.append(run)


def _no_batch(at: int, size: int) -> RemoteProtocolError:
    return RemoteProtocolError(f"no complete batch at byte {at} of {size} of a replication lane")
