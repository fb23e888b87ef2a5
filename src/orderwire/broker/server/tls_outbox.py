"""The send queue of a TLS connection. Unlike `ServerOutbox`, it uses asyncio's transport."""

import errno
from asyncio import AbstractEventLoop, TimerHandle, Transport
from collections import deque
from collections.abc import Callable

from orderwire.broker.server.outbox import FileCut
from orderwire.kafka.parts import FileSlice, Part

_AHEAD_BYTES = 256 << 10
"""Limit on the transport's write buffer, and so on how far files are read ahead."""
_POLL_S = 0.005
"""Polling interval for the transport's buffer, which causes no callback unless it was full."""


class TlsOutbox:
    """An unbounded queue whose owner watches `backlog_bytes`, and passes on `resume`."""

    def __init__(
        self,
        loop: AbstractEventLoop,
        transport: Transport,
        *,
        sent: Callable[[], None],
        broken: Callable[[OSError], None],
    ) -> None:
        """`sent` is called when the backlog is gone, and when a full transport has emptied."""
        self._loop = loop
        self._transport = transport
        self._sent = sent
        self._broken = broken
        self._queue: deque[Part] = deque()
        self._queued_bytes = 0
        self._is_closed = False
        self._poll_timer: TimerHandle | None = None
        transport.set_write_buffer_limits(high=_AHEAD_BYTES, low=0)

    @property
    def backlog_bytes(self) -> int:
        """Bytes not yet taken by the kernel; file slices count but occupy no memory."""
        if self._is_closed:
            return 0
        return self._queued_bytes + self._ahead_bytes()

    def send(self, parts: list[Part]) -> None:
        """Queue these parts and send what the transport takes now."""
        if self._is_closed:
            return
        for part in parts:
            if len(part):
                self._queue.append(part)
                self._queued_bytes += len(part)
        self._pump()

    def resume(self) -> None:
        """The transport has emptied: asyncio's `resume_writing`."""
        self._pump()
        if not self._is_closed:
            self._sent()

    def close(self) -> None:
        """Drop what is left."""
        self._is_closed = True
        if self._poll_timer is not None:
            self._poll_timer.cancel()
            self._poll_timer = None
        self._queue.clear()
        self._queued_bytes = 0

    def _ahead_bytes(self) -> int:
        """Return the unsent bytes in the transport's buffer."""
        try:
            return self._transport.get_write_buffer_size()
        except AttributeError:  # Python 3.11's transport raises it after a second close
            return 0

    def _pump(self) -> None:
        queue, transport = self._queue, self._transport
        while queue and self._ahead_bytes() < _AHEAD_BYTES:
            part = queue.popleft()
            if isinstance(part, FileSlice):
                piece = part
                if part.length > _AHEAD_BYTES:
                    piece = FileSlice(part.file, part.position, _AHEAD_BYTES, part.owner)
                    rest = part.length - _AHEAD_BYTES
                    at = part.position + _AHEAD_BYTES
                    queue.appendleft(FileSlice(part.file, at, rest, part.owner))
                try:
                    data = piece.read()
                except OSError as error:
                    self._fail(error)
                    return
                if len(data) != piece.length:
                    self._fail(FileCut(errno.EIO, f"{len(data)} bytes left of {piece.length}"))
                    return
            else:
                data = part if isinstance(part, bytes) else bytes(part)
            self._queued_bytes -= len(data)
            if transport.is_closing():  # uvloop would raise; `connection_lost` follows
                return
            transport.write(data)
            if self._is_closed:  # writing found the connection broken
                return
        if self._poll_timer is None and (queue or self._ahead_bytes()):
            self._poll_timer = self._loop.call_later(_POLL_S, self._poll)

    def _poll(self) -> None:
        self._poll_timer = None
        self._pump()
        if not self._is_closed and self._poll_timer is None:
            self._sent()

    def _fail(self, error: OSError) -> None:
        self.close()
        self._broken(error)
