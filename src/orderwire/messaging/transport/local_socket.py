"""Frames and file descriptors on a Unix socket between two members.  Decision 0143.

Frames have the header of `stream`: a four-byte length, and one byte for the kind.
"""

import asyncio
import contextlib
import os
import socket
import struct
from collections import deque
from itertools import islice
from typing import Any, Protocol

from orderwire.base import RemoteProtocolError
from orderwire.messaging.causal.core.prediction.base import Encoder
from orderwire.messaging.transport.packet import LARGE_BYTES
from orderwire.messaging.transport.streaming import DATAGRAM_BYTES_MAX
from orderwire.net.connecting import is_uvloop
from orderwire.net.datagram import enlarge_buffers
from orderwire.net.framing import FrameBuffer
from orderwire.net.turn import LoopTurn, add_input

HEADER = struct.Struct("<IB")
DATA = 0
"""The kind of frame that holds a datagram."""

SHORT_QUEUE_BYTES = 256 << 10
"""The send buffer of a socket that several lanes share. Linux doubles it."""

_HEADER_BYTES = HEADER.size
_LARGE_BYTES = LARGE_BYTES
_DESCRIPTOR = struct.Struct("i")
_ANCILLARY_BYTES = socket.CMSG_LEN(_DESCRIPTOR.size)
_DESCRIPTORS_MAX = 2
"""Received ahead of their frames. A read ends at a descriptor, so at most one frame is partial."""
_PARTS_MAX = 64
_JOINED_BYTES_MAX = 4_096
"""Copying a frame of this size costs less than passing its parts."""
_NO_SIGNAL = int(getattr(socket, "MSG_NOSIGNAL", 0))
_CLOSE_ON_EXEC = int(getattr(socket, "MSG_CMSG_CLOEXEC", 0))
_TRUNCATED = int(socket.MSG_CTRUNC)


def _frame_end(memory: bytearray, start: int, size: int) -> int:
    """Return where the frame at `start` ends, or -1 unless it is complete within `size` bytes."""
    if start + _HEADER_BYTES > size:
        return -1
    length = 0
    for index in range(start + 3, start - 1, -1):
        byte = memory[index]
        length = length << 8 | byte
    end = start + 4 + length
    return end if length > 0 and end <= size else -1


def _has_whole_frames(memory: bytearray, size: int) -> bool:
    """Whether a read of `size` bytes holds only complete frames, and at most two."""
    end = _frame_end(memory, 0, size)
    return end == size or (end > 0 and _frame_end(memory, end, size) == size)


class SocketOwner(Protocol):
    """The receiver of a `LocalSocket`'s frames and events."""

    def take_frame(self, kind: int, content: memoryview) -> bool | None:
        """Take a frame. Only a read-only `content` stays valid. Raises RemoteProtocolError.

        If it returns True for a read's only frame, `end_read` is not called.
        """

    def end_read(self) -> None:
        """All frames of one read have been passed on."""

    def unblocked(self) -> None:
        """The kernel has taken all output."""

    def closed(self, error: RemoteProtocolError | None) -> None:
        """The connection has ended."""


class LocalSocket:
    """A connected Unix stream socket on the event loop."""

    def __init__(self, connected: socket.socket, owner: SocketOwner, turn: LoopTurn) -> None:
        connected.setblocking(False)
        enlarge_buffers(connected)
        self.unsent: deque[bytes | memoryview] = deque()
        """Output that the kernel has not taken."""
        self.descriptors: deque[int] = deque()
        """Received descriptors, which the owner takes with their frames."""
        self._socket = connected
        self._owner = owner
        self._turn = turn
        self._buffer = FrameBuffer(
            HEADER, DATAGRAM_BYTES_MAX, size_bytes=LARGE_BYTES, lent_bytes_min=LARGE_BYTES
        )
        self._empty: memoryview | None = None
        """The buffer, while it holds no part of a frame."""
        self._loop = asyncio.get_running_loop()
        self._on_uvloop = is_uvloop(self._loop)
        self._open = True
        self._encoder = Encoder()
        self._take_frame = owner.take_frame
        self._send = connected.send
        self._receive_into = connected.recvmsg_into
        self._read_once = self._read
        self._reading = self._watched = self._is_done = False
        self.resume_reading()

    def shorten_queue(self) -> None:
        """Keep little output in the kernel, where no frame can overtake it."""
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SHORT_QUEUE_BYTES)

    def send(self, kind: int, head: bytes, body: bytes | memoryview = b"") -> None:
        """Send or queue a frame. Its parts must not change afterwards."""
        if not self.write(kind, head, body):
            self.watch()

    def send_many(self, kind: int, contents: list[bytes]) -> None:
        """Send or queue small frames of one kind with a single system call."""
        data = b"".join([HEADER.pack(len(each) + 1, kind) + each for each in contents])
        sent = 0 if self.unsent else self._write([data])
        if sent < len(data):
            self.unsent.append(data[sent:])
            self.watch()

    def write(self, kind: int, head: bytes, body: bytes | memoryview) -> bool:
        """`send` without the event loop. If it returns False, `watch` or `send` must follow."""
        size = len(head) + len(body)
        self._encoder.fixed(size + 1, 4)
        self._encoder.fixed(kind, 1)
        head = self._encoder.take() + head
        if len(self.unsent):
            self.unsent.extend((head, body))
            return False
        sent = self._write([head + body] if size <= _JOINED_BYTES_MAX else [head, body])
        if sent == size + _HEADER_BYTES:
            return True
        self.unsent.extend((head, body))
        self._advance(sent)
        return False

    def offer(self, frame: bytes) -> None:
        """Send a few bytes that may be left out. Linux takes them whole or not at all."""
        if not len(self.unsent):
            self._write([frame])

    def watch(self) -> None:
        """Send the queued output when the kernel takes it."""
        if self.unsent and not self._watched:
            self._watched = True
            self._loop.add_writer(self._socket, self._on_writable)

    def send_descriptor(self, kind: int, content: bytes, descriptor: int) -> bool:
        """Send a frame with a descriptor; return False if that is not possible now."""
        if self.unsent:
            return False
        frame = HEADER.pack(len(content) + 1, kind) + content
        rights = socket.SOL_SOCKET, socket.SCM_RIGHTS, _DESCRIPTOR.pack(descriptor)
        try:
            sent = self._socket.sendmsg([frame], [rights], _NO_SIGNAL)
        except OSError:
            return False
        if sent < len(frame):
            self.unsent.append(frame[sent:])
            self.watch()
        return True

    def _write(self, parts: list[bytes | memoryview]) -> int:
        try:
            if len(parts) == 1:
                return self._send(parts[0], _NO_SIGNAL)
            return self._socket.sendmsg(parts, (), _NO_SIGNAL)
        except BlockingIOError:
            return 0
        except OSError:  # the next read ends the connection, after the input that has arrived
            try:  # noqa: SIM105 - a direct send must run no interpreted code
                self._socket.shutdown(socket.SHUT_RDWR)
            except OSError:
                pass
            if self._on_uvloop and self._open:  # it reads only once more after a reset
                self._loop.call_soon_threadsafe(self._read_rest)
            return sum(map(len, self.unsent or parts))

    def _read_rest(self) -> None:
        if self._open:
            self.read_all()

    def _advance(self, sent: int) -> None:
        unsent = self.unsent
        while unsent and len(unsent[0]) <= sent:
            sent -= len(unsent.popleft())
        if sent:
            unsent[0] = memoryview(unsent[0])[sent:]

    def _on_writable(self) -> None:
        self._advance(self._write(list(islice(self.unsent, _PARTS_MAX))))
        if not self.unsent:
            self._watched = False
            self._loop.remove_writer(self._socket)
            self._owner.unblocked()

    def pause_reading(self) -> None:
        """Leave input in the socket."""
        if self._reading:
            self._reading = False
            self._loop.remove_reader(self._socket)

    def resume_reading(self) -> None:
        """Read again."""
        if self._open and not self._reading:
            self._reading = True
            add_input(self._socket, self._on_readable)

    def _on_readable(self) -> bool:
        turn = self._turn
        self._is_done = False
        more = turn.receive(self._read_once)
        if not self._is_done:
            self._owner.end_read()
        if turn.left_ns < 0:
            turn.throttle(self)
        return more

    def _read(self) -> bool:
        """Make one receive call; return whether more may wait."""
        if (space := self._empty) is None:
            space = self._buffer.free_space()
            self._empty = None if self._buffer.held_bytes else space
        try:
            size, rights, flags, _ = self._receive_into((space,), _ANCILLARY_BYTES, _CLOSE_ON_EXEC)
        except BlockingIOError:  # another thread has taken the input
            self._is_done = True
            return False
        except OSError:
            self.close()
            return False
        try:
            if rights or flags & _TRUNCATED:
                self._keep_descriptors(rights, flags)
            elif space is self._empty and size < len(space) and self._take_whole(space, size):
                return False
            self._empty = None
            for kind, content in self._buffer.frames(size):
                self._take_frame(kind, content)
        except RemoteProtocolError as error:
            self.close(error)
        if not size:
            self.close()
        return self._open and (size == len(space) or bool(rights))

    def _take_whole(self, space: memoryview, size: int) -> bool:
        """Pass on the frames of a read without the buffer's help, if none of them is partial."""
        memory: Any = space.obj
        if size > _LARGE_BYTES or not _has_whole_frames(memory, size):
            return False
        start = 0
        is_done = True
        while start < size:
            end = _frame_end(memory, start, size)
            content = space[start + _HEADER_BYTES : end]
            is_done &= self._take_frame(memory[start + 4], content) is True
            start = end
        self._is_done = is_done
        return True

    def _keep_descriptors(self, rights: list[tuple[int, int, bytes]], flags: int) -> None:
        for level, kind, data in rights:
            if (level, kind) == (socket.SOL_SOCKET, socket.SCM_RIGHTS):
                self.descriptors.extend(each for (each,) in _DESCRIPTOR.iter_unpack(data))
        if flags & _TRUNCATED:
            raise RemoteProtocolError("a descriptor was dropped; this process may have too many")
        if len(self.descriptors) > _DESCRIPTORS_MAX:
            raise RemoteProtocolError("descriptors without frames")

    def read_all(self) -> None:
        """Take all input that has arrived, and accept no more."""
        if self._open:
            with contextlib.suppress(OSError):
                self._socket.shutdown(socket.SHUT_RDWR)
        while self._open:
            self._read()
        self._owner.end_read()

    def close(self, error: RemoteProtocolError | None = None) -> None:
        """Close at once. Later frames are dropped."""
        if self._open:
            self.pause_reading()
            self._open = False
            self._loop.remove_writer(self._socket)
            self._socket.close()
            self.unsent.clear()
            while self.descriptors:
                os.close(self.descriptors.pop())
            self._owner.closed(error)
