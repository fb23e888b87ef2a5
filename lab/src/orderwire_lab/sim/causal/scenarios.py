"""The named scenarios.  `orderwire sim run NAME`."""

from collections.abc import Mapping
from pathlib import Path

from orderwire.base import ms, us
from orderwire.messaging.causal.core.settings import OrderingSettings
from orderwire_lab.sim.causal.scenario import (
    CausalFaults,
    ClockFault,
    ClockFaults,
    Crash,
    LateStart,
    NetSplit,
    Scenario,
    Swarm,
    Workload,
    read_scenario,
)
from orderwire_lab.sim.engine.clocks import ClockSettings
from orderwire_lab.sim.engine.delays import Bimodal, EdgeDelay, Exponential, Pareto, Uniform
from orderwire_lab.sim.engine.network import NetworkSettings

CONFERENCE_NS = ms(250)
"""Lifetime of the video conference.  [S000:sec.2.2]"""

_HOUR_NS = ms(3_600_000)
_TALK = Workload(
    messages=200, gap_mean_ns=ms(20), answer_ratio=0.2, answers_max=100, to_self_ratio=0.1
)

_ALL = (
    Scenario(
        name="s000-small",
        about="Four members, exponential delays and 3% loss. Start here.",
        settings=OrderingSettings(members=4, lifetime_ns=ms(50)),
        workload=Workload(messages=40, gap_mean_ns=ms(10), answer_ratio=0.1),
        network=NetworkSettings(delay=Exponential(offset_ns=ms(1), mean_ns=ms(9)), loss_ratio=0.03),
    ),
    Scenario(
        name="s000-reordering",
        about="Jang's published setup: exponential gaps of 0.1 s, fan-out 3, heavy reordering.",
        settings=OrderingSettings(members=10, lifetime_ns=CONFERENCE_NS, tick_ns=us(100)),
        workload=Workload(messages=500, gap_mean_ns=ms(100), fan_out=3, payload_bytes=1024),
        network=NetworkSettings(delay=Exponential(offset_ns=ms(5), mean_ns=ms(45))),
    ),
    Scenario(
        name="lossy",
        about="20% loss and 10% duplication, without loss notifications.",
        settings=OrderingSettings(members=5, lifetime_ns=ms(60)),
        workload=_TALK,
        network=NetworkSettings(
            delay=Pareto(offset_ns=ms(1), scale_ns=ms(4), alpha=1.3, cap_ns=ms(150)),
            loss_ratio=0.2,
            duplicate_ratio=0.1,
        ),
    ),
    Scenario(
        name="partition",
        about="Two network partitions, one of them asymmetric.",
        settings=OrderingSettings(members=6, lifetime_ns=ms(80)),
        workload=_TALK,
        network=NetworkSettings(
            delay=Uniform(low_ns=ms(1), high_ns=ms(30)), loss_ratio=0.02, give_up_ns=ms(80)
        ),
        faults=CausalFaults(
            partitions=(
                NetSplit(start_ns=ms(150), end_ns=ms(300), side=(0, 1, 2)),
                NetSplit(start_ns=ms(400), end_ns=ms(500), side=(4, 5), one_way=True),
            )
        ),
    ),
    Scenario(
        name="churn",
        about="Members crash, lose their state and restart; one never returns.",
        settings=OrderingSettings(members=6, lifetime_ns=ms(40), epsilon_ns=ms(1)),
        workload=Workload(messages=300, gap_mean_ns=ms(15), answer_ratio=0.2, answers_max=100),
        network=NetworkSettings(
            delay=Exponential(offset_ns=us(500), mean_ns=ms(10)), duplicate_ratio=0.1
        ),
        clocks=ClockSettings(spread_ns=ms(1), drift_ppm_max=200),
        faults=CausalFaults(
            crashes=(
                Crash(process=0, at_ns=ms(120), restart_ns=ms(130)),
                Crash(process=1, at_ns=ms(200), restart_ns=ms(201)),
                Crash(process=0, at_ns=ms(350), restart_ns=ms(420)),
                Crash(process=2, at_ns=ms(400), restart_ns=ms(400)),
                Crash(process=5, at_ns=ms(500)),
            )
        ),
    ),
    Scenario(
        name="skewed",
        about="5 ms clock skew with drift, 2 ms timers, and arrivals right at the deadline.",
        settings=OrderingSettings(members=5, lifetime_ns=ms(30), epsilon_ns=ms(5)),
        workload=_TALK,
        network=NetworkSettings(
            delay=EdgeDelay(low_ns=0, high_ns=ms(30), edge_ns=ms(30), edge_ratio=0.2),
            loss_ratio=0.05,
        ),
        clocks=ClockSettings(spread_ns=ms(5), drift_ppm_max=5_000, timer_granularity_ns=ms(2)),
    ),
    Scenario(
        name="unsynchronised",
        about="Clocks hours apart and drifting, a suspend, and a restart after a step back.",
        settings=OrderingSettings(members=5, lifetime_ns=ms(60), epsilon_ns=ms(1)),
        workload=_TALK,
        network=NetworkSettings(delay=Uniform(low_ns=ms(1), high_ns=ms(50)), loss_ratio=0.05),
        faults=CausalFaults(
            crashes=(Crash(process=1, at_ns=ms(550), restart_ns=ms(560)),),
            joins=(LateStart(process=4, at_ns=ms(100)),),
            clocks=ClockFaults(
                processes=(
                    ClockFault(process=1, offset_ns=_HOUR_NS, at_ns=ms(300), step_ns=-_HOUR_NS),
                    ClockFault(process=2, offset_ns=ms(300), at_ns=ms(200), suspend_ns=ms(250)),
                    ClockFault(process=3, offset_ns=ms(5_000), drift_ppm=2_000),
                    ClockFault(process=4, offset_ns=9 * _HOUR_NS, drift_ppm=-500),
                )
            ),
        ),
    ),
    Scenario(
        name="outage",
        about="Causal order without a lifetime recovers from messages lost in a partition.",
        settings=OrderingSettings(members=5, recovery_ns=ms(20)),
        workload=_TALK,
        network=NetworkSettings(delay=Uniform(low_ns=ms(1), high_ns=ms(30)), give_up_ns=ms(50)),
        faults=CausalFaults(partitions=(NetSplit(start_ns=ms(150), end_ns=ms(300), side=(0, 1)),)),
    ),
    Scenario(
        name="funnel",
        about="All-to-all traffic over fast and slow paths, with immediate replies.",
        settings=OrderingSettings(members=8, lifetime_ns=ms(100)),
        workload=Workload(
            messages=100, gap_mean_ns=ms(30), answer_ratio=0.4, answers_max=60, burst_ratio=0.3
        ),
        network=NetworkSettings(
            delay=Bimodal(near_ns=us(200), far_ns=ms(70), far_ratio=0.2, spread_ns=ms(5))
        ),
    ),
    Scenario(
        name="swarm",
        about="Group size, rates and fault types are chosen at random from the seed.",
        settings=OrderingSettings(members=4, lifetime_ns=ms(50)),
        swarm=Swarm(),
    ),
    Scenario(
        name="swarm-steady",
        about="As `swarm`, but no process crashes.",
        settings=OrderingSettings(members=4, lifetime_ns=ms(50)),
        swarm=Swarm(crashes=False),
    ),
    Scenario(
        name="swarm-churn",
        about="As `swarm`, but members join late, leave and restart repeatedly.",
        algorithm="bounded-jang",
        settings=OrderingSettings(members=4, lifetime_ns=ms(50)),
        swarm=Swarm(churn=True, crashes=False, messages_max=160),
    ),
)

SCENARIOS: Mapping[str, Scenario] = {scenario.name: scenario for scenario in _ALL}


def find_scenario(name: str) -> Scenario:
    """Return the built-in scenario `name`, or read the scenario file at that path.

    Raises ValueError, which lists the built-in scenarios if the name is unknown.
    """
    if name in SCENARIOS:
        return SCENARIOS[name]
    path = Path(name)
    if path.suffix in (".toml", ".json"):
        if not path.is_file():
            raise ValueError(f"no scenario file {name!r}")
        return read_scenario(path)
    raise ValueError(
        f"unknown scenario {name!r}; expected one of {', '.join(SCENARIOS)}, or FILE.toml"
    )
