"""Accepts inbound connections, limits their number and evicts stalled handshakes."""

import asyncio
import contextlib
import logging
import socket
import ssl
from collections import Counter
from collections.abc import Callable
from functools import partial

from orderwire.messaging.discovery.sockets.faults import LinkFault, Reason
from orderwire.messaging.discovery.sockets.frames import FrameKind, frame
from orderwire.messaging.discovery.sockets.rendezvous import TICKET_BYTES
from orderwire.messaging.discovery.sockets.securing import secure
from orderwire.messaging.discovery.sockets.settings import TransportSettings, seconds
from orderwire.messaging.discovery.sockets.stream import DiscoveryStream
from orderwire.net.acceptor import Acceptor
from orderwire.net.addresses import unmapped
from orderwire.net.connecting import attach_accepted
from orderwire.net.security.tls_layer import explain
from orderwire.net.tls import Credentials

_LOG = logging.getLogger(__name__)

_BACKLOG = 1_024
_GRACE_S = 0.2
"""A younger handshake is never evicted, however many connections are waiting."""
_KEYS_MAX = 4_096
_OTHERS = "others"
_TUNNEL_HEAD = frame(FrameKind.TUNNEL, bytes(TICKET_BYTES))[:-TICKET_BYTES]


class BoundedCounter(Counter[str]):
    """A counter with a bounded number of keys. Further keys are counted together as "others"."""

    def note(self, key: str, count: int = 1) -> int:
        """Add to a key's count, and return the new count."""
        if key not in self and len(self) >= _KEYS_MAX:
            key = _OTHERS
        self[key] += count
        return self[key]


class DiscoveryListener:
    """A listening socket and its accepted connections."""

    def __init__(
        self,
        listening: socket.socket,
        make: Callable[[], DiscoveryStream],
        settings: TransportSettings,
        context: ssl.SSLContext | None,
    ) -> None:
        self.refusals = BoundedCounter()
        self.last_refusal = ""
        """The host and reason of the latest refusal. `refusals` counts them by host."""
        self.faults: Counter[LinkFault] = Counter()
        """Connections refused or closed because of a peer's error, by category."""
        self.enter_tunnel: Callable[[bytes, socket.socket], bool] = lambda ticket, accepted: False
        self._credentials = None if context is None else Credentials(context, context)
        self._is_secured = context is not None
        self._listening = listening
        self._make = make
        self._settings = settings
        self._acceptor = Acceptor(self._admit, None, seconds(settings.hello_ns), self._ready)
        self._acceptor.listening = listening
        self._loop = asyncio.get_running_loop()
        self._open = 0
        self._unidentified: dict[asyncio.Task[None] | DiscoveryStream, tuple[str, float]] = {}
        """Host and start time of each unidentified connection. During TLS, the key is its task."""
        self.tasks = self._acceptor.tasks

    def start(self) -> None:
        """Start accepting connections."""
        self._listening.listen(_BACKLOG)
        self._acceptor.start()

    async def close(self) -> None:
        """Stop accepting, and cancel the TLS handshakes in progress."""
        self._acceptor.close()
        await self._acceptor.wait_closed()

    def opened(self, stream: DiscoveryStream) -> None:
        """Track a connection as unidentified until its handshake arrives."""
        assert stream.attempt is not None
        self._unidentified.pop(stream.attempt, None)
        self._unidentified[stream] = stream.source, stream.opened

    def known(self, stream: DiscoveryStream) -> None:
        """Record that a connection's peer has identified itself."""
        self._unidentified.pop(stream, None)

    def gone(self, stream: DiscoveryStream) -> None:
        """Stop counting a closed connection."""
        self._unidentified.pop(stream, None)
        self._open -= 1

    def refuse(self, host: str, fault: LinkFault, why: str) -> None:
        """Count and log why a connection is closed."""
        self.faults[fault] += 1
        self.last_refusal = f"{host}: {why}"
        count = self.refusals.note(host)
        if count.bit_count() == 1:  # the 1st, 2nd, 4th, …: a flood stays readable
            _LOG.warning("closed a connection from %s (%d so far): %s", host, count, why)

    def _ready(self, accepted: int) -> bool:
        if len(self._unidentified) < self._settings.unknown_max:
            return True
        if accepted:  # evict only when the loop reports that another connection is waiting
            return False
        if not self._evict():
            self._acceptor.pause(_GRACE_S)
            return False
        return True

    def _admit(self, accepted: socket.socket, host: str) -> None:
        host = unmapped(host)
        if self._open >= self._settings.inbound_max:
            accepted.close()
            self.refuse(
                host,
                LinkFault.TOO_MANY,
                f"connection limit reached: {self._open} connections are open",
            )
            return
        self._open += 1
        stream = self._make()
        start = partial(self._start, stream)
        task = stream.attempt = self._acceptor.connect(accepted, lambda: stream, start)
        self._unidentified[task] = host, self._loop.time()
        task.add_done_callback(partial(self._on_accept_done, stream, accepted, host))

    async def _start(self, stream: DiscoveryStream, accepted: socket.socket) -> bool:
        """Attach the stream in place of the acceptor, which would use asyncio's TLS."""
        if not await self._screen(accepted):
            attach = partial(attach_accepted, accepted=accepted)
            timeout_s = seconds(self._settings.hello_ns)
            await secure(attach, lambda: stream, self._credentials, timeout_s, server=True)
        return True

    async def _screen(self, accepted: socket.socket) -> bool:
        """Look at the first bytes, before TLS; return whether the connection is dealt with."""
        readable = asyncio.Event()
        self._loop.add_reader(accepted.fileno(), readable.set)
        try:
            async with asyncio.timeout(seconds(self._settings.hello_ns)):
                await readable.wait()
        finally:
            self._loop.remove_reader(accepted.fileno())
        with contextlib.suppress(OSError):
            head = accepted.recv(len(_TUNNEL_HEAD), socket.MSG_PEEK)
            if not head and self._is_secured:  # a port check, not a failed handshake
                return True
            if head == _TUNNEL_HEAD:
                ticket = accepted.recv(len(head) + TICKET_BYTES)[len(head) :]
                if not self.enter_tunnel(ticket, accepted):
                    self.refuse(
                        unmapped(accepted.getpeername()[0]), LinkFault.STRANGER, "wrong ticket"
                    )
                return True
            if self._is_secured and head[2:] == bytes([FrameKind.HELLO]):
                accepted.send(frame(FrameKind.REFUSED, bytes([Reason.PLAINTEXT])))
        return False

    def _evict(self) -> bool:
        """Close the oldest unidentified connection; return False if it is in its grace period."""
        oldest, (host, since) = next(iter(self._unidentified.items()))
        if self._loop.time() - since < _GRACE_S:
            return False
        del self._unidentified[oldest]
        self.refuse(
            host, LinkFault.SILENT, "idle handshake evicted to make space for a new connection"
        )
        if isinstance(oldest, DiscoveryStream):
            oldest.abort()
        else:
            oldest.cancel()
        return True

    def _on_accept_done(
        self,
        stream: DiscoveryStream,
        accepted: socket.socket,
        host: str,
        task: "asyncio.Task[None]",
    ) -> None:
        """Clean up if accepting produced no stream. A cancelled task may never have started."""
        if not task.cancelled() and (error := task.exception()) is not None:
            if isinstance(error, TimeoutError):
                fault = LinkFault.UNPROTECTED if self._is_secured else LinkFault.SILENT
                self.refuse(host, fault, "handshake timed out")
            else:
                self.refuse(host, LinkFault.UNPROTECTED, f"handshake failed: {explain(error)}")
        self._unidentified.pop(task, None)
        if not stream.was_opened:
            self._open -= 1
            accepted.close()
