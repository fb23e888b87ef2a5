"""Which domain a participant joins, and how."""

import msgspec

from orderwire.base import LocalProtocolError
from orderwire.messaging.discovery.backbone import Backbone
from orderwire.messaging.discovery.core.settings import FEW_MESSAGES, DiscoverySettings
from orderwire.net.addresses import PORT_MAX, is_loopback, split_address
from orderwire.net.deployment import split_list
from orderwire.net.tls import Credentials
from orderwire.net.zookeeper.access import ZookeeperAccess

DEFAULT_LISTEN = "127.0.0.1:0"
GROUP_SIZE = 256
"""Size of the id space. A bootstrap server sets its own."""
JOIN_S = 30.0
"""How long joining a domain may take."""
LIVE_SETTINGS = msgspec.structs.replace(
    FEW_MESSAGES, sync_when_quiet=True, reuse_connections=True, both_ways_bytes_max=0
)
"""Settings for little idle traffic and few connections.

A crashed member expires after 9 s, but stops being a destination as soon as its connection breaks.
"""


class DomainSettings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Which domain to join, and how.  Raises LocalProtocolError on a contradiction."""

    domain: str
    bootstrap: str | None = None
    """`host:port` of the bootstrap server."""
    seeds: tuple[str, ...] = ()
    """`host:port` of long-running members, in place of a server."""
    zookeeper: str | None = None
    """`host:port,…` of a ZooKeeper ensemble, maybe with a path, in place of a server."""
    zookeeper_access: ZookeeperAccess | None = None
    """TLS and user of that ensemble."""
    listen: str = DEFAULT_LISTEN
    """Where discovery listens; data sockets are on the same host."""
    advertise: str | None = None
    """The host, with or without a port, that peers connect to instead of `listen`."""
    data_port: int = 0
    """TCP and UDP port of the data sockets. 0 picks a free one."""
    wish: int | None = None
    """Preferred member id, granted if it is free."""
    credentials: Credentials | None = None
    insecure: bool = False
    join_s: float = JOIN_S
    interest_only: bool = False
    """Advertise endpoints only to members that match one. All members need the same value."""
    gateway: tuple[Backbone, ...] = ()
    """Backbones on which this participant may act as its domain's gateway."""
    discovery: DiscoverySettings = LIVE_SETTINGS
    address: str | None = None
    """`host:port,…` of `orderwire up`, which `locate` replaces with one of its services."""
    mdns: bool = False
    """Find seeds with multicast DNS."""
    observer: bool = False
    """Only list the members, and stay out of their `peers`."""
    rendezvous: str | None = None
    """With `zookeeper`: the bootstrap servers of `orderwire up`, to reach members indirectly."""

    @property
    def is_local(self) -> bool:
        """Whether no method is given, so that members are found on this machine."""
        return not any(self._methods)

    @property
    def _methods(self) -> tuple[object, ...]:
        return self.bootstrap, self.seeds, self.zookeeper, self.address, self.mdns

    def __post_init__(self) -> None:
        empty = "" in self._methods
        if sum(map(bool, self._methods)) > 1 or (self.is_local and empty):
            raise LocalProtocolError(
                f"domain {self.domain!r} needs exactly one of bootstrap='host:port', "
                "seeds=['host:port', …], zookeeper='host:port,…', address='host:port' and "
                "mdns=True, or none of them for this machine only"
            )
        if self.address is not None:
            split_list(self.address)
        if self.is_local and (self.advertise or not is_loopback(split_address(self.listen)[0])):
            raise LocalProtocolError(
                f"local discovery cannot reach other hosts from {self.advertise or self.listen}; "
                "also pass address=, mdns=True, bootstrap=, seeds= or zookeeper="
            )
        if self.is_local and self.gateway:
            raise LocalProtocolError("gateway= needs address=, bootstrap=, seeds= or zookeeper=")
        if self.interest_only and self.gateway:
            raise LocalProtocolError(
                f"domain {self.domain!r} cannot combine interest_only=True with gateway=: a "
                "gateway must know all endpoints of its domain"
            )
        if self.zookeeper_access is not None and not (self.zookeeper or self.address):
            raise LocalProtocolError("zookeeper_access= has no effect without zookeeper=")
        if ":" in split_address(self.listen)[0] and self.mdns:
            raise LocalProtocolError(f"listen={self.listen!r} must be an IPv4 address with mdns=")
        if not 0 <= self.data_port <= PORT_MAX:
            raise LocalProtocolError(f"data_port={self.data_port} must be from 0 to {PORT_MAX}")
