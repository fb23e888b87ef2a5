"""Settings and resource limits of discovery participants and the bootstrap server."""

import msgspec

from orderwire.base import NS_PER_MS, NS_PER_S
from orderwire.messaging.discovery.core.ring import RangePolicy

ID_SPACE_MAX = 1 << 64
EARLY_MESSAGES_MAX = 512
"""Messages buffered until the participant has an id. [FDP/1 R4]"""
EARLY_BYTES_MAX = 64 << 20
"""Total size of those messages."""
SMALL_ID_SPACE = 4096
"""Id spaces up to this size keep tombstones indefinitely, one per id. [FDP/1 R13]"""
DUPLICATES_MAX = 16_384
"""Broadcasts remembered for duplicate suppression; the oldest is evicted. [FDP/1 R10]"""
DELTAS_MAX = 16
"""Deltas kept after a MAP's snapshot before it is compacted. [FDP/1 5]"""
MAP_BYTES_MAX = 9 << 20
"""Largest MAP including its deltas, and largest delta, whether local or received."""
CARRIED_BYTES_MAX = 8 << 20
"""MAP bytes per message; the first MAP may exceed it. Omitted MAPs are pulled again."""
LISTED_BYTES_MAX = 8 << 20
"""Header or contact bytes per message. Anti-entropy delivers the rest."""
RANGE_BYTES_MAX = 4 << 20
"""Member-list bytes per JOIN, which must also have space for the largest MAP. [FDP/1 R6]"""
MEMBERS_MAX = 65_536
"""Participants per domain; further ones are dropped and counted."""
PENDING_MAX = 16_384
"""Forwarded messages retained until they are acknowledged."""
RECENT_MAX = 4_096
"""Sent UPDATEs retained for rerouting."""
DEFERRED_MAX = 4_096
"""MAPs for which pulls wait here until they arrive; the oldest is evicted. [FDP/1 R19]"""
PATIENCE_NS_MAX = 60 * NS_PER_S
"""Cap on the time that bytes in flight add to an acknowledgement timeout. [FDP/1 R18]"""


class Mechanisms(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Switches for FDP/1's additions to the published protocol, for ablation in the simulator.

    Without them, concurrent joins can leave membership views permanently incomplete. [S002:dec.1]
    """

    members: bool = True
    """Use full member lists, list range members in JOINs, and pull after joining.
    [FDP/1 R2 R6 R9]"""
    early: bool = True
    """Buffer messages that arrive before the id. [FDP/1 R4]"""
    versions: bool = True
    """Order headers by incarnation, version and heartbeat counter, not by arrival. [FDP/1 R11]"""
    arq: bool = True
    """Retransmit unacknowledged JOINs and LEAVEs. [FDP/1 R14]"""
    reroute: bool = True
    """Pass an unresponsive target's range to the next known member. [FDP/1 R14]"""
    heartbeats: bool = True
    detect: bool = True
    """Expire entries that lack recent evidence. [FDP/1 R13]"""
    pull: bool = True
    """Pull a MAP when a header shows a newer version. [FDP/1 R12]"""
    ae: bool = True
    """Run anti-entropy. [FDP/1 R15]"""
    probe: bool = True
    """Occasionally SYNC with an expired peer, to heal network partitions. [FDP/1 R15]"""
    server_sync: bool = True
    """Renew leases, and SYNC with unknown members in the response. [FDP/1 R16]"""
    ages: bool = True
    """Honour the age of evidence, so that gossip cannot revive a dead peer. [FDP/1 D11]"""


LITERAL = Mechanisms(
    members=False,
    early=False,
    versions=False,
    arq=False,
    reroute=False,
    detect=False,
    pull=False,
    ae=False,
    probe=False,
    server_sync=False,
    ages=False,
)
"""The protocol as published, when combined with `RangePolicy.SUCC`."""


class DiscoverySettings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A participant's timeouts and limits, which must be the same throughout a domain.

    Times are in nanoseconds; the defaults are those of FDP/1.
    """

    heartbeat_min_ns: int = NS_PER_S
    heartbeat_max_ns: int = 1_500 * NS_PER_MS
    """Each heartbeat interval is random between these bounds. An UPDATE restarts it."""
    fail_ns: int = 6 * NS_PER_S
    """Failure-detection timeout: an entry expires when its evidence is older."""
    sync_min_ns: int = 500 * NS_PER_MS
    sync_max_ns: int = NS_PER_S
    """Bounds of the anti-entropy interval, which drops to a tenth after joining and on changes."""
    lease_ns: int = 9 * NS_PER_S
    """Duration of an id's lease. Participants renew every third of it."""
    ack_ns: int = NS_PER_S
    """Base acknowledgement timeout; bytes in flight extend it."""
    rate_bytes_per_s: int = 1_250_000
    """Initial bandwidth estimate for that extension; acknowledgements refine it."""
    sends_max: int = 2
    """Unacknowledged transmissions after which a target is suspected."""
    pull_ns: int = 50 * NS_PER_MS
    """Delay before pulling a MAP that may already be in flight, as after joining."""
    ask_ns: int = NS_PER_S
    """Retry interval for pulls."""
    leave_ns: int = 2 * NS_PER_S
    """Timeout for the acknowledgements of a LEAVE."""
    request_ns: int = NS_PER_S
    """Initial retry interval for id requests."""
    gossip_heartbeats: bool = False
    """Spread heartbeats only by anti-entropy. That is slower, so set `fail_ns` to 9 s."""
    sync_when_quiet: bool = False
    """Suspend fast anti-entropy while broadcasts are still delivering MAPs."""
    reuse_connections: bool = False
    """Broadcast, synchronise and pull through peers that are already connected. [FDP/1 R19]"""
    both_ways_bytes_max: int = 1_024
    """Broadcasts up to this size use BiFDP, larger ones FDP. 0: always FDP; -1: always BiFDP."""
    policy: RangePolicy = RangePolicy.RANK
    maps_bytes_max: int = 512 << 20
    """Total size of stored peer MAPs. A rejected MAP is pulled again when space is freed."""
    pending_bytes_max: int = 32 << 20
    """Size of forwarded JOINs and LEAVEs retained for retransmission; others are sent once."""
    recent_bytes_max: int = 8 << 20
    """Size of UPDATEs retained for rerouting; the oldest are evicted first."""
    mechanisms: Mechanisms = Mechanisms()

    def __post_init__(self) -> None:
        for low, high in (
            ("heartbeat_min_ns", "heartbeat_max_ns"),
            ("sync_min_ns", "sync_max_ns"),
        ):
            if not 0 < getattr(self, low) <= getattr(self, high):
                raise ValueError(
                    f"{low}={getattr(self, low)} and {high}={getattr(self, high)}:"
                    " both must be positive and the first not above the second"
                )
        for name in (
            "fail_ns",
            "lease_ns",
            "ack_ns",
            "rate_bytes_per_s",
            "sends_max",
            "pull_ns",
            "ask_ns",
            "leave_ns",
            "request_ns",
            "maps_bytes_max",
            "pending_bytes_max",
            "recent_bytes_max",
        ):
            if getattr(self, name) <= 0:
                raise ValueError(f"{name}={getattr(self, name)} must be positive")
        if self.both_ways_bytes_max < -1:
            raise ValueError(f"both_ways_bytes_max={self.both_ways_bytes_max} must be -1 or more")


FEW_MESSAGES = DiscoverySettings(
    gossip_heartbeats=True,
    fail_ns=9 * NS_PER_S,
    sync_min_ns=600 * NS_PER_MS,
    sync_max_ns=1_200 * NS_PER_MS,
)
"""The settings of `Participant`. An idle participant sends at most 3 messages per second, including
leases and responses, whatever the domain's size. Decision 0020."""


class BootstrapSettings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The bootstrap server's id space and lease times."""

    id_space: int = 256
    """Ids are 0 … id_space-1, which limits the number of participants."""
    lease_ns: int = 9 * NS_PER_S
    recovery_ns: int | None = None
    """Time for which a server that lost its table issues no ids; None is one lease. [FDP/1 R1]"""

    def __post_init__(self) -> None:
        if not 1 <= self.id_space <= ID_SPACE_MAX:
            raise ValueError(f"id_space={self.id_space} must be from 1 to 2**64")
        if self.lease_ns <= 0:
            raise ValueError(f"lease_ns={self.lease_ns} must be positive")
        if self.recovery_ns is not None and self.recovery_ns < 0:
            raise ValueError(f"recovery_ns={self.recovery_ns} must not be negative")
