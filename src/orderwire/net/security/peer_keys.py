"""Ties a member's datagram keys, which the keyring stores by address, to its stream."""

import asyncio
from collections.abc import Callable
from typing import TYPE_CHECKING

from orderwire.base import ProcessId
from orderwire.net.datagram import Address
from orderwire.net.identity import Identity

if TYPE_CHECKING:
    from orderwire.net.security.keyring import Keyring


class PeerKeys:
    """Keys expire after their stream, because only a stream checks the member's certificate."""

    def __init__(self) -> None:
        self.keyring: Keyring | None = None
        """None without encryption."""
        self._addresses: dict[ProcessId, Address] = {}
        self._owners: dict[Address, ProcessId] = {}
        """The member whose keys each address has. Another id may take over an address."""
        self._expiries: dict[ProcessId, asyncio.TimerHandle] = {}

    def _keyed_address(self, peer: ProcessId) -> Address | None:
        address = self._addresses.get(peer)
        return address if address is not None and self._owners.get(address) == peer else None

    def move(self, peer: ProcessId, address: Address) -> None:
        """Set the address of a member's datagrams. Its keys follow it."""
        old, self._addresses[peer] = self._keyed_address(peer), address
        if self.keyring is not None and old is not None:
            self._owners[address] = self._owners.pop(old)
            self.keyring.move(old, address)

    def connect(self, peer: ProcessId, identity: Identity, send: Callable[[bytes], object]) -> None:
        """Start the key exchange on a new stream."""
        assert self.keyring is not None
        if (timer := self._expiries.pop(peer, None)) is not None:
            timer.cancel()
        self._owners[self._addresses[peer]] = peer
        self.keyring.connect(self._addresses[peer], identity, send)

    def add_key(self, peer: ProcessId, content: memoryview) -> None:
        """Process a KEY frame."""
        if self.keyring is not None and (address := self._keyed_address(peer)) is not None:
            self.keyring.add_key(self.keyring.sessions[address], content)

    def discard_later(self, peer: ProcessId, delay_s: float) -> None:
        """Discard a member's keys unless it reconnects within this time."""
        if self.keyring is not None:
            loop = asyncio.get_running_loop()
            self._expiries[peer] = loop.call_later(delay_s, self.discard, peer)

    def discard(self, peer: ProcessId) -> None:
        """Discard a member's keys now."""
        if (timer := self._expiries.pop(peer, None)) is not None:
            timer.cancel()
        if self.keyring is not None and (address := self._keyed_address(peer)) is not None:
            del self._owners[address]
            self.keyring.detach(address)

    def remove(self, peer: ProcessId) -> None:
        """Discard a member's keys and its address."""
        self.discard(peer)
        self._addresses.pop(peer, None)
