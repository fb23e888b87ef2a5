"""The leader's round coordinator: open and commit rounds, and shrink and expand the ISR.
[S004:R3, R4, R5, R6, R7, R8, R9, G1, G2, G3, G6, G19]"""

from orderwire.base import NS_PER_MS, Instant
from orderwire.base.time import earliest
from orderwire.broker.flush import Flush
from orderwire.broker.replication.active.leader import ActiveLeader
from orderwire.broker.replication.active.member import ActiveRole
from orderwire.broker.replication.active.messages import (
    CaughtUp,
    Closed,
    Collect,
    Commit,
    CommittedLog,
    CopyFailed,
    Done,
    Held,
    InSync,
    Pulled,
    RejoinFetch,
    SyncClose,
    SyncCopy,
    SyncPull,
)
from orderwire.broker.replication.active.round import JoiningReplica, Round
from orderwire.broker.replication.active.spans import Span, common, union
from orderwire.broker.replication.effects import (
    Advance,
    Committed,
    MemberJoined,
    MemberRemoved,
    Recovered,
    RoundOpened,
    Sealed,
    SetSync,
    Unlock,
)
from orderwire.broker.replication.settings import Coordination, HolePolicy
from orderwire.broker.replication.view import BrokerId

_READER_NS = 60_000 * NS_PER_MS
"""A member counts as serving consumers for this long after a fetch waited there."""
_RETRY_NS = 2 * NS_PER_MS
"""Pause before another attempt after a failed copy."""
_RECOVERY_FACTOR = 10
"""Round timeouts allowed for a recovery's copying, whose size is not limited like a round's."""


class Rounds(ActiveRole):
    """The rounds of one epoch. At most one is open, and the first is the recovery round."""

    def __init__(self, original: ActiveLeader, now: Instant) -> None:
        super().__init__(original.member)
        self.leader = original
        self.round: Round | None = None
        self.count = 0
        """The number of committed rounds."""
        self.sealed = 0
        """The number of sealed offsets."""
        self.readers: dict[BrokerId, Instant] = {}
        """When a fetch last waited at each member."""
        self._sent_log_start = -1
        """The log start offset last sent to all members."""
        self._number = 0
        self._next_at = Instant(now + self.settings.sync_min_gap_ns)
        """The earliest start of the next round."""
        self._ended_at: Instant = now
        self._retry_at: Instant | None = None
        self._joining: dict[BrokerId, JoiningReplica] = {}
        self._offers: dict[BrokerId, list[Held]] = {}
        self._deferred_rejoins: dict[BrokerId, RejoinFetch] = {}
        """Rejoin requests that are deferred until the open round ends."""
        self._reported: set[BrokerId] = set()
        """Replicas outside the ISR that have listed their batches since this round opened."""
        self.recovered_end = 0
        """The end of the recovery round. This epoch assigned all offsets from here on."""
        self._fetching: BrokerId | None = None
        """The replica outside the ISR from which a hole is being fetched, until `_fetch_until`."""
        self._fetch_until: Instant = now
        self._drain_end: int | None = None
        self.links.look_anew()
        self._open(recovery=True, now=now)

    @property
    def epoch(self) -> int:
        """The leader's epoch."""
        return self.leader.epoch

    @property
    def sync_end(self) -> int:
        """The end offset of the open round, or the high watermark if there is none."""
        return self.files.committed if self.round is None else max(self.round.end, self.round.start)

    @property
    def settled(self) -> int:
        """The offset that a replica must reach to join the ISR. It includes recovered records that
        the ISR was too small to commit, because an earlier leader may have committed them.
        [S004:R7, R8]"""
        return max(self.files.committed, self.recovered_end)

    def lag(self) -> dict[BrokerId, int | None]:
        """Return how many committed offsets each replica lacks; None if that is unknown."""
        view = self.leadership.view
        assert view is not None
        lag: dict[BrokerId, int | None] = {}
        for each in view.replicas:
            one = self._joining.get(each)
            behind = None if one is None else max(self.files.committed - one.end, 0)
            lag[each] = 0 if each in view.isr else behind
        return lag

    # Scheduling.

    def step(self, now: Instant, *, woken: bool) -> None:
        """Make all possible progress. Members time out only on a timer (`woken`): while messages
        are being handled, the next one may be the missing response."""
        if woken:
            self._remove_late(now)
        self._admit_joining(now)
        if self.round is None:
            if self._may_open(now) and self._drained():
                self._open(recovery=False, now=now)
        else:
            self._drive(self.round, now, woken=woken)

    def next_deadline(self, now: Instant) -> Instant | None:
        """Return when `step` is next due."""
        times: list[Instant | None] = [self._retry_at]
        waits = self.leadership.changing or self._needs_all
        for each in self.leadership.isr:
            if each != self.leadership.me and not self.links.up(each) and not waits:
                times.append(self.links.silent_until(each, now, self.settings))
        if not self.leadership.changing:
            times.append(self.leader.next_slow())
        running = self.round
        if running is not None and running.losing:
            times.append(self.leadership.loss_due)
        elif running is not None:
            if running.holes_since is None:
                times.append(self.leadership.postponed(running.deadline))
                if not running.planned:
                    times.append(running.repeat_at)
            elif self._fetching is not None:
                times.append(self._fetch_until)
            elif self.settings.hole_policy is HolePolicy.SEAL:
                times.append(Instant(running.holes_since + self.settings.hole_timeout_ns))
        elif self._has_work() and self._drain_end is None:
            gap = self._next_at
            period = Instant(self._ended_at + self.settings.sync_interval_ns)
            due = gap if self.leader.round_wanted else max(gap, period)
            times.append(max([due, *(each.until for each in self._joining.values())]))
        return earliest(*times)

    def _has_work(self) -> bool:
        return (
            self.leader.active
            and self.leader.next_offset > self.files.committed
            and len(self.leadership.isr) >= self.settings.min_insync_replicas
            and not self.leadership.changing
        )

    def _may_open(self, now: Instant) -> bool:
        """Return whether a round is due. A joining replica delays it to catch up. [S004:R9]"""
        if not self._has_work() or now < self._next_at:
            return False
        if any(now < each.until for each in self._joining.values()):
            return False
        period = self._ended_at + self.settings.sync_interval_ns
        return self.leader.round_wanted or now >= period or self._drain_end is not None

    # Opening.

    def _drained(self) -> bool:
        """Return whether the next round's batches have all reached their owners or failed. A
        ZooKeeper watch can overtake a batch, which its owner would then refuse. A `SyncClose` on
        the same connection cannot. [S004:G1]"""
        if self.settings.coordination is Coordination.RPC:
            return True
        if self._drain_end is None:
            self._drain_end = self._choose_end()
        return self.leader.answered_below(self._drain_end)

    def _choose_end(self) -> int:
        """Fix the next round's end offset. Later triggers request another round."""
        end = self.leader.round_end()
        self.leader.round_wanted = end < self.leader.next_offset
        return end

    def closers(self) -> tuple[BrokerId, ...]:
        """Return the replicas that must promise and send `Done`: the whole ISR. [S004:R6, R7]"""
        return self.leadership.isr

    def _open(self, *, recovery: bool, now: Instant) -> None:
        self._number += 1
        end = -1
        if recovery:
            self.leader.round_wanted = False
        else:
            end = self._choose_end() if self._drain_end is None else self._drain_end
            self._drain_end = None
        self.round = running = Round(
            self._number, self.files.committed, end, self.closers(), recovery=recovery
        )
        running.deadline = Instant(now + self.settings.round_timeout_ns)
        self._next_at = Instant(now + self.settings.gap_after(end - running.start))
        self._reported.clear()
        self._begin_attempt(running, now)

    def _begin_attempt(self, running: Round, now: Instant) -> None:
        """Request the members' promises. [S004:R3, R7]"""
        running.asked(now, self.settings)
        running.holes_since = None
        self._retry_at = None
        end = max(running.end, running.start)
        self.out.note(RoundOpened(self.epoch, running.number, running.attempt, running.start, end))
        if (
            self.settings.coordination is Coordination.ZOOKEEPER
            and not running.recovery
            and running.attempt == 0
        ):
            self.out.add(SetSync(None, running.end, self.epoch, running.number))
            self._request_promises(running, self.leadership.me)
            return
        self._request_promises(running, *running.members)

    def _request_promises(self, running: Round, *members: BrokerId) -> None:
        number, attempt = running.number, running.attempt
        message: Collect | SyncClose = Collect(self.epoch, number, attempt)
        if not running.recovery:
            message = SyncClose(self.epoch, number, attempt, running.start, running.end)
        for each in members:
            self.out.tell(each, message)

    def _restart(self, running: Round, now: Instant) -> None:
        """Restart the round with the current ISR. [S004:R5]"""
        running.again(self.closers())
        running.deadline = Instant(now + self.settings.round_timeout_ns)
        self._begin_attempt(running, now)

    # Progress.

    def _drive(self, running: Round, now: Instant, *, woken: bool) -> None:
        if self._retry_at is not None and now >= self._retry_at:
            self._restart(running, now)
            return
        if running.losing or running.holes_since is not None:
            self._plan(running, now)
            return
        if woken and not running.planned and now >= running.repeat_at:
            running.asked_again(now)
            self._request_promises(running, *running.awaited)
        if woken and now >= self.leadership.postponed(running.deadline):
            running.deadline = Instant(now + self.settings.round_timeout_ns)
            self.leader.late(running.end)
            self._remove(
                set(running.awaited) - {self.leadership.me}, "its round took too long", now
            )

    def closed(self, source: BrokerId, message: Closed, now: Instant) -> None:
        """Record a member's promise, and plan the round once all have promised. [S004:R3]"""
        running = self._current(message.round, message.attempt)
        if running is None or running.planned or source not in running.members:
            return
        running.closed[source] = message.held
        running.committed[source] = message.committed
        running.known[source] = message.known
        if message.doubtful:
            running.doubtful.add(source)
        if message.alone:
            running.alone.add(source)
        if running.recovery:  # Any member's high watermark is proof of a commit.
            running.start = max(running.start, message.committed)
        if running.alone.issuperset(running.members) and not running.recovery:
            running.planned = True  # Nothing to seal or copy.
            self.leader.planned(running.start, running.end, [], now)
            if not running.awaited:
                self._finish(running, now)
        elif not running.awaited:
            self._plan(running, now)

    def _plan(self, running: Round, now: Instant) -> None:
        """Find the holes, and send each member its seals and sources. [S004:R4, R5]"""
        blank = running.blank()
        if self.leadership.me in blank:
            self.round = None
            self.leader.give_up()
            return
        if blank:
            self._remove(blank, "it has lost what is committed", now)
            return  # The ISR change restarts the round.
        if running.recovery:
            running.sift()
            running.end = running.held_end()
            running.losing = not self._record_any_loss(running, now)
            if running.losing:
                return
        sealed = running.holes()
        if sealed and (self._fetch(running, sealed, now) or not self._may_seal(running, now)):
            return
        if running.holes_since is not None:
            running.holes_since = None
            running.deadline = Instant(now + self.settings.round_timeout_ns)
        running.planned = True
        if running.recovery:  # Its size is not limited.
            running.deadline = Instant(now + _RECOVERY_FACTOR * self.settings.round_timeout_ns)
        plan = running.plan(self.epoch, sealed)
        for first, end, _ in plan.seals:
            self.sealed += end - first
            self.out.note(Sealed(self.epoch, first, end - 1))
        self.leader.planned(running.start, running.end, sealed, now)
        for member in running.members:
            if member in running.alone:
                continue  # It has the whole round and is already writing.
            message = SyncCopy(
                self.epoch,
                running.number,
                running.attempt,
                running.end,
                plan.pulls[member],
                plan.seals,
                now // NS_PER_MS,
                running.stale.get(member, []),
            )
            self.out.tell(member, message)
        if not running.awaited:
            self._finish(running, now)

    def _highest_watermark(self, running: Round) -> int:
        """Return the highest high watermark known to ZooKeeper or to any member."""
        view = self.leadership.view
        assert view is not None
        return max(view.sync_start, running.start, *running.known.values(), 0)

    def _record_any_loss(self, running: Round, now: Instant) -> bool:
        """Return whether recovery may continue: nothing is lost, or the loss is on record. All
        members have responded. If all are doubtful, records may be lost that no checkpoint covers,
        so a loss is recorded then, too. [S004:4.8]"""
        unclean = self.leadership.unclean  # Then uncommitted records cannot be trusted.
        reach, known = (
            running.start if unclean else running.reach(),
            self._highest_watermark(running),
        )
        doubtful = self.epoch > 0 and running.doubtful >= set(running.members)
        if known <= reach and not doubtful and not unclean:
            return True
        recorded, effects = self.leadership.record_loss(reach, known, now)
        self.out.extend(effects)
        return recorded

    @property
    def _needs_all(self) -> bool:
        """Whether committed records may be only on members that have not responded to recovery. No
        member is removed then, except with `flush=none`, which accepts such a loss."""
        running = self.round
        if running is None or not running.recovery or running.planned:
            return False
        if self.files.state.is_unconfirmed and running.awaited:
            return True
        return (
            self.settings.flush is not Flush.NONE
            and self._highest_watermark(running) > running.reach()
        )

    def _may_seal(self, running: Round, now: Instant) -> bool:
        """Return whether to stop waiting for replicas outside the ISR to fill holes. [S004:R4]"""
        view = self.leadership.view
        assert view is not None
        outside = set(view.replicas) - set(view.isr) - self._reported
        if not outside or (running.recovery and self.leadership.unclean):
            return True
        if running.holes_since is None:
            running.holes_since = now
        if self.settings.hole_policy is HolePolicy.WAIT:
            return False
        return now >= running.holes_since + self.settings.hole_timeout_ns

    def _fetch(self, running: Round, holes: list[Span], now: Instant) -> bool:
        """Request holes from a replica outside the ISR; return whether one is being fetched.
        [S004:R4]

        Only batches of this epoch qualify, because an older one may have been superseded.
        """
        if self._fetching is not None and now < self._fetch_until:
            return True
        self._fetching = None
        if running.recovery:
            return False
        ours = [hole for hole in holes if hole[0] >= self.recovered_end]
        for broker, held in list(self._offers.items()):
            spans = common(ours, union(run[:2] for run in held if run[2] == self.epoch))
            if spans and self.links.up(broker):
                if running.holes_since is None:
                    running.holes_since = now
                self._fetching = broker
                self._fetch_until = Instant(now + self.settings.round_timeout_ns)
                self._offers[broker] = []  # Try each offer once.
                message = SyncPull(self.epoch, running.number, running.attempt, spans)
                self.out.tell(broker, message)
                return True
        return False

    def fetched(self, source: BrokerId, message: Pulled, now: Instant) -> bool:
        """Store batches fetched for a hole; return whether this leader had requested them."""
        running = self._current(message.round, message.attempt)
        if running is None or running.holes_since is None or source != self._fetching:
            return False
        self._fetching = None
        if message.records:
            self.files.keep(message.records)
            self._restart(running, now)  # The leader now holds them.
        return True

    def copy_failed(self, source: BrokerId, message: CopyFailed, now: Instant) -> None:
        """Schedule another attempt that avoids the source from which a member could not fetch."""
        running = self._current(message.round, message.attempt)
        if running is None or not running.planned:
            return
        running.avoid.add((source, message.source))
        if self._retry_at is None:  # By then a reachable member may have the batches.
            self._retry_at = Instant(now + _RETRY_NS)

    def done(self, source: BrokerId, message: Done, now: Instant) -> None:
        """Record that a member has the whole round on disk. [S004:R5]"""
        running = self._current(message.round, message.attempt)
        if running is None or source not in running.members:
            return
        if not running.planned and source not in running.alone:
            return
        running.done.add(source)
        if running.planned and not running.awaited:
            self._finish(running, now)

    def _current(self, number: int, attempt: int) -> Round | None:
        running = self.round
        if running is None or (number, attempt) != (running.number, running.attempt):
            return None
        return running

    # Committing.

    def _finish(self, running: Round, now: Instant) -> None:
        """End a round that all members have. Commit unless the ISR is too small. [S004:R6, 4.4]"""
        self.round = None
        self._ended_at = now
        self._retry_at = None
        if len(self.leadership.isr) >= self.settings.min_insync_replicas:
            self.count += 1
            self._commit(running.end, running.number, now)
        elif running.recovery:
            self._commit(running.start, running.number, now)
        if running.recovery:
            self.recovered_end = running.end
            self.leader.begin()
            self.out.note(Recovered(self.epoch, running.end))
        self._offers.clear()
        deferred, self._deferred_rejoins = self._deferred_rejoins, {}
        for source, message in deferred.items():
            self.rejoin(source, message, now)
        if self.settings.coordination is Coordination.ZOOKEEPER:
            self.out.add(Unlock())

    def _commit(self, committed: int, number: int, now: Instant) -> None:
        """Advance the high watermark, answer the producers and notify the members. [S004:R6]"""
        if self.files.commit(committed, now):
            self.out.add(Advance(self.files.committed))
            self.out.note(Committed(self.epoch, number, self.files.committed))
            # A round that was opened through `syncEnd` has written it already.
            written = self.settings.coordination is Coordination.ZOOKEEPER and self.leader.active
            end = None if written else self.files.committed
            self.out.add(SetSync(self.files.committed, end, self.epoch, number))
        self.leader.committed(self.files.committed)
        start = min(self.files.log.start_offset, self.files.committed)
        routine = self.settings.sync_on_fetch and start == self._sent_log_start
        self._sent_log_start = start
        for each in self.leadership.isr:
            if each != self.leadership.me:
                idle = each not in self.readers or now - self.readers[each] > _READER_NS
                self.tell_committed(each, urgent=not (routine and idle))

    def tell_all_committed(self) -> None:
        """Send the high watermark and the log start offset to all members. [S004:R6]"""
        self.tell_committed(*(each for each in self.leadership.isr if each != self.leadership.me))

    def tell_committed(self, *members: BrokerId, urgent: bool = True) -> None:
        """Send the high watermark and the log start offset to these members."""
        message = Commit(
            self.epoch,
            self.files.committed,
            self.leader.next_offset,
            min(self.files.log.start_offset, self.files.committed),
            urgent,
        )
        for each in members:
            self.out.tell(each, message)

    # ISR membership.

    def viewed(self, before: tuple[BrokerId, ...], now: Instant) -> None:
        """Handle a new view. If the ISR differs from `before`, the open round restarts."""
        isr, view = self.leadership.isr, self.leadership.view
        assert view is not None
        for removed in {*self._joining, *self._deferred_rejoins, *self._offers} - {*view.replicas}:
            self.disconnected(removed)
        for gone in sorted(set(before) - set(isr)):
            self.leader.lost(gone)
        for new in sorted(set(isr) - set(before)):
            self._joining.pop(new, None)
            self.out.note(MemberJoined(self.epoch, new))
            self.tell_committed(new)
        if before != isr:
            if len(isr) < self.settings.min_insync_replicas:
                self.leader.too_few()
            if self.round is not None:
                self._restart(self.round, now)

    def heard(self, broker: BrokerId, now: Instant) -> None:
        """Resynchronise a member that is up again. A restart may have erased its promise."""
        if broker not in self.leadership.isr:
            return
        if self.leader.active:
            self.tell_committed(broker)
        running = self.round
        if running is not None and (running.planned or broker in running.closed):
            self._restart(running, now)
        elif running is not None:
            self._request_promises(running, broker)

    def disconnected(self, broker: BrokerId) -> None:
        """Forget an unreachable peer, and put its requests in doubt."""
        self._joining.pop(broker, None)
        self._deferred_rejoins.pop(broker, None)
        self._offers.pop(broker, None)
        if self._fetching == broker:
            self._fetching = None
        self.leader.lost(broker)

    def _remove_late(self, now: Instant) -> None:
        """Remove the members that are unreachable or do not confirm batches in time. [S004:R5]"""
        late = {
            each
            for each in self.leadership.isr
            if each != self.leadership.me
            and not self.links.up(each)
            and now >= self.links.silent_until(each, now, self.settings)
        }
        self._remove(late, "it is out of reach", now)
        self._remove(self.leader.slow(now) & set(self.leadership.isr), "it does not store", now)

    def _remove(self, members: set[BrokerId], reason: str, now: Instant) -> None:
        """Request an ISR without these members. [S004:R5]"""
        if not members or self.leadership.changing or self._needs_all:
            return
        isr = tuple(each for each in self.leadership.isr if each not in members)
        self.out.extend(self.leadership.change(isr, now))
        for each in sorted(members):
            self.out.note(MemberRemoved(self.epoch, each, reason))

    # Rejoining. [S004:R8]

    def rejoin(self, source: BrokerId, message: RejoinFetch, now: Instant) -> None:
        """Serve a rejoining replica's request for the committed log."""
        view = self.leadership.view
        assert view is not None
        if source in view.isr:
            if message.blank and message.offset < self.settled:
                self._remove({source}, "it has lost what is committed", now)
                return
            self.out.tell(source, InSync(self.epoch, view.version))
            return
        if source not in view.replicas:
            return
        if view.losses and message.lost_epoch < view.losses[-1].epoch:
            return  # It retries once its view has the loss.
        self._offers[source] = message.held
        self._reported.add(source)
        running = self.round
        if not self.leader.active or (running is not None and message.held):
            # A response would make it orphan batches that the open round may need.
            self._deferred_rejoins[source] = message
            if running is not None and running.holes_since is not None:
                self._plan(running, now)
            return
        if self.files.committed < message.committed <= self.files.log.end_offset:
            self._commit(message.committed, self._number, now)  # It saw this commit.
        self._joining.pop(source, None)
        self._send_committed(source, message.offset)
        if running is not None and running.holes_since is not None:
            self._plan(running, now)

    def _send_committed(self, to: BrokerId, offset: int) -> None:
        log = self.files.log
        at = max(offset, log.start_offset)
        records = b""
        if at < self.settled:
            found = log.copy(at, self.settings.copy_bytes, self.settled)
            assert isinstance(found, bytes), found
            records = found
        start = min(log.start_offset, self.files.committed)
        committed, settled = self.files.committed, self.settled
        marks = log.compaction.marks
        message = CommittedLog(self.epoch, offset, committed, settled, start, records, *marks)
        self.out.tell(to, message)

    def caught_up(self, source: BrokerId, message: CaughtUp, now: Instant) -> None:
        """Record that a replica outside the ISR has caught up to `message.end`."""
        view = self.leadership.view
        if view is None or source in view.isr or source not in view.replicas:
            return
        if not self.leader.active or not self.links.up(source):
            return
        # Pause rounds for a while. Otherwise it might never reach a moving high watermark.
        self._joining[source] = JoiningReplica(
            message.end, Instant(now + self.settings.round_timeout_ns)
        )

    def _admit_joining(self, now: Instant) -> None:
        """Between rounds, admit caught-up replicas, or send them what they lack. [S004:R8]"""
        for broker in [each for each, one in self._joining.items() if one.until <= now]:
            del self._joining[broker]
        if self.round is not None or self.leadership.changing or not self._joining:
            return
        ready = [each for each, one in self._joining.items() if one.end >= self.settled]
        if ready:
            isr = tuple(sorted({*self.leadership.isr, *ready}))
            self.out.extend(self.leadership.change(isr, now))
            return
        for broker, one in self._joining.items():
            if one.sent < self.settled:
                one.sent = self.settled
                self._send_committed(broker, one.end)
