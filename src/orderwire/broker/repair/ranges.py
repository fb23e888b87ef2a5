"""Fetches the batches of a replica's holes from the other replicas.  [S004:9.10]

The request is `Question.START` with the offset plus one as its value. Only committed batches are
exchanged, since those are the same on every replica.
"""

from collections.abc import Callable
from typing import NamedTuple, cast

import msgspec

from orderwire.broker.log import Refused, StorageError
from orderwire.broker.log.empty import clip_filler, is_filler, is_placeholder
from orderwire.broker.log.holes import Hole, clipped
from orderwire.broker.log.placed import admit_placed
from orderwire.broker.log.sealed import seal, unseal
from orderwire.broker.log.storage import LogFile, LogOutdated
from orderwire.broker.metadata.cluster import Cluster, Question, Told
from orderwire.broker.partitions import Partition
from orderwire.broker.repair.opening import COPY_WHOLE
from orderwire.broker.repair.salvage import FETCHED
from orderwire.broker.replication.view import BrokerId
from orderwire.broker.wire.batch import read_header, walk
from orderwire.kafka.error_codes import ErrorCode

RANGE_BYTES = 1 << 20
"""Per response, unless one batch is larger."""
NOT_NOW = Refused(ErrorCode.REPLICA_NOT_AVAILABLE, "this replica cannot read that offset yet")


class RepairRange(msgspec.Struct, frozen=True, array_like=True):
    """A replica's batches from the requested offset on, or how far it lacks them."""

    records: bytes = b""
    lacks_until: int = 0
    accepted: bool = False
    """An operator has accepted the loss of what it lacks."""
    purged: int = 0
    """Compaction has removed tombstones below this offset."""
    settled: bool = False
    """No transaction needs a marker among the offsets that it lacks."""


class PeerLoss(NamedTuple):
    """Offsets that every peer lacks, and whether one of them has accepted or settled that."""

    start: int
    end: int
    accepted: bool
    settled: bool


def read_range(partition: Partition, offset: int) -> bytes | Refused:
    """Return the response to a peer. Raises LogDamaged, StorageError."""
    log, upper = partition.log, partition.high_watermark
    if offset < log.start_offset:
        return seal(RepairRange(lacks_until=log.start_offset))
    if offset >= upper:
        return NOT_NOW
    if (hole := log.holes.first(offset)) is not None:
        if hole.start <= offset:
            # The batches of a hole that is only missing may reveal further transactions.
            settled = hole.settled and all(each.lost for each in log.damaged_ranges)
            accepted = hole.accepted and hole.settled  # so that the peer gets the markers first
            return seal(
                RepairRange(lacks_until=min(hole.end, upper), accepted=accepted, settled=settled)
            )
        upper = min(upper, hole.start)
    records = log.copy(offset, RANGE_BYTES, upper)
    if isinstance(records, Refused) or not records:
        return NOT_NOW
    if is_placeholder(first := read_header(records)):  # copied by an earlier release
        return seal(RepairRange(lacks_until=first.last_offset + 1))
    return seal(RepairRange(records, purged=log.compaction.state.purged))


def usable_batches(records: bytes, offset: int, end: int) -> tuple[bytes, int]:
    """Return a response's batches from `offset` up to at most `end`, and the offset after them."""
    if len(records) < 8:
        return b"", offset
    base = int.from_bytes(records[:8], "big", signed=True)
    if base > offset or isinstance(admit_placed(memoryview(records), base, 0), Refused):
        return b"", offset
    taken = []
    for at, header in walk(records):
        stop = min(header.last_offset + 1, end)
        if is_placeholder(header) or stop <= offset:
            break
        if is_filler(header):
            taken.append(clip_filler(header, offset, stop))
        elif header.last_offset < end:
            taken.append(records[at : at + header.size_bytes])
        else:
            break
        offset = stop
    return b"".join(taken), offset


class RangeFetch:
    """One pass over a replica's holes. It requests each range from one peer after another."""

    def __init__(
        self, cluster: Cluster, partition: Partition, done: Callable[["RangeFetch"], None]
    ) -> None:
        self.partition = partition
        self.fetched: list[tuple[int, int, BrokerId]] = []
        """The ranges that were written to FETCHED, and their sources."""
        self.lost: list[PeerLoss] = []
        self.copy_whole: str | None = None
        """Why only a whole copy can repair the log."""
        self.cuts = partition.log.cuts
        self._cluster = cluster
        self._done = done
        self._peers = [
            BrokerId(each) for each in partition.of.replicas[partition.index] if each != cluster.me
        ]
        self._file: LogFile | None = None
        self._waits = self._stepping = False
        self._left = clipped(partition.log.damaged_ranges, 0, partition.high_watermark)
        self._responses: list[RepairRange | None] = []
        """Of the peers asked for the first range that is left. None: it could not respond."""
        self._fallback: str | None = None
        """Becomes `copy_whole` if no other peer sends that range."""

    def step(self) -> None:
        """Send the next request, or finish."""
        if self._stepping:  # `ask` has responded at once
            return
        while self._left and not self.partition.given_up:
            hole = self._left[0]
            if len(self._responses) < len(self._peers):
                peer, partition = self._peers[len(self._responses)], self.partition
                told = cast(Told, self._responded)
                self._waits = self._stepping = True
                self._cluster.ask(
                    peer, Question.START, partition.of, partition.index, hole.start + 1, told
                )
                self._stepping = False
                if self._waits:
                    return
                continue
            lacking = [each for each in self._responses if each is not None]
            end = min([hole.end, *(each.lacks_until for each in lacking)])
            if len(lacking) == len(self._peers):
                accepted = any(each.accepted for each in lacking)
                settled = any(each.settled for each in lacking)
                self.lost.append(PeerLoss(hole.start, end, accepted, settled))
            elif self._fallback is not None:
                self.copy_whole = self._fallback
                break
            self._advance(end)
        self._done(self)

    def _advance(self, offset: int) -> None:
        self._left[:1] = clipped(self._left[:1], offset, self._left[0].end)
        self._responses, self._fallback = [], None

    def _responded(self, response: bytes | Refused) -> None:
        hole, peer = self._left[0], self._peers[len(self._responses)]
        found = unseal(response, RepairRange) if isinstance(response, bytes) else None
        self._responses.append(found if found and found.lacks_until > hole.start else None)
        if found is not None and found.records and not self.partition.given_up:
            try:
                self._take(hole, peer, found)
            except StorageError:  # such as a full disk: the next pass tries again
                self._left = []
        self._waits = False
        self.step()

    def _fall_back(self, peer: BrokerId, reason: str) -> None:
        """Allow a whole copy, if this peer has all committed records.

        A replica that is joining the ISR waits, or it could be admitted with its emptied log.
        """
        view = self._cluster.view(self.partition.of, self.partition.index)
        if (
            view is not None
            and view.original is not None
            and {peer, self._cluster.me} <= {*view.isr}
        ):
            self._fallback = reason

    def _take(self, hole: Hole, peer: BrokerId, found: RepairRange) -> None:
        log = self.partition.log
        records, end = usable_batches(found.records, hole.start, hole.end)
        if not records:
            return
        if read_header(records).leader_epoch != log.epochs.at(hole.start):
            # An epoch history that was rebuilt from the intact batches is a guess within a hole.
            if not hole.copied:
                self._fall_back(
                    peer, f"{COPY_WHOLE}broker {peer} has {hole.offsets} in another epoch"
                )
            return
        state = log.compaction.state
        if found.purged > hole.start and max(state.cleaned, state.copied) < end:
            self._fall_back(peer, str(LogOutdated(f"tombstones in {hole.offsets} have expired")))
            return
        self._file = self._file or log.storage.create(FETCHED)
        self._file.append(records)
        start = hole.start
        if self.fetched and self.fetched[-1][1:] == (start, peer):
            start = self.fetched.pop()[0]
        self.fetched.append((start, end, peer))
        self._advance(end)
