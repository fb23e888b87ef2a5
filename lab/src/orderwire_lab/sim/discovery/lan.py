"""Runs FDP, BiFDP and the full-mesh baseline on the simulated LAN, at the paper's sizes.

A MAP is a string of zero bytes, sized by the paper's formula and shared by all its holders. Wire
sizes are therefore those of `messages.nominal_bytes`, at little cost in memory. The bootstrap
server has its own host. A run ends when every participant has every MAP. The protocol as published
may never converge, so its runs also end after `QUIET_NS` without progress.
"""

from array import array
from collections import Counter
from enum import Enum
from functools import partial
from random import Random
from typing import Any, TypeAlias

import msgspec
from msgspec.structs import replace

from orderwire.base import NS_PER_MS, NS_PER_S, ms, stream
from orderwire.messaging.discovery.core.commands import Learnt, WholeMaps
from orderwire.messaging.discovery.core.effects import Address, DiscoveryEffects, Post
from orderwire.messaging.discovery.core.entrance import IdSource
from orderwire.messaging.discovery.core.fdp import FdpNode
from orderwire.messaging.discovery.core.messages import (
    Broadcast,
    Heartbeat,
    Join,
    JoinAck,
    Message,
    nominal_bytes,
)
from orderwire.messaging.discovery.core.ring import RangePolicy
from orderwire.messaging.discovery.core.settings import (
    LITERAL,
    BootstrapSettings,
    DiscoverySettings,
)
from orderwire_lab.baselines.discovery.tcp_mesh import MeshNode
from orderwire_lab.sim.discovery.population import ENDPOINT_BYTES, Population
from orderwire_lab.sim.discovery.sdp_run import SdpParticipantRow, SdpResult
from orderwire_lab.sim.discovery.world import SERVER, DiscoveryWorld
from orderwire_lab.sim.engine.world import World
from orderwire_lab.sim.switched.lan import Lan, LanSettings

SLICE_NS = 10 * NS_PER_MS
"""Virtual time between checks for completion."""
FOR_EVER_NS = 1 << 62
"""A lease that never expires, since the published server has no leases."""
QUIET_NS = 3 * NS_PER_S
"""A run of a protocol without repair ends after this long without progress."""


class Variant(Enum):
    """Which protocol runs."""

    FDP = "fdp"
    """FDP/1: every broadcast covers the ring in one direction."""
    BIFDP = "bifdp"
    """FDP/1 with every broadcast covering half the ring in each direction."""
    BY_SIZE = "fdp-by-size"
    """The production behaviour: small broadcasts go in both directions, large ones in one."""
    FDP_LITERAL = "fdp-literal"
    """FDP as published."""
    BIFDP_LITERAL = "bifdp-literal"
    MESH = "mesh"

    @property
    def literal(self) -> bool:
        """Whether this is a protocol as published, without repair mechanisms."""
        return self in (Variant.FDP_LITERAL, Variant.BIFDP_LITERAL)


class Ids(Enum):
    """In which order the server issues ids."""

    RANDOM = "random"
    ASCENDING = "ascending"
    REVERSED = "reversed"
    """0, n/2, n/4, …: bits reversed."""


LAN = LanSettings(host_queue_bytes=None, switch_queue_bytes=None)
"""Queues are unbounded.

A fluid message occupies a port for its whole length, so a bounded queue would drop handshakes that
real TCP segments would let through.
"""


class DiscoveryScenario(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """One run."""

    population: Population
    variant: Variant = Variant.FDP
    settings: DiscoverySettings = DiscoverySettings()
    lan: LanSettings = LAN
    endpoint_bytes: int = ENDPOINT_BYTES
    """L_E: 80 in the paper, 9 when MAPs are compact."""
    start_window_ns: int = ms(550)
    """Start times are uniformly distributed over this window. [S002:dec.10]"""
    ids: Ids = Ids.RANDOM
    id_space: int = 0
    """0 selects the smallest power of two that fits all participants."""
    near_first: bool = False
    """Updates and heartbeats go to the nearest successor first, as published."""
    spare: int = 0
    """Additional participants that are not started automatically."""
    until_ns: int = 60 * NS_PER_S
    """The time limit. A run that reaches it reports missing pairs."""

    def core_settings(self) -> DiscoverySettings:
        """Return the settings of the protocol that runs."""
        ways = {Variant.FDP: 0, Variant.FDP_LITERAL: 0, Variant.BIFDP: -1}
        settings = self.settings
        if self.variant is Variant.BIFDP_LITERAL or self.variant in ways:
            settings = replace(settings, both_ways_bytes_max=ways.get(self.variant, -1))
        if self.variant.literal:
            settings = replace(settings, mechanisms=LITERAL, policy=RangePolicy.SUCC)
        return settings


class DiscoveryResult(SdpResult, frozen=True, kw_only=True):
    """One run's measurements. Messages are the stream messages of participants and the server.

    Heartbeats appear only in `kinds` and `kind_bytes`, since their number depends on the run's
    length.
    """

    kind_bytes: dict[str, int]
    """Payload bytes sent, by the kind of message."""
    hops: dict[int, int]
    """JOINs received, by their hop count."""
    join_ack_maps_max: int
    """Most MAPs in one JOIN_ACK."""
    join_ack_bytes_max: int
    connections: int
    """Connections opened, including those to the server."""


class _NearFirst(FdpNode):
    """Sends a broadcast to its targets in the published order, nearest first."""

    def submit(self, command: Any, now: Any) -> DiscoveryEffects:
        """Handle a command."""
        return _reversed(super().submit(command, now))

    def receive(self, source: Address, message: Message, now: Any) -> DiscoveryEffects:
        """Handle a message."""
        return _reversed(super().receive(source, message, now))


def _reversed(effects: DiscoveryEffects) -> DiscoveryEffects:
    """Return the effects with the broadcast messages in reverse order."""
    places = [
        at
        for at, each in enumerate(effects)
        if isinstance(each, Post) and isinstance(each.message, Broadcast)
    ]
    turned = list(effects)
    for at, other in zip(places, reversed(places), strict=True):
        turned[at] = effects[other]
    return turned


Core: TypeAlias = FdpNode | MeshNode


class LanRun:
    """A discovery domain on a LAN. Records when each participant discovers each peer."""

    def __init__(self, scenario: DiscoveryScenario, seed: int) -> None:
        self.scenario = scenario
        population = scenario.population
        self.n = n = population.participants
        self.hosts = n + scenario.spare
        self.world = World()
        self.lan = Lan(
            self.world, self.hosts + 1, scenario.lan, self._deliver, self._broken, seed=seed
        )
        self.names: list[Address] = [f"p{host}" for host in range(self.hosts)] + [SERVER]
        self.host_of = {name: host for host, name in enumerate(self.names)}
        id_space = scenario.id_space or 1 << max(1, (self.hosts - 1).bit_length())
        settings = scenario.core_settings()
        lease_ns = FOR_EVER_NS if scenario.variant.literal else settings.lease_ns
        self.domain = DiscoveryWorld(
            settings,
            BootstrapSettings(id_space=id_space, lease_ns=lease_ns),
            seed,
            lambda source, to: 0,
            literal=scenario.variant.literal,
            world=self.world,
            channel=self,
        )
        self.domain.listeners.append(self._on_indication)
        self.domain.server_up()
        chance = stream(seed, "discovery/ids")
        self._wishes: list[int] | None = None
        if scenario.ids is Ids.RANDOM:
            self._wishes = chance.sample(range(id_space), self.hosts)
        elif scenario.ids is Ids.ASCENDING:
            self._wishes = []
        chance = stream(seed, "discovery/starts")
        window_ns = scenario.start_window_ns
        self.starts_ns = [chance.randrange(window_ns) if window_ns else 0 for _ in range(n)]
        self.starts_ns += [0] * scenario.spare
        self._issued = 0
        self.sent: Counter[type[Message]] = Counter()
        self.sent_bytes: Counter[type[Message]] = Counter()
        self.received = 0
        self.hops: Counter[int] = Counter()
        self._join_ack = (0, 0)
        """Most MAPs and most bytes in any JOIN_ACK."""
        self.known_ns = array("q", [0]) * (self.hosts * self.hosts)
        """When a receiver first learned a source's MAP, at index source · hosts + receiver."""
        self.pairs_left = n * (n - 1)
        self.learned_ns = 0
        for host in range(n):
            self.domain.at(self.starts_ns[host], partial(self.start, host))

    # -- participants -----------------------------------------------------------------------

    def start(self, host: int) -> None:
        """Start this participant."""
        scenario = self.scenario
        wish: int | None = None
        if self._wishes is not None:
            wish = self._wishes[host] if self._wishes else self._issued
            self._issued += 1
        counts = scenario.population
        size = counts.map_bytes(host % self.n, scenario.endpoint_bytes)
        self.domain.start_core(self.names[host], bytes(size), self._make, wish=wish)

    def _make(
        self, address: Address, entrance: IdSource, settings: DiscoverySettings, chance: Random
    ) -> Core:
        form = self.form()
        if self.scenario.variant is Variant.MESH:
            return MeshNode(address, entrance, settings, chance, form)
        kind = _NearFirst if self.scenario.near_first else FdpNode
        return kind(address, entrance, settings, chance, form)

    def form(self) -> WholeMaps:
        """Return the encoding of MAP changes."""
        return WholeMaps()

    # -- the channel ------------------------------------------------------------------------

    def send(self, source: Address, to: Address, message: Message) -> None:
        """Count a message and send it over the LAN."""
        size = nominal_bytes(message)
        kind = type(message)
        self.sent[kind] += 1
        self.sent_bytes[kind] += size
        if kind is JoinAck:
            assert isinstance(message, JoinAck)
            maps, most = self._join_ack
            self._join_ack = max(maps, len(message.maps or ())), max(most, size)
        self.lan.send_stream(self.host_of[source], self.host_of[to], size, message)

    def _deliver(self, to: int, source: int, message: Message) -> None:
        process = self.domain.processes.get(self.names[to])
        if process is None:
            return
        self.received += type(message) is not Heartbeat
        if type(message) is Join:
            self.hops[message.hop] += 1
        self.domain.deliver(self.names[source], process, message)

    def _broken(self, source: int, to: int) -> None:
        if self.names[source] in self.domain.processes:
            self.domain.unreachable(self.names[source], self.names[to])

    def _on_indication(self, now_ns: int, address: Address, indication: Any) -> None:
        if type(indication) is not Learnt:
            return
        source, to = self.host_of[indication.addr], self.host_of[address]
        place = source * self.hosts + to
        if not self.known_ns[place]:
            self.known_ns[place] = now_ns
            self.learned_ns = now_ns
            self.pairs_left -= 1

    # -- the run ----------------------------------------------------------------------------

    def boot(self) -> None:
        """Run until all participants have discovered each other, or the run stalls or times out."""
        scenario, world = self.scenario, self.world
        while self.pairs_left and world.now_ns < scenario.until_ns:
            world.run(min(world.now_ns + SLICE_NS, scenario.until_ns))
            since_ns = max(self.learned_ns, scenario.start_window_ns)
            if scenario.variant.literal and world.now_ns - since_ns > QUIET_NS:
                break

    def result(self) -> DiscoveryResult:
        """Return what has been measured so far."""
        counts = self.lan.counts
        return DiscoveryResult(
            rows=tuple(self._row(source) for source in range(self.n)),
            p50_s=self._median_s(),
            sent=self.sent.total() - self.sent[Heartbeat],
            received=self.received,
            payload_bytes=self.sent_bytes.total() - self.sent_bytes[Heartbeat],
            wire_bytes=sum(count.wire_bytes for count in counts),
            kinds={kind.__name__: count for kind, count in self.sent.items()},
            kind_bytes={kind.__name__: count for kind, count in self.sent_bytes.items()},
            hops=dict(sorted(self.hops.items())),
            join_ack_maps_max=self._join_ack[0],
            join_ack_bytes_max=self._join_ack[1],
            connections=self.lan.streams.opened,
            events=self.world.events,
            ended_s=self.world.now_ns / NS_PER_S,
        )

    def _row(self, source: int) -> SdpParticipantRow:
        starts, begin = self.starts_ns, source * self.hosts
        known = [
            (at_ns, max(starts[source], starts[to]))
            for to, at_ns in enumerate(self.known_ns[begin : begin + self.n])
            if at_ns
        ]
        last_ns = max((at for at, _ in known), default=starts[source])
        return SdpParticipantRow(
            participant=source,
            level=self.scenario.population.levels[source],
            endpoints=self.scenario.population.endpoints[source],
            start_s=starts[source] / NS_PER_S,
            from_start_s=(last_ns - starts[source]) / NS_PER_S,
            from_both_up_s=max((at - up for at, up in known), default=0) / NS_PER_S,
            pairs_missing=self.n - 1 - len(known),
        )

    def _median_s(self) -> float:
        """Return the median latency from the owner's start, over all (endpoint, receiver) pairs."""
        latencies: list[tuple[int, int]] = []
        for source, count in enumerate(self.scenario.population.endpoints):
            begin = source * self.hosts
            latencies += [
                (at_ns - self.starts_ns[source], count)
                for at_ns in self.known_ns[begin : begin + self.n]
                if at_ns
            ]
        latencies.sort()
        left = sum(count for _, count in latencies) // 2
        for latency_ns, count in latencies:
            left -= count
            if left < 0:
                return latency_ns / NS_PER_S
        return 0.0


def run_discovery(scenario: DiscoveryScenario, seed: int) -> DiscoveryResult:
    """Run one scenario; the same seed gives the same run."""
    run = LanRun(scenario, seed)
    run.boot()
    return run.result()
