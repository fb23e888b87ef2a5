"""Lets a participant with a spool start while the server of its discovery domain is unreachable.

The same holds while certificates are outside their validity period. The participant picks a member
id itself and requests it later. If it gets another one, see `renumbering`.
"""

import asyncio
import contextlib
import logging
import math
import secrets
from collections.abc import Callable
from functools import partial
from typing import Any

from msgspec.structs import replace

from orderwire.base import GROUP_SIZE_MAX, LocalProtocolError, ProcessId
from orderwire.base.errors import SettingsProblem
from orderwire.messaging.discovery.core.commands import Joined
from orderwire.messaging.discovery.discovering import Discovering
from orderwire.messaging.discovery.domain_settings import DEFAULT_LISTEN, GROUP_SIZE, DomainSettings
from orderwire.messaging.discovery.locating import locate
from orderwire.messaging.discovery.refusals import JoinRefusals, JoinRefusedError
from orderwire.messaging.samples import DiscoveryCounters
from orderwire.messaging.transport.endpoint import Endpoint
from orderwire.net.addresses import (
    is_loopback,
    join_address,
    looked_up,
    split_address,
)
from orderwire.net.datagram import Address
from orderwire.net.deployment import Deployment, interface_to_any
from orderwire.net.tls import why_invalid

_LOG = logging.getLogger(__name__)

FIRST_ATTEMPT_S = 3.0
"""How long opening waits for the server."""
ATTEMPT_S = 1.5
PAUSE_S = 0.5
REFUSED_S = 2.0
"""Pause after a refusal, which lasts until a certificate or a setting changes."""


async def offline_settings(settings: DomainSettings) -> DomainSettings:
    """Choose a numeric `listen` without the server. Raises LocalProtocolError, OSError."""
    if settings.address is None:
        settings, _ = await locate(settings)
    _, (host, port) = await looked_up(settings.listen)
    if settings.address is not None and settings.listen == DEFAULT_LISTEN:
        try:
            host = await interface_to_any(settings.address)
        except OSError:  # the interface that will lead there is still down
            host = "::" if settings.address.startswith("[") else "0.0.0.0"
    if not (is_loopback(host) or settings.insecure or settings.credentials is not None):
        raise LocalProtocolError(
            f"this participant would listen on {host} without encryption or authentication; pass "
            "credentials= (--tls-cert), or insecure=True (--insecure) if you trust this network"
        )
    return replace(settings, listen=join_address(host, port))


class LateJoin(Discovering):
    """A member that is alone until it has joined. It records no discovery trace.

    States and transitions:

    - *Alone*, with a provisional id. From `offer_tunnels` on, it tries to join as soon as its
      certificates are valid, and retries after each `OSError`.
    - *Joined* (`problem` is empty), after which it behaves like any `Discovering`.
    - *Excluded* for good, if its settings do not fit the domain. `problem` is a `SettingsProblem`.
    """

    def __init__(
        self,
        name: str,
        settings: DomainSettings,
        *,
        located: Callable[[Deployment], None],
        excluded: Callable[[str], None],
        renumber: Callable[[ProcessId, Callable[[], None]], None],
        **callbacks: Any,
    ) -> None:
        """`settings` are `offline_settings`.

        `excluded(why)` is called if they do not fit the domain. `renumber(id, rename)` is called if
        the domain has another id or size for this member; it calls `rename` to update `names`.
        """
        super().__init__(name, settings, **callbacks)
        size, wish = GROUP_SIZE, settings.wish
        self.id = ProcessId(secrets.randbelow(size) if wish is None else wish % size)
        self.names[:] = [name if each == self.id else f"#{each}" for each in range(size)]
        self._alone = f"has not joined discovery domain {settings.domain!r} yet"
        self.problem = self._alone
        """Why it is not in the domain; empty once it has joined."""
        self._on_located, self._on_excluded, self._renumber = located, excluded, renumber
        self._listen_host = split_address(settings.listen)[0]
        self._joining: asyncio.Task[None] | None = None

    def offer_tunnels(self, endpoint: Endpoint) -> None:
        """Start to join, now that the data sockets exist."""
        self._joining = self._loop.create_task(self._join(endpoint))

    async def _join(self, endpoint: Endpoint) -> None:
        given = self._settings
        while why_invalid(given.credentials):
            await asyncio.sleep(PAUSE_S)
        while True:
            try:
                settings, deployment = await locate(replace(given, join_s=ATTEMPT_S))
                self._settings = replace(settings, join_s=math.inf, wish=self.id)
                if deployment is not None:
                    self._on_located(deployment)
                await self.open()
                break
            except LocalProtocolError as error:
                self._forget_attempt(endpoint)
                self.problem = SettingsProblem(error)
                self._on_excluded(self.problem)
                return
            except OSError as error:
                self._forget_attempt(endpoint)
                before, self.problem = self.problem, f"{self._alone}: {error}"
                is_refused = isinstance(error, JoinRefusedError)
                if is_refused and self.problem != before:
                    _LOG.error("%s; retrying", error)
            await asyncio.sleep(REFUSED_S if is_refused else PAUSE_S)
        self.problem = ""
        _LOG.warning("%s has joined discovery domain %r", self._name, given.domain)
        super().offer_tunnels(endpoint)
        super().tell_address(endpoint.address)

    def _forget_attempt(self, endpoint: Endpoint) -> None:
        """Undo a failed `open`, so that it can be called again."""
        self._host = self._core = self._registry = self._mdns = self.backbones = None
        self._joined = self._loop.create_future()
        self._refusals = JoinRefusals(self._name, self._settings.domain)
        self.expiries.endpoint = endpoint
        for peer in list(self.peers.values()):
            self.table.remove(peer.id, peer.inc)

    def _on_joined(self, joined: Joined) -> None:
        assert self._core is not None
        own, size = ProcessId(joined.id), self._core.roster.id_space
        if not self.problem:
            super()._on_joined(joined)
        elif size > GROUP_SIZE_MAX:
            self._refuse_size(size)
        else:
            if (own, size) != (self.id, len(self.names)):
                self.id = own
                self._renumber(own, partial(self._name_members, own, size))
            if not self._joined.done():
                self._joined.set_result(None)

    async def close(self) -> None:
        """Leave the domain, or stop trying to join it."""
        if not self.problem:
            await super().close()
        elif self._joining is not None:
            self._joining.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await self._joining

    def tell_address(self, address: Address) -> None:
        """Do nothing: the address is announced after joining."""

    def trace(self, *_: Any, **__: Any) -> None:
        """Do nothing."""

    def offers_changed(self) -> None:
        """See `Discovering.offers_changed`."""
        self._announcer.stale = True
        if not self.problem:
            super().offers_changed()

    async def await_announcements(self) -> None:
        """See `Discovering.await_announcements`."""
        if self._host is not None and self._joined.done():
            await super().await_announcements()

    def address_of(self, member: ProcessId) -> Address:
        """See `Discovering.address_of`."""
        return self._listen_host, self._settings.data_port

    def counters(self, data_strangers: int) -> DiscoveryCounters:
        """See `Discovering.counters`."""
        if self._host is not None:
            return super().counters(data_strangers)
        return DiscoveryCounters(
            sent=0,
            received=0,
            unsent=0,
            malformed=0,
            dropped={},
            refused={},
            refused_hosts={},
            data_strangers=data_strangers,
        )

    def connection_failures(self) -> list[str]:
        """See `Discovering.connection_failures`."""
        return [self.problem] if self.problem else super().connection_failures()

    @property
    def listens(self) -> str:
        """See `Discovering.listens`."""
        return self._settings.listen if self._host is None else super().listens

    @property
    def on_one_machine(self) -> bool:
        """See `Discovering.on_one_machine`."""
        return is_loopback(self._listen_host) if self.problem else super().on_one_machine
