"""Becoming a member of a cluster: the driver, the internal listener, and each mode's replicas."""

import secrets
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from orderwire.base import NS_PER_S, Instant, LocalProtocolError
from orderwire.broker.cluster.driver import ZookeeperDriver
from orderwire.broker.cluster.dynamic_config import SharedConfig
from orderwire.broker.cluster.frames import ReplicationCodec
from orderwire.broker.cluster.metadata import LocalMetadata
from orderwire.broker.cluster.replicas import MESSAGES, open_replica
from orderwire.broker.cluster.session import SessionKeyFile
from orderwire.broker.log import Storage
from orderwire.broker.replica_manager.replicas import ReplicaOf
from orderwire.broker.replication.replica import BrokerReplica
from orderwire.broker.replication.view import BrokerId
from orderwire.broker.server.cluster_host import ClusterHost
from orderwire.broker.server.history_options import HistoryOptions
from orderwire.net.addresses import is_loopback
from orderwire.net.tls import Credentials
from orderwire.net.zookeeper.access import ZookeeperAccess
from orderwire.net.zookeeper.client import ClientSettings

if TYPE_CHECKING:
    from orderwire.broker.server.cluster_history import ClusterHistory


class ClusterOptions(msgspec.Struct, frozen=True, kw_only=True):
    """How a broker joins a cluster.  Raises LocalProtocolError."""

    zookeeper: str
    """ZooKeeper connection string, with an optional chroot."""
    session_ns: int = 6 * NS_PER_S
    """ZooKeeper session timeout, after which an unresponsive broker counts as failed."""
    access: ZookeeperAccess | None = None
    internal_host: str = "127.0.0.1"
    internal_port: int = 0
    """Port of the inter-broker listener. 0 picks a free one."""
    internal_advertised: tuple[str, int] | None = None
    """The address advertised to other brokers, if it differs from the listener's."""
    internal_tls: Credentials | None = None
    insecure: bool = False
    """Allow a non-loopback internal listener without TLS."""
    history: HistoryOptions | None = None
    """Where to publish this broker's replication history. None disables it."""

    def __post_init__(self) -> None:
        if not (is_loopback(self.internal_host) or self.insecure or self.internal_tls is not None):
            raise LocalProtocolError(
                f"{self.internal_host} is reachable from other machines, and without TLS the "
                "internal listener neither encrypts nor authenticates; listen on 127.0.0.1, pass "
                "--internal-cert, --internal-key and --internal-ca, or pass --insecure"
            )


class ClusterJoining:
    """Creates the components with which a broker joins its cluster."""

    def __init__(self, options: ClusterOptions, me: int) -> None:
        self._options = options
        self._me = BrokerId(me)

    async def join(self, data: Path) -> ClusterHost:
        """Open the internal listener. Start the returned host once the client listeners are bound.

        The caller has locked the data directory `data`, so no other process runs this broker.
        """
        options = self._options
        incarnation = secrets.token_hex(8)
        metadata = LocalMetadata(data, self._me)
        dynamic = SharedConfig()
        driver = ZookeeperDriver(
            options.zookeeper,
            self._me,
            incarnation,
            client=ClientSettings(session_ns=options.session_ns, outlasts_outage=True),
            access=options.access,
            kept=SessionKeyFile(data, options.zookeeper),
            metadata=metadata,
            dynamic=dynamic,
        )
        host = ClusterHost(
            self._me,
            driver,
            incarnation,
            ReplicationCodec(MESSAGES),
            tls=options.internal_tls,
            advertised=options.internal_advertised,
            history=self._history(data, incarnation),
            metadata=metadata,
            dynamic=dynamic,
        )
        await host.links.listen(options.internal_host, options.internal_port)
        return host

    def _history(self, data: Path, incarnation: str) -> "ClusterHistory | None":
        if self._options.history is None:
            return None
        from orderwire.broker.server.cluster_history import (
            ClusterHistory,  # imports Arrow and Kafka
        )

        return ClusterHistory(self._options.history, data, self._me, incarnation)

    def open_replica(self, of: ReplicaOf, storage: Storage, now: Instant) -> BrokerReplica:
        """Open this broker's replica of a partition.  Raises StorageError."""
        return open_replica(of, storage, self._me, now)
