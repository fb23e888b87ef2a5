"""The leader of an active-active partition: assign offsets, forward batches and respond. Its state
is in memory only; a successor rebuilds it from the ISR. [S004:R1, R6, R7, G16]"""

from orderwire.base import NS_PER_MS, Instant
from orderwire.base.caches import remember
from orderwire.broker.flush import Flush
from orderwire.broker.log import Admitted, LogAppended, Refused
from orderwire.broker.log.admission import admit
from orderwire.broker.replication.active.assigned import (
    Assigned,
    AssignedList,
    AssignedProducers,
    SessionKey,
    sequenced,
)
from orderwire.broker.replication.active.member import ActiveMember, ActiveRole
from orderwire.broker.replication.active.messages import (
    Copied,
    OrphanKnown,
    OrphanLater,
    OrphanOffer,
    OrphanPlace,
    RelayAppend,
)
from orderwire.broker.replication.active.spans import Span
from orderwire.broker.replication.effects import Answer
from orderwire.broker.replication.gaps import retriable
from orderwire.broker.replication.replica import TRANSFERRING
from orderwire.broker.replication.settings import (
    Coordination,
    Distribution,
)
from orderwire.broker.replication.view import BrokerId
from orderwire.broker.wire.batch import BATCH_HEADER, PLACE, BatchHeader, read_header
from orderwire.kafka.error_codes import ErrorCode
from orderwire.kafka.parts import Buffer

_SESSIONS_MAX = 100_000
_ROUND_FACTOR = 4
"""A round covers at most about this multiple of `sync_max_bytes`."""
_ROUND_REQUESTS_MAX = 50_000
_ALL = -1
_place = PLACE.pack_into


class _Session:
    """A producer session and its owner, the replica that stores its batches."""

    __slots__ = ("doubts", "member", "stream")

    def __init__(self) -> None:
        self.member: BrokerId | None = None
        self.doubts = 0
        """The number of its requests that are in doubt until a round resolves them."""


class ActiveLeader(ActiveRole):
    """The leader's produce path for one epoch."""

    def __init__(self, epoch: int, member: ActiveMember) -> None:
        super().__init__(member)
        self.epoch = epoch
        self.active = False
        """Whether the recovery round is over, so that writes are accepted. [S004:R7]"""
        self.next_offset = self.files.end
        """The next offset to assign. Valid once `active`, and then never decreases."""
        self.recovered_end = self.next_offset
        """The log end after recovery. Earlier leaders assigned the offsets below it."""
        self.assigned = AssignedList()
        self.producers = AssignedProducers(self.files.log)
        self.round_wanted = False
        """Whether a trigger has requested a round that has not opened yet. [S004:R9]"""
        self._round_bytes = _ROUND_FACTOR * self.settings.sync_max_bytes
        """The size limit of a round. It halves after a timeout and doubles after a commit."""
        self._fetch_waits_at = -1
        """The high watermark at which a fetch waits. Until it moves, writes trigger a round."""
        self._sessions: dict[SessionKey, _Session] = {}
        self._streams: dict[BrokerId, int] = {}
        self._next_owner = 0
        self._orphans: dict[tuple[int, int], int] = {}
        """(old offset, old epoch) → new offset, for orphans that are placed but not committed."""

    @property
    def me(self) -> BrokerId:
        """This broker's id."""
        return self.leadership.me

    def begin(self) -> None:
        """Start accepting writes, now that recovery has fixed the log. [S004:R7]"""
        self.active = True
        if self.leadership.view is not None and self.leadership.view.losses:
            self.files.log.producers.may_lack()
        self.next_offset = self.recovered_end = self.files.log.end_offset
        self.producers = AssignedProducers(self.files.log)

    def end(self) -> None:
        """Fail the pending requests on losing leadership. Their batches may still commit.
        NOT_LEADER_OR_FOLLOWER would imply that they are not stored, and clients would duplicate
        them."""
        self.active = False
        refused = Refused(
            ErrorCode.NOT_ENOUGH_REPLICAS_AFTER_APPEND, "this broker is no longer the leader"
        )
        for entry in list(self.assigned):
            self._respond(entry, (1, _ALL), refused)

    def produce(
        self, token: int, connection: int, records: Buffer, acks: int, now: Instant
    ) -> None:
        """Assign offsets and forward the batches to their owner. [S004:R1]"""
        result = self._accept(token, connection, records, acks, now)
        if result is not None:
            self.out.add(Answer(token, result))

    def _accept(
        self, token: int, connection: int, records: Buffer, acks: int, now: Instant
    ) -> LogAppended | Refused | None:
        refused = self._refusal(len(records), acks)
        if refused is not None:
            return refused
        # The caller's buffer is borrowed and may be read-only.
        data = bytearray(records)
        base = self.next_offset
        admitted = admit(
            data,
            base,
            self.files.log.config,
            self.producers,
            internal=False,
            now_ms=now // NS_PER_MS,
        )
        if isinstance(admitted, LogAppended):
            return self._on_retry(token, acks, admitted)
        first = read_header(data) if len(data) >= BATCH_HEADER.size else None
        idempotent = first is not None and first.producer_id >= 0 and first.base_sequence >= 0
        key: SessionKey = ("connection", connection)
        if idempotent and first is not None:
            key = ("producer", first.producer_id)
        session = self._session(key)
        if idempotent and session.doubts:
            # An earlier batch may turn out to be missing, so this one could leave a gap. [S004:I9]
            return Refused(
                ErrorCode.NOT_ENOUGH_REPLICAS,
                "this producer's earlier requests are unresolved until the next round; retry",
            )
        if isinstance(admitted, Refused):
            return retriable(admitted)
        for at, position, length, _ in admitted.batches:
            _place(data, position, at, length, self.epoch)
        owner = self._owner(session, sticky=idempotent or acks == _ALL)
        entry = Assigned(base, admitted.next_offset, owner, key, len(data), now)
        eager = acks == _ALL and self.settings.eager_copy
        refused = self._distribute(entry, data, now, eager=eager)
        if refused is not None:
            return refused
        self._assign(entry, admitted, now)
        self.assigned.wait(entry, token, acks)
        if acks == _ALL or self._fetch_waits_at == self.files.committed:
            self.round_wanted = True
        if entry.stored and acks == 1:
            self._stored(entry)
        return None

    def _refusal(self, size: int, acks: int) -> Refused | None:
        """Return why a write must be refused now, or None."""
        if not self.active:
            return Refused(ErrorCode.NOT_LEADER_OR_FOLLOWER, "the partition is being recovered")
        if self.leadership.transfer is not None:
            return TRANSFERRING
        if acks == _ALL and len(self.leadership.isr) < self.settings.min_insync_replicas:
            return Refused(
                ErrorCode.NOT_ENOUGH_REPLICAS,
                f"{len(self.leadership.isr)} replicas are in sync; min.insync.replicas is "
                f"{self.settings.min_insync_replicas}",
            )
        if self.assigned.pending_bytes + size > self.settings.pending_bytes_max:
            self.round_wanted = True
            return Refused(
                ErrorCode.NOT_ENOUGH_REPLICAS,
                f"{self.assigned.pending_bytes} bytes await synchronisation; the limit is "
                f"{self.settings.pending_bytes_max}",
            )
        if self.assigned.waiting >= self.settings.waiting_requests_max:
            return Refused(
                ErrorCode.NOT_ENOUGH_REPLICAS,
                f"too many pending requests ({self.assigned.waiting})",
            )
        return None

    def _on_retry(self, token: int, acks: int, first: LogAppended) -> LogAppended | Refused | None:
        """Handle a retry of an assigned batch: it gets the outcome of the first request."""
        entry = self.assigned.at(first.base_offset)
        if entry is None and acks == _ALL and first.last_offset >= self.files.committed:
            self.round_wanted = True
            return Refused(ErrorCode.NOT_ENOUGH_REPLICAS, "recovered records are not committed yet")
        if entry is None or (acks == 1 and entry.stored and not entry.doubt):
            return first
        self.assigned.wait(entry, token, acks)
        self.round_wanted = True
        return None

    def _session(self, key: SessionKey) -> _Session:
        session = self._sessions.get(key) or _Session()
        remember(self._sessions, key, session, _SESSIONS_MAX)
        return session

    def _owner(self, session: _Session, *, sticky: bool) -> BrokerId:
        """Choose the owner: the session's, or else the next by round-robin. [S004:R1, G16]"""
        usable = [each for each in self.leadership.isr if each == self.me or self.links.up(each)]
        sticky = sticky or self.settings.distribution is Distribution.SESSION
        if sticky and session.member in usable:
            assert session.member is not None
            return session.member
        owner = usable[self._next_owner % len(usable)]
        self._next_owner += 1
        session.member = owner
        return owner

    def _distribute(
        self, entry: Assigned, data: bytearray, now: Instant, *, eager: bool
    ) -> Refused | None:
        """Store a request at its owner and, if `eager`, at the whole ISR. [S004:R1, R10]"""
        mine = entry.owner == self.me
        if mine or eager:
            reason = self.member.store(data, now, eager=eager)
            if reason is not None:
                return Refused(ErrorCode.KAFKA_STORAGE_ERROR, reason)
            entry.here = True
            entry.stored = mine or not self._waits_for_owners
            if mine:
                self.member.put_on_disk()
        if mine and not eager:
            return None
        records = bytes(data)
        if not mine:
            stream = self._streams.setdefault(entry.owner, 0)
            tells = not entry.stored
            self.out.tell(entry.owner, RelayAppend(self.epoch, stream, tells, records))
        if eager:
            # On the same links as the round's `SyncClose`, so the copies arrive first.
            copy = Copied(self.epoch, records)
            for peer in self.leadership.isr:
                if peer not in (self.me, entry.owner) and self.links.up(peer):
                    self.out.tell(peer, copy)
        return None

    @property
    def _waits_for_owners(self) -> bool:
        """Whether the owner must confirm a batch even if the leader has a copy: with
        `flush=message`, and if a ZooKeeper watch could overtake the batch."""
        settings = self.settings
        return settings.flush is Flush.MESSAGE or settings.coordination is Coordination.ZOOKEEPER

    def _assign(self, entry: Assigned, admitted: Admitted, now: Instant) -> None:
        self.next_offset = admitted.next_offset
        for sequence in admitted.sequenced:
            entry.producer = sequence
            self.producers.note(*sequence, now // NS_PER_MS)
        self.assigned.add(entry)
        if self.assigned.pending_bytes >= self.settings.sync_max_bytes:
            self.round_wanted = True

    def stored(self, source: BrokerId, base: int) -> None:
        """Handle the owner's confirmation, which answers acks=1. [S004:4.4]"""
        entry = self.assigned.at(base)
        if entry is not None and entry.owner == source:
            self._stored(entry)

    def _stored(self, entry: Assigned) -> None:
        entry.stored = True
        self.assigned.closed(entry)
        if not entry.doubt:
            self._respond(entry, (1,), LogAppended(entry.base, entry.end - 1))

    def refused(self, source: BrokerId, base: int, stream: int) -> None:
        """Handle the owner's refusal, and start a new stream for later batches. [S004:G16]"""
        if self._streams.get(source) == stream:
            self._streams[source] = stream + 1
        entry = self.assigned.at(base)
        if entry is not None and entry.owner == source and not entry.stored:
            self._put_in_doubt(entry)

    def lost(self, member: BrokerId) -> None:
        """Put a member's requests in doubt, because it is unreachable or has left the ISR."""
        for entry in list(self.assigned):
            if entry.owner == member and not entry.doubt:
                self._put_in_doubt(entry)

    def _put_in_doubt(self, entry: Assigned) -> None:
        """Take over a request if the leader has a copy. Otherwise leave it to the next round."""
        self.round_wanted = True
        if entry.here:
            self.member.put_on_disk()
            entry.owner = self.me
            self._stored(entry)
            return
        entry.doubt = True
        self.assigned.closed(entry)
        if entry.session is not None:
            self._session(entry.session).doubts += 1

    def _resolve(self, entry: Assigned) -> None:
        if entry.doubt:
            entry.doubt = False
            if entry.session is not None:
                session = self._session(entry.session)
                session.doubts = max(session.doubts - 1, 0)

    def planned(self, start: int, end: int, seals: list[Span], now: Instant) -> None:
        """Resolve requests once a round has its plan; fail the sealed ones. [S004:R4]"""
        failed: list[Assigned] = []
        for entry in self.assigned.below(end):
            if any(first < entry.end and entry.base < seal_end for first, seal_end in seals):
                failed.append(entry)
            elif entry.stored or self.settings.flush is not Flush.MESSAGE:
                # `doubt` remains, because the holder may still fail before others copy it.
                entry.stored = True
                self.assigned.closed(entry)
                self._respond(entry, (1,), LogAppended(entry.base, entry.end - 1))
        refused = Refused(
            ErrorCode.NOT_ENOUGH_REPLICAS_AFTER_APPEND,
            "the only replica that holds the batch is unreachable",
        )
        rewind: set[int] = set()
        for entry in failed:
            self._resolve(entry)
            # Rewind the producer's sequence only if it will retry. After an acknowledgement it
            # sends the next batch instead.
            if entry.producer is not None and not entry.answered:
                rewind.add(entry.producer[0])
            self._respond(entry, (1, _ALL), refused)
            self.assigned.remove(entry)
        for producer_id in rewind:
            stay = self.assigned.of_producer(producer_id)
            self.producers.go_back(producer_id, stay, now // NS_PER_MS)

    def committed(self, committed: int) -> None:
        """Answer and remove the requests below the new high watermark. [S004:R6]"""
        producers: set[int] = set()
        below = self.assigned.below(committed)
        if below:
            most = _ROUND_FACTOR * self.settings.sync_max_bytes
            self._round_bytes = min(2 * self._round_bytes, most)
        for entry in below:
            self._resolve(entry)
            if entry.producer is not None:
                producers.add(entry.producer[0])
            self._acknowledge_committed(entry)
            self.assigned.remove(entry)
        for producer_id in producers:
            if not self.assigned.busy(producer_id):
                self.producers.settle(producer_id)

    def _acknowledge_committed(self, entry: Assigned) -> None:
        """Acknowledge a committed request. acks=all is never acknowledged earlier. [S004:I1]"""
        self._respond(entry, (1, _ALL), LogAppended(entry.base, entry.end - 1))

    def give_up(self) -> None:
        """Resign because this log lacks committed records. The replica becomes blank, so that it is
        not elected again before it has caught up. [S004:R7, 9.10]"""
        self.files.state.become_blank()
        self.out.extend(self.leadership.resign())

    def too_few(self) -> None:
        """Fail the acks=all requests, because the ISR is too small to commit them. [S004:4.4]"""
        refused = Refused(
            ErrorCode.NOT_ENOUGH_REPLICAS_AFTER_APPEND,
            f"{len(self.leadership.isr)} replicas are in sync; min.insync.replicas is "
            f"{self.settings.min_insync_replicas}",
        )
        for entry in list(self.assigned):
            self._respond(entry, (_ALL,), refused)

    def _respond(
        self, entry: Assigned, acks: tuple[int, ...], result: LogAppended | Refused
    ) -> None:
        for token in self.assigned.due(entry, acks):
            entry.answered = entry.answered or isinstance(result, LogAppended)
            self.out.add(Answer(token, result))

    def round_end(self) -> int:
        """Return the end offset for a new round, limited so that it can finish in time."""
        size = 0
        limit = self._round_bytes
        for number, entry in enumerate(self.assigned):
            size += entry.size
            if size > limit or number >= _ROUND_REQUESTS_MAX:
                return entry.end
        return self.next_offset

    def late(self, end: int) -> None:
        """Halve the round size after the round up to `end` timed out. Otherwise a backlog could
        make every round too large for a member that has just rejoined."""
        covered = sum(entry.size for entry in self.assigned if entry.base < end)
        self._round_bytes = max(min(covered, self._round_bytes) // 2, 1)

    def answered_below(self, end: int) -> bool:
        """Return whether every request below `end` is confirmed or in doubt."""
        oldest = self.assigned.oldest_open
        return oldest is None or oldest.base >= end

    def wanted(self) -> None:
        """Request a round for a waiting fetch: now, or with the next write. [S004:R9]"""
        if self.settings.sync_on_fetch:
            self._fetch_waits_at = self.files.committed
            if self.next_offset > self.files.committed:
                self.round_wanted = True

    def next_slow(self) -> Instant | None:
        """Return when the oldest unconfirmed request times out. [S004:R5]"""
        oldest = self.assigned.oldest_open
        if oldest is None:
            return None
        return self.leadership.postponed(Instant(oldest.at + self.settings.round_timeout_ns))

    def slow(self, now: Instant) -> set[BrokerId]:
        """Return the owners that have not confirmed a request within the round timeout."""
        due = self.next_slow()
        if due is None or now < due:
            return set()
        late = now - self.settings.round_timeout_ns
        return {entry.owner for entry in self.assigned.open_since(late)} - {self.me}

    def orphan(self, source: BrokerId, offer: OrphanOffer, now: Instant) -> None:
        """Assign new offsets to orphans, up to the first that is or may be in the log. [S004:R8]"""
        self._orphans = {
            each: at for each, at in self._orphans.items() if self.assigned.at(at) is not None
        }
        start = self.next_offset
        bases: list[int] = []
        for packed in offer.headers:
            header = BatchHeader(*BATCH_HEADER.unpack(packed))
            base = self._place_orphan(source, offer, header, start, now)
            if base is None:
                break
            if base < 0:  # Already committed, at −1 − base.
                if not bases:
                    self.out.tell(source, OrphanKnown(self.epoch, offer.number, -1 - base))
                    return
                break
            bases.append(base)
        self.round_wanted = self.round_wanted or self.active
        if bases:
            self.out.tell(source, OrphanPlace(self.epoch, offer.number, bases))
        else:
            self.out.tell(source, OrphanLater(self.epoch, offer.number))

    def _place_orphan(
        self, source: BrokerId, offer: OrphanOffer, header: BatchHeader, start: int, now: Instant
    ) -> int | None:
        """Return an orphan's new offset, −1 − its offset if it is committed, or None to retry."""
        base = self.next_offset
        identity = (header.base_offset, header.leader_epoch)
        committed = self.files.committed
        if (
            identity in self._orphans
            or not self.active
            or source not in self.leadership.isr
            # Rule out a duplicate: the member has searched the committed log, and this leader knows
            # what it assigned. Neither covers recovered, uncommitted records.
            or offer.committed != committed
            or committed < self.recovered_end
            or (header.base_offset >= committed and start > committed)
            or self._refusal(header.size_bytes, 1) is not None
        ):
            return None
        sequence = sequenced(header, base + 1)
        if sequence is not None:
            producer_id, producer_epoch, batch = sequence
            verdict = self.producers.check(
                producer_id, producer_epoch, batch.first_sequence, batch.last_sequence
            )
            if isinstance(verdict, LogAppended) and verdict.base_offset >= committed:
                return None
            # The producer table also remembers acknowledged batches that were later sealed.
            if isinstance(verdict, LogAppended) and self._is_at(header, verdict.base_offset):
                return -1 - verdict.base_offset
        end = base + 1 + header.last_offset_delta + 1
        entry = Assigned(base, end, source, None, header.size_bytes, now)
        self._orphans[identity] = base
        self._assign(entry, Admitted([], end, [] if sequence is None else [sequence]), now)
        return base

    def _is_at(self, header: BatchHeader, base: int) -> bool:
        """Return whether the same batch of the same producer is committed at `base`."""
        found = self.files.committed_at(base)
        return found is not None and (
            (found.producer_id, found.producer_epoch, found.base_sequence)
            == (header.producer_id, header.producer_epoch, header.base_sequence)
        )
