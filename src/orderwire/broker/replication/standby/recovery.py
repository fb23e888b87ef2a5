"""Recovery of a new active-standby leader whose log may lack committed records. [S004:4.8]

Followers truncate to the leader's log, so the leader first collects the ISR's positions. If a
member has a newer log, the leader resigns in its favour. Otherwise it records any possible loss in
ZooKeeper before a follower truncates.
"""

from orderwire.base import Instant
from orderwire.broker.flush import Flush
from orderwire.broker.replication.effects import Effects, Tell
from orderwire.broker.replication.leadership import Leadership
from orderwire.broker.replication.standby.following import LocalLog
from orderwire.broker.replication.standby.messages import Contend, LogPosition
from orderwire.broker.replication.view import BrokerId, PartitionView

_TIMEOUT_FACTOR = 4
"""With `flush=none`, a member is removed after this many round timeouts without a response."""


class TermRecovery:
    """The recovery phase at the start of one term."""

    def __init__(
        self, epoch: int, own: LocalLog, office: Leadership, timeout_ns: int, now: Instant
    ) -> None:
        self.epoch = epoch
        self.positions: dict[BrokerId, LogPosition] = {}
        """The responses so far, including those of replicas outside the ISR."""
        self._local = own
        self._leadership = office
        self._timeout_ns = timeout_ns
        self._until = Instant(now + _TIMEOUT_FACTOR * timeout_ns)
        self._recording_loss = False

    @staticmethod
    def is_needed(own: LocalLog, view: PartitionView) -> bool:
        """Return whether a newly elected replica may lack committed records."""
        known = max(view.sync_start, own.state.high_watermark)
        may_be_short = own.doubtful or own.state.is_unconfirmed
        return view.epoch > 0 and (may_be_short or known > own.log.end_offset)

    @property
    def _needs_all(self) -> bool:
        """Whether no member may time out. With `flush=none`, a loss is otherwise accepted."""
        return self._local.flush is not Flush.NONE or self._local.state.is_unconfirmed

    def go_on(self, now: Instant) -> tuple[bool, Effects]:
        """Advance recovery; return whether it is over, and the effects. It may end by resigning."""
        local, leadership = self._local, self._leadership
        members = [each for each in leadership.isr if each != leadership.me]
        found = {each: self.positions[each] for each in members if each in self.positions}
        history, end = local.log.epochs.entries, local.log.end_offset
        mine = LogPosition(self.epoch, 0, local.log.start_offset, end, 0, list(history)).latest
        best = max(found, key=lambda each: found[each].latest, default=None)
        if best is not None and found[best].latest > mine:
            return True, [Tell(best, Contend(self.epoch)), *leadership.resign()]
        view = leadership.view
        assert view is not None
        known = [local.state.high_watermark, view.sync_start]
        highest = max(*known, *(each.known for each in found.values()), 0)
        if len(found) < len(members):
            if self._needs_all or now < self._until or leadership.changing:
                return False, []
            self._until = Instant(now + self._timeout_ns)
            return False, leadership.change(tuple(sorted({leadership.me, *found})), now)
        if (
            leadership.unclean
        ):  # Records above the high watermark may differ from the committed ones.
            end = local.high_watermark
        doubtful = local.doubtful and all(each.doubtful for each in found.values())
        if highest <= end and not doubtful and not leadership.unclean:
            return True, []
        recorded, effects = leadership.record_loss(end, highest, now)
        self._recording_loss = not recorded
        return recorded, effects

    def next_deadline(self) -> Instant | None:
        """Return when `go_on` is next due, even without a message."""
        if self._recording_loss:
            return self._leadership.loss_due
        if self._leadership.changing:
            return None
        return None if self._needs_all else self._until
