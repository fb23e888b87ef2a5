"""The base of a replica: one partition at one broker, in any replication mode."""

from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Any, Protocol

from orderwire.base import Instant
from orderwire.broker.log import PartitionLog, Refused, StorageError
from orderwire.broker.replication.durable_state import DurableState
from orderwire.broker.replication.effects import Effects
from orderwire.broker.replication.leadership import Leadership
from orderwire.broker.replication.settings import ReplicationSettings
from orderwire.broker.replication.view import BrokerId, PartitionView
from orderwire.kafka.error_codes import ErrorCode
from orderwire.kafka.parts import Buffer

MARKER_CONNECTION = -1
"""Passed to `produce` as the connection of transaction markers, which no client may write."""
NOT_LEADER = Refused(ErrorCode.NOT_LEADER_OR_FOLLOWER, "this broker is not the leader")
TRANSFERRING = Refused(ErrorCode.NOT_LEADER_OR_FOLLOWER, "a leadership transfer is in progress")


class SyncWork(Protocol):
    """Pending disk writes, which may run in a worker thread."""

    def run(self) -> None:
        """Write and sync.  Raises StorageError."""
        ...


class BrokerReplica(ABC):
    """A state machine over a partition's files, without network, ZooKeeper or clock.

    All calls come from one thread. At each start, the broker rebuilds the replica from its files
    and first calls `viewed`, with a view at least as new as any that an earlier process saw.
    Only the active-active mode acts on `wanted`, `locked` and `sync_end_seen`.
    """

    log: PartitionLog
    """The main log. It has no gaps, and is committed below `high_watermark`."""

    def __init__(
        self,
        me: BrokerId,
        settings: ReplicationSettings,
        state: DurableState,
        is_connected: Callable[[BrokerId], bool],
    ) -> None:
        self.me = me
        self.settings = settings
        self._state = state
        self.leadership = Leadership(
            me, settings.round_timeout_ns, state, is_connected, self._confirms, self._min_insync
        )

    @abstractmethod
    def _confirms(self, member: BrokerId) -> bool:
        """As recovered leader, return whether a member is known to have the committed records."""

    def _min_insync(self) -> int:
        return self.settings.min_insync_replicas

    @property
    @abstractmethod
    def high_watermark(self) -> int:
        """The offset after the last committed record. Consumers read only below it. [S004:R6]"""

    @property
    def view(self) -> PartitionView | None:
        """The newest view received."""
        return self.leadership.view

    @property
    @abstractmethod
    def takes_produce(self) -> bool:
        """Whether `produce` would accept a batch now."""

    @property
    def is_blank(self) -> bool:
        """Whether the log may lack committed records, which bars election even from the ISR."""
        return self._state.is_blank

    @property
    def serves_fetch(self) -> bool:
        """Whether consumers may read here, which requires ISR membership. [S004:4.7]"""
        return self.leadership.in_sync

    @property
    @abstractmethod
    def assigned_end(self) -> int:
        """The offset after the last one known to be assigned. A fetch beyond is out of range."""

    @abstractmethod
    def viewed(self, view: PartitionView, now: Instant) -> Effects:
        """Apply ZooKeeper's state: at the start, on every change, and after each attempt by this
        replica to change it. Stale views are ignored."""

    @abstractmethod
    def configure(self, settings: ReplicationSettings, now: Instant) -> Effects:
        """Apply new settings, as far as `ReplicationSettings.changed_to` allows."""

    @abstractmethod
    def session_lost(self, now: Instant) -> Effects:
        """Step down at once, because the ZooKeeper session has ended or may have. [S004:4.6]"""

    @abstractmethod
    def connected(self, broker: BrokerId, now: Instant) -> Effects:
        """Handle a new connection to a peer's broker. Nothing has been sent over it yet."""

    @abstractmethod
    def disconnected(self, broker: BrokerId, now: Instant) -> Effects:
        """Handle the loss of a broker's znode, or of a connection and its messages in flight."""

    def congested(self, now: Instant) -> Effects:
        """Extend the members' deadlines, because a link between replicas has a backlog."""
        self.leadership.congested(now)
        return []

    @abstractmethod
    def ended(self, broker: BrokerId, now: Instant) -> Effects:
        """Stop waiting for a broker whose process has exited, until it reconnects."""

    @abstractmethod
    def produce(
        self, token: int, connection: int, records: Buffer, acks: int, now: Instant
    ) -> Effects:
        """Accept a request's batches for this partition. Exactly one `Answer` follows, now or
        later.

        `acks` is 1 or −1; for acks=0 the runtime passes 1 and drops the response. `records` is
        valid only during the call. `connection` identifies the session of a producer without an id.
        """

    @abstractmethod
    def forget(self, token: int) -> None:
        """Drop the response to a request whose client no longer waits."""

    def wanted(self, now: Instant) -> Effects:
        """Handle a consumer's fetch that waits at the high watermark. [S004:R9]"""
        return []

    @abstractmethod
    def start_moved(self, now: Instant) -> Effects:
        """As leader, notify the followers at once that the log start offset has advanced."""

    @abstractmethod
    def hand_over(self, to: BrokerId, now: Instant) -> Effects:
        """Transfer leadership to a member: refuse new writes, answer the accepted ones, and resign
        once all are committed. On a timeout, remain leader."""

    def locked(self, now: Instant) -> Effects:
        """Handle a new child of the `lock` znode, which requests a round. [S004:R9]"""
        return []

    def sync_end_seen(self, end: int, epoch: int, round_number: int, now: Instant) -> Effects:
        """Handle a write to the `syncEnd` znode (`Coordination.ZOOKEEPER`)."""
        return []

    @abstractmethod
    def receive(self, source: BrokerId, message: Any, now: Instant) -> Effects:
        """Handle a message from another replica. Raises RemoteProtocolError."""

    @abstractmethod
    def begin_sync(self, now: Instant) -> SyncWork | None:
        """Return the writes that are not durable yet, or None if there are none."""

    @abstractmethod
    def end_sync(self, work: SyncWork, now: Instant, error: StorageError | None = None) -> Effects:
        """Complete the work of `begin_sync`. After an error, the broker stops."""

    @abstractmethod
    def wake(self, now: Instant) -> Effects:
        """Act on every deadline at or before `now`."""

    @abstractmethod
    def next_deadline(self) -> Instant | None:
        """Return when `wake` is next due."""

    @abstractmethod
    def status(self) -> dict[str, Any]:
        """Return the fields of `orderwire cluster status`: role, epoch, isr, sync_start (S),
        sync_end (E, or S if no round is open), rounds, sealed, orphans, pending_bytes and lag."""

    @abstractmethod
    def close(self) -> None:
        """Shut down cleanly and close the files."""
