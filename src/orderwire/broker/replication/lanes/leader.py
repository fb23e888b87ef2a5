"""The leader of a partition with lanes: recover, propose and commit cuts, and maintain the ISR.

A new leader collects each member's last cut and adopts the log with the latest, because its
predecessor may have committed that cut [S004:R7]. It then proposes an empty cut in its own epoch,
like Raft's no-op entry, and is recovered once all members are Done with it. Within an epoch the
leader's log only grows: a proposed cut is never replaced, however the ISR changes.

The leader orders only bytes that it holds, so a member that lacks part of a lane can always copy it
from the leader's log. [S004:4.3]
"""

from enum import Enum

from orderwire.base import NS_PER_MS, Instant
from orderwire.broker.flush import Flush
from orderwire.broker.replication.effects import (
    Committed,
    Effects,
    Elected,
    MemberJoined,
    MemberRemoved,
    Recovered,
    ReportEvent,
    RoundOpened,
    SetSync,
    Tell,
)
from orderwire.broker.replication.lanes.messages import (
    CutRecord,
    LaneCollect,
    LaneCommit,
    LaneCut,
    LaneDone,
    LaneResend,
    LaneSlice,
    LaneState,
)
from orderwire.broker.replication.lanes.order import PlacedSlice, SequenceJudge
from orderwire.broker.replication.lanes.ports import LaneReplica
from orderwire.broker.replication.view import BrokerId

_JOIN_LAG_ROUNDS = 8
"""Rounds wait for a learner that is at most this far behind, so that it catches up under load."""
GRACE_DIVISOR = 10
"""A disconnected member has the round timeout divided by this to reconnect."""


class Phase(Enum):
    """A leader's progress through recovery. ORDERING is the final, steady state."""

    COLLECTING = "collecting"
    COPYING = "copying"
    LOSING = "losing"
    """Committed records may be lost, and the leader waits for ZooKeeper to record that."""
    ORDERING = "ordering"


class LaneLeader:
    """The leader's state for one epoch."""

    def __init__(self, replica: LaneReplica, epoch: int, now: Instant) -> None:
        self._replica = replica
        self._store = replica.store
        self._me = replica.me
        self.epoch = epoch
        self.phase = Phase.COLLECTING
        self.recovered = False
        self.round = 0
        """The last round proposed; never below `committed_round`."""
        self.committed_round = 0
        self._complete = True
        """Whether every member is Done with `round`. Only then may the next round start."""
        self._cut: LaneCut | None = None
        self._states: dict[int, LaneState] = {}
        self._source: BrokerId | None = None
        """The member whose later log this leader copies during recovery."""
        self.done: dict[int, int] = {}
        """The last round of this epoch that each replica is Done with."""
        self._learners: set[BrokerId] = set()
        """Replicas outside the ISR that have copied the log and now receive cuts."""
        self._joining: set[BrokerId] = set()
        """Learners that rounds wait for, until they join the ISR or time out."""
        self._requested_isr: tuple[BrokerId, ...] = ()
        """The ISR last requested from ZooKeeper."""
        self._since = now
        """When the current phase or round began. Members' deadlines count from here."""
        self._next_round = now
        self._isr = replica.isr

    @property
    def members(self) -> set[BrokerId]:
        """The replicas whose Done a commit needs: the ISR, joining learners, and a requested ISR,
        which ZooKeeper may have applied already."""
        members = set(self._replica.isr) | self._joining
        if self._replica.leadership.changing:
            members.update(self._requested_isr)
        return members

    def _others(self) -> list[BrokerId]:
        return sorted((self.members | self._learners) - {self._me})

    def _broadcast(self, message: LaneCut | LaneCommit) -> Effects:
        links = self._replica.links
        return [Tell(each, message) for each in self._others() if each in links]

    def begin(self, now: Instant) -> Effects:
        """Start recovery by requesting each member's last cut. [S004:R7]"""
        effects: Effects = [ReportEvent(Elected(self.epoch))]
        for member in self._replica.isr:
            if member != self._me and member in self._replica.links:
                effects.append(Tell(member, LaneCollect(self.epoch)))
        return effects + self.go_on(now)

    def connected(self, broker: BrokerId, now: Instant) -> Effects:
        """Repeat to a reconnected member what it may have missed."""
        if broker not in self.members:
            return []
        if self.phase is not Phase.ORDERING:
            return [Tell(broker, LaneCollect(self.epoch))]
        assert self._cut is not None
        return [
            Tell(broker, self._cut),
            Tell(broker, self._commit()),
            Tell(broker, LaneResend(self._store.copy(broker).end)),
        ]

    def disconnected(self, broker: BrokerId, now: Instant) -> Effects:
        """Forget a disconnected peer's progress. An ISR member stays for a grace period."""
        self._learners.discard(broker)
        if broker not in self._replica.isr:
            self._joining.discard(broker)
        if self.phase is not Phase.ORDERING:
            self._states.pop(broker, None)
        return self.go_on(now)

    def state(self, source: BrokerId, state: LaneState, now: Instant) -> Effects:
        """Record a member's last cut during recovery."""
        if self.phase is Phase.ORDERING or source not in self._replica.isr:
            return []
        effects: Effects = []
        if state.whole:
            effects = self.lacks(source, state.end_offset, now)
        self._states[source] = state
        return effects + self.go_on(now)

    def lacks(self, source: BrokerId, end_offset: int, now: Instant) -> Effects:
        """Remove `source` from the ISR if it has lost committed records. [9.10]

        That is so if its log's `end_offset` is below the high watermark.
        """
        if source not in self._replica.isr or end_offset >= self._replica.high_watermark:
            return []
        return self._remove({source}, now, "its log ends before what is committed")

    def record_done(self, source: BrokerId, message: LaneDone, now: Instant) -> Effects:
        """Record a replica's Done. A learner that is close enough starts joining. [S004:R5]"""
        if message.round <= self.done.get(source, 0) and source in self._replica.isr:
            return []
        self.done[source] = message.round
        is_learner = source in self._learners and source not in self._replica.isr
        if is_learner and message.round + _JOIN_LAG_ROUNDS >= self.round:
            self._joining.add(source)
        return self.go_on(now)

    def fetched(self, source: BrokerId) -> None:
        """Make a replica outside the ISR a learner, now that it has been sent the whole log."""
        view = self._replica.view
        if view is not None and source in view.replicas and source not in view.isr:
            self._learners.add(source)

    def viewed(self, now: Instant) -> Effects:
        """Follow changes of the ISR and of the replica set."""
        view = self._replica.view
        assert view is not None
        effects: Effects = []
        before, self._isr = set(self._isr), view.isr
        for member in view.isr:
            self._joining.discard(member)
            self._learners.discard(member)
            if member not in before:
                effects.append(ReportEvent(MemberJoined(self.epoch, member)))
                if member in self._replica.links:
                    # As a learner, it may have missed the last commit.
                    effects.append(Tell(member, self._commit()))
                    effects.append(Tell(member, LaneResend(self._store.copy(member).end)))
        removed = (self._learners | self._joining) - set(view.replicas)
        self._joining -= removed
        for member in sorted((before | removed) - set(view.isr)):
            self._states.pop(member, None)
            self._learners.discard(member)
            self.done.pop(member, None)
        return effects + self.go_on(now)

    def repeat_commit(self, member: BrokerId) -> Effects:
        """Send the last commit again to a member that has missed messages."""
        known = self.committed_round and member in self._replica.isr
        return [Tell(member, self._commit())] if known else []

    def check_members(self, now: Instant) -> Effects:
        """Run a round even if it is empty, so that members that cannot store it leave the ISR."""
        is_idle = self._complete and self.recovered and self._replica.leadership.transfer is None
        return self._order(now) if is_idle else []

    def start_moved(self) -> Effects:
        """Send the new log start offset, unless the epoch's first commit has yet to carry it."""
        return self._broadcast(self._commit()) if self.committed_round else []

    def taken(self, now: Instant) -> Effects:
        """Handle an append to the local lane: start a round, if one may start now."""
        if not self._complete or now < self._next_round:
            return []
        return self.go_on(now)

    def go_on(self, now: Instant) -> Effects:
        """Make all possible progress in recovery, commits, ISR changes and new rounds."""
        effects: Effects = []
        if self.phase is Phase.COLLECTING:
            effects += self._collected(now)
        if self.phase is Phase.COPYING:
            assert self._source is not None
            state = self._states.get(self._source)
            if state is None:  # The source has failed, so choose again among the remaining members.
                self.phase = Phase.COLLECTING
                return effects + self._collected(now)
            if self._store.last.stamp >= (state.cut_epoch, state.cut_round):
                effects += self._take_over(now)
        elif self.phase is Phase.LOSING:
            effects += self._take_over(now)
        if self.phase is Phase.ORDERING:
            effects += self._finish_round(now)
            effects += self._admit(now)
            effects += self._maybe_round(now)
            effects += self._finish_transfer(now)
        return effects

    def _finish_transfer(self, now: Instant) -> Effects:
        """Complete a pending leadership transfer once every proposed cut is committed."""
        leadership = self._replica.leadership
        if (
            not leadership.transfer_pending(now)
            or leadership.changing
            or not (self._complete and self.recovered)
            or self.committed_round < self.round
        ):
            return []
        return self._replica.leave()

    def _collected(self, now: Instant) -> Effects:
        isr = self._replica.isr
        if any(member != self._me and member not in self._states for member in isr):
            return []
        best = self._store.last.stamp
        self._source = None
        for member in isr:
            state = self._states.get(member)
            if state is None or not state.whole:
                continue
            stamp = state.cut_epoch, state.cut_round
            if stamp > best:
                best, self._source = stamp, member
        if self._source is None:
            return self._take_over(now)
        self.phase = Phase.COPYING
        self._since = now
        return self._replica.member.fetch(self._source, now)

    def _take_over(self, now: Instant) -> Effects:
        """Record any loss, then propose the adopted log as this epoch's first cut. [S004:R7]"""
        self._replica.member.stop_fetching(now)
        recorded, effects = self._record_any_loss(now)
        if not recorded:
            self.phase = Phase.LOSING
            return effects
        self.phase = Phase.ORDERING
        effects += self._propose((), self._store.last.ends, now)
        self._replica.open_lane()
        for member in self._others():
            if member in self._replica.links:
                effects.append(Tell(member, LaneResend(self._store.copy(member).end)))
        return effects + self._replica.member.put_on_disk(now)

    def _highest_watermark(self) -> int:
        """Return the highest high watermark known to ZooKeeper or to any member."""
        view = self._replica.view
        assert view is not None
        known = [state.known for state in self._states.values()]
        return max(view.sync_start, self._replica.known_committed, *known)

    def _record_any_loss(self, now: Instant) -> tuple[bool, Effects]:
        """Return whether recovery may continue: nothing is lost, or the loss is on record. All
        members have responded. If all are doubtful, records may be lost that no checkpoint covers,
        so a loss is recorded then, too. [S004:4.8]"""
        reach, known = self._store.last.end_offset, self._highest_watermark()
        doubtful = (
            self.epoch > 0
            and self._store.doubtful
            and all(each.doubtful for each in self._states.values())
        )
        recorded = True
        effects: Effects = []
        unclean = self._replica.leadership.unclean
        if unclean:  # Records above the high watermark may differ from the committed ones.
            reach = min(reach, self._replica.high_watermark)
        if known > reach or doubtful or unclean:
            recorded, effects = self._replica.leadership.record_loss(reach, known, now)
        view = self._replica.view
        if view is not None and view.losses:
            self._store.log.producers.may_lack()
        return recorded, effects

    @property
    def _needs_all(self) -> bool:
        """Whether committed records may be only on members that have not responded to recovery. No
        member is removed then, except with `flush=none`, which accepts such a loss."""
        if self.phase not in (Phase.COLLECTING, Phase.COPYING):
            return False
        if self._store.state.is_unconfirmed:
            return True
        if self._replica.settings.flush is Flush.NONE:
            return False
        ends = [state.end_offset for state in self._states.values() if state.whole]
        return self._highest_watermark() > max(self._store.last.end_offset, *ends, 0)

    def _finish_round(self, now: Instant) -> Effects:
        effects: Effects = []
        if not self._complete:
            self._complete = all(self.done.get(each, 0) >= self.round for each in self.members)
        replica = self._replica
        if (
            self._complete
            and self.committed_round < self.round
            and len(replica.isr) >= replica.settings.min_insync_replicas
        ):
            self.committed_round = self.round
            last = self._store.last
            effects += replica.committed(last.stamp, last.end_offset)
            effects += self._broadcast(self._commit())
            effects.append(ReportEvent(Committed(self.epoch, self.round, last.end_offset)))
            effects.append(SetSync(last.end_offset, last.end_offset, self.epoch, self.round))
        if self._complete and not self.recovered:
            self.recovered = True
            effects.append(ReportEvent(Recovered(self.epoch, self._store.log.end_offset)))
        return effects

    def _commit(self) -> LaneCommit:
        """Build the message with the high watermark and the log start offset."""
        return LaneCommit(
            self.epoch,
            self.committed_round,
            self._replica.high_watermark,
            self._store.log.start_offset,
        )

    def _admit(self, now: Instant) -> Effects:
        """Add the joining learners that have every committed cut to the ISR. [S004:R8]

        They also need a round that is complete but uncommitted because the ISR is too small: their
        admission commits it without waiting for another Done.
        """
        if not self._joining or self._replica.leadership.changing or not self.recovered:
            return []
        view = self._replica.view
        assert view is not None
        needed = self.round if self._complete else self.committed_round
        ready = {
            each
            for each in self._joining
            if each in view.replicas and self.done.get(each, 0) >= needed
        }
        if not ready:
            return []
        return self._change(ready | set(view.isr), now)

    def _change(self, members: set[BrokerId], now: Instant) -> Effects:
        isr = tuple(sorted(members))
        effects = self._replica.leadership.change(isr, now)
        if effects:
            self._requested_isr = isr
        return effects

    def _pending(self) -> bool:
        """Return whether any lane has unordered bytes."""
        store = self._store
        last = store.last
        if store.lane.pending_bytes(last.end_of(self._me)):
            return True
        return any(copy.end > last.end_of(each) for each, copy in store.copies.items())

    def _maybe_round(self, now: Instant) -> Effects:
        """Start a round if the last one is complete and a lane has new bytes. [S004:R9]"""
        if not self._complete or not self.recovered or now < self._next_round:
            return []
        if not self._pending() or self._replica.leadership.transfer is not None:
            return []
        return self._order(now)

    def _order(self, now: Instant) -> Effects:
        replica = self._replica
        store = self._store
        effects = replica.push(now, everything=True)
        last = store.last
        ends = dict(last.ends)
        judge = SequenceJudge(store.log.producers, replica.producers.bound)
        offset = store.log.end_offset
        slices = []
        written = {}
        for broker in sorted({self._me, *store.copies, *ends}):
            start = ends.get(broker, 0)
            end = replica.orderable(broker)
            if end <= start:
                continue
            fresh = store.lane.fresh if broker == self._me else store.copy(broker).fresh
            placed = written[broker] = PlacedSlice(self.epoch, offset)
            placed.decide(store.parts(broker, start, end), broker, fresh, judge)
            store.write(placed, now // NS_PER_MS)
            ends[broker] = end
            slices.append(LaneSlice(broker, start, end, offset, tuple(placed.left_out)))
            offset = placed.next_offset
        effects += self._propose(tuple(slices), tuple(sorted(ends.items())), now)
        replica.count_traffic(tuple(slices), now)
        effects += replica.ordered(tuple(slices), written)
        return effects + replica.member.put_on_disk(now)

    def _propose(
        self, slices: tuple[LaneSlice, ...], ends: tuple[tuple[int, int], ...], now: Instant
    ) -> Effects:
        """Store and send the cut for the batches that the leader has just appended."""
        store = self._store
        before: CutRecord = store.last
        self.round += 1
        self._complete = False
        self._since = now
        start, end = before.end_offset, store.log.end_offset
        self._next_round = Instant(now + self._replica.settings.gap_after(end - start))
        cut = LaneCut(
            epoch=self.epoch,
            round=self.round,
            previous=before.stamp,
            start_offset=start,
            end_offset=end,
            slices=slices,
            ends=ends,
            committed=self._replica.high_watermark,
            log_start=store.log.start_offset,
        )
        self._cut = cut
        store.close_cut(cut)
        effects: Effects = [ReportEvent(RoundOpened(self.epoch, self.round, 0, start, end))]
        return [*effects, *self._broadcast(cut)]

    @property
    def cut(self) -> LaneCut | None:
        """The last cut proposed; None until recovery has adopted a log."""
        return self._cut

    def _awaited(self) -> list[BrokerId]:
        """Return the replicas that the current phase or round is waiting for."""
        isr = self._replica.isr
        if self.phase is Phase.COLLECTING:
            return [each for each in isr if each != self._me and each not in self._states]
        if self.phase is Phase.LOSING:
            return []
        if self.phase is Phase.COPYING:
            return [] if self._source is None else [self._source]
        if self._complete:  # A producer that is bound to an unreachable lane starts no round.
            replica = self._replica
            away = [each for each in isr if each != self._me and each not in replica.links]
            return [each for each in away if each in replica.producers.bound.values()]
        return sorted(
            each
            for each in self.members
            if each != self._me and self.done.get(each, 0) < self.round
        )

    def _deadline(self, member: BrokerId) -> Instant:
        """Return when a replica that has not responded counts as failed."""
        timeout = self._replica.settings.round_timeout_ns
        if member in self._replica.gone:
            return self._since
        lost_at = self._replica.lost_at.get(member)
        if member in self._replica.links:
            return self._replica.leadership.postponed(Instant(self._since + timeout))
        if lost_at is None:
            return Instant(self._since + timeout)
        return Instant(max(self._since, lost_at) + timeout // GRACE_DIVISOR)

    def wake(self, now: Instant) -> Effects:
        """Act on every deadline at or before `now`."""
        effects: Effects = []
        if not self._replica.leadership.changing:
            late = {each for each in self._awaited() if self._deadline(each) <= now}
            if late:
                self._joining -= late
                late &= set(self._replica.isr)
                effects += self._remove(late, now, f"not done in {self.phase.value}")
        return effects + self.go_on(now)

    def _remove(self, late: set[BrokerId], now: Instant, reason: str) -> Effects:
        """Request an ISR without these members. [S004:R5]"""
        if not late or self._needs_all:
            return []
        effects = self._change(set(self._replica.isr) - late, now)
        if not effects:
            return []
        notes = [ReportEvent(MemberRemoved(self.epoch, each, reason)) for each in sorted(late)]
        return [*notes, *effects]

    def next_deadline(self) -> Instant | None:
        """Return when `wake` is next due."""
        due: list[Instant] = []
        if not self._replica.leadership.changing and not self._needs_all:
            due = [self._deadline(each) for each in self._awaited()]
        loss_due = self._replica.leadership.loss_due
        if self.phase is Phase.LOSING and loss_due is not None:
            due.append(loss_due)
        if (
            self.phase is Phase.ORDERING
            and self._complete
            and self.recovered
            and self._pending()
            and self._replica.leadership.transfer is None
        ):
            due.append(self._next_round)
        return min(due, default=None)
