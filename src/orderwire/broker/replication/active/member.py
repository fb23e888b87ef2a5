"""Every active-active replica's part: store batches, promise, copy, and send `Done`. The leader is
a member too, and sends itself the same messages. [S004:R2, R3, R4, R5, R10]"""

from collections import deque

from orderwire.base import NS_PER_MS, Instant
from orderwire.base.errors import RemoteProtocolError
from orderwire.broker.flush import Flush
from orderwire.broker.log import ProducerBatch, StorageError
from orderwire.broker.replication.active.assigned import AssignedProducers, sequenced
from orderwire.broker.replication.active.files import ReplicaFiles
from orderwire.broker.replication.active.messages import (
    Closed,
    Collect,
    Commit,
    Copied,
    CopyFailed,
    Done,
    Held,
    Pulled,
    RelayAppend,
    RelayRefused,
    RelayStored,
    SyncClose,
    SyncCopy,
    SyncPull,
)
from orderwire.broker.replication.active.seal import Seal
from orderwire.broker.replication.active.spans import Span
from orderwire.broker.replication.effects import Advance, Fsync, Orphaned
from orderwire.broker.replication.leadership import Leadership
from orderwire.broker.replication.links import ReplicaLinks
from orderwire.broker.replication.outbox import Outbox
from orderwire.broker.replication.settings import ReplicationSettings
from orderwire.broker.replication.view import BrokerId
from orderwire.broker.wire.batch import BatchHeader, end_offset, read_header, walk
from orderwire.kafka.parts import Buffer


class _Source:
    """The ranges to fetch from one peer, ascending."""

    def __init__(self) -> None:
        self.left: deque[Span] = deque()
        """Ranges not received yet."""
        self.pieces: deque[tuple[int, int, bytes, int, int]] = deque()
        """Batches received but not appended: (first offset, end offset, buffer, start, stop)."""
        self.asked = False


class _Copying:
    """A member's progress in executing one attempt's copy plan."""

    def __init__(self, leader: BrokerId, plan: SyncCopy) -> None:
        self.leader = leader
        self.plan = plan
        self.seals = {first: (end, epoch) for first, end, epoch in plan.seals}
        self.sources: dict[BrokerId, _Source] = {}
        for source, first, end in sorted(plan.pulls, key=lambda pull: pull[1]):
            self.sources.setdefault(source, _Source()).left.append((first, end))
        self.done_sent = False


class ActiveMember:
    """A replica's side of storing batches and of rounds."""

    def __init__(
        self,
        files: ReplicaFiles,
        office: Leadership,
        links: ReplicaLinks,
        settings: ReplicationSettings,
        out: Outbox,
    ) -> None:
        self.files = files
        self.leadership = office
        self.links = links
        self.settings = settings
        self.out = out
        self.closed: int | None = None
        """The promise: no new batch is accepted below this offset in the current epoch, so the list
        sent to the leader stays complete. None before the first promise. [S004:R3]"""
        self.assigned_end = 0
        """The highest assigned end offset that the leader has reported."""
        self._refused_stream = -1
        self._closed_for = (-1, -1)
        self._copying: _Copying | None = None
        self._copied = AssignedProducers(files.log)
        """Idempotent-producer state of the batches held here, to detect gaps among eager copies."""

    def begin_epoch(self) -> None:
        """Drop the promises and the copy plan of the previous epoch. [S004:R2]"""
        self.closed = None
        self._refused_stream = -1
        self._closed_for = (-1, -1)
        self._copying = None

    def rejoined(self) -> None:
        """Drop the promise and the copy plan, now that the log matches the leader's."""
        self.closed = None
        self._copying = None

    def disconnected(self, broker: BrokerId) -> None:
        """Handle a closed connection: reset the leader's stream, and fail a fetch from the peer."""
        if broker == self.leadership.leader:
            self._refused_stream = -1
        copying = self._copying
        if copying is not None and broker in copying.sources and copying.sources[broker].left:
            self._fail(copying, broker)

    def promised(self, base: int) -> bool:
        """Return whether the promise forbids a new batch at this offset. [S004:R3]"""
        return self.closed is not None and base < self.closed

    def store(self, records: Buffer, now: Instant, *, eager: bool = False) -> str | None:
        """Store batches that have offsets; return None, or the reason for refusing them. `eager`
        batches go to every member, and may bypass the journal."""
        base = read_header(records).base_offset
        if self.promised(base):
            return f"offset {base} is below {self.closed}, the end of a closed round"
        if base < self.files.log.end_offset:
            return f"offset {base} is below the log end offset {self.files.log.end_offset}"
        try:
            refused = self.files.take(records, now) if eager else self.files.keep(records)
        except StorageError as error:
            return str(error)
        return None if refused is None else refused.message

    def put_on_disk(self) -> None:
        """With `flush=message`, sync the journal before a request is confirmed, as the paper does.
        [S004:4.4] Raises StorageError."""
        if self.settings.flush is Flush.MESSAGE:
            self.files.pending.sync()

    def relay(self, source: BrokerId, message: RelayAppend, now: Instant) -> None:
        """As owner, store a request that the leader has forwarded. [S004:R1]"""
        header = read_header(message.records)
        base = header.base_offset
        if message.stream <= self._refused_stream:
            reason: str | None = "an earlier batch was rejected"
        else:
            reason = self.store(message.records, now, eager=not message.tells)
        if reason is not None:
            self._refused_stream = max(self._refused_stream, message.stream)
            self.out.tell(source, RelayRefused(message.epoch, base, message.stream, reason))
            return
        sequence = sequenced(header, base)
        if sequence is not None:
            self._copied.note(*sequence, 0)
        self.put_on_disk()
        if message.tells:
            self.out.tell(source, RelayStored(message.epoch, base))

    def copied(self, message: Copied, now: Instant) -> None:
        """Store an eager copy, but only after a promise has tied this log to the current epoch."""
        if self.closed is None or not self.leadership.in_sync:
            return
        header = read_header(message.records)
        sequence = sequenced(header, header.base_offset)
        if sequence is not None and not self._has_predecessor(sequence):
            return
        if self.store(message.records, now, eager=True) is None and sequence is not None:
            self._copied.note(*sequence, 0)

    def _has_predecessor(self, sequence: tuple[int, int, ProducerBatch]) -> bool:
        """Return whether this replica has the producer's previous batch. Otherwise, if the leader
        and the owner both failed, this copy would commit after a gap. [S004:I9]"""
        producer_id, epoch, batch = sequence
        first = batch.first_sequence
        if first == 0:
            return True
        if not self._copied.knows(producer_id):
            return False
        return self._copied.check(producer_id, epoch, first, batch.last_sequence) is None

    def _rebuild_producers(self) -> None:
        """Rebuild `_copied` from the log and the pending batches above it."""
        self._copied = AssignedProducers(self.files.log)
        for header in self.files.pending.held(self.files.log.end_offset - 1):
            sequence = sequenced(header, header.base_offset)
            if sequence is not None:
                self._copied.note(*sequence, 0)

    def collect(self, source: BrokerId, message: Collect) -> None:
        """List the uncommitted batches for a new leader. Older epochs are fenced. [S004:R7]"""
        self._copying = None
        self.closed = None  # An earlier attempt may have reached further than this one will.
        held = self.files.held(self.files.committed)
        self.out.tell(
            source,
            Closed(
                message.epoch,
                message.round,
                message.attempt,
                self.files.committed,
                held,
                known=max(self.files.committed, self.files.state.high_watermark),
                doubtful=self.files.doubtful,
            ),
        )

    def close(self, source: BrokerId, message: SyncClose, now: Instant) -> None:
        """Promise to accept no new batch in the round, and list those held. [S004:R3]"""
        attempt = (message.round, message.attempt)
        if attempt < self._closed_for:
            return
        self._closed_for = attempt
        self._copying = None
        self.closed = max(self.closed or 0, message.end)
        self.assigned_end = max(self.assigned_end, message.end)
        self.advance_to(message.start, now)
        held = self.files.held(message.start, message.end)
        alone = self._has_whole_round(source, message, held)
        self.out.tell(source, Closed(message.epoch, *attempt, self.files.committed, held, alone))
        if alone:
            plan = SyncCopy(message.epoch, *attempt, message.end, [], [], now // NS_PER_MS)
            self._copying = copying = _Copying(source, plan)
            self._write(copying, now)

    def _has_whole_round(self, source: BrokerId, message: SyncClose, held: list[Held]) -> bool:
        """Return whether this member holds every offset of the round, so needs no plan."""
        if source == self.leadership.me and message.attempt:
            return False  # On a retry, the leader waits for its own plan.
        at = message.start
        for first, run_end, _ in held:
            if first > at:
                break
            at = run_end
        return at >= message.end and self.files.log.end_offset >= message.start

    def copy(self, source: BrokerId, plan: SyncCopy, now: Instant) -> None:
        """Execute a copy plan: orphan stale batches, fetch missing ones, and append. [S004:R5]"""
        self.closed = max(self.closed or 0, plan.end)
        for first, run_end, epoch in plan.stale:
            self._orphan_stale(first, run_end, epoch, now)
        self._copying = copying = _Copying(source, plan)
        self._write(copying, now)

    def _orphan_stale(self, first: int, run_end: int, epoch: int, now: Instant) -> None:
        """Orphan the batches of `epoch` in this range, which a later epoch superseded. [S004:R8]"""
        files = self.files
        found: list[BatchHeader] = []
        if files.log.end_offset > first and files.log.epochs.at(first) == epoch:
            found += files.set_aside_above(first, now)
        found += files.set_aside(
            [
                each
                for each in files.pending.overlapping(first, run_end - 1)
                if each.leader_epoch == epoch
            ]
        )
        self.report_orphans(found)

    def report_orphans(self, headers: list[BatchHeader]) -> None:
        """Report batches that have just become orphans."""
        for header in headers:
            self.out.note(Orphaned(header.base_offset, header.leader_epoch, header.count))

    def pull(self, source: BrokerId, message: SyncPull) -> None:
        """Send a peer a prefix of the ranges that it requests, up to the message size limit."""
        budget = self.settings.message_bytes_max
        parts: list[bytes] = []
        for first, end in message.spans:
            at = first
            while at < end and budget > 0:
                part = self.files.read((at, end), budget)
                if not part or (parts and len(part) > budget):
                    break
                parts.append(part)
                budget -= len(part)
                at = end_offset(part)
            if at < end:
                break
        self.out.tell(
            source, Pulled(message.epoch, message.round, message.attempt, b"".join(parts))
        )

    def pulled(self, source: BrokerId, message: Pulled, now: Instant) -> None:
        """Accept fetched batches. Raises RemoteProtocolError if they are not the next requested."""
        copying = self._copying
        if (
            copying is None
            or (message.round, message.attempt) != (copying.plan.round, copying.plan.attempt)
            or source not in copying.sources
        ):
            return
        each = copying.sources[source]
        each.asked = False
        for at, header in walk(message.records):
            end = header.last_offset + 1
            if not each.left or each.left[0][0] != header.base_offset or each.left[0][1] < end:
                raise RemoteProtocolError(
                    f"{source} sent offsets {header.base_offset} … {header.last_offset}; expected "
                    f"{list(each.left)[:3]} …"
                )
            first, run_end = each.left.popleft()
            if end < run_end:
                each.left.appendleft((end, run_end))
            each.pieces.append((first, end, message.records, at, at + header.size_bytes))
        if not message.records:
            self._fail(copying, source)
            return
        self._write(copying, now)

    def _request(self, copying: _Copying, peer: BrokerId, each: _Source) -> None:
        if not self.links.up(peer):
            self._fail(copying, peer)
            return
        each.asked = True
        plan = copying.plan
        message = SyncPull(plan.epoch, plan.round, plan.attempt, list(each.left))
        self.out.tell(peer, message)

    def _fail(self, copying: _Copying, source: BrokerId) -> None:
        plan = copying.plan
        self._copying = None
        message = CopyFailed(plan.epoch, plan.round, plan.attempt, source)
        self.out.tell(copying.leader, message)

    def _write(self, copying: _Copying, now: Instant) -> None:
        """Append seals, pending and fetched batches up to a gap; then fetch more. [S004:R4, R5]"""
        files, plan = self.files, copying.plan
        while (at := files.log.end_offset) < plan.end:
            sealed = copying.seals.get(at)
            if sealed is not None:
                end, epoch = sealed
                reason = Seal(at, end - 1, plan.epoch, plan.round, "nobody in sync had it")
                files.settle_seal(end, epoch, reason, plan.at_ms, now)
            elif files.pending.covering(at) is not None:
                files.settle_pending(plan.end, now)
            elif not self._write_pulled(copying, at, now):
                break
            if self._copying is not copying:
                return
        for peer, each in copying.sources.items():
            if each.left and not each.pieces and not each.asked and self._copying is copying:
                self._request(copying, peer, each)
        self.synced(now)

    def _write_pulled(self, copying: _Copying, at: int, now: Instant) -> bool:
        for source, each in copying.sources.items():
            runs: list[tuple[bytes, int, int]] = []
            end = at
            while each.pieces and each.pieces[0][0] <= end:
                first, run_end, records, start, stop = each.pieces.popleft()
                if first == end:
                    if runs and runs[-1][0] is records and runs[-1][2] == start:
                        start = runs.pop()[1]
                    runs.append((records, start, stop))
                    end = run_end
            for records, start, stop in runs:
                if self.files.settle(memoryview(records)[start:stop], now) is not None:
                    self._fail(copying, source)
                    break
            if runs:
                return True
        return False

    def durable(self, end: int) -> bool:
        """Return whether the log is as durable below `end` as `flush` requires. [S004:R5, G17]"""
        return self.files.durable_end >= end

    def synced(self, now: Instant) -> None:
        """Send `Done` once the round is in the log and durable; request an fsync if needed."""
        copying = self._copying
        if copying is None or copying.done_sent:
            return
        plan = copying.plan
        if self.files.log.end_offset < plan.end:
            return
        if not self.durable(plan.end):
            self.out.add(Fsync())
            return
        copying.done_sent = True
        self.files.state.clear_blank()
        self.files.doubtful = False
        self.files.forget_settled()
        self._rebuild_producers()
        self.out.tell(copying.leader, Done(plan.epoch, plan.round, plan.attempt, plan.end))

    def commit(self, message: Commit, now: Instant) -> None:
        """Adopt the leader's high watermark and log start offset. [S004:R6]"""
        self.assigned_end = max(self.assigned_end, message.assigned)
        self.advance_to(message.committed, now)
        self.files.follow_start(message.log_start, now)

    def advance_to(self, committed: int, now: Instant) -> None:
        """Raise the high watermark, at most to the log end."""
        if self.files.commit(committed, now):
            self.out.add(Advance(self.files.committed))


class ActiveRole:
    """A further part of a replica, which shares the member's files, peers and effects."""

    def __init__(self, member: ActiveMember) -> None:
        self.member = member
        self.files = member.files
        self.leadership = member.leadership
        self.links = member.links
        self.settings = member.settings
        self.out = member.out
