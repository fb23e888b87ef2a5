"""Connection attempts: their direction, retries and fallback to a tunnel.

The lower id of a pair dials. If that takes long, the higher id dials too, so it suffices that
either can reach the other. Failing that, they request a tunnel, the lower id first.
"""

import asyncio
import contextlib
import os
import socket
from collections.abc import Awaitable, Callable, Mapping
from functools import partial

from orderwire.base import ProcessId
from orderwire.base.backoff import Backoff
from orderwire.net.addresses import is_loopback, join_address, source_for
from orderwire.net.connecting import attach_connected, connect
from orderwire.net.datagram import Address

REVERSE_S = 0.25
"""How long the higher id waits before it dials."""
TUNNEL_S = 1.0
TUNNEL_PAUSE_MAX_S = 4.0
"""The wait before the first request for a tunnel, and the longest between two."""
REVERSE_TUNNEL_S = 2.0
"""The first wait of the higher id, whose peer may not have noticed that a connection is dead."""
REFUSALS_BEFORE_TUNNEL = 6
"""After this many, the member's private address probably belongs to another process here."""

_CONNECT_PAUSES_S = (0.02, 0.05, 0.1, 0.2, 0.5, 1.0)
_CONNECT_WAIT_S = 3.0


class MemberDialler:
    """Connects to each member that `wanted(peer)`, until `stop`.

    `protocol(peer, tunnelled)` returns the protocol of a new connection.
    """

    def __init__(
        self,
        me: ProcessId,
        own_host: str,
        addresses: Mapping[ProcessId, Address],
        wanted: Callable[[ProcessId], bool],
        protocol: Callable[[ProcessId, bool], asyncio.BaseProtocol],
    ) -> None:
        self.open_tunnel: Callable[[ProcessId], Awaitable[socket.socket]] | None = None
        """Returns a socket that leads to a member through a third party. Raises OSError."""
        self.failures: dict[ProcessId, str] = {}
        """Why the last attempt did not reach a member's address."""
        self.refused: dict[ProcessId, int] = {}
        """Consecutive failed handshakes. The member may not have discovered this one yet."""
        self._me = me
        self._own_host = own_host
        self._addresses = addresses
        self._wanted = wanted
        self._protocol = protocol
        self._loop = asyncio.get_running_loop()
        self._dialling: dict[ProcessId, asyncio.Task[None]] = {}
        self._tunnelling: dict[ProcessId, asyncio.Task[None]] = {}
        self._redials: dict[ProcessId, asyncio.TimerHandle] = {}

    def renumber(self, me: ProcessId) -> None:
        """Take another member id, before there is any peer."""
        self._me = me

    def start(self, peer: ProcessId, *, reverses: bool) -> None:
        """Begin to connect. `reverses`: the peer accepts a connection from the higher id."""
        is_local = is_loopback(self._own_host) and is_loopback(self._addresses[peer][0])
        if self._me < peer:
            self._dial(peer)
        elif reverses and not is_local:
            self._dial_later(peer, REVERSE_S)
        else:
            return
        if self.open_tunnel is not None and peer not in self._tunnelling:
            self._tunnelling[peer] = self._loop.create_task(self._tunnel(peer, self.open_tunnel))

    def stop(self, peer: ProcessId) -> None:
        """End all attempts: the member is connected, or has been removed."""
        self.failures.pop(peer, None)
        self.refused.pop(peer, None)
        for pending in (self._dialling, self._tunnelling, self._redials):
            if (each := pending.pop(peer, None)) is not None:
                each.cancel()

    def hurry(self, peer: ProcessId) -> None:
        """Skip the delay before the next attempt."""
        if self._me < peer and peer in self._redials and peer not in self._dialling:
            self._dial(peer)

    def was_refused(self, peer: ProcessId) -> None:
        """Dial again after a connection that ended in its handshake."""
        if self._wanted(peer):
            refused = self.refused.get(peer, 0)
            self.refused[peer] = refused + 1
            self._dial_later(peer, _pause_s(refused))

    async def close(self) -> None:
        """Cancel all connection attempts, and wait until they have ended."""
        tasks = [*self._dialling.values(), *self._tunnelling.values()]
        for peer in self._addresses:
            self.stop(peer)
        await asyncio.gather(*tasks, return_exceptions=True)

    def _dial(self, peer: ProcessId, attempt: int = 0) -> None:
        if (timer := self._redials.pop(peer, None)) is not None:
            timer.cancel()
        if not self._wanted(peer):
            return
        if (running := self._dialling.get(peer)) is None:
            self._dialling[peer] = self._loop.create_task(self._connect(peer, attempt))
        else:  # its connection may have ended already, although the attempt will report success
            running.add_done_callback(partial(self._dial_after, peer))

    def _dial_after(self, peer: ProcessId, ended: "asyncio.Task[None]") -> None:
        if not ended.cancelled() and self._wanted(peer):
            self._dial_later(peer, 0)

    def _dial_later(self, peer: ProcessId, pause_s: float, attempt: int = 0) -> None:
        if peer not in self._redials:
            self._redials[peer] = self._loop.call_later(pause_s, self._dial, peer, attempt)

    async def _connect(self, peer: ProcessId, attempt: int) -> None:
        host, port = self._addresses[peer]
        try:
            async with asyncio.timeout(_CONNECT_WAIT_S):
                await connect(
                    partial(self._protocol, peer, False),
                    host,
                    port,
                    local_addr=source_for(self._own_host, host),
                )
            self.failures.pop(peer, None)
        except OSError as error:
            why = os.strerror(error.errno) if error.errno else str(error) or "no response"
            self.failures[peer] = f"{join_address(host, port)}: {why}"
            self._dial_later(peer, _pause_s(attempt), attempt + 1)
        finally:
            if self._dialling.get(peer) is asyncio.current_task():
                del self._dialling[peer]

    async def _tunnel(
        self, peer: ProcessId, open_tunnel: Callable[[ProcessId], Awaitable[socket.socket]]
    ) -> None:
        backoff = Backoff(TUNNEL_S if self._me < peer else REVERSE_TUNNEL_S, TUNNEL_PAUSE_MAX_S)
        while True:
            await asyncio.sleep(backoff.next())
            elsewhere = self.refused.get(peer, 0) >= REFUSALS_BEFORE_TUNNEL
            if elsewhere or peer in self._dialling or peer in self.failures:
                with contextlib.suppress(OSError):
                    tunnel = await open_tunnel(peer)
                    await attach_connected(partial(self._protocol, peer, True), tunnel)


def _pause_s(attempts: int) -> float:
    """Return the delay after this many consecutive failures."""
    return _CONNECT_PAUSES_S[min(attempts, len(_CONNECT_PAUSES_S) - 1)]
