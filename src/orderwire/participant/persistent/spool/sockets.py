"""Observes and adjusts the sockets of Kafka producers, for which librdkafka has no interface.

A producer's sockets are recognised by a marker: an unusual size of their receive buffers.
"""

import contextlib
import ctypes
import itertools
import os
import socket
import struct
import sys
from collections.abc import Collection, Iterator
from typing import NamedTuple

MARKER_PROPERTY = "socket.receive.buffer.bytes"
_MARKERS = itertools.cycle(range(65_521, 61_441, -2))
_LIBC = ctypes.CDLL(None)  # a socket object could change a descriptor's blocking mode
_IS_LINUX = sys.platform == "linux"
_TCP_INFO, _SO_BUF_LOCK, _RECEIVE_BUFFER_LOCK = 11, 72, 2
_INFO = struct.Struct("=24xI92xQ16xII")
"""`unacked`, `bytes_acked`, `notsent_bytes` and `min_rtt` of Linux's `struct tcp_info`."""
_INT = struct.Struct("i")


class Traffic(NamedTuple):
    """The sending side of a connection."""

    delivered_bytes: int
    """What the peer's kernel has confirmed."""
    is_sending: bool
    round_trip_s: float
    """The shortest so far, which includes no queueing."""


def new_marker() -> int:
    """Return a value of `MARKER_PROPERTY` that other producers of this process do not use."""
    return next(_MARKERS)


def marked_sockets(markers: Collection[int]) -> Iterator[tuple[int, "Socket"]]:
    """Yield the present sockets with their markers. Each is valid until the next is yielded."""
    with contextlib.suppress(OSError):
        for descriptor in map(int, os.listdir("/dev/fd")):
            if Socket(descriptor).marker not in markers:
                continue
            own = Socket(os.dup(descriptor))  # librdkafka may close the original at any time
            try:
                if own.marker in markers:
                    yield own.marker, own
            finally:
                os.close(own.descriptor)


class Socket(NamedTuple):
    """A descriptor. Operations that it does not support have no effect."""

    descriptor: int

    @property
    def marker(self) -> int:
        """The receive buffer's size as it was set, or 0."""
        # This runs for every descriptor several times per second, so it avoids `_get`'s buffer.
        size, length = ctypes.c_int(), ctypes.c_uint32(_INT.size)
        value = ctypes.byref(size), ctypes.byref(length)
        _LIBC.getsockopt(self.descriptor, socket.SOL_SOCKET, socket.SO_RCVBUF, *value)
        return size.value // 2 if _IS_LINUX else size.value

    @property
    def identity(self) -> int:
        """A number that all descriptors of the socket share."""
        return os.fstat(self.descriptor).st_ino

    def traffic(self) -> Traffic | None:
        """Return the state of the connection, where the kernel reveals it."""
        info = self._get(socket.IPPROTO_TCP, _TCP_INFO, _INFO.size) if _IS_LINUX else b""
        if not any(info):
            return None
        unconfirmed, delivered_bytes, unsent, round_trip_us = _INFO.unpack(info)
        return Traffic(delivered_bytes, bool(unconfirmed or unsent), round_trip_us / 1e6)

    def reset_on_close(self) -> None:
        """Make the kernel discard unsent requests when the process ends.

        By default it keeps sending them, for minutes if the link is down. They would reach the log
        after the next process has uploaded the same samples.
        """
        self._set(socket.SO_LINGER, struct.pack("ii", 1, 0))

    def limit_sending(self, size: int | None) -> None:
        """Limit the bytes that are unsent or in the network, or let the kernel choose again."""
        self._set(socket.SO_SNDBUF, _INT.pack(1 << 30 if size is None else size // 2))
        if size is None and _IS_LINUX:
            self._set(_SO_BUF_LOCK, _INT.pack(_RECEIVE_BUFFER_LOCK))

    def disconnect(self) -> None:
        """End the connection. librdkafka opens another."""
        _LIBC.shutdown(self.descriptor, socket.SHUT_RDWR)

    def _get(self, level: int, option: int, size: int) -> bytes:
        value, length = ctypes.create_string_buffer(size), ctypes.c_uint32(size)
        _LIBC.getsockopt(self.descriptor, level, option, value, ctypes.byref(length))
        return value.raw

    def _set(self, option: int, value: bytes) -> None:
        _LIBC.setsockopt(self.descriptor, socket.SOL_SOCKET, option, value, len(value))
