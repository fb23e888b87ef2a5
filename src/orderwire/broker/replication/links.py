"""Track which peers of a replica are reachable."""

import msgspec

from orderwire.base import Instant
from orderwire.broker.replication.settings import ReplicationSettings
from orderwire.broker.replication.view import BrokerId


class ReplicaHello(msgspec.Struct, frozen=True, array_like=True, tag="hello", gc=False):
    """The handshake on a new connection: the sender's replica of the partition is open."""

    epoch: int
    """The sender's highest known epoch."""
    answer: bool
    """Whether the sender has received nothing from the peer yet and needs a `ReplicaHello` back."""


class ReplicaLinks:
    """The connection state of each peer replica.

    A connection between brokers is not enough, because a broker drops messages for a replica that
    it has not opened yet. A peer is *up* once one of its messages arrives on the current
    connection, so every peer that is up is also connected.
    """

    def __init__(self) -> None:
        self._connected: set[BrokerId] = set()
        self._up: set[BrokerId] = set()
        self._down_since: dict[BrokerId, Instant] = {}
        self._ended: set[BrokerId] = set()
        """Peers whose process is known to have exited. None of them is connected."""

    def up(self, broker: BrokerId) -> bool:
        """Return whether the peer's replica is reachable."""
        return broker in self._up

    def is_connected(self, broker: BrokerId) -> bool:
        """Return whether the peer's broker is connected, even if its replica is not up."""
        return broker in self._connected

    def connected(self, broker: BrokerId) -> None:
        """Record a new connection. The peer is not up until `heard`."""
        self._connected.add(broker)
        self._ended.discard(broker)

    def heard(self, broker: BrokerId) -> bool:
        """Record a message from the peer; return whether it brought the peer up."""
        if broker in self._up or broker not in self._connected:
            return False
        self._up.add(broker)
        self._down_since.pop(broker, None)
        return True

    def disconnected(self, broker: BrokerId, now: Instant) -> bool:
        """Record a closed connection; return whether the peer was up."""
        self._connected.discard(broker)
        up = broker in self._up
        self._up.discard(broker)
        self._down_since.setdefault(broker, now)
        return up

    def ended(self, broker: BrokerId) -> None:
        """Record that the peer's process has exited, which cancels its grace period."""
        if broker not in self._connected:
            self._ended.add(broker)

    def silent_since(self, broker: BrokerId, now: Instant) -> Instant:
        """Return since when a peer has been down. If that is unknown, start counting now."""
        return self._down_since.setdefault(broker, now)

    def silent_until(
        self, broker: BrokerId, now: Instant, settings: ReplicationSettings
    ) -> Instant:
        """Return when a member that is down counts as failed. A connected broker gets a round
        timeout, because it opens its replicas one by one."""
        grace = 0 if broker in self._ended else settings.link_grace_ns
        if broker in self._connected:
            grace = max(grace, settings.round_timeout_ns)
        return Instant(self.silent_since(broker, now) + grace)

    def look_anew(self) -> None:
        """Restart the grace period of every peer that is down."""
        self._down_since.clear()
