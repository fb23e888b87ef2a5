"""Every replica's part in the protocol with lanes: apply cuts, send Done, and copy logs."""

from orderwire.base import NS_PER_MS, Instant
from orderwire.base.time import earliest
from orderwire.broker.log import Refused
from orderwire.broker.replication.effects import Effects, Fsync, ReportEvent, Tell, Truncated
from orderwire.broker.replication.lanes.messages import (
    CutRecord,
    LaneCollect,
    LaneCommit,
    LaneCut,
    LaneDiverged,
    LaneDone,
    LaneFenced,
    LaneFetch,
    LaneLog,
    LaneResend,
    LaneSlice,
    LaneState,
)
from orderwire.broker.replication.lanes.order import PlacedSlice
from orderwire.broker.replication.lanes.ports import LaneReplica
from orderwire.broker.replication.lanes.sender import PUSH_BYTES
from orderwire.broker.replication.view import BrokerId
from orderwire.broker.wire.batch import end_offset

_MISSING_DIVISOR = 8
"""A slice is fetched from the leader if its owner is unreachable for this part of the timeout."""
_STALLED_DIVISOR = 2
"""The same while the owner is connected. Fetching sooner would double the load of a busy link."""


class LaneMember:
    """A replica's side of rounds and of catch-up."""

    def __init__(self, replica: LaneReplica) -> None:
        self._replica = replica
        self._store = replica.store
        self._following: BrokerId | None = None
        """The leader of `_followed_epoch`, as identified by its messages."""
        self._followed_epoch = -1
        self._cut: LaneCut | None = None
        """The newest cut received, until it has been applied."""
        self._missing_until: Instant | None = None
        self._source: BrokerId | None = None
        """The replica whose log is being copied. No cut is applied meanwhile."""
        self._fetch_deadline: Instant | None = None
        self._fetch_offset = -1
        """The log end at the last fetch, to recognise a duplicate response."""
        self._refetch_at: Instant | None = None
        """When to fetch from the leader again if this replica is still outside the ISR."""

    @property
    def _timeout(self) -> int:
        return self._replica.settings.round_timeout_ns

    def stop(self) -> None:
        """Stop following, because this replica has become leader."""
        self._following = None
        self._cut = self._missing_until = None
        self._source = self._fetch_deadline = None

    def viewed(self, now: Instant) -> Effects:
        """Handle a view with another leader: if outside the ISR, fetch its log. [S004:R8]"""
        replica = self._replica
        view = replica.view
        assert view is not None
        assert view.leader is not None
        if replica.in_sync or self._source == view.leader:
            return []
        return self.fetch(view.leader, now)

    def connected(self, broker: BrokerId, now: Instant) -> Effects:
        """Resume with a reconnected leader: if outside the ISR, fetch its log. [S004:R8]"""
        view = self._replica.view
        if view is None or view.leader != broker:
            return []
        if not self._replica.in_sync:
            return self.fetch(broker, now)
        # The leader's last commit was dropped if it arrived before this replica had opened, and an
        # idle leader sends no other. It repeats the commit in response to this request.
        return [Tell(broker, LaneResend(self._store.copy(broker).end))]

    def disconnected(self, broker: BrokerId) -> None:
        """Abandon a fetch from a peer that has disconnected."""
        if self._source == broker:
            self._source = self._fetch_deadline = None

    def _follow(self, source: BrokerId, epoch: int, now: Instant) -> Effects | None:
        """Accept `source` as leader of `epoch`; return None if its message must be rejected."""
        replica = self._replica
        if epoch < replica.known_epoch:
            return None
        effects = replica.superseded(epoch)
        if replica.leader is not None:
            return None  # ZooKeeper rules out two leaders in one epoch.
        if self._followed_epoch != epoch:
            self._followed_epoch = epoch
            self.stop_fetching(now)
        self._following = source
        return effects

    def collect(self, source: BrokerId, message: LaneCollect, now: Instant) -> Effects:
        """Report the last cut to a new leader. [S004:R7]"""
        effects = self._follow(source, message.epoch, now)
        if effects is None:
            return [Tell(source, LaneFenced(self._replica.known_epoch))]
        last = self._store.last
        state = LaneState(
            message.epoch,
            last.epoch,
            last.round,
            last.end_offset,
            last.whole,
            self._replica.known_committed,
            self._store.doubtful,
        )
        return [*effects, Tell(source, state)]

    # Cuts.

    def cut(self, source: BrokerId, cut: LaneCut, now: Instant) -> Effects:
        """Apply a cut once its slices arrive, or copy the log after a missed cut. [S004:R5]"""
        effects = self._follow(source, cut.epoch, now)
        if effects is None:
            return [Tell(source, LaneFenced(self._replica.known_epoch))]
        stamp = self._store.last.stamp
        if stamp >= (cut.epoch, cut.round):
            self._replica.open_lane()
            return [
                *effects,
                *self._report(now),
                *self._adopt_watermarks(cut.committed, cut.log_start, now),
            ]
        self._cut = cut
        self._missing_until = None
        last = self._store.last
        if stamp != cut.previous or last.end_offset != cut.start_offset or not last.whole:
            return effects + self._fetch_once(source, now)
        return effects + self.go_on(now)

    def received(self, owner: BrokerId, now: Instant) -> Effects:
        """More of a lane has arrived. A slice that is still arriving is not missing."""
        if self._cut is not None and any(each.broker == owner for each in self._missing(self._cut)):
            self._missing_until = None
        return self.go_on(now)

    def _missing(self, cut: LaneCut) -> list[LaneSlice]:
        me, store = self._replica.me, self._store
        return [
            one for one in cut.slices if one.broker != me and store.copy(one.broker).end < one.end
        ]

    def _slice_timeout(self, cut: LaneCut) -> int:
        owners = {piece.broker for piece in self._missing(cut)}
        expected = owners and owners <= self._replica.links
        return self._timeout // (_STALLED_DIVISOR if expected else _MISSING_DIVISOR)

    def go_on(self, now: Instant) -> Effects:
        """Apply the pending cut if it follows the last one and all its slices are here."""
        cut = self._cut
        store = self._store
        last = store.last
        if cut is None or last.stamp != cut.previous or self._source is not None:
            return []
        if last.end_offset != cut.start_offset or not last.whole:
            return []
        placed = None
        if store.last.end_offset == store.log.end_offset:
            placed = store.apply(cut, now // NS_PER_MS)
        assert self._following is not None
        if placed is None:
            if not self._replica.in_sync:
                return self._fetch_once(self._following, now)
            if self._missing_until is None:
                self._missing_until = Instant(now + self._slice_timeout(cut))
            return []
        self._cut = self._missing_until = None
        replica = self._replica
        replica.open_lane()
        replica.count_traffic(cut.slices, now)
        effects = replica.ordered(cut.slices, placed)
        effects += self.put_on_disk(now)
        effects += self._adopt_watermarks(cut.committed, cut.log_start, now)
        if not store.is_durable and self._has_backlog:
            return effects  # The backlog is sent after Done.
        return effects + replica.push(now)

    def commit(self, source: BrokerId, message: LaneCommit, now: Instant) -> Effects:
        """Apply the leader's commit, and fetch any committed records that are missing. [S004:R6]"""
        effects = self._follow(source, message.epoch, now)
        if effects is None:
            return [Tell(source, LaneFenced(self._replica.known_epoch))]
        effects += self._adopt_watermarks(message.committed, message.log_start, now)
        if self._store.last.stamp >= (message.epoch, message.round):
            effects += self._replica.committed((message.epoch, message.round), message.committed)
        elif self._replica.in_sync and self._store.last.end_offset < message.committed:
            effects += self._fetch_once(source, now)  # The leader then removes it from the ISR.
        return effects

    def _adopt_watermarks(self, committed: int, log_start: int, now: Instant) -> Effects:
        """Adopt the leader's high watermark and log start offset, but only once the log ends in a
        cut of its epoch. An older log may diverge."""
        store = self._store
        last = store.last
        if last.epoch != self._replica.known_epoch or not last.whole:
            return []
        effects = self._replica.advance(min(committed, last.end_offset))
        if log_start > store.log.start_offset:
            start = min(log_start, self._replica.high_watermark)
            store.log.follow_start(start, now // NS_PER_MS)
        return effects

    # Done.

    def _report(self, now: Instant) -> Effects:
        """Send Done for the last cut if it is of this epoch, after an fsync if needed. [S004:R5]"""
        store = self._store
        last = store.last
        if not last.whole or last.epoch != self._replica.known_epoch:
            return []
        if not store.is_durable:
            return [Fsync()]
        return self._send_done(last.epoch, last.round, now)

    def put_on_disk(self, now: Instant) -> Effects:
        """Send Done for a new cut, after an fsync if needed. [S004:R5]"""
        return self.synced(now) if self._store.is_durable else [Fsync()]

    def synced(self, now: Instant) -> Effects:
        """Send Done for the newest durable cut, and request an fsync for any later one."""
        store = self._store
        effects: Effects = []
        epoch, round_number = store.durable
        if epoch == self._replica.known_epoch and store.last.whole:
            effects += self._send_done(epoch, round_number, now)
        if not store.is_durable:
            effects.append(Fsync())
        return effects

    def _send_done(self, epoch: int, round_number: int, now: Instant) -> Effects:
        replica = self._replica
        self._store.state.clear_blank()
        self._store.doubtful = False
        message = LaneDone(epoch, round_number)
        if replica.leader is not None:
            if replica.leader.epoch != epoch:
                return []
            return replica.leader.record_done(replica.me, message, now) + replica.push(now)
        if self._following is None or self._followed_epoch != epoch:
            return []
        done, pushed = Tell(self._following, message), replica.push(now, everything=True)
        # A few new bytes go first, so that the next round has them. A backlog would delay that
        # round until the link is idle.
        return [done, *pushed] if self._has_backlog else [*pushed, done]

    @property
    def _has_backlog(self) -> bool:
        store = self._store
        return store.lane.pending_bytes(store.last.end_of(store.me)) > PUSH_BYTES

    # Copying a log.

    def fetch(self, source: BrokerId, now: Instant) -> Effects:
        """Request the batches after the local log end from `source`."""
        if source not in self._replica.links:
            return []
        self._source = source
        self._missing_until = None
        self._fetch_deadline = Instant(now + self._timeout // 2)
        self._refetch_at = Instant(now + self._timeout)
        log = self._store.log
        self._fetch_offset = log.end_offset
        message = LaneFetch(self._replica.known_epoch, log.end_offset, log.epochs.latest)
        return [Tell(source, message)]

    def stop_fetching(self, now: Instant) -> None:
        """Drop the pending cut and fetch, and the copied batches that no cut covers. [S004:R7]"""
        self._cut = self._missing_until = None
        self._source = self._fetch_deadline = None
        store = self._store
        if store.log.end_offset > store.last.end_offset:
            store.back_to(store.last.end_offset, now // NS_PER_MS)

    def _fetch_once(self, source: BrokerId, now: Instant) -> Effects:
        return [] if self._source == source else self.fetch(source, now)

    def serve(self, source: BrokerId, message: LaneFetch, now: Instant) -> Effects:
        """Answer a `LaneFetch` with the next batches, or with the point of divergence. [S004:R8]"""
        replica = self._replica
        store = self._store
        log = store.log
        epoch = replica.known_epoch
        leader = replica.leader
        if message.epoch > epoch:
            return replica.superseded(message.epoch)
        effects: Effects = []
        if leader is not None:
            if leader.cut is None:
                return []  # Still recovering; the peer retries.
            effects = leader.lacks(source, message.end_offset, now)
        elif self._following != source or self._followed_epoch != epoch:
            return []
        offset = message.end_offset
        read_at = max(offset, log.start_offset)
        if offset < log.start_offset:  # The log may start inside a batch.
            first = next(log.batches(read_at, read_at + 1), None)
            offset = read_at if first is None else first.base_offset
        elif message.last_epoch < 0:  # The peer's empty log may end inside a batch.
            first = next(log.batches(read_at, read_at + 1), None)
            offset = read_at if first is None else min(first.base_offset, offset)
        elif message.last_epoch >= 0:
            last_epoch, end = log.epoch_end(message.last_epoch)
            if last_epoch < 0:  # The whole log is of later epochs.
                end = log.first_base
            if end < offset or (last_epoch >= 0 and last_epoch != message.last_epoch):
                return [*effects, Tell(source, LaneDiverged(epoch, last_epoch, end))]
        data = b""
        if read_at < log.end_offset:
            found = log.copy(read_at, replica.settings.copy_bytes)
            assert not isinstance(found, Refused), found
            data = found
        record: CutRecord | None = None
        cut: LaneCut | None = None
        if (end_offset(data) or offset) == log.end_offset:
            record = store.last
            if leader is not None:
                cut = leader.cut
                leader.fetched(source)
        part = LaneLog(
            epoch,
            offset,
            data,
            record,
            cut,
            replica.high_watermark,
            log.start_offset,
            *log.compaction.marks,
        )
        return [*effects, Tell(source, part)]

    def diverged(self, source: BrokerId, message: LaneDiverged, now: Instant) -> Effects:
        """Truncate to the last cut that agrees with the source's log, and fetch again. [S004:R8]"""
        if source != self._source or message.epoch != self._replica.known_epoch:
            return []
        store = self._store
        before = store.log.end_offset
        epoch, end = store.log.epoch_end(message.last_epoch)
        target = min(end, message.end_offset) if epoch >= 0 else message.end_offset
        committed = self._replica.high_watermark
        if target < committed:
            return []  # Only a recorded loss may truncate committed records; retry then.
        record = store.back_to(target, now // NS_PER_MS)
        self._replica.waiting.reverted(record.end_of(self._replica.me))
        note = ReportEvent(Truncated(before, store.log.end_offset))
        return [note, *self.fetch(source, now)]

    def log_part(self, source: BrokerId, message: LaneLog, now: Instant) -> Effects:
        """Append fetched batches. The last response has the cut that completes them. [S004:R8]"""
        replica = self._replica
        if source != self._source or message.epoch < replica.known_epoch:
            return []
        effects: Effects = []
        if message.epoch > replica.known_epoch or replica.leader is None:
            followed = self._follow(source, message.epoch, now)
            if followed is None:
                return []
            effects += followed
            self._source = source
        store = self._store
        now_ms = now // NS_PER_MS
        end = store.log.end_offset
        inside = message.offset < end == store.log.start_offset  # Of a source's batch.
        if inside or end < message.offset <= message.log_start:
            store.reset(message.offset, now_ms)
        if message.offset != store.log.end_offset:
            if self._fetch_deadline is not None and self._fetch_offset == store.log.end_offset:
                return effects  # A duplicate response; the next fetch is in flight.
            return effects + self.fetch(source, now)
        if message.data:
            store.log.accept_copy(message.offset, message.compacted, message.purged)
            store.copy_in(message.data, now_ms)
        record = message.record
        if record is None:
            if not replica.in_sync:
                end = store.log.end_offset
                store.take_record(CutRecord(-1, 0, end, (), 0, whole=False))
            return effects + self.fetch(source, now)
        self._source = self._fetch_deadline = None
        if record != store.last:
            effects += self._copied(record, message.cut, now)
        if source == replica.leadership.leader and message.epoch == replica.known_epoch:
            store.state.clear_blank()
        if replica.leader is not None:
            return effects + replica.leader.go_on(now)
        replica.open_lane()
        effects += self._adopt_watermarks(message.committed, message.log_start, now)
        effects += self._report(now)
        return effects + self.go_on(now) + replica.push(now)

    def _copied(self, record: CutRecord, cut: LaneCut | None, now: Instant) -> Effects:
        """Adopt the cut of a fully copied log, and answer the local requests that it covers."""
        replica = self._replica
        store = self._store
        before = store.last.end_of(replica.me)
        store.take_record(record)
        effects: Effects = []
        if cut is not None and (cut.epoch, cut.round) == record.stamp:
            ends = [each.offset for each in cut.slices[1:]] + [cut.end_offset]
            for piece, end in zip(cut.slices, ends, strict=False):
                if piece.broker == replica.me and piece.start == before:
                    placed = PlacedSlice(cut.epoch, piece.offset)
                    placed.place(store.parts(piece.broker, piece.start, piece.end), piece)
                    # The offsets are unknown if a power failure erased part of the lane. `passed`
                    # then makes the clients retry.
                    if placed.next_offset == end:
                        effects += replica.waiting.ordered(piece, placed.places)
        return effects + replica.waiting.passed(record.end_of(replica.me))

    # Timers.

    def wake(self, now: Instant) -> Effects:
        """Act on every deadline at or before `now`."""
        effects: Effects = []
        if (due := self._postponed(self._fetch_deadline)) is not None and due <= now:
            source, self._source, self._fetch_deadline = self._source, None, None
            if source is not None:
                effects += self.fetch(source, now)
        again = self._next_refetch()
        if again is not None and again <= now:
            leader = self._replica.leadership.leader
            self._refetch_at = None
            if leader is not None:
                effects += self._fetch_once(leader, now)
        if (due := self._postponed(self._missing_until)) is not None and due <= now:
            self._missing_until = None
            if self._following is not None:
                effects += self._fetch_once(self._following, now)
            if self._cut is not None:  # A relay may have failed.
                for piece in self._missing(self._cut):
                    resend = LaneResend(self._store.copy(piece.broker).end)
                    effects.append(Tell(BrokerId(piece.broker), resend))
        return effects

    def next_deadline(self) -> Instant | None:
        """Return when `wake` is next due."""
        expected = earliest(self._fetch_deadline, self._missing_until)
        return earliest(self._postponed(expected), self._next_refetch())

    def _postponed(self, due: Instant | None) -> Instant | None:
        """Extend a deadline under congestion, which a repeated request would make worse."""
        return None if due is None else self._replica.leadership.postponed(due)

    def _next_refetch(self) -> Instant | None:
        """Return when to fetch again. A leader drops a slow learner without notifying it."""
        replica = self._replica
        if replica.in_sync or self._source is not None or replica.leader is not None:
            return None
        return self._refetch_at
