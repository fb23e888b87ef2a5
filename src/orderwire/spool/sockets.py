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
from collections.abc import Callable, Collection, Iterator
from typing import NamedTuple

MARKER_PROPERTY = "socket.receive.buffer.bytes"
_MARKERS = itertools.cycle(range(65_521, 61_441, -2))
_LIBC = ctypes.CDLL(None)  # a socket object could change a descriptor's blocking mode
IS_LINUX = sys.platform == "linux"
_TCP_INFO = 11
_SO_BUF_LOCK = 72
_RECEIVE_BUFFER_LOCK = 2
_TCP_NOTSENT_LOWAT = 25
_SO_MAX_PACING_RATE = 47
_UNPACED = 2**32 - 1
_INFO = struct.Struct("=16xI4xI92xQ16xII48xQQ")
"""Of Linux's `struct tcp_info`: `snd_mss`, `unacked`, `bytes_acked`, `notsent_bytes`, `min_rtt`,
`bytes_sent` and `bytes_retrans`. The last two stay 0 before Linux 4.19."""
_ADDRESS_BYTES = 28
"""The size of `struct sockaddr_in6`."""
_OFFLOAD_BYTES = 64 << 10
"""Linux joins segments up to this size."""
_OFFLOAD_HALVING_US = 512
"""It halves that size for each such time of the round trip."""
_COUNTERS_MAX = 4_096
_INT = struct.Struct("i")


class Traffic(NamedTuple):
    """The sending side of a connection."""

    delivered_bytes: int
    """What the peer's kernel has confirmed."""
    is_sending: bool
    round_trip_s: float
    """The shortest so far, which includes no queueing."""
    sent_bytes: int
    """What has left this host, without retransmissions."""
    unsent_bytes: int
    segment_bytes: int
    """About how much pacing sends at once."""


def new_marker() -> int:
    """Return a value of `MARKER_PROPERTY` that other producers of this process do not use."""
    return next(_MARKERS)


def marked_sockets(markers: Collection[int]) -> Iterator[tuple[int, "Socket"]]:
    """Yield the present sockets with their markers. Each is valid until the next is yielded."""
    for each in sockets_where(lambda it: it.marker in markers):
        yield each.marker, each


def sockets_where(is_wanted: Callable[["Socket"], bool]) -> Iterator["Socket"]:
    """Yield the process's sockets that `is_wanted` accepts, each valid until the next."""
    with contextlib.suppress(OSError):
        for descriptor in map(int, os.listdir("/dev/fd")):
            if not is_wanted(Socket(descriptor)):
                continue
            try:
                own = Socket(os.dup(descriptor))  # librdkafka may close the original at any time
            except OSError:
                continue
            try:
                if is_wanted(own):
                    yield own
            finally:
                os.close(own.descriptor)


class Socket(NamedTuple):
    """A file descriptor that may be a socket. Operations that it does not support do nothing."""

    descriptor: int

    @property
    def marker(self) -> int:
        """The receive buffer's size as it was set, or 0."""
        # This runs for every descriptor several times per second, so it avoids `_get`'s buffer.
        size = ctypes.c_int()
        length = ctypes.c_uint32(_INT.size)
        value = ctypes.byref(size), ctypes.byref(length)
        _LIBC.getsockopt(self.descriptor, socket.SOL_SOCKET, socket.SO_RCVBUF, *value)
        return size.value // 2 if IS_LINUX else size.value

    @property
    def identity(self) -> int:
        """A number that all descriptors of the socket share."""
        return os.fstat(self.descriptor).st_ino

    @property
    def peer(self) -> bytes:
        """The remote address in the kernel's format. Empty unless it is connected."""
        address = ctypes.create_string_buffer(_ADDRESS_BYTES)
        length = ctypes.c_uint32(_ADDRESS_BYTES)
        has_failed = _LIBC.getpeername(self.descriptor, address, ctypes.byref(length))
        return b"" if has_failed else address.raw

    def traffic(self) -> Traffic | None:
        """Return the state of the connection, where the kernel reveals it."""
        info = self._get(socket.IPPROTO_TCP, _TCP_INFO, _INFO.size) if IS_LINUX else b""
        if not any(info):
            return None
        segment, unconfirmed, delivered, unsent, round_trip_us, sent, repeated = _INFO.unpack(info)
        return Traffic(
            delivered_bytes=delivered,
            is_sending=bool(unconfirmed or unsent),
            round_trip_s=round_trip_us / 1e6,
            sent_bytes=max(delivered, sent - repeated),
            unsent_bytes=unsent,
            segment_bytes=max(segment, _OFFLOAD_BYTES >> round_trip_us // _OFFLOAD_HALVING_US),
        )

    def reset_on_close(self) -> None:
        """Make the kernel discard unsent requests when the process ends.

        By default it keeps sending them, for minutes if the link is down. They would reach the log
        after the next process has uploaded the same samples.
        """
        self._set(socket.SO_LINGER, struct.pack("ii", 1, 0))

    def limit_sending(self, size: int | None) -> None:
        """Limit the bytes that are unsent or in the network, or let the kernel choose again."""
        self._set(socket.SO_SNDBUF, _INT.pack(1 << 30 if size is None else size // 2))
        if size is None and IS_LINUX:
            self._set(_SO_BUF_LOCK, _INT.pack(_RECEIVE_BUFFER_LOCK))

    def limit_unsent(self, size: int) -> None:
        """Make Linux accept data only while fewer than `size` bytes are unsent.

        Bytes in the network do not count.
        """
        if IS_LINUX:
            self._set(_TCP_NOTSENT_LOWAT, _INT.pack(size), socket.IPPROTO_TCP)

    def pace(self, bytes_per_s: float) -> None:
        """Make Linux space the segments, except a connection's first ten. Infinity ends that."""
        if IS_LINUX:
            self._set(_SO_MAX_PACING_RATE, struct.pack("I", int(min(bytes_per_s, _UNPACED))))

    def disconnect(self) -> None:
        """End the connection. librdkafka opens another."""
        _LIBC.shutdown(self.descriptor, socket.SHUT_RDWR)

    def _get(self, level: int, option: int, size: int) -> bytes:
        value = ctypes.create_string_buffer(size)
        length = ctypes.c_uint32(size)
        _LIBC.getsockopt(self.descriptor, level, option, value, ctypes.byref(length))
        return value.raw

    def _set(self, option: int, value: bytes, level: int = socket.SOL_SOCKET) -> None:
        _LIBC.setsockopt(self.descriptor, level, option, value, len(value))


class Usage(NamedTuple):
    """The bytes sent on the connections of one marker, and the state of those connections."""

    sent_bytes: int
    """Since the previous reading."""
    connections: list[Traffic]
    has_new: bool


class SocketMeter:
    """Counts what the process sends to the peers of the marked sockets, on any connection."""

    def __init__(self, markers: Collection[int]) -> None:
        self._markers = markers
        self._peers: set[bytes] = set()
        self._counters: dict[int, int] = {}

    def read(self) -> dict[int | None, Usage]:
        """Return the usage by marker. `None` has that of other clients, such as the status's."""
        usages = {
            marker: Usage(sent_bytes=0, connections=[], has_new=False)
            for marker in (*self._markers, None)
        }
        counters = {}
        for connection in sockets_where(self._is_counted):
            traffic = connection.traffic()
            peer = connection.peer
            if traffic is None or not peer:
                continue
            self._peers.add(peer)
            identity = connection.identity
            counters[identity] = traffic.sent_bytes
            marker = connection.marker if connection.marker in self._markers else None
            usage = usages[marker]
            usages[marker] = Usage(
                usage.sent_bytes + traffic.sent_bytes - self._counters.get(identity, 0),
                [*usage.connections, traffic],
                usage.has_new or identity not in self._counters,
            )
        if len(self._counters) > _COUNTERS_MAX:
            self._counters.clear()
        self._counters |= counters  # a socket that one reading misses must not count again
        return usages

    def _is_counted(self, connection: Socket) -> bool:
        marker = connection.marker
        return marker in self._markers or (marker > 0 and connection.peer in self._peers)
