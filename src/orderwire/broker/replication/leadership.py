"""Leader election, ISR changes and leadership transfer, as one replica sees them.

ZooKeeper decides. Its state arrives as a `PartitionView`, and requests to change it leave as
effects. All replication modes share this module. [S004:R2, R5, R7, 4.6]
"""

from collections.abc import Callable

import msgspec

from orderwire.base import NS_PER_MS, NS_PER_S, Instant
from orderwire.base.time import earliest
from orderwire.broker.log import PartitionLog
from orderwire.broker.replication.durable_state import DurableState
from orderwire.broker.replication.effects import (
    ChangeIsr,
    Effects,
    Elect,
    LostRange,
    RecordLoss,
    ReportEvent,
    Resign,
    SwitchIsr,
)
from orderwire.broker.replication.view import BrokerId, PartitionView

PRECEDENCE_NS = 250 * NS_PER_MS
"""How long replicas leave an election to the preferred leader, if it is connected and in sync."""
FIRST_PRECEDENCE_NS = 15 * NS_PER_S
"""The same for a partition's first election: a broker may have thousands of new logs to create."""
CONGESTION_MAX_NS = 30 * NS_PER_S
"""Congested links postpone a member's deadline by at most this long."""
_SWITCH_CHECKS = 8
"""How often per `retry_ns` a leader checks a reassignment whose new replicas are in the ISR."""


class LeadershipTransfer(msgspec.Struct, frozen=True):
    """A leadership transfer: the leader refuses writes, and resigns once its log is committed."""

    to: BrokerId
    until: Instant
    """When the transfer is abandoned and the leader accepts writes again."""


class Leadership:
    """One replica's election state for a partition and, while it leads, its ISR changes."""

    def __init__(
        self,
        me: BrokerId,
        retry_ns: int,
        kept: DurableState,
        reaches: Callable[[BrokerId], bool],
        confirms: Callable[[BrokerId], bool] = lambda _: False,
        min_insync: Callable[[], int] = lambda: 1,
    ) -> None:
        """`reaches` returns whether a broker is connected. `confirms` returns whether a recovered
        leader knows that a member, possibly itself, is running and has the committed records."""
        self.me = me
        self._confirms = confirms
        self._min_insync = min_insync
        self._switch_at: Instant | None = None
        """When to check whether the ISR can switch to the target of a reassignment."""
        self._paused_for_move = 0
        """Id of the last reassignment for which this leader paused writes."""
        self._reaches = reaches
        self._state = kept
        self.view: PartitionView | None = None
        """The newest view received. It is never replaced by an older one."""
        self.epoch: int | None = None
        """The epoch that this replica leads, or None. It is set only by a view that confirms an
        election that this instance requested, and then equals `view.epoch`."""
        self.retry_ns = retry_ns
        """Interval at which an unanswered ZooKeeper request is repeated."""
        self._candidate_epoch: int | None = None
        """The epoch in the `Elect` that is in flight. Winning it gives the next epoch."""
        self._pending_change: ChangeIsr | SwitchIsr | None = None
        """The only ISR change in flight. It is repeated until a view decides it."""
        self._requested_at: Instant = Instant(0)
        self._defer_until: Instant | None = None
        """When this replica stops deferring to the preferred leader; None if not deferring."""
        self._first_until: Instant | None = None
        """When the preferred leader's precedence in the first election ends."""
        self._deferred_epoch = -2
        """The latest epoch after which the preferred leader gets no precedence, because it has used
        up its time or has just failed. Starts below -1, the epoch before the first election."""
        self._pending_loss: tuple[RecordLoss, Instant] | None = None
        """The loss record that ZooKeeper has yet to confirm, and when it was last requested."""
        self.unclean = False
        """Whether this leader won an unclean election, so that any records committed above its high
        watermark are lost. [S004:4.8]"""
        self.transfer: LeadershipTransfer | None = None
        """The leadership transfer in progress. Always None unless this replica leads."""
        self._congested_until = Instant(0)

    def congested(self, now: Instant) -> None:
        """Record that messages between the replicas are queued behind data. [S004:R5]"""
        self._congested_until = max(self._congested_until, Instant(now + self.retry_ns))

    def postponed(self, due: Instant) -> Instant:
        """Return when a connected member that was expected by `due` counts as late."""
        if self._congested_until <= due:
            return due
        return Instant(min(self._congested_until, due + CONGESTION_MAX_NS))

    @property
    def isr(self) -> tuple[BrokerId, ...]:
        """The ISR of the newest view; empty before the first view."""
        return self.view.isr if self.view is not None else ()

    @property
    def in_sync(self) -> bool:
        """Whether the newest view has this replica in the ISR."""
        return self.view is not None and self.me in self.view.isr

    @property
    def leader(self) -> BrokerId | None:
        """The leader in the newest view, if any."""
        return self.view.original if self.view is not None else None

    @property
    def changing(self) -> bool:
        """Whether an ISR change is in flight. ZooKeeper may have applied it already."""
        return self._pending_change is not None

    def viewed(self, view: PartitionView, now: Instant) -> Effects | None:
        """Apply a view and update `epoch`. Return None if the view is stale.

        A blank replica does not stand for election, because as leader it would erase committed
        records. It stops being blank once it is outside the ISR (a leader readmits it only after it
        has caught up), before the first election (nothing is committed), or when it is chosen for
        an unclean election. [S004:R7, 4.8, 9.10] Raises StorageError.
        """
        old = self.view
        if old is not None and _age(view) < _age(old):
            return None
        self.view = view
        effects: Effects = []
        changing = self._pending_change
        if changing is not None and (
            # Only a new version, epoch or leader decides the request. An unchanged view may have
            # been read before ZooKeeper received it.
            view.version != changing.version
            or view.epoch != changing.epoch
            or view.leader != self.me
        ):
            self._pending_change = None
        if self.epoch is not None and (view.epoch != self.epoch or view.leader != self.me):
            self.epoch = self.transfer = None
        candidate_epoch = self._candidate_epoch
        if view.leader == self.me and self.epoch is None:
            if candidate_epoch is not None and view.epoch == candidate_epoch + 1:
                self.epoch, self.unclean = view.epoch, view.unclean
            else:  # The znode is left over from an earlier session or process.
                effects.append(Resign(view.epoch))
        if view.epoch < 0 or self.me not in view.isr or view.unclean:
            self._state.clear_blank()
        self._switch_at = None
        move = view.move
        if (
            move is not None
            and self.epoch is not None
            and {*move.target} <= {*move.origin, *view.isr}
        ):
            self._switch_at = now
        if (
            old is not None
            and old.leader not in (None, view.leader)
            and (old.leader, old.switched) == (view.preferred, view.switched)
        ):  # The preferred leader has failed, rather than resigned for a reassignment.
            self._deferred_epoch = max(self._deferred_epoch, old.epoch)
        self._candidate_epoch = None
        if not self._is_eligible(view):
            self._defer_until = None
        elif not self._defers_to_preferred(view, now):
            effects += self._campaign(view)
        return effects

    def _is_eligible(self, view: PartitionView) -> bool:
        return view.leader is None and self.me in view.isr and not self._state.is_blank

    def _campaign(self, view: PartitionView) -> Effects:
        self._defer_until = None
        self._candidate_epoch = view.epoch
        return [Elect(view.epoch)]

    def _defers_to_preferred(self, view: PartitionView, now: Instant) -> bool:
        """Return whether to leave this election to the preferred leader for now. This restores the
        planned placement of leaders, at the cost of a bounded delay."""
        preferred = view.preferred
        if (
            preferred is None
            or preferred == self.me
            or preferred not in view.isr
            or self._deferred_epoch >= view.epoch
            # A replica gets its first view before it learns of connections.
            or not (self._reaches(preferred) or view.epoch < 0)
        ):
            return False
        if self._defer_until is None:
            self._defer_until = Instant(now + PRECEDENCE_NS)
        return now < self._defer_until or view.epoch < 0  # `wake` ends the first wait.

    # Losses.  [S004:4.8]

    def apply_losses(self, high_watermark: int, log: PartitionLog) -> int | None:
        """Apply newly recorded losses; return the lowered high watermark, or None if unchanged.

        A loss is not new if the log has batches of its epoch or a later one: the replica has
        followed that leader, even if a power failure erased the checkpoint. Raises StorageError,
        and LogOutdated if compaction has removed records in favour of lost ones.
        """
        losses = () if self.view is None else self.view.losses
        state = self._state
        applied = max(state.lost_epoch, state.moved_epoch, log.epochs.latest)
        new = [loss for loss in losses if loss.epoch > applied]
        low = min((loss.start for loss in new), default=None)
        if low is not None:
            log.compaction.truncating(low, everywhere=True)
        if self.epoch is not None and log.compaction.state.incomplete:
            log.compaction.update(incomplete=False)  # The leader's log is the reference.
            log.compaction.save()
        elif self.leader not in (None, self.me):
            log.compaction.require_complete()
        if low is None:
            if losses:
                state.lost_epoch = max(state.lost_epoch, losses[-1].epoch)
            return None
        state.apply_loss(new[-1].epoch, min(state.high_watermark, low, high_watermark))
        return low if low < high_watermark else None

    @property
    def loss_due(self) -> Instant | None:
        """When to repeat the request to record a loss, which may itself have been lost."""
        return (
            None if self._pending_loss is None else Instant(self._pending_loss[1] + self.retry_ns)
        )

    def record_loss(self, start: int, end: int, now: Instant) -> tuple[bool, Effects]:
        """As leader, request a durable record that the offsets [start, end) are lost. Return
        whether the view has the record, and the effects: then the `LostRange` event, otherwise the
        request, at most once per `retry_ns`."""
        assert self.epoch is not None
        for loss in () if self.view is None else self.view.losses:
            if loss.epoch == self.epoch and loss.start <= start and loss.end >= end:
                self._pending_loss = None
                return True, [
                    ReportEvent(LostRange(loss.epoch, loss.start, loss.end, loss.unclean))
                ]
        request = RecordLoss(self.epoch, start, end, self.unclean)
        pending = self._pending_loss
        if pending is not None and pending[0] == request and now < pending[1] + self.retry_ns:
            return False, []
        self._pending_loss = request, now
        return False, [request]

    def step_down(self) -> None:
        """Stop leading or standing for election, and drop pending requests. Writes no znode."""
        self.epoch = self._candidate_epoch = self._pending_change = self._defer_until = (
            self.transfer
        ) = None
        self._pending_loss = self._switch_at = None

    def begin_transfer(self, to: BrokerId, now: Instant) -> bool:
        """Start a transfer to a connected ISR member; return False if that is not possible. The
        caller completes it with `hand_over` once everything is committed."""
        if self.epoch is None or to == self.me or to not in self.isr or not self._reaches(to):
            return False
        self.transfer = LeadershipTransfer(to, Instant(now + self.retry_ns // 2))
        return True

    def transfer_pending(self, now: Instant) -> bool:
        """Return whether a transfer is pending. Abandon it if it timed out or lost its target."""
        transfer = self.transfer
        if transfer is None:
            return False
        reached = transfer.to == self.me or self._reaches(transfer.to)
        if now >= transfer.until or transfer.to not in self.isr or not reached:
            self.transfer = None
        return self.transfer is not None

    def resign(self) -> Effects:
        """Step down and delete the leader znode, so that the ISR elects a new leader."""
        epoch = self.epoch
        if epoch is None:
            return []
        self.step_down()
        return [Resign(epoch)]

    def hand_over(self) -> Effects:
        """Resign with everything committed, and switch to a reassignment's target if possible."""
        switch = self._switch(resigns=True)
        resigned = self.resign()
        return resigned if switch is None else [switch, *resigned]

    # Reassignment.  [S004:4.9]

    def _switch(self, *, resigns: bool) -> SwitchIsr | None:
        """Return the switch to the reassignment's target, if it is safe now. The target may include
        a failed old replica, but only if that costs no redundancy and stops no write that the ISR
        accepts now."""
        view = self.view
        if view is None or view.move is None or self.epoch is None or self.changing:
            return None
        origin, target = set(view.move.origin), set(view.move.target)
        confirmed = {each for each in view.isr if self._confirms(each)}
        staying, missing = confirmed & target, target - confirmed
        if missing and (
            not staying
            or len(staying) < max(len(confirmed & origin), min(len(confirmed), self._min_insync()))
            or any(each not in origin or self._reaches(BrokerId(each)) for each in missing)
        ):
            return None
        isr = tuple(each for each in view.isr if each in target)
        return SwitchIsr(isr, view.version, self.epoch, view.move.id, resigns)

    def _advance_move(self, now: Instant) -> Effects:
        """Switch at once, or first pause writes so that no record is only on a leaving replica."""
        self._switch_at = Instant(now + self.retry_ns // _SWITCH_CHECKS)
        view, switch = self.view, self._switch(resigns=False)
        if view is None or switch is None or self.transfer is not None:
            return []
        to = view.preferred if view.preferred in switch.isr else self.me
        assert to is not None
        # A transfer to the preferred leader is optional, so it gets one attempt.
        if switch.isr == view.isr and (to == self.me or self._paused_for_move == switch.move):
            self._pending_change, self._requested_at = switch, now
            return [switch]
        self._paused_for_move = switch.move
        self.transfer = LeadershipTransfer(self.me, Instant(now + self.retry_ns // 2))
        self._switch_at = Instant(now + self.retry_ns)
        return []

    def change(self, isr: tuple[BrokerId, ...], now: Instant) -> Effects:
        """Request a new ISR. Do nothing while another change is in flight."""
        view = self.view
        if (
            self.epoch is None
            or view is None
            or self._pending_change is not None
            or isr == view.isr
        ):
            return []
        assert self.me in isr, "the leader must stay in the ISR"
        self._pending_change = ChangeIsr(isr, view.version, self.epoch)
        self._requested_at = now
        return [self._pending_change]

    def wake(self, now: Instant) -> Effects:
        """Stand for a deferred election, advance a reassignment, or repeat an ISR change."""
        view = self.view
        if self._defer_until is not None and now >= self._defer_until and view is not None:
            if view.epoch < 0 and view.preferred is not None:
                if self._first_until is None:  # Just opened, so connections may not be known yet.
                    self._first_until = Instant(now + FIRST_PRECEDENCE_NS)
                    self._defer_until = Instant(now + PRECEDENCE_NS)
                    return []
                if now < self._first_until and self._reaches(view.preferred):
                    self._defer_until = self._first_until
                    return []
            self._defer_until = None
            self._deferred_epoch = max(self._deferred_epoch, view.epoch)
            if self._is_eligible(view):
                return self._campaign(view)
        changing = self._pending_change
        due = self._switch_at is not None and now >= self._switch_at
        if due and (switched := self._advance_move(now)):
            return switched
        if changing is None or now < self._requested_at + self.retry_ns:
            return []
        self._requested_at = now
        return [changing]

    def next_deadline(self) -> Instant | None:
        """Return when `wake` is next due."""
        return earliest(
            self._defer_until,
            self._switch_at,
            None if self.transfer is None else self.transfer.until,
            None if self._pending_change is None else Instant(self._requested_at + self.retry_ns),
        )


def _age(view: PartitionView) -> tuple[int, int, bool]:
    """Order views by age. Within an epoch, the leader can only disappear."""
    return view.epoch, view.version, view.leader is None
