"""Recovery of a new active-standby leader whose log may lack committed records. [S004:4.8]

Followers truncate to the leader's log, so the leader first collects the ISR's positions. If a
member has a newer log, the leader resigns in its favour. Otherwise it records any possible loss in
ZooKeeper before a follower truncates.
"""

from orderwire.broker.flush import Flush
from orderwire.broker.replication.effects import Effects, Tell
from orderwire.broker.replication.leadership import Office
from orderwire.broker.replication.standby.following import Own
from orderwire.broker.replication.standby.messages import Contend, Position
from orderwire.broker.replication.view import BrokerId, PartitionView
from orderwire.kernel import Instant

_PATIENCE = 4
"""With `flush=none`, a member is removed after this many round timeouts without a response."""


class Recovery:
    """The recovery phase at the start of one term."""

    def __init__(self, epoch: int, own: Own, office: Office, timeout_ns: int, now: Instant) -> None:
        self.epoch = epoch
        self.positions: dict[BrokerId, Position] = {}
        """The responses so far, including those of replicas outside the ISR."""
        self._own = own
        self._office = office
        self._timeout_ns = timeout_ns
        self._until = Instant(now + _PATIENCE * timeout_ns)
        self._losing = False

    @staticmethod
    def is_needed(own: Own, view: PartitionView) -> bool:
        """Return whether a newly elected replica may lack committed records."""
        known = max(view.sync_start, own.kept.high_watermark)
        return view.epoch > 0 and (own.doubtful or known > own.log.end_offset)

    def go_on(self, now: Instant) -> tuple[bool, Effects]:
        """Advance recovery; return whether it is over, and the effects. It may end by resigning."""
        own, office = self._own, self._office
        members = [each for each in office.isr if each != office.me]
        found = {each: self.positions[each] for each in members if each in self.positions}
        history, end = own.log.epochs.entries, own.log.end_offset
        mine = Position(self.epoch, 0, own.log.start_offset, end, 0, list(history)).latest
        best = max(found, key=lambda each: found[each].latest, default=None)
        if best is not None and found[best].latest > mine:
            return True, [Tell(best, Contend(self.epoch)), *office.resign()]
        view = office.view
        assert view is not None
        known = [own.kept.high_watermark, view.sync_start]
        highest = max(*known, *(each.known for each in found.values()), 0)
        if len(found) < len(members):
            if own.flush is not Flush.NONE or now < self._until or office.changing:
                return False, []
            self._until = Instant(now + self._timeout_ns)
            return False, office.change(tuple(sorted({office.me, *found})), now)
        if office.unclean:  # Records above the high watermark may differ from the committed ones.
            end = own.high_watermark
        doubtful = own.doubtful and all(each.doubtful for each in found.values())
        if highest <= end and not doubtful and not office.unclean:
            return True, []
        told, effects = office.tell_loss(end, highest, now)
        self._losing = not told
        return told, effects

    def next_deadline(self) -> Instant | None:
        """Return when `go_on` is next due, even without a message."""
        if self._losing:
            return self._office.loss_due
        if self._office.changing:
            return None
        return self._until if self._own.flush is Flush.NONE else None
