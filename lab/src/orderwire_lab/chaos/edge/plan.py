"""What a round does, as a function of the seed and the round's number."""

import re
from collections.abc import Sequence
from itertools import product

import msgspec

from orderwire.base import stream
from orderwire_lab.chaos.network import SERVER
from orderwire_lab.chaos.rounds import Fault, weighted

ROBOT = "robot"
PLANT = "plant"
SITES = ROBOT, PLANT
NEIGHBOUR = "neighbour"
"""The second robot, in rounds with the fault `busy-fleet`."""
BLACK_BOX = "blackbox"
"""A robot whose camera is kept in a ring, in rounds with window faults or incidents."""
ALARM = "alarm"
"""That robot's trigger topic."""
WINDOW_S = 3.0
"""The length of a window on each side of an alarm."""
CAMERA = "camera/image"
REFUSED = "line/9/temp"
EVENTS = "camera/events"
RAW = "camera/raw"
CALIBRATION = "calibration"
WATCHDOG = "watchdog"
DIAGNOSTICS = "diagnostics"
"""The topics of further nodes: large frames, a latched and kept topic, and two more triggers."""
TOPICS = {
    ROBOT: (CAMERA, "odom", "cmd_vel"),
    NEIGHBOUR: (CAMERA, "odom"),
    BLACK_BOX: (CAMERA, "odom"),
    PLANT: ("line/1/temp", "line/2/temp"),
}
"""A site's first topic has its large messages."""
HTTP_PORT = 9464
MQTT_PORT = 1883
"""Each site has its own network namespace."""
MESSAGE_ID = re.compile(rb"round-\d+/(\w+) \S+ \d+")
"""Its group is the site."""

LINK_FAULTS = ("cut-uplink", "full-spool")
CLOCK_FAULTS = ("wrong-clock", "step-clock")
VIEWER_FAULTS = ("holding-viewer", "frozen-viewer")
MEASURING_FAULTS = ("slow-uplink", "busy-fleet", *VIEWER_FAULTS)
"""Their limits on time and bytes hold while the broker runs."""
SILENT_FAULTS = ("delete-spool", "remove-records", "delete-rows")
"""No component reports their losses."""
LOSSLESS_FAULTS = ("cut-uplink", "kill-broker", "kill-ingest", "step-clock")
WINDOW_FAULTS = ("trigger", "fetch")
ADDRESS_FAULTS = ("lose-address", "change-address", "boot-offline")
ROBOT_FAULTS = (*ADDRESS_FAULTS, "small-buffers")
INCIDENT_FAULTS = ("respawn-driver", "busy-node", "second-failure")
MQTT_STOP_FAULTS = (
    "mqtt-acl",
    "mqtt-per-listener",
    "mqtt-expiry",
    "mqtt-unsaved",
    "mqtt-retained",
    "mqtt-short-queue",
    "mqtt-trusted",
)
"""The plant's bridge stops in order. Each has its own set-up of the server, for the whole round."""
HOSTS = {
    **dict.fromkeys((*LINK_FAULTS, "kill-bridge", "change-patterns", "poison"), SITES),
    "kill-mosquitto": (PLANT,),
    "kill-broker": (SERVER,),
    "kill-ingest": (SERVER,),
    **dict.fromkeys((*CLOCK_FAULTS, "corrupt-spool", *MEASURING_FAULTS, *SILENT_FAULTS), SITES),
    **dict.fromkeys(("stall-bridge", "restart-bridge"), SITES),
    "new-publisher": (ROBOT,),
    "restore-log": (SERVER,),
    **dict.fromkeys(MQTT_STOP_FAULTS, (PLANT,)),
    "lose-sessions": (PLANT,),
    **dict.fromkeys(ROBOT_FAULTS, (ROBOT,)),
    **dict.fromkeys((*INCIDENT_FAULTS, *WINDOW_FAULTS), (BLACK_BOX,)),
}
FAULTS = tuple(HOSTS)
FAULTS_PER_ROUND = 4
_WINDOW_FAULT_SHARE = 0.3
_DURATIONS_S = {(0, 3): 60, (3, 8): 25, (8, 16): 15}
"""Weights of ranges. Failure detection takes 10 s, so only the longest remove a member."""
_CONFLICTING_GROUPS = [
    (CLOCK_FAULTS, CLOCK_FAULTS),
    (["kill-broker"], MEASURING_FAULTS),
    # A spool that is small enough to fill cannot hold the large samples.
    (["full-spool"], ["slow-uplink", "small-buffers", *VIEWER_FAULTS]),
    # The limits on the time of large samples hold only with large buffers.
    (["small-buffers"], ["slow-uplink", *VIEWER_FAULTS]),
    # The proxy and the metrics keep the address that the site had at first.
    (["change-address"], ["remove-records", "boot-offline"]),
    # The bridge's metrics are needed while its address is gone.
    (["lose-address"], ["boot-offline"]),
    # The checker needs the bridge's timestamps to decide what Mosquitto may repeat.
    (["kill-mosquitto"], CLOCK_FAULTS),
    # The first group has a short MQTT queue, which the second would fill or empty.
    (
        ["stall-bridge", "mqtt-retained", "mqtt-short-queue"],
        ["full-spool", "slow-uplink", "delete-spool", "poison", "kill-mosquitto", *VIEWER_FAULTS],
    ),
    # DDS discovery has the true time, because C libraries do not get the simulated clock.
    (["new-publisher", "small-buffers"], CLOCK_FAULTS),
    # A server has one set-up, and the limits on what a kill costs hold only for the default one.
    (MQTT_STOP_FAULTS, [*MQTT_STOP_FAULTS, "kill-mosquitto", "lose-sessions"]),
    # A short queue does not deserve trust.
    (["mqtt-trusted"], ["stall-bridge"]),
]
_CONFLICTS = [
    {one, other}
    for groups in _CONFLICTING_GROUPS
    for one, other in product(*groups)
    if one != other
]
"""Pairs of faults that do not hit the same site in one round."""


class EdgePlan(msgspec.Struct, frozen=True):
    """The faults and the bridge options of one round."""

    number: int
    shared: list[str]
    """The sites whose bridges share one `--kafka-topic`."""
    standalone: list[str]
    """The sites whose bridge has `--brokers`. The others find each other and share a group time."""
    faults: list[Fault]

    @property
    def name(self) -> str:
        """The name of the round's folder, with which its messages begin."""
        return f"round-{self.number}"

    def prefix(self, site: str) -> str:
        """Return the `--prefix` of a site's bridge."""
        return f"round{self.number}/{site}"

    def having(self, *kinds: str) -> dict[str, Fault]:
        """Return the faults of these kinds, by site."""
        return {fault.member: fault for fault in self.faults if fault.kind in kinds}

    def may_run_with(self, other: "EdgePlan") -> bool:
        """Return whether two rounds may run at the same time."""
        kinds = {fault.kind for fault in self.faults + other.faults}
        return "kill-broker" not in kinds or kinds.isdisjoint(MEASURING_FAULTS)

    @property
    def sites(self) -> tuple[str, ...]:
        """The sites that take part."""
        neighbours = [NEIGHBOUR] if self.having("busy-fleet") else []
        return *SITES, *neighbours, *self.having(*WINDOW_FAULTS, *INCIDENT_FAULTS)

    def has_subscriber(self, site: str) -> bool:
        """Return whether a site has an ordinary subscriber, and nodes on all its interfaces."""
        return site in self.having(*ADDRESS_FAULTS, *INCIDENT_FAULTS)

    @property
    def kafka_prefixes(self) -> tuple[str, str]:
        """How the names of the bridges' Kafka topics begin."""
        return f"round{self.number}.", f"round{self.number}-"

    @property
    def canary_topic(self) -> str:
        """A Kafka topic that shows when retention has run. The ingest skips it."""
        return f"_round{self.number}-canary"


def draw(seed: int, number: int, kinds: Sequence[str]) -> EdgePlan:
    """Choose a round's faults. Window faults have a site of their own, and join the others."""
    others = [kind for kind in kinds if kind not in WINDOW_FAULTS]
    plan = _draw_others(seed, number, others) if others else EdgePlan(number, [], [], [])
    rng = stream(seed, f"edge-windows-{number}")
    is_lossless = all(fault.kind in LOSSLESS_FAULTS for fault in plan.faults)
    if len(others) > len(WINDOW_FAULTS):
        share = 0 if is_lossless else _WINDOW_FAULT_SHARE
    else:
        share = 1
    for kind in () if plan.having("restore-log") else WINDOW_FAULTS:
        if kind in kinds and rng.random() < share:
            start_s = round(rng.uniform(0.5, 4), 1)
            duration_s = round(rng.uniform(0, 3), 1)
            plan.faults.append(Fault(kind, BLACK_BOX, start_s, duration_s, rng.getrandbits(32)))
    for sites in plan.shared, plan.standalone:
        if rng.random() < 0.5:
            sites.append(BLACK_BOX)
    return plan


def _draw_others(seed: int, number: int, kinds: Sequence[str]) -> EdgePlan:
    """Choose a round's faults other than window faults, and its bridges' options.

    Consecutive rounds begin with each kind in turn.

    In two cycles of three, a round that begins with a lossless fault has only such faults. A
    restore needs the whole deployment, so it only begins a round, and has it to itself.
    """
    chance = stream(seed, f"edge-{number}")
    chosen = [kinds[number % len(kinds)], *chance.choices(kinds, k=FAULTS_PER_ROUND - 1)]
    if chosen[0] in LOSSLESS_FAULTS and number // len(kinds) % 3 < 2:
        chosen = [kind for kind in chosen if kind in LOSSLESS_FAULTS]
    others = [kind for kind in chosen if kind != "restore-log"]
    chosen = chosen[:1] if chosen[0] == "restore-log" else others
    faults: dict[tuple[str, str], Fault] = {}
    for kind in chosen:
        host = chance.choice(HOSTS[kind])
        bounds = weighted(chance, _DURATIONS_S)
        start_s = round(chance.uniform(0.5, 4), 1)
        duration_s = round(chance.uniform(*bounds), 1)
        fault = Fault(kind, host, start_s, duration_s, chance.getrandbits(32))
        if not any(_conflict(fault, other) for other in faults.values()):
            faults[kind, host] = fault
    shared = [site for site in SITES if chance.random() < 0.5 or ("busy-fleet", site) in faults]
    shared.append(NEIGHBOUR)
    # The proxy speaks only Kafka's protocol.
    standalone = [
        site for site in SITES if chance.random() < 0.5 or ("remove-records", site) in faults
    ]
    standalone.append(NEIGHBOUR)
    return EdgePlan(
        number, shared, standalone, sorted(faults.values(), key=lambda each: each.start_s)
    )


def _conflict(one: Fault, other: Fault) -> bool:
    meet = one.member == other.member or SERVER in (one.member, other.member)
    return meet and {one.kind, other.kind} in _CONFLICTS
