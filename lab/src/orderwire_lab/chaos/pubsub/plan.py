"""What a round does, as a function of the seed and the round's number."""

from collections.abc import Sequence
from random import Random

import msgspec

from orderwire.base import stream
from orderwire_lab.chaos.rounds import Fault, weighted

MEMBERS = ("ana", "ben", "carl", "dora")
ORDERS = ("unordered", "fifo", "causal", "published", "total")
DURABILITIES = ("volatile", "transient", "persistent")
TOPICS_PER_CHANNEL = 2
GROUPS = ("network", "local", "mixed")
"""No members, all members, or some members share a host."""

MEMBER_FAULTS = ("kill", "stop", "block", "slow-reader", "fork", "clock", "reopen", "overlap")
SCENES = ("hold", "stop-viewer", "urgent", "namesake", "first-write", "overtake")
NETWORK_FAULTS = ("cut", "loss", "rate")
PARTITION_FAULTS = ("add-partitions", "stall-broker", "trim-partition")
SERVER_FAULTS = (
    "kill-service",
    "restart-up",
    "unclean-election",
    "refuse-append",
    *PARTITION_FAULTS,
)
"""At most one of these runs in a round."""
FAULTS = MEMBER_FAULTS + NETWORK_FAULTS + SERVER_FAULTS + SCENES

_DURATIONS_S = {(1, 5): 70, (11, 16): 25, (16, 40): 5}
"""Weights of ranges. Failure detection takes 10 s, so only the longer ones remove a member."""


class TopicPlan(msgspec.Struct, frozen=True):
    """Topics with one order and durability, which each member writes and reads with patterns."""

    name: str
    order: str
    durability: str
    domain: str
    partitions: int | None = None
    mode: str | None = None
    readers: dict[str, list[str]] = {}
    """The durabilities of each member's readers; by default the channel's."""
    positions: list[str] = []
    """The members whose persistent reader resumes from a `Position`."""
    holding: list[str] = []
    """The members whose volatile reader has a short queue with `Overflow.HOLD`."""
    following: list[str] = []
    """The members whose volatile and transient readers have no `order=`."""

    def readers_of(self, member: str) -> list[str]:
        """Return the durabilities of a member's readers."""
        return self.readers.get(member, [self.durability])

    @property
    def topics(self) -> list[str]:
        """The topic names."""
        return [f"{self.name}/{index}" for index in range(TOPICS_PER_CHANNEL)]


class PubsubPlan(msgspec.Struct, frozen=True):
    """One round."""

    number: int
    seed: int
    channels: list[TopicPlan]
    blocking: list[str]
    """The members that use `orderwire.sync`."""
    faults: list[Fault]
    cooldown_s: float
    """How long durable topics are written after the faults. Later samples can hide a lost one."""
    local: list[str] = []
    """The members that share a host, and therefore use local links."""

    @property
    def group(self) -> str:
        """One of `GROUPS`."""
        return {0: "network", len(MEMBERS): "local"}.get(len(self.local), "mixed")

    def host_of(self, name: str) -> str:
        """Return the host of a member or of the server."""
        return self.local[0] if name in self.local else name


def draw(seed: int, number: int, kinds: Sequence[str]) -> PubsubPlan:
    """Return a round with up to three overlapping faults. Each kind takes a turn as the first."""
    turn, position = divmod(number - 1, len(kinds))
    first = stream(seed, f"turn-{turn}").sample(kinds, len(kinds))[position]
    rng = stream(seed, f"round-{number}")
    others = [kind for kind in kinds if kind != first and kind not in SERVER_FAULTS + SCENES]
    chosen = [first, *rng.sample(others, min(len(others), rng.randrange(3)))]
    pairs = [(order, each) for each in DURABILITIES for order in rng.sample(ORDERS, 2)]
    shared = rng.random() < 0.3  # drops are counted per domain, so separate ones check more exactly
    channels = [
        TopicPlan(
            f"r{number}/{order}-{durability}",
            order,
            durability,
            f"r{number}" if shared or order == "total" else f"r{number}-{durability}",
        )
        for order, durability in dict.fromkeys([*pairs, ("total", "volatile")])
    ]
    layout = stream(seed, f"partitions-{number}")
    channels = [_spread(each, layout, first) for each in channels]
    audience = stream(seed, f"readers-{number}")
    channels = [_with_readers(each, audience) for each in channels]
    queues = stream(seed, f"queues-{number}")
    channels = [_with_holding(each, queues) for each in channels]
    orders = stream(seed, f"following-{number}")
    channels = [_with_following(each, orders) for each in channels]
    faults = [_fault(rng, kind) for kind in chosen]
    blocking = sorted(rng.sample(MEMBERS, len(MEMBERS) // 2))
    own_seed, cooldown_s = rng.getrandbits(32), rng.choice((0.0, 1.0))
    return PubsubPlan(
        number, own_seed, channels, blocking, faults, cooldown_s, _local(seed, number)
    )


def _local(seed: int, number: int) -> list[str]:
    """Choose the members that share a host. Each three rounds have one group of each kind."""
    turn, position = divmod(number - 1, len(GROUPS))
    group = stream(seed, f"groups-{turn}").sample(GROUPS, len(GROUPS))[position]
    rng = stream(seed, f"hosts-{number}")
    count = {"network": 0, "local": len(MEMBERS), "mixed": rng.randrange(2, len(MEMBERS))}[group]
    return rng.sample(MEMBERS, count)


def _spread(channel: TopicPlan, rng: Random, fault: str) -> TopicPlan:
    """Give half of the persistent channels partitions, and a third of those lanes."""
    if channel.durability != "persistent" or (rng.random() < 0.5 and fault not in PARTITION_FAULTS):
        return channel
    lanes = rng.random() < 1 / 3 and fault != "unclean-election"
    return msgspec.structs.replace(
        channel,
        partitions=rng.choice((1, 2) if fault == "add-partitions" else (2, 3)),
        mode="active-active-lanes" if lanes else None,
    )


def _with_readers(channel: TopicPlan, rng: Random) -> TopicPlan:
    """Give some members readers of lower durability, instead of the channel's or in addition."""
    lower = DURABILITIES[: DURABILITIES.index(channel.durability)]
    readers = {}
    for member in MEMBERS:
        chosen = [each for each in lower if rng.random() < 0.4]
        readers[member] = chosen + [channel.durability] * (not chosen or rng.random() < 0.6)
    positions = [each for each in MEMBERS if "persistent" in readers[each] and rng.random() < 0.6]
    return msgspec.structs.replace(channel, readers=readers, positions=positions)


def _with_holding(channel: TopicPlan, rng: Random) -> TopicPlan:
    if channel.order not in ("unordered", "fifo"):  # total order always holds
        return channel
    return msgspec.structs.replace(channel, holding=rng.sample(MEMBERS, rng.randrange(3)))


def _with_following(channel: TopicPlan, rng: Random) -> TopicPlan:
    if channel.order == "total":  # such a reader outlives an exclusion, and so has gaps
        return channel
    return msgspec.structs.replace(channel, following=rng.sample(MEMBERS, rng.randrange(3)))


def _fault(rng: Random, kind: str) -> Fault:
    limits = weighted(rng, _DURATIONS_S)
    if kind not in ("stop", "block", "cut"):
        limits = min(_DURATIONS_S)
    start_s, seconds = round(rng.uniform(0.5, 2.5), 1), round(rng.uniform(*limits), 1)
    return Fault(kind, rng.choice(MEMBERS), start_s, seconds, rng.getrandbits(32))
