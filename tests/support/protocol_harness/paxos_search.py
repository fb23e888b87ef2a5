"""Exhaustive search over the interleavings of three voters' `PaxosRegister`s.

A message stays in the network once it is sent, and may arrive at any time, any number of times or
never. That covers loss, duplication, reordering and partitions. The search runs the real class:
each of its states is a number here, and each transition is computed once.

A voter restarts with its `Votes` or without them. One without them may found another lineage.
"""

from collections.abc import Hashable, Iterator
from functools import cache
from typing import Any, NamedTuple, cast

from orderwire.base import members_of
from orderwire.messaging.total.core.voting.messages import (
    Accepted,
    Decided,
    Decision,
    Founding,
    Node,
    PaxosMessage,
    Promise,
    VotedView,
)
from orderwire.messaging.total.core.voting.paxos import PaxosRegister, Votes
from orderwire_lab.sim.engine.explore import Explored, explore

VOTERS = "abc"
DISAGREEMENT = "two decisions for one version"
TWO_LINEAGES = "one incarnation has voted in two lineages"


class State(NamedTuple):
    """The voters, the network, and what remains of the search's bounds."""

    registers: tuple[int, ...]
    network: int
    """A bit for each message."""
    ballots: int
    restarts: int
    foundings: int


class _Numbered:
    """Gives equal values the same small number."""

    def __init__(self) -> None:
        self.values: list[Any] = []
        self._numbers: dict[Hashable, int] = {}

    def number(self, value: Hashable) -> int:
        if value not in self._numbers:
            self._numbers[value] = len(self.values)
            self.values.append(value)
        return self._numbers[value]


class _Model:
    def __init__(self, kind: type[PaxosRegister], has_disks: bool) -> None:
        self._has_disks = has_disks
        self._kind = kind
        self._registers = _Numbered()
        self._messages = _Numbered()
        self._decisions = 0
        """A bit for each `Decided`."""
        self._votes = 0
        """A bit for each message that shows a vote."""
        self._responses = dict.fromkeys(VOTERS, 0)
        """By voter, a bit for each response that is addressed to it."""
        self._ignored = cache(self._spent)
        self._delivery = cache(self._deliver)
        self._proposal = cache(self._propose)
        self._inspect = cache(self._load)
        self._conflicts = cache(self._has_conflict)
        self._splits = cache(self._has_split)

    def _load(self, number: int) -> PaxosRegister:
        register = self._kind.__new__(self._kind)
        vars(register).update(self._registers.values[number])
        return register

    def _save(self, register: PaxosRegister) -> int:
        return self._registers.number(tuple(vars(register).items()))

    def _send(self, message: PaxosMessage | None, requester: str = "") -> int:
        if message is None:
            return 0
        to = requester if isinstance(message, Promise | Accepted) else VOTERS
        bit = 1 << self._messages.number((to, message))
        if isinstance(message, Decided):
            self._decisions |= bit
        else:
            self._votes |= bit
        if to != VOTERS:
            self._responses[to] |= bit
        return bit

    def start(self, ballots: int, restarts: int, foundings: int) -> State:
        registers = [self._kind(Votes(Node(name, 1))) for name in VOTERS]
        first = self._found(registers[0], tuple(each.me for each in registers))
        for each in registers:
            each.receive(first)
        numbers = tuple(map(self._save, registers))
        return State(numbers, self._send(first), ballots, restarts, foundings)

    def _found(self, register: PaxosRegister, running: tuple[Node, ...]) -> Decided:
        """Begin a lineage without asking the others, which covers any outdated heartbeats."""
        me = register.me
        lineage = me.incarnation * len(VOTERS) + VOTERS.index(me.name)
        return register.found(Founding(0, lineage), running, cast(VotedView, ""))

    def _deliver(self, number: int, index: int) -> tuple[str, int, int]:
        register = self._load(number)
        to, message = self._messages.values[index]
        sent = 0
        if register.me.name in to and register.me.name != message.sender.name:
            sent = self._send(register.receive(message), message.sender.name)
        return f"{register.me.name} receives {message}", self._save(register), sent

    def _propose(self, number: int, running: tuple[Node, ...]) -> tuple[int, int]:
        """Propose the running incarnations as acceptors, and a view that is this voter's name."""
        register = self._load(number)
        assert register.decision is not None
        view = cast(VotedView, register.me.name)
        proposal = Decision(register.decision.founding, register.slot[1] + 1, running, view)
        sent = self._send(register.compare_and_set(proposal))
        return self._save(register), sent

    def _spent(self, number: int, responses: int) -> int:
        """Return the responses that a proposer ignores. Ballots only grow, so it always will."""
        return sum(
            1 << index
            for index in members_of(responses)
            if self._delivery(number, index)[1] == number
        )

    def successors(self, state: State) -> Iterator[tuple[str, State]]:
        for label, (registers, network, *bounds) in self._steps(state):
            spent = 0
            for name, number in zip(VOTERS, registers, strict=True):
                spent |= self._ignored(number, network & self._responses[name])
            yield label, State(registers, network & ~spent, *bounds)

    def _steps(self, state: State) -> Iterator[tuple[str, State]]:
        registers, network, ballots, restarts, foundings = state
        in_flight = list(members_of(network))
        running = tuple([self._inspect(each).me for each in registers])
        for at, number in enumerate(registers):
            name = VOTERS[at]
            steps = []
            for index in in_flight:
                label, new, sent = self._delivery(number, index)
                if new != number or sent & ~network:
                    steps.append((label, new, sent, (ballots, restarts, foundings)))
            register = self._inspect(number)
            left = ballots if register.is_proposing else ballots - 1
            if register.is_acceptor and left >= 0:
                new, sent = self._proposal(number, running)
                steps.append((f"{name} proposes", new, sent, (left, restarts, foundings)))
            if restarts:
                empty = Votes(Node(name, running[at].incarnation + 1))
                new = self._save(self._kind(register.votes() if self._has_disks else empty))
                steps.append((f"{name} restarts", new, 0, (ballots, restarts - 1, foundings)))
            if foundings and not register.is_bound:
                founder = self._load(number)
                sent = self._send(self._found(founder, running))
                bounds = ballots, restarts, foundings - 1
                steps.append((f"{name} founds", self._save(founder), sent, bounds))
            for label, new, sent, bounds in steps:
                following = (*registers[:at], new, *registers[at + 1 :])
                yield label, State(following, network | sent, *bounds)

    def _has_conflict(self, decided: int) -> bool:
        decisions = {self._messages.values[each][1].decision for each in members_of(decided)}
        return len({each.slot for each in decisions}) < len(decisions)

    def _has_split(self, votes: int) -> bool:
        messages = [self._messages.values[each][1] for each in members_of(votes)]
        lineages = {(each.sender, each.slot[0]) for each in messages}
        return len({each.sender for each in messages}) < len(lineages)

    def check(self, state: State) -> list[str]:
        if self._conflicts(state.network & self._decisions):
            return [DISAGREEMENT]
        return [TWO_LINEAGES] if self._splits(state.network & self._votes) else []


def search(
    *,
    ballots: int,
    restarts: int,
    foundings: int = 0,
    has_disks: bool = False,
    kind: type[PaxosRegister] = PaxosRegister,
    states_max: int = 10_000_000,
) -> Explored[State]:
    """Visit every state that this many ballots, restarts and further foundings can lead to."""
    model = _Model(kind, has_disks)
    return explore(
        model.start(ballots, restarts, foundings),
        model.successors,
        model.check,
        states_max=states_max,
        until=frozenset({TWO_LINEAGES if foundings else DISAGREEMENT}),
    )
