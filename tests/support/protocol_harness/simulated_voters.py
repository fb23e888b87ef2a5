"""Simulates a group with voters: its view service, its relays and ST, under faults.

Each process runs the real cores. It asks to rejoin after an exclusion, and writes at a steady rate.
The violations are:

- V1: two decisions for one version.
- V2: two members disagree on the order, or one has skipped a message that was addressed to it.
- V3: a message was both written and delivered without a majority of the voters.
- V4: after the faults have ended, a voter is outside the view or delivers nothing.
- V5: two lineages still deliver, although all voters reach each other.
- V6: a founding has no higher number than its ancestors, or the view number has gone back.
- V7: voters with a disk have founded their group again by themselves.

Each process is named by a letter. A capital one is a replacement of that voter on another host.
"""

from collections.abc import Callable, Iterable
from functools import partial
from itertools import pairwise, permutations, product
from typing import Any

from orderwire.base import Effects, Indicate, ProcessId, Send, destinations, ms, stream, us
from orderwire.messaging.causal.core.pdu import Delivered, Multicast
from orderwire.messaging.total.core.pdu import Installed, Member, Pdu, Turn
from orderwire.messaging.total.core.settings import Delivery, TotalSettings
from orderwire.messaging.total.core.tachikawa_st import TachikawaST
from orderwire.messaging.total.core.view_rules import RelayAt
from orderwire.messaging.total.core.voting.messages import (
    Decision,
    Slot,
    VotedView,
    VoterHeartbeat,
    decode,
    encode,
)
from orderwire.messaging.total.core.voting.service import (
    TICK_NS,
    Command,
    Disconnected,
    HasInstalled,
    Memory,
    Reached,
    Removed,
    RequestJoin,
    RequestLeave,
    VoterFenced,
    VotingService,
    VotingSettings,
)
from orderwire_lab.oracles.selective_total import Logs
from orderwire_lab.sim.engine.world import ARRIVAL, World
from orderwire_lab.sim.total.judge import skipped

SESSION_NS = ms(1_200)
WRITE_NS = ms(300)
REJOIN_NS = ms(50)
PROBE_NS = 2 * TICK_NS
HOP_NS = us(500)
"""The delay to or from a relay. It is constant, so that the channel keeps its order."""
_ST = TotalSettings(
    members=1,
    delivery=Delivery.PREACK,
    heartbeat_ns=ms(40),
    control_ns=ms(50),
    nak_ns=ms(20),
    unanimous=True,
)


class Process:
    """One run of a voter."""

    def __init__(self, group: "VoterGroup", name: str) -> None:
        self._group = group
        self._world = group.world
        self.name = name
        settings = VotingSettings(
            name=name.lower(), voters=group.voters, session_ns=SESSION_NS, relay=name
        )
        memory = None if group.disks is None else group.disks.get(name, Memory())
        self.service = group.make_service(settings, group.chance, self._world.now_ns, memory)
        self._hosted: RelayAt | None = None
        """The relay that it has last hosted, if any."""
        self._probed: set[int] = set()
        """The runs of other voters whose relays it is probing."""
        self.core: TachikawaST | None = None
        """`None` while it is outside the view, as is `relay`."""
        self.relay: RelayAt | None = None
        self.exclusions = self.fencings = 0
        self.delivered_ns: list[int] = []
        self.backlog: list[Callable[[], None]] | None = None
        """Its inputs since it was frozen; `None` unless it is frozen."""
        self._armed: set[int] = set()
        """The times for which a wake-up is scheduled."""
        self.after(0, partial(self.submit, RequestJoin()))
        self.after(group.chance.randrange(WRITE_NS), self._write)

    def after(self, delay_ns: int, act: Callable[[], None]) -> None:
        """Schedule an input."""
        self._world.at(self._world.now_ns + delay_ns, ARRIVAL, self._run, act)

    def _run(self, act: Callable[[], None], _: None) -> None:
        if self._group.running.get(self.name) is not self:
            return
        if self.backlog is not None:
            self.backlog.append(act)
            return
        act()
        due: int = self.service.next_deadline()
        if self.core is not None:
            due = min(due, self.core.next_deadline() or due)
        if all(due < each for each in self._armed):
            self._armed.add(due)
            self.after(max(0, due - self._world.now_ns), partial(self._wake, due))

    def _wake(self, due: int) -> None:
        self._armed.remove(due)
        self._apply_voting(self.service.wake(self._world.now_ns))
        if self.core is not None:
            self._apply_st(self.core.wake(self._world.now_ns))

    # ------------------------------------------------------------------ the view service

    def submit(self, command: Command) -> None:
        """Pass a command to the view service."""
        self._apply_voting(self.service.submit(command, self._world.now_ns))

    def _receive_vote(self, source: ProcessId, data: bytes) -> None:
        message = decode(data)
        self._apply_voting(self.service.receive(source, message, self._world.now_ns))
        if isinstance(message, VoterHeartbeat) and message.run not in self._probed:
            self._probed.add(message.run)
            self._probe(message)

    def _probe(self, state: VoterHeartbeat) -> None:
        group = self._group
        if all(each.run != state.run for each in self.service.voters_heard().values()):
            self._probed.remove(state.run)
            return
        self.after(PROBE_NS, partial(self._probe, state))
        for host in group.over_relay(self.name, state.relay, state.relay):
            if host.backlog is None and group.over_relay(state.relay, self.name, state.relay):
                self.after(2 * HOP_NS, partial(self.submit, Reached(state.run)))

    def _apply_voting(self, effects: Effects) -> None:
        group = self._group
        group.check_decision(self.service.register.decision)
        if group.disks is not None:
            group.disks[self.name] = self.service.memory()
        for effect in effects:
            if not isinstance(effect, Indicate):
                names = [group.names[effect.to]] if isinstance(effect, Send) else group.names
                source = group.address(self.name)
                data = encode(effect.pdu)
                for peer in group.reached(self.name, [n for n in names if n != self.name]):
                    delay_ns = group.chance.randrange(group.delay_max_ns)
                    peer.after(delay_ns, partial(peer._receive_vote, source, data))
            elif isinstance(effect.indication, Removed):
                self.core = self.relay = None
                self.exclusions += 1
                self.after(0, partial(self.submit, RequestLeave()))
                self.after(REJOIN_NS, partial(self.submit, RequestJoin()))
            elif isinstance(effect.indication, VoterFenced):
                self.fencings += 1
            else:
                self._follow(effect.indication)

    def _follow(self, view: VotedView) -> None:
        own = self.service.member
        if own is None or own not in view.members:
            return
        if view.host == self.service.register.me:
            self._hosted = view.relay
        if own not in self._group.logs:
            self._group.logs[own] = []
            self.core = self._group.make_core(own.process, _ST, joining=True)
        if self.core is not None:
            self.relay = view.relay
            for each in view.since():
                if own in each.members:
                    self._apply_st(self.core.submit(each, self._world.now_ns))

    # ------------------------------------------------------------------ ST

    def _write(self) -> None:
        self.after(WRITE_NS, self._write)
        core = self.core
        chance = self._group.chance
        if core is not None and (members := core.view.members) and not core.pending:
            count = len(members) if chance.random() < 0.6 else chance.randint(1, len(members))
            chosen = chance.sample(members, count)
            payload = self._group.note_written(self.name, chosen)
            message = Multicast(payload, destinations(each.process for each in chosen))
            self._apply_st(core.submit(message, self._world.now_ns))

    def _apply_st(self, effects: Effects) -> None:
        core = self.core
        relay = self.relay
        own = self.service.member
        assert core is not None
        assert relay is not None
        assert own is not None
        wants_turn = False
        for effect in effects:
            if not isinstance(effect, Indicate):
                for host in self._group.over_relay(self.name, relay.address, relay.address):
                    host.after(HOP_NS, partial(host._forward, relay, own, effect.pdu))
            elif isinstance(indication := effect.indication, Delivered):
                self.delivered_ns.append(self._world.now_ns)
                self._group.note_delivered(own, indication.payload)
            elif isinstance(indication, Installed):
                self.after(0, partial(self.submit, HasInstalled(indication.number)))
            else:
                wants_turn |= isinstance(indication, Turn)
        if wants_turn:
            self._apply_st(core.turn(self._world.now_ns))

    def _forward(self, relay: RelayAt, source: Member, pdu: Pdu) -> None:
        view = self.service.view
        is_replaced = any(m.process == source.process and m > source for m in view.members)
        if relay == self._hosted and not is_replaced:
            for name in self._group.running:
                for peer in self._group.over_relay(self.name, name, self.name):
                    peer.after(HOP_NS, partial(peer._receive_pdu, relay, source.process, pdu))

    def _receive_pdu(self, relay: RelayAt, source: ProcessId, pdu: Pdu) -> None:
        if self.core is not None and relay == self.relay:
            self._apply_st(self.core.receive(source, pdu, self._world.now_ns))


class VoterGroup:
    """The processes, their network and the checks. Call `run` between the faults."""

    def __init__(
        self,
        seed: int,
        voters: str = "abc",
        *,
        has_disks: bool = False,
        make_core: type[TachikawaST] = TachikawaST,
        make_service: type[VotingService] = VotingService,
    ) -> None:
        """Create a group. Each letter of `voters` is the name of a voter."""
        self.world = World()
        self.chance = stream(seed, "voters")
        self.voters = tuple(voters)
        self.names = tuple(voters + voters.upper())
        self.disks: dict[str, Memory] | None = {} if has_disks else None
        """By process, what outlasts a restart; `None` if the voters have no disks."""
        self.make_service = make_service
        self.make_core = make_core
        self.loss = 0.0
        """The probability that a message is lost."""
        self.delay_max_ns = ms(2)
        """That of the view service's messages, which may overtake each other."""
        self.running: dict[str, Process] = {}
        self.decisions: dict[Slot, Decision] = {}
        self.logs: dict[Member, list[bytes]] = {}
        """The payloads that each member has delivered."""
        self.violations: list[str] = []
        self._cuts: set[tuple[str, str]] = set()
        """The sources and targets between which messages are dropped."""
        self._walls: set[tuple[str, str]] = set()
        """The members and hosts between which only the relay is unreachable."""
        self._foundings_allowed = 1
        """The foundings that may still occur without violating V7."""
        self._destinations: dict[bytes, set[Member]] = {}
        self._in_minority: set[bytes] = set()
        """The payloads that were written without a majority, and must not be delivered yet."""

    def run(self, duration_ns: int) -> None:
        """Let time pass."""
        self.world.run(self.world.now_ns + duration_ns)

    def address(self, name: str) -> ProcessId:
        """Return a process's id at the transport."""
        return ProcessId(self.names.index(name))

    def reached(self, source: str, names: Iterable[str]) -> list[Process]:
        """Return the processes that one message to each of these names arrives at."""
        return [
            self.running[name]
            for name in names
            if name in self.running
            and (source, name) not in self._cuts
            and not (self.loss and self.chance.random() < self.loss)
        ]

    def over_relay(self, source: str, target: str, host: str) -> list[Process]:
        """As `reached`, for a message to or from the relay of `host`."""
        member = target if source == host else source
        return [] if (member, host) in self._walls else self.reached(source, [target])

    # ------------------------------------------------------------------ faults

    def start(self, names: Iterable[str]) -> None:
        """Start those of these processes that are not running."""
        self._in_minority.clear()
        for name in names:
            if name not in self.running:
                self.running[name] = Process(self, name)

    def kill(self, name: str) -> None:
        """End a process. Its host closes its connections."""
        if self.running.pop(name, None) is not None:
            for peer in self.reached(name, self.names):
                peer.after(
                    self.delay_max_ns, partial(peer.submit, Disconnected(self.address(name)))
                )

    def found_again(self, name: str) -> None:
        """Stop a voter with a disk, run the operator's command, and start it."""
        assert self.disks is not None
        self.kill(name)
        self.disks[name] = self.disks.get(name, Memory()).founding_again()
        self._foundings_allowed += 1
        self.start(name)

    def freeze(self, name: str) -> None:
        """Stop a process until `heal`."""
        if (process := self.running.get(name)) is not None and process.backlog is None:
            process.backlog = []

    def cut(self, sources: Iterable[str], targets: Iterable[str]) -> None:
        """Drop the messages in this direction until `heal`."""
        self._cuts.update(product(sources, targets))

    def wall(self, members: Iterable[str], hosts: Iterable[str]) -> None:
        """Block the path from these processes to the relays of those, but not the heartbeats."""
        self._walls.update(each for each in product(members, hosts) if each[0] != each[1])

    def isolate(self, names: Iterable[str]) -> None:
        """Partition the network between these processes and the others."""
        inside = set(names)
        outside = set(self.names) - inside
        self.cut(inside, outside)
        self.cut(outside, inside)

    def heal(self) -> None:
        """End all cuts, walls and freezes."""
        self._cuts.clear()
        self._walls.clear()
        self._in_minority.clear()
        for process in self.running.values():
            backlog = process.backlog or []
            process.backlog = None
            for act in backlog:
                process.after(0, act)

    # ------------------------------------------------------------------ checks

    def check_decision(self, decision: Decision | None) -> None:
        """Check a decision against the earlier ones (V1, V6 and V7)."""
        if decision is None:
            return
        if decision.slot in self.decisions:
            if self.decisions[decision.slot] != decision:
                self.violations.append(f"V1: version {decision.version} was decided twice")
            return
        self.decisions[decision.slot] = decision
        founding = decision.founding
        before = self.decisions.get((decision.lineage, decision.version - 1))
        if before is None:
            numbers = [self.decisions[each, 0].founding.number for each in founding.ancestors]
            if max(numbers, default=0) >= founding.number:
                self.violations.append(f"V6: founding {founding.number} follows a later one")
        elif decision.view != before.view and decision.view.number <= before.view.number:
            self.violations.append(f"V6: view {decision.view.number} follows a later one")
        if self.disks is not None and decision.version == 1:
            self._foundings_allowed -= 1
            if self._foundings_allowed < 0:
                self.violations.append(f"V7: founding {founding.number} had no command")

    def note_written(self, source: str, members: Iterable[Member]) -> bytes:
        """Return the payload of a new message."""
        payload = f"{source}{len(self._destinations)}".encode()
        self._destinations[payload] = set(members)
        awake = [name for name, each in self.running.items() if each.backlog is None]
        side = [source]
        for name in side:
            side += [each for each in awake if each not in side and (name, each) not in self._cuts]
        if 2 * len({each.lower() for each in side}) <= len(self.voters):
            self._in_minority.add(payload)
        return payload

    def note_delivered(self, member: Member, payload: bytes) -> None:
        """Record a delivery, and check that it did not happen in a minority (V3)."""
        self.logs[member].append(payload)
        if payload in self._in_minority:
            self.violations.append(f"V3: {payload!r} was delivered in a minority")

    def pause_ns(self, names: Iterable[str], since_ns: int) -> int:
        """Return the longest time without a delivery at any of these processes."""
        longest = 0
        for name in names:
            times = [each for each in self.running[name].delivered_ns if each > since_ns]
            gaps = [b - a for a, b in pairwise([since_ns, *times, self.world.now_ns])]
            longest = max(longest, *gaps)
        return longest

    def finish(self) -> list[str]:
        """End all faults, check V5, V4 and V2, and return all violations."""
        self.loss = 0.0
        self.heal()
        if replaced := [each.lower() for each in self.running if each.isupper()]:
            self.run(3 * SESSION_NS)
            active = [each for each in self.running.values() if self._delivers(each)]
            if len({each.service.register.slot[0] for each in active}) > 1:
                self.violations.append("V5: two lineages deliver")
        for name in replaced:
            self.kill(name)
        self.start(each for each in self.voters if each not in replaced)
        self.run(3 * SESSION_NS)
        while any(each.service.on_probation for each in self.running.values()):
            self.run(SESSION_NS)
        self.run(2 * SESSION_NS)
        for name, process in self.running.items():
            members = () if process.core is None else process.core.view.members
            if len(members) != len(self.voters) or not self._delivers(process):
                self.violations.append(f"V4: {name} has not recovered")
        received: dict[int, Any] = dict(enumerate(self.logs.values()))
        if not Logs(sent={}, received=received, destinations={}).is_acyclic():
            self.violations.append("V2: the deliveries fit no total order")
        for one, other in permutations(self.logs, 2):
            for each in skipped(self.logs[one], self.logs[other]):
                if one in self._destinations[each]:
                    self.violations.append(f"V2: {one} has skipped {each!r}")
        return self.violations

    def _delivers(self, process: Process) -> bool:
        return self.world.now_ns - max(process.delivered_ns, default=-SESSION_NS) < SESSION_NS


_FAULTS = "kill restart freeze isolate cut wall heal heal"


def random_faults(group: VoterGroup, rounds: int) -> None:
    """Kill, restart, freeze, replace and partition at random, with loss. Faults overlap."""
    chance = group.chance
    group.loss = chance.choice((0.0, 0.02, 0.2))
    group.delay_max_ns = ms(chance.choice((2, 30, 300)))
    faults = [*_FAULTS.split(), "replace" if group.disks is None else "power"]
    group.start(group.voters)
    for _ in range(rounds):
        group.run(chance.randrange(ms(chance.choice((20, 400, 2_500)))))
        one, other = chance.sample(sorted({*group.voters, *group.running}), 2)
        match chance.choice(faults):
            case "kill":
                group.kill(one)
            case "restart":
                group.kill(one)
                group.start(one)
            case "freeze":
                group.freeze(one)
            case "isolate":
                group.isolate([one, other][: chance.randint(1, 2)])
            case "cut":
                group.cut(one, other)
            case "wall":
                group.wall(chance.choice((other, group.names)), one)
            case "replace":
                group.isolate([one, other])
                group.start((one + other).upper())
            case "power":
                group.running.clear()
                group.start(chance.sample(group.voters, len(group.voters) // 2 + 1))
            case _:
                group.heal()
                group.start(group.voters)
