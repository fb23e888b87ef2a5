"""Configures and executes one run of an ordering algorithm, and defines rows for all families.

The other families use `DiscoveryConfig`, `ReplicationConfig` and `TotalOrderConfig`. Each is a flat
set of parameters with `algorithm`, `cost`, `check()` and `measure(seed)`.
"""

import time
from collections.abc import Mapping
from hashlib import blake2b
from pathlib import Path
from typing import Literal, TypeAlias

import msgspec
from msgspec.structs import replace

import orderwire
from orderwire.base import ms
from orderwire.messaging.causal.core.catalog import ALGORITHMS, algorithm
from orderwire.messaging.causal.core.settings import OrderingSettings
from orderwire_lab.experiments.discovery_config import DiscoveryConfig
from orderwire_lab.experiments.replication_config import ReplicationConfig
from orderwire_lab.experiments.total_order_config import TotalOrderConfig
from orderwire_lab.sim.causal.measure import MeasurePlan, Measures, measure
from orderwire_lab.sim.causal.scenario import ScriptedSend, Workload
from orderwire_lab.sim.engine.clocks import ClockSettings
from orderwire_lab.sim.engine.delays import Constant, Exponential
from orderwire_lab.sim.engine.host import Computation
from orderwire_lab.sim.engine.network import LinkDelay, NetworkSettings

HALF = -1
"""The `fan_out` value that means half of the other members."""
CALIBRATION_MESSAGES = 300
CALIBRATION_WARM_UP_MAX = 1_000
CALIBRATION_SEEDS = 3
FUNNEL_ROUND_NS = ms(50)

HEAVY: Mapping[str, float] = {"prakash-raynal-singhal": 6.0, "kshemkalyani-singhal-flat": 3.0}
"""The approximate cost of these algorithms relative to the others, when messages never expire."""


def _ns(milliseconds: float) -> int:
    return round(milliseconds * 1e6)


class Config(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, tag="ordering"):
    """The parameters of one run, except its seed."""

    algorithm: str
    members: int = 20
    messages: int = 1_000
    """The number of measured messages, over all processes."""
    warm_up: int = 0
    fan_out: int = 3
    """Destinations per message; 0 = all other members, -1 = half of them."""
    lifetime_ms: float = 250.0
    """The message lifetime Δ; 0 = messages never expire."""
    gap_ms: float = 100.0
    """Mean of the exponentially distributed time between two messages of one process."""
    delay_least_ms: float = 5.0
    delay_mean_ms: float = 45.0
    """Mean of the exponentially distributed delay that is added to `delay_least_ms`."""
    loss: float = 0.0
    skew_ms: float = 0.0
    """Both the configured clock skew ε and the actual spread of the simulated clocks."""
    tick_us: int = 100
    payload_bytes: int = 1024
    max_cb: int = 4
    floor_cap: int | None = None
    tag_bytes_max: int | None = None
    send_empty_entries: bool = False
    """Also send entries without destinations, as S000 does. They never change a delivery."""
    cpu_factor: float = 0.0
    """Multiplier for the simulated CPU time; 0 = computation is free."""
    cpu_send_us: float = 0.0
    """CPU time per multicast, including its encoding for every destination.

    If this and `cpu_receive_us` are both 0, a calibration measures them.
    """
    cpu_receive_us: float = 0.0
    """CPU time per received message, including decoding and delivery."""
    uplink_mbit: float = 0.0
    """Rate at which a process transmits, one destination after another; 0 = unlimited."""
    printed_uplink: bool = False
    """Whether the uplink carries the papers' published layout instead of our encoding."""
    timed: bool = False
    """Whether to measure CPU time."""
    traffic: Literal["random", "funnel"] = "random"
    """`funnel`: the other members exchange slow messages pairwise, and then send to process 0."""

    def plan(self) -> MeasurePlan:
        """Return the simulator's plan. Raises ValueError for invalid parameters."""
        funnel = self.traffic == "funnel"
        fan_out = (self.members - 1) // 2 if self.fan_out == HALF else self.fan_out
        if fan_out >= self.members - 1:
            fan_out = 0
        settings = OrderingSettings(
            members=self.members,
            lifetime_ns=_ns(self.lifetime_ms) if self.lifetime_ms else None,
            epsilon_ns=_ns(self.skew_ms),
            tick_ns=self.tick_us * 1_000,
            max_cb=self.max_cb,
            floor_cap=self.floor_cap,
            tag_bytes_max=self.tag_bytes_max,
            send_empty_entries=self.send_empty_entries,
        )
        workload = Workload(
            messages=0 if funnel else self.warm_up + self.messages,
            gap_mean_ns=_ns(self.gap_ms),
            fan_out=fan_out,
            payload_bytes=self.payload_bytes,
            script=self._funnel() if funnel else (),
        )
        slow = Constant(delay_ns=_ns(0.8 * (self.lifetime_ms or 250.0)))
        network = NetworkSettings(
            delay=slow
            if funnel
            else Exponential(offset_ns=_ns(self.delay_least_ms), mean_ns=_ns(self.delay_mean_ms)),
            links=tuple(
                LinkDelay(source=source, to=0, delay=Constant(delay_ns=ms(1)))
                for source in range(1, self.members if funnel else 1)
            ),
            loss_ratio=self.loss,
            uplink_bits_per_s=int(self.uplink_mbit * 1e6) or None,
        )
        return MeasurePlan(
            settings=settings,
            workload=workload,
            network=network,
            clocks=ClockSettings(spread_ns=_ns(self.skew_ms)),
            warm_up=0 if funnel else self.warm_up,
            printed_uplink=self.printed_uplink,
        )

    def _funnel(self) -> tuple[ScriptedSend, ...]:
        """Return the scripted sends of the `funnel` traffic.

        In each round, every process except 0 sends a separate message to each of the others, and
        last to process 0. Process 0 then knows of unexpired messages on every slow link, and sends
        to process 1.
        """
        others = range(1, self.members)
        step_ns = 2 * self.tick_us * 1_000
        sends: list[ScriptedSend] = []
        for turn in range(max(1, self.messages // (self.members * self.members))):
            start_ns = turn * FUNNEL_ROUND_NS
            for source in others:
                at_ns = start_ns
                for to in (*(each for each in others if each != source), 0):
                    sends.append(ScriptedSend(at_ns=at_ns, source=source, destinations=(to,)))
                    at_ns += step_ns
            told_ns = start_ns + (self.members + 2) * step_ns + ms(2)
            sends.append(ScriptedSend(at_ns=told_ns, source=0, destinations=(1,)))
        return tuple(sends)

    @property
    def uncalibrated(self) -> bool:
        """Whether the run simulates CPU time whose cost has not been measured yet."""
        return bool(self.cpu_factor) and not (self.cpu_send_us or self.cpu_receive_us)

    def rehearsal(self) -> "Config":
        """Return the calibration run that measures this run's CPU cost."""
        return replace(
            self,
            messages=min(self.messages, CALIBRATION_MESSAGES),
            warm_up=min(self.warm_up, CALIBRATION_WARM_UP_MAX),
            cpu_factor=0.0,
            uplink_mbit=0.0,
            printed_uplink=False,
            timed=True,
        )

    @property
    def cost(self) -> float:
        """The estimated duration of a run, in arbitrary units."""
        fan_out = self.members if self.fan_out == 0 else self.members / 2
        fan_out = float(self.fan_out) if self.fan_out > 0 else fan_out
        size = self.members if self.lifetime_ms else 4 * self.members
        heavy = 1.0 if self.lifetime_ms else HEAVY.get(self.algorithm, 1.0)
        return (self.messages + self.warm_up) * (1 + fan_out) * (10 + size * heavy)

    def check(self) -> None:
        """Raise ValueError if the algorithm is unknown."""
        if self.algorithm not in ALGORITHMS:
            raise ValueError(
                f"unknown algorithm {self.algorithm!r}; expected one of {', '.join(ALGORITHMS)}"
            )

    def measure(self, seed: int) -> dict[str, float]:
        """Run the simulation and return its measures by name.

        Raises ValueError if the run simulates CPU time whose cost is unknown.
        """
        plan = self.plan()
        charged: dict[str, float] = {}
        if self.uncalibrated:
            raise ValueError("the CPU cost is unknown: its calibration failed")
        if self.cpu_factor:
            charged = {
                "charged_send_us": self.cpu_send_us * self.cpu_factor,
                "charged_receive_us": self.cpu_receive_us * self.cpu_factor,
            }
            computation = Computation(
                submit_ns=round(charged["charged_send_us"] * 1e3),
                input_ns=round(charged["charged_receive_us"] * 1e3),
            )
            plan = replace(plan, computation=computation)
        timer = time.process_time_ns if self.timed else None
        plan = replace(plan, printed=not self.timed)
        return _means(measure(plan, algorithm(self.algorithm), seed, timer=timer), self) | charged


AnyConfig: TypeAlias = Config | DiscoveryConfig | ReplicationConfig | TotalOrderConfig
FAMILIES: Mapping[
    str,
    type[Config] | type[DiscoveryConfig] | type[ReplicationConfig] | type[TotalOrderConfig],
] = {
    "ordering": Config,
    "discovery": DiscoveryConfig,
    "replication": ReplicationConfig,
    "total-order": TotalOrderConfig,
}
"""The configuration class of each family of experiments."""
_FOLDERS = {
    "ordering": ("messaging/causal",),
    "total-order": ("messaging/causal", "messaging/total/core"),
    "discovery": ("messaging/discovery/core",),
    "replication": ("broker",),
}
"""The folders of Orderwire that each family exercises, besides `base` and `kafka`."""


class SweepRow(msgspec.Struct, frozen=True, kw_only=True):
    """One configuration with one seed."""

    config: AnyConfig
    seed: int

    @property
    def name(self) -> str:
        """Fingerprint of configuration and seed."""
        return _fingerprint(msgspec.json.encode(self))


def code_version(family: str) -> str:
    """Return a fingerprint of the source files that a run executes. A change reruns all rows."""
    root, here = Path(orderwire.__file__).parent, Path(__file__)
    folders = [root / name for name in ("base", "kafka", *_FOLDERS[family])]
    folders += [here.parents[1] / name for name in ("sim", "baselines")]
    assert all(folder.is_dir() for folder in folders), folders
    paths = [path for folder in folders for path in sorted(folder.rglob("*.py"))]
    paths += [here, *sorted(here.parent.glob("*_config.py"))]
    paths += [here.parent / "models" / "s004.py"] if family == "replication" else []
    return _fingerprint(family.encode(), *(path.read_bytes() for path in paths))


def _fingerprint(*parts: bytes) -> str:
    state = blake2b(digest_size=8)
    for part in parts:
        state.update(len(part).to_bytes(8, "little") + part)
    return state.hexdigest()


def run_spec(spec: str) -> str:
    """Run a row given as JSON, and return its measures as JSON. Spark tasks call this."""
    row = msgspec.json.decode(spec, type=SweepRow)
    return msgspec.json.encode(run_row(row)).decode()


def run_row(row: SweepRow) -> dict[str, float]:
    """Run one row and return its measures by name.

    Raises ValueError if the run simulates CPU time whose cost is unknown.
    """
    return row.config.measure(row.seed)


def _means(sums: Measures, config: Config) -> dict[str, float]:
    messages, copies = max(1, sums.messages), max(1, sums.copies)
    delivered = max(1, sums.delivered)
    means = {
        "control_bytes": sums.control_bytes / copies,
        "control_bytes_max": float(sums.control_bytes_max),
        "delivery_ms": sums.delivery_ns / delivered / 1e6,
        "wait_ms": sums.waited_ns / delivered / 1e6,
        "held_share": sums.held / delivered,
        "delivered_share": sums.delivered / copies,
        "late_share": sums.late / copies,
        "copies": float(sums.copies),
    }
    if config.timed:
        send_ns, receive_ns = sums.send_cpu_ns, sums.receive_cpu_ns
        means["send_cpu_us"] = send_ns / messages / 1e3
        means["receive_cpu_us"] = receive_ns / copies / 1e3
        means["message_cpu_us"] = (send_ns + receive_ns) / messages / 1e3
    else:
        means["printed_bytes"] = sums.printed_bytes / copies
        means["printed_bytes_max"] = float(sums.printed_bytes_max)
    if config.cpu_factor:
        means["busy_share"] = sums.busy_ns / max(1, sums.end_ns) / config.members
    return means
