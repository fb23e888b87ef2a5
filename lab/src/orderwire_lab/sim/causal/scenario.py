"""The declarative configuration of a simulation run."""

from pathlib import Path

import msgspec

from orderwire.base import UNREADABLE, ms
from orderwire.base.text import decode_text
from orderwire.messaging.causal.core.catalog import ALGORITHMS
from orderwire.messaging.causal.core.settings import OrderingSettings
from orderwire_lab.sim.engine.clocks import PPM_MAX, ClockSettings
from orderwire_lab.sim.engine.delays import Delay, Uniform
from orderwire_lab.sim.engine.host import Computation
from orderwire_lab.sim.engine.network import NetworkSettings


class ScriptedSend(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """One multicast at a given time."""

    at_ns: int
    """True time."""
    source: int
    destinations: tuple[int, ...]
    payload: bytes = b""
    before_arrivals: bool = False
    """Whether it is sent before simultaneous arrivals instead of after them."""
    lifetime_ns: int | None = None
    """A per-message lifetime, if the algorithm supports it; None means the group's lifetime."""


class Workload(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The simulated applications' traffic. It is open-loop, except for replies (`answer_ratio`)."""

    messages: int = 100
    """Total multicasts in the safety phase, excluding replies and the script."""
    gap_mean_ns: int = ms(100)
    """Mean time between two multicasts of one process, exponential.  [S000:sec.5.3]"""
    fan_out: int = 0
    """The number of random destinations per message; 0 means all other members."""
    to_self_ratio: float = 0.0
    """Probability that the sender is a destination too."""
    burst_ratio: float = 0.0
    """Probability that the next multicast of a process follows at the same instant."""
    answer_ratio: float = 0.0
    """Probability that a process replies to a delivery with an immediate multicast."""
    answers_max: int = 1_000
    own_lifetime_ratio: float = 0.0
    """Share of multicasts with a random per-message lifetime below the group's."""
    payload_bytes: int = 32
    script: tuple[ScriptedSend, ...] = ()

    def __post_init__(self) -> None:
        for name in ("to_self_ratio", "burst_ratio", "answer_ratio", "own_lifetime_ratio"):
            ratio = getattr(self, name)
            if not 0 <= ratio <= 1:
                raise ValueError(f"{name}={ratio} must be a probability from 0 to 1")
        for name in ("messages", "gap_mean_ns", "fan_out", "answers_max", "payload_bytes"):
            if getattr(self, name) < 0:
                raise ValueError(f"{name}={getattr(self, name)} is negative")


class NetSplit(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A network partition between `side` and the other processes, from `start_ns` to `end_ns`."""

    start_ns: int
    end_ns: int
    side: tuple[int, ...]
    one_way: bool = False
    """Whether only messages sent from `side` are blocked."""


class Crash(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A process stops and loses its state. This also models a member that leaves."""

    process: int
    at_ns: int
    restart_ns: int | None = None
    """When it restarts with a new core; None means never."""


class LateStart(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A process starts for the first time after the others have."""

    process: int
    at_ns: int


class ClockFault(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The errors of one process's clock."""

    process: int
    offset_ns: int = 0
    """Its wall clock at true time 0."""
    drift_ppm: int = 0
    at_ns: int = 0
    """True time of the step and the suspend."""
    step_ns: int = 0
    """Step of the wall clock, in either direction. A restarted process starts from it."""
    suspend_ns: int = 0
    """The process and its monotonic clock stop for this long."""

    def __post_init__(self) -> None:
        if min(self.offset_ns, self.offset_ns + self.step_ns, self.at_ns, self.suspend_ns) < 0:
            raise ValueError(f"times and clock readings must not be negative: {self}")
        if abs(self.drift_ppm) > PPM_MAX:
            raise ValueError(f"drift_ppm={self.drift_ppm} must be within ±{PPM_MAX}")


class ClockFaults(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Clocks with no bound on their difference. The processes estimate a group time."""

    processes: tuple[ClockFault, ...]
    delay_max_ns: int = ms(1)
    """Maximum one-way delay of a clock reading."""
    until_ns: int = ms(5_000)
    """True time at which periodic measurement ends, so that the run does."""

    def __post_init__(self) -> None:
        if self.delay_max_ns < 1:
            raise ValueError(f"delay_max_ns={self.delay_max_ns} is not positive")

    @property
    def skew_ns(self) -> int:
        """Expected bound on the difference in group time: a round trip and a second's drift."""
        drift_ppm = max((abs(fault.drift_ppm) for fault in self.processes), default=0)
        return 2 * (self.delay_max_ns + drift_ppm * 1_000)


class CausalFaults(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Faults of the safety phase, in addition to those in `NetworkSettings`."""

    partitions: tuple[NetSplit, ...] = ()
    crashes: tuple[Crash, ...] = ()
    """A process may crash and restart repeatedly; list its crashes in time order."""
    joins: tuple[LateStart, ...] = ()
    clocks: ClockFaults | None = None
    quarantine: bool = True
    """Whether a restarted process sends nothing for Δ + ε. False is a mutant that breaks order."""


class LivenessPhase(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The final, fault-free phase, in which each running process sends to all the others."""

    rounds: int = 3
    """Messages per process; 0 skips the phase."""
    gap_ns: int = ms(2)
    """The interval between consecutive sends."""
    delay: Delay = Uniform(low_ns=100_000, high_ns=ms(2))
    """The delay of every link, which must be bounded."""
    bound_ns: int = 0
    """Time allowed for delivery in addition to the maximum delay, a timer period and ε."""


class Swarm(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Limits of a randomised scenario. Each allowed fault is enabled for about half the seeds."""

    members_max: int = 7
    messages_max: int = 60
    loss: bool = True
    duplication: bool = True
    reordering: bool = True
    partitions: bool = True
    crashes: bool = True
    churn: bool = False
    """Members join late, leave and restart repeatedly, and datagrams carry incarnations."""
    skew: bool = True
    coarse_timers: bool = True
    own_lifetimes: bool = True
    """Some messages have shorter lifetimes, if the algorithm supports that."""


class Scenario(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Cores, workload, network and faults. A scenario and a seed determine a run."""

    name: str
    about: str = ""
    algorithm: str = "jang-delta"
    """Catalog name."""
    settings: OrderingSettings
    workload: Workload = Workload()
    network: NetworkSettings = NetworkSettings()
    clocks: ClockSettings = ClockSettings()
    faults: CausalFaults = CausalFaults()
    liveness: LivenessPhase = LivenessPhase()
    computation: Computation | None = None
    """The cores' CPU costs; None makes computation free."""
    safety_ns: int | None = None
    """Length of the safety phase; None = until the workload has sent its messages."""
    trace_receives: bool = True
    """Whether to trace each arrival as a separate event."""
    swarm: Swarm | None = None
    """If set, the seed also chooses the settings above, within these limits."""

    def __post_init__(self) -> None:
        members = range(self.settings.members)
        named = [
            *(crash.process for crash in self.faults.crashes),
            *(join.process for join in self.faults.joins),
            *(process for cut in self.faults.partitions for process in cut.side),
            *(process for each in self.network.links for process in (each.source, each.to)),
            *(process for send in self.workload.script for process in send.destinations),
            *(send.source for send in self.workload.script),
        ]
        if self.faults.clocks is not None:
            named += [fault.process for fault in self.faults.clocks.processes]
            if self.computation or self.swarm or self.clocks.spread_ns:
                raise ValueError(
                    "faults.clocks cannot be combined with computation, swarm or clocks.spread_ns"
                )
        for process in named:
            if process not in members:
                raise ValueError(
                    f"scenario {self.name!r} names process {process}, "
                    f"members are 0 … {self.settings.members - 1}"
                )
        for cut in self.faults.partitions:
            if cut.end_ns < cut.start_ns:
                raise ValueError(f"partition ends before it starts: {cut}")
        for crash in self.faults.crashes:
            if crash.restart_ns is not None and crash.restart_ns < crash.at_ns:
                raise ValueError(f"process restarts before it crashes: {crash}")
        joined = [join.process for join in self.faults.joins]
        if len(set(joined)) < len(joined):
            raise ValueError(
                f"a process joins twice: {joined}; use a crash with restart_ns to rejoin"
            )
        entry = ALGORITHMS.get(self.algorithm)
        has_own = self.workload.own_lifetime_ratio > 0 or any(
            send.lifetime_ns is not None for send in self.workload.script
        )
        if has_own and entry is not None and not entry.own_lifetimes:
            raise ValueError(f"{self.algorithm} does not support per-message lifetimes")
        if self.workload.fan_out >= self.settings.members:
            raise ValueError(
                f"fan_out={self.workload.fan_out} must be below the group size "
                f"{self.settings.members}"
            )


def read_scenario(path: Path) -> Scenario:
    """Read a scenario from a TOML or JSON file. Raises ValueError if it is invalid."""
    data = decode_text(path.read_bytes(), path.name, ValueError)
    try:
        if path.suffix.lower() == ".toml":
            return msgspec.toml.decode(data, type=Scenario)
        return msgspec.json.decode(data, type=Scenario)
    except UNREADABLE as error:
        raise ValueError(f"{path.name} is not a valid scenario: {error}") from None
