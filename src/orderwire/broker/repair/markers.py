"""Plans the transaction markers that must be rewritten before consumers may skip a log's holes.

Without its marker, a transaction takes the outcome of its producer's next one, or stays open. A
marker is needed wherever that is the wrong outcome. The right one comes from a producer snapshot
that was taken while the marker was intact, or else from the operator.
"""

import heapq
from collections.abc import Iterable, Iterator
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from orderwire.broker.log.holes import Hole, TxnOutcome, clipped
from orderwire.broker.log.storage import LogDamaged
from orderwire.broker.log.transactions import TransactionIndex
from orderwire.broker.repair.extents import BatchExtent, batches
from orderwire.broker.wire.batch import CONTROL, TRANSACTIONAL, BatchHeader, read_header
from orderwire.broker.wire.marker import Marker, read_marker


class TransactionEntry(NamedTuple):
    """A transactional batch, with the offsets from `start` up to `end`."""

    start: int
    end: int
    producer_id: int
    epoch: int
    timestamp: int
    commit: bool | None
    """A marker's outcome; None for a batch of records."""


def entries_of(part: BatchExtent | bytes) -> Iterator[TransactionEntry]:
    """Yield the transactional batches of an extent or of one batch. Raises LogDamaged."""
    if isinstance(part, bytes):
        if (marker := read_marker(part)) is not None:
            yield _entry(read_header(part), marker.commit)
        return
    offset = part.start
    for batch, header in batches(part.file, part.position, part.position + part.size):
        if batch.start != offset:
            break
        offset = batch.end
        if header.attributes & CONTROL:
            yield from entries_of(part.file.read(batch.position, batch.size))
        elif header.attributes & TRANSACTIONAL:
            yield _entry(header, None)
    if offset != part.end:
        raise LogDamaged(f"the batch at offset {offset} is corrupt")


def _entry(header: BatchHeader, commit: bool | None) -> TransactionEntry:
    return TransactionEntry(
        header.base_offset,
        header.last_offset + 1,
        header.producer_id,
        header.producer_epoch,
        header.max_timestamp,
        commit,
    )


class Fragment(msgspec.Struct):
    """A producer's batches that certainly belong to one transaction."""

    start: int
    last: TransactionEntry
    gap: list[Hole] = []
    """The lost offsets between it and the producer's next batch or marker."""

    def ended(self, *, commit: bool) -> TxnOutcome:
        """Return the record of its transaction's outcome."""
        return TxnOutcome(self.last.producer_id, self.start, self.last.end, commit)


class OutcomeEvidence(NamedTuple):
    """The sources of the outcomes."""

    snapshot: TransactionIndex
    """The transactions of the newest producer snapshot."""
    snapshot_end: int
    unseen: list[range]
    """Offsets whose batches the snapshot may have missed."""
    outcomes: list[TxnOutcome]
    """Found by an earlier repair, or decided by the operator. The last one counts."""

    def outcome(self, fragment: Fragment, next_marker: int) -> TxnOutcome | None:
        """Return how a fragment before a hole has ended; None if that is unknown."""
        producer_id, offset = fragment.last.producer_id, fragment.last.start
        gap_end = fragment.gap[-1].end
        for known in reversed(self.outcomes):
            covers = known.producer_id == producer_id and known.start <= offset < known.end
            if covers and (known.commit is not None or gap_end <= known.end):
                return known
        if offset >= self.snapshot_end:
            return None
        if any(each.start < next_marker and offset < each.stop for each in self.unseen):
            return None
        if self.snapshot.open.get(producer_id, self.snapshot_end) <= offset:
            if gap_end > self.snapshot_end:
                return None
            return TxnOutcome(producer_id, fragment.start, self.snapshot_end, None)
        aborted = {each.producer_id for each in self.snapshot.aborted(offset, offset + 1)}
        return fragment.ended(commit=producer_id not in aborted)


class MarkerPlan:
    """What the transactions around some holes need."""

    def __init__(
        self,
        holes: list[Hole],
        entries: Iterable[TransactionEntry],
        end: int,
        evidence: OutcomeEvidence,
    ) -> None:
        """`entries` must include every transaction that is open at a hole; `end` is the log's."""
        self._holes = holes
        self._evidence = evidence
        self._needed: list[tuple[Fragment, bool]] = []
        self._affected_from = {hole.start: hole.start for hole in holes}
        self.markers: dict[int, tuple[Marker, int]] = {}
        """By offset, with their timestamps."""
        self.undecided: list[Fragment] = []
        self.lacks_room = False
        """The markers do not fit into the lost offsets, so their outcomes are undecided again."""
        self.outcomes: list[TxnOutcome] = []
        """To be stored, because the snapshot may be replaced before the markers are written."""
        if holes:
            self._follow(heapq.merge(entries, list(self._recorded_aborts())), end)
        if not self.undecided:
            self._assign_offsets()
        self.undecided.sort(key=lambda each: each.start)

    def unsettled(self, hole: Hole) -> Hole:
        """Return a hole as it must be stored while its markers are not written."""
        return replace(hole, unreplayed=True, unsettled_from=self._affected_from[hole.start])

    def _recorded_aborts(self) -> Iterator[TransactionEntry]:
        """Yield the lost abort markers whose offsets the snapshot lists."""
        for hole in self._holes:
            for aborted in self._evidence.snapshot.aborted(hole.start, hole.end):
                offset = aborted.marker_offset
                if offset < hole.end:
                    self.markers[offset] = Marker(aborted.producer_id, 0, False, 0), 0
                    yield TransactionEntry(offset, offset + 1, aborted.producer_id, 0, 0, False)

    def _follow(self, entries: Iterable[TransactionEntry], end: int) -> None:
        """Split each producer's batches since its last marker into fragments."""
        chains: dict[int, list[Fragment]] = {}
        holes_end = self._holes[-1].end
        for entry in entries:
            if entry.start >= holes_end and entry.producer_id not in chains:
                if not chains:
                    break
                continue
            chain = chains.setdefault(entry.producer_id, [])
            if chain:
                chain[-1].gap = clipped(self._holes, chain[-1].last.end, entry.start)
            if entry.commit is not None:
                del chains[entry.producer_id]
                self._resolve(chain, entry.start, entry.commit)
            elif chain and not chain[-1].gap:
                chain[-1].last = entry
            else:
                chain.append(Fragment(entry.start, entry))
        for chain in chains.values():
            chain[-1].gap = clipped(self._holes, chain[-1].last.end, end)
            self._resolve(chain, end, None)

    def _resolve(self, chain: list[Fragment], end: int, commit: bool | None) -> None:
        """Find the outcomes of the fragments before a marker, or before the log's end."""
        is_rewritten = end in self.markers
        if not chain or not (chain[0].gap or is_rewritten):
            return
        for hole in self._holes:
            if chain[0].start < hole.start <= end:
                earliest = min(self._affected_from[hole.start], chain[0].start)
                self._affected_from[hole.start] = earliest
        if is_rewritten:
            final = chain[-1]
            self.markers[end] = _marker_after(final, commit=False)
            if not final.gap:
                self.outcomes.append(final.ended(commit=False))
        for fragment in reversed(chain):
            if not fragment.gap:
                continue
            outcome = self._evidence.outcome(fragment, end)
            if outcome is None:
                self.undecided.append(fragment)
                continue
            self.outcomes.append(outcome)
            if outcome.commit is not None and outcome.commit != commit:
                commit = outcome.commit
                self._needed.append((fragment, commit))

    def _assign_offsets(self) -> None:
        """Give each marker the first free offset of its gap; the gap that ends first goes first."""
        self._needed.sort(key=lambda each: (each[0].gap[-1].end, each[0].start))
        for fragment, commit in self._needed:
            offsets = (at for hole in fragment.gap for at in range(hole.start, hole.end))
            offset = next((at for at in offsets if at not in self.markers), None)
            if offset is None:
                self.lacks_room = True
                self.undecided = [each for each, _ in self._needed]
                return
            self.markers[offset] = _marker_after(fragment, commit=commit)


def _marker_after(fragment: Fragment, *, commit: bool) -> tuple[Marker, int]:
    last = fragment.last
    return Marker(last.producer_id, last.epoch, commit, 0), last.timestamp
