"""Republish orphans at new offsets, unless they are already committed. [S004:R8]

One offer to the leader is outstanding at a time. A republished orphan follows a marker: a control
batch with its old offset and epoch, which no other batch ever had. The log itself thus shows every
replica that holds the same orphan, also after a crash, that it has been republished.
"""

import msgspec

from orderwire.base import NS_PER_MS, Instant
from orderwire.broker.replication.active.batch_store import BatchPlace
from orderwire.broker.replication.active.files import Identity
from orderwire.broker.replication.active.member import ActiveMember, ActiveRole
from orderwire.broker.replication.active.messages import (
    OrphanKnown,
    OrphanLater,
    OrphanOffer,
    OrphanPlace,
    RelayRefused,
    RelayStored,
)
from orderwire.broker.replication.effects import Republished
from orderwire.broker.replication.settings import OrphanPolicy
from orderwire.broker.replication.view import BrokerId
from orderwire.broker.wire.batch import BATCH_HEADER, BatchHeader, place

_RETRY_NS = 50 * NS_PER_MS
OFFERED_MAX = 1_000
"""Most orphans per offer. Their size is limited to `sync_max_bytes`, unless one alone is larger."""

_Key = tuple[int, int, int]
"""An idempotent producer's id, epoch and first sequence."""


class Republisher(ActiveRole):
    """Offers one replica's orphans to the leader, and removes them once they are committed."""

    def __init__(self, member: ActiveMember) -> None:
        super().__init__(member)
        self._number = 0
        self._offered: tuple[BrokerId, list[tuple[BatchPlace, BatchHeader]]] | None = None
        """The outstanding offer: the leader that received it, and its orphans."""
        self._offered_at: Instant = Instant(0)
        self._retry_above = -1
        """The next offer waits until the high watermark exceeds this, or until `_retry_at`."""
        self._retry_at: Instant = Instant(0)
        self._keys: dict[_Key, int] = {}
        """For each idempotent orphan, its committed offset below `_scanned`, or −1."""
        self._published: dict[Identity, tuple[int, int]] = {}
        """The republished orphans found in the log, each with its new offset and checksum."""
        self._scanned = -1
        self._placed: set[Identity] = set()
        """Orphans that this epoch's leader has given new offsets, committed or not."""

    def disconnected(self, broker: BrokerId) -> None:
        """Abandon an offer to a leader that has disconnected."""
        if self._offered is not None and self._offered[0] == broker:
            self._offered = None

    def view_changed(self) -> None:
        """Allow an immediate retry, because this replica may have joined the ISR."""
        self._retry_above = -1

    def begin_epoch(self) -> None:
        """Forget the offers to the previous leader."""
        self._offered = None
        self._retry_above = -1
        self._placed.clear()

    def step(self, now: Instant) -> None:
        """Apply the orphan policy: remove the committed orphans and offer the next ones."""
        if self._offer_deadline is not None and now >= self._offer_deadline:
            self._offered = None  # The receiver may not have known yet that it leads.
        orphans = self.files.orphans
        if not len(orphans) or self.settings.orphan_policy is OrphanPolicy.QUARANTINE:
            return
        if self.settings.orphan_policy is OrphanPolicy.DROP:
            for at, header in orphans.waiting():
                orphans.take_off(at, header)
            return
        leader = self._available_leader()
        if leader is None or (self.files.committed <= self._retry_above and now < self._retry_at):
            return
        self._scan()
        done: list[tuple[BatchPlace, BatchHeader, int, bool]] = []
        offered: list[tuple[BatchPlace, BatchHeader]] = []
        budget = self.settings.sync_max_bytes
        for at, header in orphans.waiting():
            known = self._find_committed(header)
            if known is not None:
                done.append((at, header, known[0], not known[1]))
                continue
            budget -= header.size_bytes
            if offered and (budget < 0 or len(offered) >= OFFERED_MAX):
                break
            offered.append((at, header))
        self._finish(done)
        if offered:
            self._offer(leader, offered, now)

    def next_deadline(self) -> Instant | None:
        """Return when the offer times out, or the next one may be sent."""
        if self._offer_deadline is not None:
            return self._offer_deadline
        if (
            self._retry_above >= 0
            and len(self.files.orphans)
            and self._available_leader() is not None
        ):
            return self._retry_at
        return None

    @property
    def _offer_deadline(self) -> Instant | None:
        """When the offer times out. A later response is recognised by its number and refused."""
        if self._offered is None:
            return None
        return Instant(self._offered_at + self.settings.round_timeout_ns)

    def _available_leader(self) -> BrokerId | None:
        """Return the leader if an offer may be sent now, otherwise None."""
        if self.files.log.config.compacts:
            return None  # At a new offset, an orphan would override later values of its keys.
        leader = self.leadership.leader
        if not self.leadership.in_sync or leader is None or self._offered is not None:
            return None
        return leader if leader == self.leadership.me or self.links.up(leader) else None

    def _offer(
        self, leader: BrokerId, offered: list[tuple[BatchPlace, BatchHeader]], now: Instant
    ) -> None:
        self._number += 1
        self._offered_at = now
        self._retry_above = -1
        self._offered = (leader, offered)
        packed = [BATCH_HEADER.pack(*msgspec.structs.astuple(header)) for _, header in offered]
        self.out.tell(
            leader,
            OrphanOffer(self.files.known_epoch, self._number, packed, self.files.committed),
        )

    def later(self, message: OrphanLater, now: Instant) -> None:
        """Retry the offer after the next commit or a short delay."""
        if self._offered is not None and message.number == self._number:
            self._wait(now)

    def _wait(self, now: Instant) -> None:
        self._offered = None
        self._retry_above = self.files.committed
        self._retry_at = Instant(now + _RETRY_NS)

    def known(self, message: OrphanKnown) -> None:
        """Remove the first orphan of the offer, which is already committed."""
        if self._offered is not None and message.number == self._number:
            at, header = self._offered[1][0]
            self._offered = None
            self._finish([(at, header, message.base, True)])

    def place(self, source: BrokerId, message: OrphanPlace, now: Instant) -> None:
        """Store the offered orphans at their new offsets, each after its marker. [S004:R8]"""
        epoch = message.epoch
        offered = None
        reason: str | None = "it was offered to another leader"
        if self._offered is not None and message.number == self._number:
            offered, reason = self._offered[1], None
            self._wait(now)  # A later scan shows whether they were committed.
        for number, base in enumerate(message.bases):
            if offered is not None and reason is None:
                at, header = offered[number]
                batch = bytearray(self.files.orphans.read(at))
                place(batch, 0, header.batch_length, base + 1, epoch)
                name = self.files.name_of(header, base, epoch, now)
                reason = self.member.store(name + batch, now)
                if reason is None:
                    self._placed.add((header.base_offset, header.leader_epoch))
            if reason is None:
                self.out.tell(source, RelayStored(epoch, base))
            else:
                self.out.tell(source, RelayRefused(epoch, base, -1, reason))

    def _scan(self) -> None:
        """Search newly committed batches for the orphans, or the whole log after a new orphan."""
        files = self.files
        keys = {_key(header) for _, header in files.orphans.waiting() if header.base_sequence >= 0}
        if self._scanned < 0 or not keys <= self._keys.keys():
            self._keys = dict.fromkeys(keys, -1)
            self._published.clear()
            self._scanned = files.log.start_offset
        named: Identity | None = None
        headers = [*files.log.batches(self._scanned, files.committed)]
        for header in headers:
            if header.base_offset < self._scanned:
                continue
            if named is not None:
                self._published[named] = (header.base_offset, header.crc)
            named = files.named_by(header)
            if header.base_sequence >= 0 and _key(header) in self._keys:
                self._keys[_key(header)] = header.base_offset
        if named is None:
            self._scanned = files.committed

    def _find_committed(self, header: BatchHeader) -> tuple[int, bool] | None:
        """Return where an orphan is committed and whether it was republished, or None. An orphan
        below the log start counts as committed, because retention would have deleted it, unless
        this epoch's leader has already given it new offsets."""
        published = self._published.get((header.base_offset, header.leader_epoch))
        if published is not None and published[1] == header.crc:
            return published[0], True
        placed = (header.base_offset, header.leader_epoch) in self._placed
        if header.last_offset < self.files.log.start_offset and not placed:
            return header.base_offset, False
        found = self.files.committed_at(header.base_offset)
        if found is not None and (found.crc, found.leader_epoch) == (
            header.crc,
            header.leader_epoch,
        ):
            return header.base_offset, False
        base = self._keys.get(_key(header), -1) if header.base_sequence >= 0 else -1
        return None if base < 0 else (base, False)

    def _finish(self, done: list[tuple[BatchPlace, BatchHeader, int, bool]]) -> None:
        """Remove and report committed orphans, given as (location, header, offset, duplicate). No
        sync is needed: if a power failure revives one, the log still shows it as committed."""
        for at, header, _, _ in done:
            self.files.orphans.take_off(at, header)
            self._placed.discard((header.base_offset, header.leader_epoch))
        for _, header, base, duplicate in done:
            self.out.note(Republished(header.base_offset, base, duplicate))


def _key(header: BatchHeader) -> _Key:
    return header.producer_id, header.producer_epoch, header.base_sequence
