"""The settings and transports of a gateway's backbones."""

import asyncio
import logging
import time
import uuid
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack
from random import Random
from typing import Any, Self

import msgspec

from orderwire.base import NS_PER_MS, LocalProtocolError
from orderwire.messaging.discovery.core.commands import JoinRefused
from orderwire.messaging.discovery.core.effects import Address
from orderwire.messaging.discovery.core.entrance import IdSource, SeedIdSource, ServerIdSource
from orderwire.messaging.discovery.core.fdp import FdpNode
from orderwire.messaging.discovery.core.gateway import (
    Gateway,
    GatewaySettings,
    OnBackbone,
    RoleChanged,
)
from orderwire.messaging.discovery.core.settings import DiscoverySettings
from orderwire.messaging.discovery.core.summaries import CompactSummaries, Matches
from orderwire.messaging.discovery.sockets.gateway_host import GatewayHost
from orderwire.messaging.discovery.sockets.transport import DiscoveryTransport
from orderwire.net.addresses import resolved
from orderwire.net.tls import Credentials

_LOG = logging.getLogger(__name__)

STEP_IN_NS = 2_500 * NS_PER_MS
"""Time allowed for a newly active gateway to join and complete its first exchange."""
JOIN_WARN_S = 10.0
"""A gateway that has no id on a backbone after this long logs a warning."""


class Backbone(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Settings for joining a backbone: a discovery domain whose members are gateways.

    Domains with gateways on the same backbone discover each other's matching endpoints.

    Raises:
        LocalProtocolError: Both or neither of `bootstrap` and `seeds` are set.
    """

    domain: str
    """Name of the backbone. It must differ from those of the domains it connects."""
    bootstrap: str | None = None
    """`host:port` of its bootstrap server."""
    seeds: tuple[str, ...] = ()
    """Instead of `bootstrap`: the `listen` addresses of all gateway candidates of some domains."""
    listen: str = "127.0.0.1:0"
    """`host:port` to listen on. Port 0 picks a free port."""
    advertise: str | None = None
    """`host:port` that other gateways connect to, if it differs from `listen`."""
    credentials: Credentials | None = None
    """Certificates for mutual TLS on the backbone. They may differ from the home domain's."""
    insecure: bool = False
    """Allow a non-loopback address without TLS."""

    def __post_init__(self) -> None:
        if bool(self.bootstrap) == bool(self.seeds):
            raise LocalProtocolError(
                f"backbone {self.domain!r} needs exactly one of bootstrap='host:port' and "
                "seeds=['host:port', …]"
            )


def checked(gateway: Backbone | Sequence[Backbone] | None, home: str) -> tuple[Backbone, ...]:
    """Validate the `gateway=` argument and return its backbones. Raises LocalProtocolError."""
    if gateway is None:
        return ()
    backbones = (gateway,) if isinstance(gateway, Backbone) else tuple(gateway)
    names = [home]
    for each in backbones:
        if not isinstance(each, Backbone):
            raise LocalProtocolError(
                f"gateway={each!r} must be Backbone(domain='…', bootstrap='host:port')"
            )
        if each.domain in names:
            raise LocalProtocolError(
                f"duplicate backbone {each.domain!r} for a gateway of domain {home!r}: each "
                "backbone name must differ from the home domain and from the other backbones"
            )
        names.append(each.domain)
    return backbones


class GatewayState(msgspec.Struct, frozen=True):
    """Status of a gateway candidate, from `Participant.gateway`."""

    acting: bool
    """Whether it is an active gateway. The live candidates with the lowest ids are active."""
    listens: dict[str, Address]
    """Its advertised address on each backbone."""
    ids: dict[str, int | None]
    """Its id on each backbone while it is active; `None` until assigned."""
    domains: tuple[str, ...]
    """Other discovery domains that have a gateway on one of these backbones."""


class Backbones:
    """Owns a gateway's backbone transports, and creates its discovery node on each."""

    def __init__(
        self,
        settings: DiscoverySettings,
        transports: dict[str, DiscoveryTransport],
        entrances: "dict[str, Callable[[str], IdSource]]",
    ) -> None:
        self._settings = settings
        self._transports = transports
        self._entrances = entrances
        self._gateway: Gateway | None = None
        self._timer: asyncio.TimerHandle | None = None

    @classmethod
    async def open(cls, backbones: Sequence[Backbone], settings: DiscoverySettings) -> Self:
        """Bind an address for each backbone. Raises LocalProtocolError, OSError."""
        transports: dict[str, DiscoveryTransport] = {}
        entrances: dict[str, Callable[[str], IdSource]] = {}
        async with AsyncExitStack() as opened:
            for each in backbones:
                server = None if each.bootstrap is None else await resolved(each.bootstrap)
                seeds = tuple([await resolved(seed) for seed in each.seeds])
                transport = await DiscoveryTransport.open(
                    each.listen,
                    domain=each.domain,
                    credentials=each.credentials,
                    advertise=each.advertise,
                    insecure=each.insecure,
                )
                opened.push_async_callback(transport.close)
                transports[each.domain] = transport
                entrances[each.domain] = _entrance_of(transport.address, server, seeds, settings)
            opened.pop_all()
        return cls(settings, transports, entrances)

    def gateway(self, domain: str, entrance: str, home: FdpNode, matches: Matches) -> Gateway:
        """Create the gateway core around `home`. `entrance` describes how to join its domain."""
        # Entries must outlast two failure detections, one in each domain. Each may be late by a
        # quarter of `fail_ns`.
        fail_ns = self._settings.fail_ns
        settings = GatewaySettings(expire_ns=2 * (fail_ns + fail_ns // 4) + STEP_IN_NS)
        names = tuple(self._transports)
        self._gateway = Gateway(
            domain,
            home,
            names,
            self._node,
            settings=settings,
            matches=matches,
            entrance=entrance,
        )
        return self._gateway

    @property
    def state(self) -> GatewayState:
        """The gateway's current status."""
        gateway = self._gateway
        assert gateway is not None, "no gateway has been made"
        listens = {name: each.address for name, each in self._transports.items()}
        return GatewayState(gateway.is_gateway, listens, gateway.ids, gateway.domains)

    @property
    def malformed(self) -> int:
        """Number of invalid MAPs, summaries and details from other gateways."""
        return 0 if self._gateway is None else self._gateway.malformed

    def note(self, indication: object) -> None:
        """Warn if a backbone is full, or is not joined soon after the gateway becomes active."""
        if isinstance(indication, OnBackbone) and isinstance(indication.told, JoinRefused):
            _LOG.warning("cannot get an id on backbone %s: it is full", indication.backbone)
        elif isinstance(indication, RoleChanged) and indication.is_gateway:
            loop = asyncio.get_running_loop()
            self._timer = loop.call_later(JOIN_WARN_S, self._warn_if_not_joined)

    def _warn_if_not_joined(self) -> None:
        for name, identity in self.state.ids.items():
            if identity is None:
                _LOG.warning("could not join backbone %s within %g s", name, JOIN_WARN_S)

    def host(
        self, gateway: Gateway, home: DiscoveryTransport, tell: Callable[[Any], None]
    ) -> GatewayHost:
        """Return a host that runs the gateway. Closing it closes the transports."""
        return GatewayHost(gateway, home, self._transports, tell)

    async def close(self) -> None:
        """Close the transports, unless the host has already done so."""
        if self._timer is not None:
            self._timer.cancel()
        for transport in self._transports.values():
            await transport.close()

    def _node(self, backbone: str, guid: str) -> FdpNode:
        return FdpNode(
            self._transports[backbone].address,
            self._entrances[backbone](guid),
            self._settings,
            Random(uuid.uuid4().hex),
            CompactSummaries(),
        )


def _entrance_of(
    address: Address,
    server: Address | None,
    seeds: tuple[Address, ...],
    settings: DiscoverySettings,
) -> "Callable[[str], IdSource]":
    def make(guid: str) -> IdSource:
        if server is not None:
            # The server treats a repeated GUID as the same incarnation, whose counters would have
            # to continue.
            return ServerIdSource(f"{guid}/{uuid.uuid4().hex}", address, server, settings)
        now_ms = time.time_ns() // NS_PER_MS
        return SeedIdSource(
            guid, address, seeds, settings, Random(uuid.uuid4().hex), started_ms=now_ms
        )

    return make
