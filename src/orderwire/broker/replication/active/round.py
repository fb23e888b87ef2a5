"""The leader's record of one round: promises, held batches and copy plan. [S004:R3, R4, R5]"""

import msgspec

from orderwire.base import NS_PER_MS, Instant
from orderwire.broker.replication.active.messages import Held, Pull
from orderwire.broker.replication.active.spans import Span, common, missing, union, without
from orderwire.broker.replication.settings import Coordination, ReplicationSettings
from orderwire.broker.replication.view import BrokerId

_REPEAT_NS = 100 * NS_PER_MS
_REPEATS = 4
"""A request for promises is first repeated after the round timeout divided by this."""


class RoundPlan(msgspec.Struct, frozen=True):
    """The holes to seal, and the ranges that each member must fetch."""

    seals: list[Held]
    pulls: dict[BrokerId, list[Pull]]
    """Keyed by the member that fetches."""


class Round:
    """A round over the offsets [start, end). Each attempt collects `closed` from all members, is
    then `planned`, and collects `done`."""

    def __init__(
        self, number: int, start: int, end: int, members: tuple[BrokerId, ...], *, recovery: bool
    ) -> None:
        self.number = number
        self.attempt = 0
        self.start = start
        self.end = end
        """The end offset. In a recovery it is −1 until the members have listed their batches."""
        self.recovery = recovery
        self.members = members
        self.closed: dict[BrokerId, list[Held]] = {}
        self.committed: dict[BrokerId, int] = {}
        """Each member's high watermark."""
        self.known: dict[BrokerId, int] = {}
        """The highest high watermark that each member knows, even if its log is now shorter."""
        self.doubtful: set[BrokerId] = set()
        """Members whose log may have lost its tail unnoticed."""
        self.stale: dict[BrokerId, list[Held]] = {}
        """Each member's batches that a later epoch has superseded."""
        self.losing = False
        """Whether the round is waiting for ZooKeeper to record a loss."""
        self.alone: set[BrokerId] = set()
        """Members that have the whole round and need no plan."""
        self.done: set[BrokerId] = set()
        self.planned = False
        self.deadline: Instant = Instant(0)
        """When the members that have not responded are removed from the ISR."""
        self.repeat_at: Instant = Instant(0)
        """When the request is next repeated to members that have not promised."""
        self.repeat_ns = 0
        self.holes_since: Instant | None = None
        """Since when the round has waited for a replica that may fill a hole. [S004:R4]"""
        self.avoid: set[tuple[BrokerId, BrokerId]] = set()
        """(member, source) pairs for which a fetch has failed."""

    def asked(self, now: Instant, settings: ReplicationSettings) -> None:
        """Start the timer that repeats the request for promises. A watch can be missed. A message
        is dropped only by a replica that is briefly closed, so RPC repeats later. Repeats back off,
        because each adds work for a slow member. [S004:G14]"""
        self.repeat_ns = _REPEAT_NS
        if settings.coordination is Coordination.RPC:
            self.repeat_ns = max(_REPEAT_NS, settings.round_timeout_ns // _REPEATS)
        self.repeat_at = Instant(now + self.repeat_ns)

    def asked_again(self, now: Instant) -> None:
        """Double the interval until the next repeat."""
        self.repeat_ns *= 2
        self.repeat_at = Instant(now + self.repeat_ns)

    def again(self, members: tuple[BrokerId, ...]) -> None:
        """Start a new attempt with these members, and discard all responses. [S004:R5]"""
        self.attempt += 1
        self.members = members
        self.closed.clear()
        self.committed.clear()
        self.known.clear()
        self.doubtful.clear()
        self.stale.clear()
        self.losing = False
        self.alone.clear()
        self.done.clear()
        self.planned = False

    @property
    def awaited(self) -> list[BrokerId]:
        """The members that have not responded in the current phase."""
        have: set[BrokerId] | dict[BrokerId, list[Held]]
        have = self.done if self.planned else self.closed
        return [each for each in self.members if each not in have]

    def blank(self) -> set[BrokerId]:
        """Return the members that lack committed offsets, having lost data. [9.10]"""
        return {
            member
            for member, committed in self.committed.items()
            if missing(committed, self.start, union(run[:2] for run in self.closed[member]))
        }

    def held_end(self) -> int:
        """Return the offset after the last batch that any member holds. [S004:R7]"""
        return max([self.start, *(held[-1][1] for held in self.closed.values() if held)])

    def sift(self) -> None:
        """Move superseded batches from `closed` to `stale`. A batch is superseded if it ends above
        the start of a later epoch's batch, because that epoch's leader recovered without it. A
        power failure can revive it in an unsynced journal."""
        least: dict[int, int] = {}
        for held in self.closed.values():
            for first, _, epoch in held:
                least[epoch] = min(least.get(epoch, first), first)
        if len(least) < 2:
            return
        for member, held in self.closed.items():
            stale = [
                run
                for run in held
                if any(epoch > run[2] and first < run[1] for epoch, first in least.items())
            ]
            if stale:
                self.stale.setdefault(member, []).extend(stale)
                self.closed[member] = [run for run in held if run not in stale]

    def reach(self) -> int:
        """Return the first offset from `start` on that no responding member holds."""
        have = union(run[:2] for held in self.closed.values() for run in held)
        end = max([self.start, *(run_end for _, run_end in have)])
        gaps = missing(self.start, end, have)
        return gaps[0][0] if gaps else end

    def holes(self) -> list[Span]:
        """Return the ranges of the round that no responding member holds. [S004:R4]"""
        have = union(run[:2] for held in self.closed.values() for run in held)
        return missing(self.start, self.end, have)

    def epoch_after(self, offset: int, epoch: int) -> int:
        """Return the epoch for a seal that ends at `offset`: that of the next batch, else `epoch`.
        Epochs must not decrease along a log."""
        later = [
            (first, of)
            for held in self.closed.values()
            for first, end, of in held
            if end > offset and first < self.end
        ]
        return min(later)[1] if later else epoch

    def plan(self, epoch: int, sealed: list[Span]) -> RoundPlan:
        """Choose a source for every range that a member lacks. `sealed` lists the holes."""
        seals = [(first, end, self.epoch_after(end, epoch)) for first, end in sealed]
        have = {member: union(run[:2] for run in held) for member, held in self.closed.items()}
        pulls: dict[BrokerId, list[Pull]] = {}
        members = list(self.members)
        for place, member in enumerate(members):
            lacking = missing(self.start, self.end, union([*have[member], *sealed]))
            wanted: list[Pull] = []
            others = members[place + 1 :] + members[:place]
            others.sort(key=lambda other, member=member: (member, other) in self.avoid)  # type: ignore[misc]
            for source in others:
                if not lacking:
                    break
                found = common(lacking, have[source])
                wanted += [(source, first, end) for first, end in found]
                lacking = without(lacking, union(found))
            assert not lacking, f"{member} lacks {lacking}, which nobody has"
            pulls[member] = sorted(wanted, key=lambda pull: pull[1])
        return RoundPlan(seals, pulls)


class JoiningReplica:
    """A replica outside the ISR that has caught up with a recent high watermark. [S004:R8]"""

    def __init__(self, end: int, until: Instant) -> None:
        self.end = end
        """Its log is complete below this offset."""
        self.until = until
        """No round opens before this time, so that it can catch up fully."""
        self.sent = -1
