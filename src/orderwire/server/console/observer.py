"""Finds the participants and sends them requests.

The console joins discovery as an observer. It has no data sockets, so it is never a destination,
a clock source or a member of a total-order group.
"""

import asyncio
from collections.abc import Mapping

import msgspec
from msgspec.structs import replace

from orderwire.base import RemoteProtocolError
from orderwire.messaging.discovery.discovering import Discovering
from orderwire.messaging.discovery.domain_settings import DomainSettings
from orderwire.messaging.discovery.locating import locate
from orderwire.messaging.discovery.peers import Peer
from orderwire.messaging.discovery.sockets.local import has_local_members
from orderwire.messaging.transport.query import query
from orderwire.net.addresses import join_address, looked_up

RESPONSE_S = 2.0


class ObservedMember(msgspec.Struct):
    """A participant and its data address."""

    name: str
    address: str
    peer: Peer | None = None


class Observer:
    """The participants of a discovery domain, or those of a static member list."""

    def __init__(self, settings: DomainSettings, members: Mapping[str, str]) -> None:
        self._settings = settings
        self._members = members
        self._discovering: Discovering | None = None
        self._local = False
        self._excluded = False

    async def members(self, follows: tuple[str, ...] = ()) -> list[ObservedMember]:
        """Join if necessary, and announce the followed patterns. Raises OrderwireError, OSError."""
        return [ObservedMember(*each) for each in self._members.items()] or [
            ObservedMember(peer.name, join_address(*peer.address), peer)
            for peer in await self._peers(follows)
            if peer.address is not None
        ]

    async def request(self, member: ObservedMember, request: bytes = b"") -> bytes:
        """Return a member's response. Raises OrderwireError, OSError."""
        try:
            async with asyncio.timeout(RESPONSE_S):
                _, address = await looked_up(member.address)
                data, identity = await query(address, self._settings.credentials, request=request)
        except TimeoutError:
            raise TimeoutError(f"no response within {RESPONSE_S:g} s") from None
        except ConnectionRefusedError:
            raise ConnectionRefusedError("connection refused; it is not running") from None
        if identity is not None and not identity.allows_name(member.name):
            raise RemoteProtocolError(f"its certificate is for {identity.name!r}")
        return data

    async def leave(self) -> None:
        """Leave the discovery domain."""
        discovering, self._discovering = self._discovering, None
        if discovering is not None:
            await discovering.close()

    async def _peers(self, follows: tuple[str, ...]) -> list[Peer]:
        if self._excluded:  # as a rule, because the members use the other value
            self._excluded = False
            self._settings = replace(self._settings, interest_only=not self._settings.interest_only)
            await self.leave()
        # An occupied local domain would keep new participants from joining a later `orderwire up`.
        if self._local and not follows and self._discovering and not self._discovering.peers:
            await self.leave()
        if self._discovering is None:
            settings, _ = await locate(self._settings)
            self._local = settings.is_local
            if self._local and not follows and not has_local_members(settings.domain):
                return []
            name = "console"
            discovering = Discovering(
                name
                if settings.credentials is None
                else settings.credentials.identity.qualify(name),
                settings,
                found=lambda _: None,
                lost=lambda _: None,
                failed=lambda _: setattr(self, "_excluded", True),
            )
            discovering.follows = follows
            await discovering.open()
            self._discovering = discovering
            await discovering.await_announcements()
        elif self._discovering.follows != follows:
            self._discovering.follows = follows
            self._discovering.offers_changed()
        return list(self._discovering.peers.values())
