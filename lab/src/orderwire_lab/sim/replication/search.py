"""Explicit-state model checking of the real replicas of a small partition.

The search is breadth-first, so the first counterexample is a shortest one. A state comprises the
replicas, disks, links, ZooKeeper and clients. States with equal fingerprints are merged. A broker's
time advances only when nothing else can happen, or as a fault. The search is bounded by the number
of faults of each kind, not by depth. [S004:5]
"""

from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator

import msgspec

from orderwire.audit.replicated.invariants import Breach, Judge
from orderwire.base import NS_PER_S
from orderwire.broker.replication.settings import ReplicationSettings
from orderwire_lab.sim.replication.clients import ProducerSettings, WorldSettings
from orderwire_lab.sim.replication.cluster import MakeReplica, Step
from orderwire_lab.sim.replication.remembered import Forgetful
from orderwire_lab.sim.replication.states import Frozen, SearchedWorld
from orderwire_lab.sim.replication.world import ReplicationWorld

FAULTS = ("crash", "power", "expire", "hasten", "break")
"""The order of `Walk.budget`.

The faults are a crash, a power failure, expiry of the running leader's session, an early timeout
and a broken link.
"""


AT_ONCE = frozenset({"begin", "connect", "lose", "answer"})
"""Steps that run immediately instead of being interleaved.

A started process connects, and a client sees a closed connection or a response. The earliest
acknowledgement puts the strongest obligation on the replicas.
"""


class SearchScope(msgspec.Struct, frozen=True, kw_only=True):
    """The size and fault budget of a search."""

    replicas: int = 2
    producers: tuple[ProducerSettings, ...] = (
        ProducerSettings(acks=1, idempotent=False, retries=False, batches=(1,)),
        ProducerSettings(acks=-1, batches=(1,)),
    )
    crashes: int = 0
    power_failures: int = 0
    expiries: int = 0
    hastened: int = 0
    breaks: int = 0
    slow_disks: bool = False
    """Whether other steps may run before a sync completes. Power failures imply it."""
    acks_one_lost: bool = False
    """Whether records acknowledged with acks=1 may be lost."""
    states_max: int = 5_000_000
    liveness: bool = True
    """Whether to look for states from which the partition cannot recover."""
    until: frozenset[str] = frozenset()
    """Invariants whose violation ends the search."""


class SearchResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a search."""

    states: int
    edges: int
    complete: bool
    violations: dict[str, list[str]]
    """Invariant → the violation's description, followed by the steps of a shortest history."""
    stuck: int
    """The number of states with no fault-free path to recovery; −1 if not computed."""
    stuck_steps: list[str]
    deepest: int
    kinds: dict[str, int]
    """How many steps of each kind were tried."""
    calls: int
    """The number of distinct replica calls computed."""


class _Node(msgspec.Struct):
    number: int
    depth: int
    frozen: Frozen
    budget: tuple[int, ...]


class Walk:
    """Steps through a world within its scope's fault budget."""

    def __init__(self, world: ReplicationWorld, scope: SearchScope) -> None:
        self.world = world
        self.scope = scope
        self.budget = [
            scope.crashes,
            scope.power_failures,
            scope.expiries,
            scope.hastened,
            scope.breaks,
        ]
        slow = scope.slow_disks or scope.power_failures > 0
        self._at_once = AT_ONCE if slow else AT_ONCE | {"sync_begin"}

    def begin(self) -> None:
        """Run until the brokers are connected and have a leader, then start the clients."""
        self.settle()
        self.world.begin_clients()
        self._take_immediate_steps()

    def settle(self) -> None:
        """Run until the brokers are connected and have a leader."""
        for _ in range(10_000):
            if self.world.pending:
                self.world.take(next(iter(self.world.pending)))
            elif not self._has_ready_leader() and self._wakes():
                self.world.take(("wake", self._wakes()[0], 0))
            else:
                return
        raise AssertionError("the replicas do not become quiescent")

    def _has_ready_leader(self) -> bool:
        original = self.world.znodes.original
        if original is None:
            return False
        replica = self.world.brokers[original].replica
        return replica is not None and replica.takes_produce

    def _wakes(self) -> list[int]:
        return [
            broker.number
            for broker in self.world.brokers
            if broker.replica is not None and broker.replica.next_deadline() is not None
        ]

    # Steps.

    def steps(self) -> Iterator[tuple[Step, bool]]:
        """Yield each enabled step, and whether it is a fault."""
        world = self.world
        moving = [step for step in world.pending if self._makes_progress(step)]
        for step in moving:
            yield step, False
        wakes = self._wakes()
        if not any(step[0] != "start" for step in moving):
            for who in wakes:
                yield ("wake", who, 0), False
        elif self.budget[3]:
            for who in wakes:
                yield ("wake", who, 1), True
        up = [broker.number for broker in world.brokers if broker.up]
        if self.budget[0]:
            for who in up:
                yield ("crash", who, 0), True
        if self.budget[1]:
            for who in up:
                yield ("crash", who, 1), True
        original = world.znodes.original
        if self.budget[2] and original is not None and original in up:
            yield ("expire", original, 0), True
        if self.budget[4]:
            for a, b in sorted(world.open):
                yield ("break", a, b), True

    def _makes_progress(self, step: Step) -> bool:
        """Whether the step would make progress now."""
        if step[0] != "send":
            return True
        producer = self.world.producers[step[1]]
        if not producer.ready:
            return False
        if producer.broker is not None:
            return True
        original = self.world.znodes.original
        return original is not None and self.world.brokers[original].up

    def take(self, step: Step) -> None:
        """Execute a step, and then any steps that run immediately."""
        kind, who, other = step
        world = self.world
        if kind == "wake":
            self.budget[3] -= other
            world.take(("wake", who, 0))
        elif kind == "crash":
            self.budget[other] -= 1
            world.crash(who, Forgetful() if other else None)
        elif kind == "expire":
            self.budget[2] -= 1
            world.expire(who)
        elif kind == "break":
            self.budget[4] -= 1
            world.break_link(who, other)
        else:
            world.take(step)
        self._take_immediate_steps()

    def _take_immediate_steps(self) -> None:
        pending = self.world.pending
        while due := next((step for step in pending if self._is_immediate(step)), None):
            self.world.take(due)

    def _is_immediate(self, step: Step) -> bool:
        if step[0] == "session_end":  # only the end of the leader's session is observable
            return step[2] != self.world.znodes.owner
        return step[0] in self._at_once


class StateSearch(Walk):
    """A breadth-first search of one scope."""

    def __init__(
        self, make_replica: MakeReplica, settings: ReplicationSettings, scope: SearchScope
    ) -> None:
        power = scope.power_failures > 0
        self.states = SearchedWorld(make_replica, settings, _world(scope), power=power)
        self.states.acks_one_lost = scope.acks_one_lost
        super().__init__(self.states, scope)

    def whole(self) -> bool:
        """Whether the partition has fully recovered."""
        world = self.states
        return (
            len(world.znodes.isr) == len(world.brokers)
            and self._has_ready_leader()
            and all(broker.up for broker in world.brokers)
            and world.agreed_end() == world.end
            and not world.owed
        )

    # The search.

    def run(self, enough: Callable[[], bool] | None = None) -> SearchResult:
        """Visit every state within the scope, or stop when `enough()` returns true."""
        scope, world = self.scope, self.states
        self.begin()
        frozen = world.freeze()
        numbers = {world.key(frozen, *self.budget): 0}
        came_from: list[tuple[int, Step] | None] = [None]
        violations: dict[str, tuple[str, int, Step | None]] = {}
        back: list[list[int]] = [[]]
        good = [0] if self.whole() else []
        waiting = deque([_Node(0, 0, frozen, tuple(self.budget))])
        kinds: Counter[str] = Counter()
        complete, deepest = True, 0
        while waiting:
            if (
                len(came_from) >= scope.states_max
                or (enough is not None and enough())
                or (scope.until and scope.until & violations.keys())
            ):
                complete = False
                break
            node = waiting.popleft()
            deepest = node.depth
            self._restore(node)
            for step, fault in list(self.steps()):
                self._restore(node)
                kinds[step[0]] += 1
                try:
                    self.take(step)
                except AssertionError as error:
                    violations.setdefault(f"assert: {error}", (str(error), node.number, step))
                    continue
                frozen = world.freeze()
                key = world.key(frozen, *self.budget)
                number = numbers.get(key)
                if number is None:
                    number = numbers[key] = len(came_from)
                    came_from.append((node.number, step))
                    back.append([])
                    breaches = world.breaches + world.seen()
                    for breach in breaches:
                        said = (breach.sentence, number, None)
                        violations.setdefault(breach.invariant, said)
                    if not breaches:  # successors of a violating state add no information
                        if self.whole():
                            good.append(number)
                        waiting.append(_Node(number, node.depth + 1, frozen, tuple(self.budget)))
                if scope.liveness and not fault:
                    back[number].append(node.number)
        stuck, example = -1, []
        if scope.liveness and complete and not violations:
            lost = _unreached(good, back)
            stuck = len(lost)
            if lost:
                example = _path(came_from, lost[0])
        return SearchResult(
            states=len(came_from),
            edges=sum(kinds.values()),
            complete=complete,
            violations={
                kind: [sentence, *_path(came_from, number), *([_format_step(step)] if step else [])]
                for kind, (sentence, number, step) in violations.items()
            },
            stuck=stuck,
            stuck_steps=example,
            deepest=deepest,
            kinds=dict(sorted(kinds.items())),
            calls=world.book.calls,
        )

    def _restore(self, node: _Node) -> None:
        self.states.thaw(node.frozen)
        self.budget[:] = node.budget


def replay(
    make_replica: MakeReplica,
    settings: ReplicationSettings,
    scope: SearchScope,
    steps: Iterable[str],
) -> tuple[Walk, list[Breach]]:
    """Replay a search's history on real replicas; return the walk and the violations.

    Raises AssertionError if a replica's own assertion fails.
    """
    judge = Judge()
    walk = Walk(ReplicationWorld(make_replica, settings, _world(scope), on_event=judge.take), scope)
    walk.begin()
    for said in steps:
        kind, who, other = said.split()
        step = (kind, int(who), int(other))
        assert any(each == step for each, _ in walk.steps()), f"{said} is not possible"
        walk.take(step)
    walk.world.look()
    return walk, judge.breaches


def _world(scope: SearchScope) -> WorldSettings:
    return WorldSettings(
        replicas=scope.replicas,
        producers=scope.producers,
        consumers=0,
        coarse=True,
        sync_at_once=not scope.power_failures,
    )


def _unreached(good: list[int], back: list[list[int]]) -> list[int]:
    """Return the states with no path to one in `good`. `back` lists each state's predecessors."""
    reached = bytearray(len(back))
    for each in good:
        reached[each] = 1
    while good:
        for before in back[good.pop()]:
            if not reached[before]:
                reached[before] = 1
                good.append(before)
    return [number for number, seen in enumerate(reached) if not seen]


def _format_step(step: Step) -> str:
    return f"{step[0]} {step[1]} {step[2]}"


def _path(came_from: list[tuple[int, Step] | None], number: int) -> list[str]:
    steps: list[str] = []
    before = came_from[number]
    while before is not None:
        steps.append(_format_step(before[1]))
        before = came_from[before[0]]
    return steps[::-1]


SEARCH_SETTINGS = ReplicationSettings(
    min_insync_replicas=1,
    sync_interval_ns=1 * NS_PER_S,
    sync_min_gap_ns=0,
    sync_on_fetch=False,
    eager_copy=False,
    round_timeout_ns=2 * NS_PER_S,
)
"""Settings that minimise timers and optional messages."""
