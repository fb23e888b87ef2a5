"""The replication settings of a partition."""

from enum import Enum

import msgspec

from orderwire.base import NS_PER_MS, NS_PER_S
from orderwire.broker.flush import Flush

THROTTLED_BYTES = 128 << 10
"""Small messages keep throttled traffic close to its rate."""
BULK_RECORDS = 128
BULK_GAP_NS = 4 * NS_PER_MS
"""A round of this many records serves producers that batch. The next one starts no sooner than
this, which is below their usual linger time, so that several requests share its fixed cost."""


class Mode(Enum):
    """The replication protocol of a partition."""

    ACTIVE_STANDBY = "active-standby"
    """The leader appends, and the followers copy its log. [S004:AS]"""
    ACTIVE_ACTIVE = "active-active"
    """The leader assigns offsets and spreads the batches over the replicas. [S004:AA-seq]"""
    ACTIVE_ACTIVE_LANES = "active-active-lanes"
    """Every replica accepts batches into its own lane, and rounds order them. [S004:AA-lane]"""


class Coordination(Enum):
    """How the replicas of an active-active partition agree on a round."""

    RPC = "rpc"
    """The leader sends messages to the members."""
    ZOOKEEPER = "zookeeper"
    """Through the znodes `syncStart`, `syncEnd` and `lock/<id>`, as in the paper."""


class Distribution(Enum):
    """How the leader chooses the replica that first stores a batch. [S004:R1, G16]"""

    SESSION = "session"
    """One replica per producer session."""
    REQUEST = "request"
    """Round-robin per request, as in the paper. Only for acks=1 without idempotence."""


class HolePolicy(Enum):
    """How a round treats offsets that no ISR member has. [S004:R4]"""

    SEAL = "seal"
    """Fill them with a control batch."""
    WAIT = "wait"
    """Wait for the replica that may have them."""


class OrphanPolicy(Enum):
    """How a replica treats its batches that the committed log left out. [S004:R8]"""

    REPUBLISH = "republish"
    QUARANTINE = "quarantine"
    DROP = "drop"


class ReplicationSettings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Timeouts, limits and policies of one partition's replication."""

    min_insync_replicas: int = 2
    """The high watermark does not advance with fewer replicas in the ISR. [S004:4.4]"""
    flush: Flush = Flush.GROUP
    """When a replica acknowledges a batch or a round: with NONE once it is written, otherwise after
    fsync. With MESSAGE, the active-active modes also sync before answering acks=1."""
    sync_interval_ns: int = 1 * NS_PER_S
    sync_max_bytes: int = 4 << 20
    """Pending bytes that start a round."""
    sync_min_gap_ns: int = 0
    """Least time between the starts of two rounds. Writes that arrive during a round share the
    next one even without a gap."""
    sync_on_fetch: bool = True
    """Whether a fetch that waits at the high watermark starts a round. [S004:R9]"""
    eager_copy: bool = True
    """Whether a stored batch is sent to the peers before a round requests it. [S004:R10]"""
    round_timeout_ns: int = 2 * NS_PER_S
    """A member that takes longer to respond is removed from the ISR. [S004:R5]"""
    link_grace_ns: int = 200 * NS_PER_MS
    """A member disconnected for this long leaves the ISR. Lanes ignore this. [S004:R5]"""
    hole_timeout_ns: int = 0
    """How long a hole waits for its owner before it is sealed."""
    hole_policy: HolePolicy = HolePolicy.SEAL
    orphan_policy: OrphanPolicy = OrphanPolicy.REPUBLISH
    distribution: Distribution = Distribution.SESSION
    coordination: Coordination = Coordination.RPC
    pending_bytes_max: int = 256 << 20
    """Most bytes that may wait for a round. Further produce requests are refused."""
    waiting_requests_max: int = 100_000
    """Most produce requests that may wait for a round or for a replica."""
    message_bytes_max: int = 8 << 20
    """Most record bytes in one message to another replica, unless a single batch is larger."""
    throttled: bool = False
    """Whether the rate at which replicas catch up may be limited."""

    @property
    def copy_bytes(self) -> int:
        """Record bytes in one message to a replica that is catching up."""
        return (
            min(self.message_bytes_max, THROTTLED_BYTES)
            if self.throttled
            else self.message_bytes_max
        )

    def gap_after(self, records: int) -> int:
        """Return the least time from the start of a round of this size to the next. [S004:R9]"""
        return max(self.sync_min_gap_ns, BULK_GAP_NS if records >= BULK_RECORDS else 0)

    def changed_to(self, wanted: "ReplicationSettings") -> "ReplicationSettings":
        """Return the settings that a running replica adopts from `wanted`. `flush`, `coordination`
        and the limits on buffers and messages stay as they were when it was opened."""
        return msgspec.structs.replace(
            wanted,
            flush=self.flush,
            coordination=self.coordination,
            pending_bytes_max=self.pending_bytes_max,
            waiting_requests_max=self.waiting_requests_max,
            message_bytes_max=self.message_bytes_max,
        )
