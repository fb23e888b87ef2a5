"""Leader election, ISR changes and leadership transfer, as one replica sees them.

ZooKeeper decides. Its state arrives as a `PartitionView`, and requests to change it leave as
effects. All replication modes share this module. [S004:R2, R5, R7, 4.6]
"""

from collections.abc import Callable

import msgspec

from orderwire.broker.log import PartitionLog
from orderwire.broker.replication.durable_state import Kept
from orderwire.broker.replication.effects import (
    ChangeIsr,
    Effects,
    Elect,
    Lose,
    LostRange,
    Note,
    Resign,
    Switch,
)
from orderwire.broker.replication.view import BrokerId, PartitionView
from orderwire.kernel import NS_PER_MS, NS_PER_S, Instant
from orderwire.kernel.time import earliest

PRECEDENCE_NS = 250 * NS_PER_MS
"""How long replicas leave an election to the preferred leader, if it is connected and in sync."""
FIRST_PRECEDENCE_NS = 15 * NS_PER_S
"""The same for a partition's first election: a broker may have thousands of new logs to create."""
CONGESTION_MAX_NS = 30 * NS_PER_S
"""Congested links postpone a member's deadline by at most this long."""
_SWITCH_CHECKS = 8
"""How often per `retry_ns` a leader checks a reassignment whose new replicas are in the ISR."""


class Leaving(msgspec.Struct, frozen=True):
    """A leadership transfer: the leader refuses writes, and resigns once its log is committed."""

    to: BrokerId
    until: Instant
    """When the transfer is abandoned and the leader accepts writes again."""


class Office:
    """One replica's election state for a partition and, while it leads, its ISR changes."""

    def __init__(
        self,
        me: BrokerId,
        retry_ns: int,
        kept: Kept,
        reaches: Callable[[BrokerId], bool],
        confirms: Callable[[BrokerId], bool] = lambda _: False,
        min_insync: Callable[[], int] = lambda: 1,
    ) -> None:
        """`reaches` returns whether a broker is connected. `confirms` returns whether a recovered
        leader knows that an ISR member, possibly itself, is running and has the committed records.
        """
        self.me = me
        self._confirms = confirms
        self._min_insync = min_insync
        self._switch_at: Instant | None = None
        """When to check whether the ISR can switch to the target of a reassignment."""
        self._drained_for = 0
        """Id of the last reassignment for which this leader paused writes."""
        self._reaches = reaches
        self._kept = kept
        self.view: PartitionView | None = None
        """The newest view received. It is never replaced by an older one."""
        self.epoch: int | None = None
        """The epoch that this replica leads, or None. It is set only by a view that confirms an
        election that this instance requested, and then equals `view.epoch`."""
        self.retry_ns = retry_ns
        """Interval at which an unanswered ZooKeeper request is repeated."""
        self._electing: int | None = None
        self._changing: ChangeIsr | Switch | None = None
        self._asked_at: Instant = Instant(0)
        self._wait_until: Instant | None = None
        """When this replica stops deferring to the preferred leader; None if it is not deferring.
        """
        self._first_until: Instant | None = None
        """When the preferred leader's precedence in the first election ends."""
        self._waited = -2
        """The latest epoch after which the preferred leader gets no precedence, because it has used
        up its time or has just failed. Starts below -1, the epoch before the first election."""
        self._losing: tuple[Lose, Instant] | None = None
        """The loss record that ZooKeeper has yet to confirm, and when it was last requested."""
        self.unclean = False
        """Whether this leader won an unclean election, so that any records committed above its high
        watermark are lost. [S004:4.8]"""
        self.leaving: Leaving | None = None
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
    def original(self) -> BrokerId | None:
        """The leader in the newest view, if any."""
        return self.view.original if self.view is not None else None

    @property
    def changing(self) -> bool:
        """Whether an ISR change is in flight. ZooKeeper may have applied it already."""
        return self._changing is not None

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
        changing = self._changing
        if changing is not None and (
            # Only a new version, epoch or leader decides the request. An unchanged view may have
            # been read before ZooKeeper received it.
            view.version != changing.version
            or view.epoch != changing.epoch
            or view.original != self.me
        ):
            self._changing = None
        if self.epoch is not None and (view.epoch != self.epoch or view.original != self.me):
            self.epoch = self.leaving = None
        electing = self._electing
        if view.original == self.me and self.epoch is None:
            if electing is not None and view.epoch == electing + 1:
                self.epoch, self.unclean = view.epoch, view.unclean
            else:  # The znode is left over from an earlier session or process.
                effects.append(Resign(view.epoch))
        if view.epoch < 0 or self.me not in view.isr or view.unclean:
            self._kept.settle()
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
            and old.original not in (None, view.original)
            and (old.original, old.switched) == (view.preferred, view.switched)
        ):  # The preferred leader has failed, rather than resigned for a reassignment.
            self._waited = max(self._waited, old.epoch)
        self._electing = None
        if not self._may_contend(view):
            self._wait_until = None
        elif not self._gives_precedence(view, now):
            effects += self._contend(view)
        return effects

    def _may_contend(self, view: PartitionView) -> bool:
        return view.original is None and self.me in view.isr and not self._kept.is_blank

    def _contend(self, view: PartitionView) -> Effects:
        self._wait_until = None
        self._electing = view.epoch
        return [Elect(view.epoch)]

    def _gives_precedence(self, view: PartitionView, now: Instant) -> bool:
        """Return whether to leave this election to the preferred leader for now.

        This restores the planned placement of leaders, at the cost of a bounded delay.
        """
        preferred = view.preferred
        if (
            preferred is None
            or preferred == self.me
            or preferred not in view.isr
            or self._waited >= view.epoch
            # A replica gets its first view before it learns of connections.
            or not (self._reaches(preferred) or view.epoch < 0)
        ):
            return False
        if self._wait_until is None:
            self._wait_until = Instant(now + PRECEDENCE_NS)
        return now < self._wait_until or view.epoch < 0  # `wake` ends the first wait.

    # Losses.  [S004:4.8]

    def floor(self, high_watermark: int, log: PartitionLog) -> int | None:
        """Apply newly recorded losses; return the lowered high watermark, or None if unchanged.

        A loss is not new if the log has batches of its epoch or a later one: the replica has
        followed that leader, even if a power failure erased the checkpoint. Raises StorageError,
        and LogOutdated if compaction has removed records in favour of lost ones.
        """
        losses = () if self.view is None else self.view.losses
        kept = self._kept
        heard = max(kept.lost_epoch, kept.moved_epoch, log.epochs.latest)
        new = [loss for loss in losses if loss.epoch > heard]
        low = min((loss.start for loss in new), default=None)
        if low is not None:
            log.compaction.truncating(low, everywhere=True)
        if self.epoch is not None and log.compaction.state.incomplete:
            log.compaction.update(incomplete=False)  # The leader's log is the reference.
            log.compaction.save()
        elif self.original not in (None, self.me):
            log.compaction.require_complete()
        if low is None:
            if losses:
                kept.lost_epoch = max(kept.lost_epoch, losses[-1].epoch)
            return None
        kept.lose(new[-1].epoch, min(kept.high_watermark, low, high_watermark))
        return low if low < high_watermark else None

    @property
    def loss_due(self) -> Instant | None:
        """When to repeat the request to record a loss, which may itself have been lost."""
        return None if self._losing is None else Instant(self._losing[1] + self.retry_ns)

    def tell_loss(self, start: int, end: int, now: Instant) -> tuple[bool, Effects]:
        """As leader, request a durable record that the offsets [start, end) are lost.

        Return whether the view has the record, and the effects: then the `LostRange` event,
        otherwise the request, at most once per `retry_ns`.
        """
        assert self.epoch is not None
        for loss in () if self.view is None else self.view.losses:
            if loss.epoch == self.epoch and loss.start <= start and loss.end >= end:
                self._losing = None
                return True, [Note(LostRange(loss.epoch, loss.start, loss.end, loss.unclean))]
        wish = Lose(self.epoch, start, end, self.unclean)
        asked = self._losing
        if asked is not None and asked[0] == wish and now < asked[1] + self.retry_ns:
            return False, []
        self._losing = wish, now
        return False, [wish]

    def lose(self) -> None:
        """Stop leading or standing for election, and drop pending requests. Writes no znode."""
        self.epoch = self._electing = self._changing = self._wait_until = self.leaving = None
        self._losing = self._switch_at = None

    def leave(self, to: BrokerId, now: Instant) -> bool:
        """Start a transfer to a connected ISR member; return False if that is not possible.

        The caller completes it with `hand_over` once everything is committed.
        """
        if self.epoch is None or to == self.me or to not in self.isr or not self._reaches(to):
            return False
        self.leaving = Leaving(to, Instant(now + self.retry_ns // 2))
        return True

    def leaves(self, now: Instant) -> bool:
        """Return whether a transfer is pending. Abandon it if it timed out or lost its target."""
        leaving = self.leaving
        if leaving is None:
            return False
        reached = leaving.to == self.me or self._reaches(leaving.to)
        if now >= leaving.until or leaving.to not in self.isr or not reached:
            self.leaving = None
        return self.leaving is not None

    def resign(self) -> Effects:
        """Step down and delete the leader znode, so that the ISR elects a new leader."""
        epoch = self.epoch
        if epoch is None:
            return []
        self.lose()
        return [Resign(epoch)]

    def hand_over(self) -> Effects:
        """Resign with everything committed, and switch to a reassignment's target if possible."""
        switch = self._switch(resigns=True)
        resigned = self.resign()
        return resigned if switch is None else [switch, *resigned]

    # Reassignment.  [S004:4.9]

    def _switch(self, *, resigns: bool) -> Switch | None:
        """Return the switch to the reassignment's target, if it is safe now.

        The target may include a failed old replica, but only if that costs no redundancy and stops
        no write that the ISR accepts now.
        """
        view = self.view
        if view is None or view.move is None or self.epoch is None or self.changing:
            return None
        origin, target = set(view.move.origin), set(view.move.target)
        confirmed = {each for each in view.isr if self._confirms(each)}
        kept, missing = confirmed & target, target - confirmed
        if missing and (
            not kept
            or len(kept) < max(len(confirmed & origin), min(len(confirmed), self._min_insync()))
            or any(each not in origin or self._reaches(BrokerId(each)) for each in missing)
        ):
            return None
        isr = tuple(each for each in view.isr if each in target)
        return Switch(isr, view.version, self.epoch, view.move.id, resigns)

    def _advance_move(self, now: Instant) -> Effects:
        """Switch at once, or first pause writes so that no record is only on a leaving replica."""
        self._switch_at = Instant(now + self.retry_ns // _SWITCH_CHECKS)
        view, switch = self.view, self._switch(resigns=False)
        if view is None or switch is None or self.leaving is not None:
            return []
        to = view.preferred if view.preferred in switch.isr else self.me
        assert to is not None
        # A transfer to the preferred leader is optional, so it gets one attempt.
        if switch.isr == view.isr and (to == self.me or self._drained_for == switch.move):
            self._changing, self._asked_at = switch, now
            return [switch]
        self._drained_for = switch.move
        self.leaving = Leaving(self.me, Instant(now + self.retry_ns // 2))
        self._switch_at = Instant(now + self.retry_ns)
        return []

    def change(self, isr: tuple[BrokerId, ...], now: Instant) -> Effects:
        """Request a new ISR. Do nothing while another change is in flight."""
        view = self.view
        if self.epoch is None or view is None or self._changing is not None or isr == view.isr:
            return []
        assert self.me in isr, "an original stays in the in-sync set"
        self._changing = ChangeIsr(isr, view.version, self.epoch)
        self._asked_at = now
        return [self._changing]

    def wake(self, now: Instant) -> Effects:
        """Stand for election once the precedence ends, advance a reassignment, and repeat an
        unanswered ISR change."""
        view = self.view
        if self._wait_until is not None and now >= self._wait_until and view is not None:
            if view.epoch < 0 and view.preferred is not None:
                if self._first_until is None:  # Just opened, so connections may not be known yet.
                    self._first_until = Instant(now + FIRST_PRECEDENCE_NS)
                    self._wait_until = Instant(now + PRECEDENCE_NS)
                    return []
                if now < self._first_until and self._reaches(view.preferred):
                    self._wait_until = self._first_until
                    return []
            self._wait_until = None
            self._waited = max(self._waited, view.epoch)
            if self._may_contend(view):
                return self._contend(view)
        changing = self._changing
        due = self._switch_at is not None and now >= self._switch_at
        if due and (switched := self._advance_move(now)):
            return switched
        if changing is None or now < self._asked_at + self.retry_ns:
            return []
        self._asked_at = now
        return [changing]

    def next_deadline(self) -> Instant | None:
        """Return when `wake` is next due."""
        return earliest(
            self._wait_until,
            self._switch_at,
            None if self.leaving is None else self.leaving.until,
            None if self._changing is None else Instant(self._asked_at + self.retry_ns),
        )


def _age(view: PartitionView) -> tuple[int, int, bool]:
    """Order views by age. Within an epoch, the leader can only disappear."""
    return view.epoch, view.version, view.original is None
