"""Catch-up of a replica outside the ISR: fetch the committed log, keep the batches that match,
orphan the rest, and ask to join. [S004:R8, G13]"""

from orderwire.base import Instant
from orderwire.broker.log import LogDamaged
from orderwire.broker.log.empty import clip_filler, is_compacted, is_filler, is_placeholder
from orderwire.broker.replication.active.member import ActiveMember, ActiveRole
from orderwire.broker.replication.active.messages import (
    CaughtUp,
    CommittedLog,
    RejoinFetch,
)
from orderwire.broker.replication.effects import Fsync
from orderwire.broker.replication.view import BrokerId
from orderwire.broker.wire.batch import CONTROL, BatchHeader, read_header, walk


class IsrRejoining(ActiveRole):
    """A replica's side of rejoining the ISR."""

    def __init__(self, member: ActiveMember) -> None:
        super().__init__(member)
        self._at: int | None = None
        """The log matches the leader's below this offset. None unless a catch-up is in progress."""
        self._requested_at: Instant | None = None
        self._end: int | None = None
        """The offset to report in `CaughtUp` once the log is durable below it."""

    def stop(self) -> None:
        """Abandon the catch-up. The next one restarts at the high watermark."""
        self._at = self._end = self._requested_at = None

    def step(self, now: Instant) -> None:
        """Start or retry the catch-up if this replica is blank or outside the ISR."""
        view = self.leadership.view
        leader = self.leadership.leader
        inside = self.leadership.in_sync and not self.files.state.is_blank
        if view is None or inside or leader in (None, self.leadership.me):
            self.stop()
            return
        assert leader is not None
        if not self.links.up(leader):
            self.stop()
            return
        if self._requested_at is None or now >= self._requested_at + self.settings.round_timeout_ns:
            self._at = self.files.committed
            self._end = None
            self._request(leader, now)

    def next_deadline(self) -> Instant | None:
        """Return when the request is repeated."""
        if self._requested_at is None:
            return None
        return Instant(self._requested_at + self.settings.round_timeout_ns)

    def _request(self, leader: BrokerId, now: Instant) -> None:
        assert self._at is not None
        self._requested_at = now
        files = self.files
        held = files.held(self._at) if self._at == files.committed else []
        message = RejoinFetch(
            files.known_epoch,
            self._at,
            files.committed,
            held,
            files.state.is_blank,
            files.state.lost_epoch,
        )
        self.out.tell(leader, message)

    def in_sync(self) -> None:
        """Stop fetching: the leader reports ISR membership before the view does."""
        self._at = self._end = None

    def take(self, source: BrokerId, message: CommittedLog, now: Instant) -> None:
        """Merge committed batches into the log, then fetch more or finish. [S004:R8]"""
        if self._at is None or message.offset != self._at or self.leadership.in_sync:
            return
        self._requested_at = now
        if message.log_start > self._at:
            self._restart_log(message, now)
        if message.records:
            self.files.log.accept_copy(self._at, message.compacted, message.purged)
        for at, header in walk(message.records):
            batch = message.records[at : at + header.size_bytes]
            while self._at <= header.last_offset:  # A filler may span many local batches.
                if is_filler(header):
                    batch = clip_filler(header, self._at, header.last_offset + 1)
                self._merge(read_header(batch), batch, now)
        self.member.advance_to(min(self._at, message.committed), now)
        self.files.follow_start(message.log_start, now)
        if self._at < message.settled:
            self.out.add(Fsync())
            self._request(source, now)
            return
        self._orphan_from(self._at, now)
        self.member.rejoined()
        self._end = self._at
        self.synced(now)

    def synced(self, now: Instant) -> None:
        """Send `CaughtUp` once the log is durable; request an fsync if needed."""
        if self._end is None or self.leadership.in_sync:
            return
        if not self.member.durable(self._end):
            self.out.add(Fsync())
            return
        leader = self.leadership.leader
        if leader is not None and self.links.up(leader):
            self.files.forget_settled()
            self.files.doubtful = False
            self.out.tell(leader, CaughtUp(self.files.known_epoch, self._end))
        self._requested_at = now
        # The leader pushes whatever it has committed meanwhile.
        self._at, self._end = self._end, None

    def _merge(self, header: BatchHeader, batch: bytes, now: Instant) -> None:
        """Keep a local batch that matches the committed one. Otherwise orphan the conflicting
        batches and append the committed one."""
        log = self.files.log
        assert self._at is not None
        if header.base_offset < self._at and log.start_offset == log.end_offset:
            self.files.begin_anew(header.base_offset, now)  # The log starts inside this batch.
        elif header.base_offset < log.end_offset:
            mine = next(log.batches(self._at, self._at + 1))
            if mine == header or _differ_by_compaction(mine, header):
                self._at = min(mine.last_offset, header.last_offset) + 1
                return
            self._orphan_from(header.base_offset, now)
            if log.end_offset != header.base_offset:  # The log starts inside this batch.
                self.files.begin_anew(header.base_offset, now)
        else:
            pending = self.files.pending
            if not self.files.has(header):
                others = [
                    each
                    for each in pending.overlapping(header.base_offset, header.last_offset)
                    if not _differ_by_compaction(each, header)
                ]
                self.member.report_orphans(self.files.set_aside(others))
        refused = self.files.settle(batch, now)
        if refused is not None:
            raise LogDamaged(f"cannot append committed records: {refused.message}")
        self._at = log.end_offset

    def _restart_log(self, message: CommittedLog, now: Instant) -> None:
        """Restart the log at the leader's start offset, because retention has overtaken it."""
        log, pending = self.files.log, self.files.pending
        start = above = message.log_start
        for header in [*log.batches(max(start, log.start_offset), start + 1), *pending.held(-1)]:
            if header.last_offset < start:
                pending.drop(header.base_offset)
            elif header.base_offset < start:  # It straddles the start offset.
                above = header.base_offset
        self._orphan_from(above, now)
        base = next((header.base_offset for _, header in walk(message.records)), message.log_start)
        self.files.begin_anew(base, now)
        self._at = base

    def _orphan_from(self, offset: int, now: Instant) -> None:
        self.member.report_orphans(self.files.set_aside_above(offset, now))


def _differ_by_compaction(one: BatchHeader, other: BatchHeader) -> bool:
    """Return whether overlapping batches had the same records before compaction. An epoch assigns
    each offset only once."""
    if one.leader_epoch != other.leader_epoch:
        return False
    if is_placeholder(one) or is_placeholder(other):
        return True
    return not (one.attributes | other.attributes) & CONTROL and (
        is_compacted(one) or is_compacted(other)
    )
