"""`simulate(scenario, seed)`: one deterministic run."""

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from hashlib import blake2b

import msgspec

from orderwire.audit.verdict import Verdict
from orderwire.base import Destinations, Input, ProcessId, ms, probe, stream
from orderwire.base.probes import hits
from orderwire.messaging.causal.core.algorithm import Algorithm
from orderwire.messaging.causal.core.catalog import ALGORITHMS
from orderwire.messaging.causal.core.pdu import Lost, Multicast, OrderingIndication
from orderwire.messaging.causal.core.recovery import UNREACHABLE_CHECKS
from orderwire.trace.events import Event
from orderwire_lab.sim.causal.clock_faults import FaultyClock, SyncedHost
from orderwire_lab.sim.causal.group import OrderingGroup
from orderwire_lab.sim.causal.judge import Judgement, judge
from orderwire_lab.sim.causal.replay import replay_line
from orderwire_lab.sim.causal.scenario import ClockFault, Crash, LateStart, NetSplit, Scenario
from orderwire_lab.sim.causal.scenarios import SCENARIOS
from orderwire_lab.sim.causal.swarm import drawn
from orderwire_lab.sim.causal.workload import Applications
from orderwire_lab.sim.engine.clocks import ProcessClock, TrueClock, clocks
from orderwire_lab.sim.engine.delays import longest_ns
from orderwire_lab.sim.engine.host import ChargedHost, SimHost
from orderwire_lab.sim.engine.network import FaultCounts, SimNetwork
from orderwire_lab.sim.engine.world import COMMAND, FAULT, World

STEP_NS = ms(100)
"""Virtual time between checks for the end of a phase."""
PHASE_NS_MAX = 1_000_000 * STEP_NS


@dataclass(frozen=True, kw_only=True)
class CausalRun:
    """The result of a simulation."""

    scenario: Scenario
    """The scenario, with the swarm's random choices filled in."""
    seed: int
    called: str
    """The scenario's name or file path, as given on the command line."""
    events: list[Event]
    """The trace, in the order in which things happened."""
    indications: list[tuple[int, ProcessId, OrderingIndication]]
    """True time in ns, process, indication."""
    probes: Counter[str]
    """The hit count of each probe."""
    judgement: Judgement
    counts: FaultCounts
    """Counts of network faults."""
    world_events: int
    """How many simulated events happened."""
    end_ns: int
    digest: str

    @property
    def verdict(self) -> Verdict:
        """Whether the algorithm's guarantees held."""
        return self.judgement.verdict

    @property
    def replay_line(self) -> str:
        """The command that repeats this run."""
        return _replay_line(self.scenario, self.seed, self.called)


def simulate(
    scenario: Scenario,
    seed: int,
    *,
    record: Callable[[ProcessId, Input], None] | None = None,
    algorithm: Algorithm | None = None,
    called: str | None = None,
) -> CausalRun:
    """Run the scenario with this seed: first with faults, then healed.

    `called` is the scenario's file for the replay command, and defaults to its name. `record` is
    called with every input of every core. `algorithm` replaces the catalog entry, for example with
    a test's mutant. Raises ValueError for conflicting settings.
    """
    before = Counter(hits)
    try:
        simulation = _Simulation(drawn(scenario, seed), seed, called, record, algorithm)
        simulation.safety_phase()
        simulation.liveness_phase()
        return simulation.finish(before)
    except Exception as error:
        error.add_note(_replay_line(scenario, seed, called or scenario.name))
        raise


def _replay_line(scenario: Scenario, seed: int, called: str) -> str:
    named = SCENARIOS.get(called)
    usual = named is not None and named.algorithm == scenario.algorithm
    return replay_line(called, seed, algorithm=None if usual else scenario.algorithm)


def digest(events: Sequence[Event]) -> str:
    """Return a hash of every field of every event in a trace."""
    encoder = msgspec.msgpack.Encoder()
    state = blake2b(digest_size=16)
    for event in events:
        state.update(encoder.encode(event))
    return state.hexdigest()


class _Simulation:
    """The components and phases of one run."""

    def __init__(
        self,
        scenario: Scenario,
        seed: int,
        called: str | None,
        record: Callable[[ProcessId, Input], None] | None,
        algorithm: Algorithm | None,
    ) -> None:
        members = scenario.settings.members
        self._scenario = scenario
        self._seed = seed
        self._called = called or scenario.name
        self._algorithm = algorithm or ALGORITHMS[scenario.algorithm]
        self._world = world = World()
        self._clocks: list[ProcessClock] = clocks(scenario.clocks, members, stream(seed, "clocks"))
        if (faulty := scenario.faults.clocks) is not None:
            given = {fault.process: fault for fault in faulty.processes}
            self._clocks = [
                FaultyClock(given.get(me, ClockFault(process=me))) for me in range(members)
            ]
        self._group = group = OrderingGroup(
            world,
            f"{scenario.name}/{seed}",
            self._algorithm,
            scenario.settings,
            self._read_clock,
            timer_slack_ns=self._timer_slack_ns(),
            trace_receives=scenario.trace_receives,
            quarantine=scenario.faults.quarantine,
            on_delivered=lambda me, _: self._applications.delivered(me),
        )
        self._network = network = SimNetwork(
            world,
            members,
            scenario.network,
            stream(seed, "network"),
            on_lost=group.copy_lost,
            tell_lost=self._notify_lost,
        )
        self._hosts = [self._host(ProcessId(me), record) for me in range(members)]
        for host in self._hosts:
            network.attach(host.arrive)
        if faulty is not None:
            synced = [host for host in self._hosts if isinstance(host, SyncedHost)]
            for host in synced:
                host.connect(synced, faulty, scenario.settings, stream(seed, f"clocks/{host.me}"))
        self._plan_faults()
        late = {join.process for join in scenario.faults.joins}
        for host in self._hosts:
            if host.me not in late:
                host.start()
        self._applications = Applications(
            world,
            scenario.workload,
            scenario.settings,
            seed,
            self._submit,
            grid_ns=scenario.network.grid_ns,
            until_ns=scenario.safety_ns,
        )
        self._healed_from = len(group.messages)
        self._bound_ns = 0

    def safety_phase(self) -> None:
        """Run until the workload is sent and the scheduled faults are over."""
        world = self._world
        faults_end_ns = max(
            [cut.end_ns for cut in self._scenario.faults.partitions]
            + [c.restart_ns or c.at_ns for c in self._scenario.faults.crashes]
            + [join.at_ns for join in self._scenario.faults.joins]
            + [self._scenario.safety_ns or 0]
        )
        while self._applications.open or world.now_ns < faults_end_ns:
            next_ns = world.next_ns()
            if next_ns is None:
                break
            assert next_ns < PHASE_NS_MAX, f"safety phase has no end: {next_ns} ns"
            world.run(next_ns + STEP_NS)

    def liveness_phase(self) -> None:
        """End all faults, wait for quiescence, then send messages that must be delivered."""
        scenario, world = self._scenario, self._world
        rounds = scenario.liveness.rounds
        settings = scenario.settings
        if not rounds:
            self._settle()
            return
        longest = longest_ns(scenario.liveness.delay)
        if longest is None:
            raise ValueError(
                f"the delay of the liveness phase must be bounded: {scenario.liveness.delay}"
            )
        if (
            settings.lifetime_ns is not None
            and longest > settings.lifetime_ns - settings.epsilon_ns
        ):
            raise ValueError(
                f"the healed network's maximum delay of {longest} ns exceeds Δ − ε = "
                f"{settings.lifetime_ns - settings.epsilon_ns} ns, so liveness cannot be checked"
            )
        self._network.calm(scenario.liveness.delay)
        self._settle()
        self._applications.live_alike()
        self._healed_from = len(self._group.messages)
        self._bound_ns = (
            longest
            + scenario.clocks.timer_granularity_ns
            + settings.epsilon_ns
            + self._lag_ns()
            + scenario.liveness.bound_ns
        )
        if scenario.faults.clocks is not None:
            self._bound_ns += scenario.faults.clocks.skew_ns
        if settings.lifetime_ns is None:
            self._bound_ns += (UNREACHABLE_CHECKS + 2) * settings.recovery_ns
        if self._algorithm.expectation not in (None, "exact"):
            # An inexact algorithm may hold a message back needlessly until its deadline.
            self._bound_ns += settings.lifetime_ns or 0
        # Wait until earlier messages have expired and quiet periods after restarts have ended.
        start_ns = world.now_ns + (settings.lifetime_ns or 0) + 2 * settings.epsilon_ns + 2
        running = [host.me for host in self._hosts if host.running]
        everyone = Destinations(sum(1 << me for me in running))
        for turn in range(rounds):
            for place, me in enumerate(running):
                at_ns = start_ns + (turn * len(running) + place) * scenario.liveness.gap_ns
                world.at(at_ns, COMMAND, self._send_healed, me, everyone)
        world.run(start_ns + rounds * len(running) * scenario.liveness.gap_ns)
        self._settle()

    def finish(self, before: Counter[str]) -> CausalRun:
        """Finish the trace and run the checks."""
        scenario, group = self._scenario, self._group
        group.finish()
        messages = list(group.messages.values())
        running = sum(1 << host.me for host in self._hosts if host.running)
        judgement = judge(
            self._algorithm,
            group.events,
            findings=group.findings,
            healed=messages[self._healed_from :] if scenario.liveness.rounds else [],
            running=running,
            recovery=bool(scenario.settings.recovery_ns),
            bound_ns=self._bound_ns,
            timer_slack_ns=self._timer_slack_ns(),
            crashes=bool(
                scenario.faults.crashes or scenario.faults.joins or scenario.settings.recovery_ns
            ),
        )
        return CausalRun(
            scenario=scenario,
            seed=self._seed,
            called=self._called,
            events=group.events,
            indications=group.indications,
            probes=hits - before,
            judgement=judgement,
            counts=self._network.counts,
            world_events=self._world.events,
            end_ns=self._world.now_ns,
            digest=digest(group.events),
        )

    def _settle(self) -> None:
        """Run until no event is pending."""
        world = self._world
        while (next_ns := world.next_ns()) is not None:
            assert next_ns < PHASE_NS_MAX, f"the run has no end: {next_ns} ns"
            world.run(next_ns + STEP_NS)

    def _timer_slack_ns(self) -> int:
        """Return how late a timer may fire, on its process's clock."""
        clocks_ = self._scenario.clocks
        # A drifting clock may skip the exact nanosecond of a timer's deadline.
        drift_ns = 2 if clocks_.drift_ppm_max or self._scenario.faults.clocks else 0
        return clocks_.timer_granularity_ns - 1 + drift_ns + self._lag_ns()

    def _lag_ns(self) -> int:
        """Return the maximum delay of an effect due to CPU costs."""
        computation = self._scenario.computation
        return 0 if computation is None else computation.lag_max_ns

    def _host(self, me: ProcessId, record: Callable[[ProcessId, Input], None] | None) -> SimHost:
        scenario = self._scenario
        make: Callable[..., SimHost] = SimHost if scenario.faults.clocks is None else SyncedHost
        if scenario.computation is not None:
            make = partial(ChargedHost, computation=scenario.computation)
        return make(
            me,
            self._world,
            self._network,
            self._clocks[me],
            self._group,
            members=scenario.settings.members,
            timer_granularity_ns=scenario.clocks.timer_granularity_ns,
            record=record,
        )

    def _read_clock(self, me: ProcessId) -> int:
        clock = self._clocks[me]
        now_ns = self._world.now_ns
        return now_ns if isinstance(clock, TrueClock) else clock.read(now_ns)

    def _submit(self, me: ProcessId, command: Multicast) -> bool:
        host = self._hosts[me]
        if not host.running or host.now() < self._group.quiet_until[me]:
            return False
        if isinstance(host, SyncedHost) and not host.may_write:
            return False
        self._group.submitted[me].append(command)
        host.submit(command)
        return True

    def _send_healed(self, me: ProcessId, everyone: Destinations) -> None:
        to = Destinations(everyone & ~(1 << me) or everyone)
        assert self._submit(me, Multicast(self._applications.payload(), to)), "must not be quiet"

    def _notify_lost(self, source: int, to: int, incarnation: int, copy: int) -> None:
        host = self._hosts[to]
        if host.running:
            self._group.note_loss_told(ProcessId(to), ProcessId(source))
            host.submit(Lost(ProcessId(source), copy, copy))

    def _plan_faults(self) -> None:
        world, faults = self._world, self._scenario.faults
        for cut in faults.partitions:
            world.at(cut.start_ns, FAULT, self._cut, cut)
            world.at(cut.end_ns, FAULT, self._heal, cut)
        for join in faults.joins:
            world.at(join.at_ns, FAULT, self._join, join)
        for crash in faults.crashes:
            world.at(crash.at_ns, FAULT, self._crash, crash)
            if crash.restart_ns is not None:
                world.at(crash.restart_ns, FAULT, self._restart, crash)

    def _directions(self, cut: NetSplit) -> list[tuple[int, int]]:
        inside = sorted(set(cut.side))
        outside = [p for p in range(self._scenario.settings.members) if p not in inside]
        out = [(a, b) for a in inside for b in outside]
        return out if cut.one_way else out + [(b, a) for a, b in out]

    def _cut(self, cut: NetSplit, _: None) -> None:
        for source, to in self._directions(cut):
            self._network.cut(source, to)

    def _heal(self, cut: NetSplit, _: None) -> None:
        for source, to in self._directions(cut):
            self._network.heal(source, to)

    def _join(self, join: LateStart, _: None) -> None:
        if not self._hosts[join.process].running:
            probe("sim: process joined")
            self._hosts[join.process].start()

    def _crash(self, crash: Crash, _: None) -> None:
        if self._hosts[crash.process].running:
            self._hosts[crash.process].crash()

    def _restart(self, crash: Crash, _: None) -> None:
        if not self._hosts[crash.process].running:
            self._hosts[crash.process].start()
