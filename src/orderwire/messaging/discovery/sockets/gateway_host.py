"""The host of a gateway: one core on the transports of its home domain and of its backbones."""

import asyncio
from collections.abc import Callable, Mapping
from typing import Any

from orderwire.base import Instant
from orderwire.messaging.discovery.core.commands import Command, Unreachable
from orderwire.messaging.discovery.core.effects import Address, DiscoveryEffects, Post
from orderwire.messaging.discovery.core.gateway import Gateway, GatewayEffects, PostOn
from orderwire.messaging.discovery.sockets.host import DiscoveryHost
from orderwire.messaging.discovery.sockets.transport import DiscoveryTransport

HOME = ""
"""The name of the gateway's side in its home domain. Other sides have their backbone's name."""

Route = Callable[[str, GatewayEffects], DiscoveryEffects]


class _Side:
    """Presents the gateway as an `AddressedCore` to the host of one transport."""

    def __init__(self, gateway: Gateway, name: str, route: Route) -> None:
        self._gateway = gateway
        self._name = name
        self._route = route

    def submit(self, command: Command, now: Instant) -> DiscoveryEffects:
        return self._route(self._name, self._gateway.submit(command, now, self._name))

    def receive(self, source: Address, message: Any, now: Instant) -> DiscoveryEffects:
        effects = self._gateway.receive(source, message, now, self._name)
        return self._route(self._name, effects)

    def wake(self, now: Instant) -> DiscoveryEffects:
        return self._route(self._name, self._gateway.wake(now))

    def next_deadline(self) -> Instant | None:
        """Only the home side runs the gateway's timer."""
        return self._gateway.next_deadline() if self._name == HOME else None


class _SideHost(DiscoveryHost[Command, Any]):
    def apply(self, effects: DiscoveryEffects) -> None:
        """Apply effects that another side's input has caused, and re-arm the timer."""
        self._apply(effects)
        self._timer.rearm()


class GatewayHost(_SideHost):
    """Runs a gateway, with the interface of its home domain's host.

    Each backbone's transport listens from the start. The core drops its messages while this
    participant is not an active gateway.
    """

    def __init__(
        self,
        gateway: Gateway,
        home: DiscoveryTransport,
        backbones: Mapping[str, DiscoveryTransport],
        tell: Callable[[Any], None],
    ) -> None:
        """`backbones` maps each backbone's name to its transport."""
        self.sides: dict[str, _SideHost] = {}
        super().__init__(_Side(gateway, HOME, self._routed), home, tell, unreachable=_unreachable)
        for name, transport in backbones.items():
            self.sides[name] = _SideHost(
                _Side(gateway, name, self._routed), transport, tell, unreachable=_unreachable
            )

    @property
    def hosts(self) -> tuple[DiscoveryHost[Command, Any], ...]:
        """The hosts of the home domain and of the backbones."""
        return (self, *self.sides.values())

    async def close(self) -> None:
        """Stop the core, flush queued messages and close all transports."""
        await asyncio.gather(*(side.close() for side in self.sides.values()))
        await super().close()

    def _routed(self, at: str, effects: GatewayEffects) -> DiscoveryEffects:
        """Return the effects for side `at`, and apply the rest on their own sides."""
        shares: dict[str, DiscoveryEffects] = {at: [], HOME: []}
        for effect in effects:
            if isinstance(effect, PostOn):
                shares.setdefault(effect.backbone, []).append(Post(effect.to, effect.message))
            else:
                shares[HOME].append(effect)
        mine = shares.pop(at)
        for name, share in shares.items():  # Includes HOME, whose timer must be re-armed.
            (self if name == HOME else self.sides[name]).apply(share)
        return mine


def _unreachable(address: Address) -> Command:
    return Unreachable(address=address)
