"""The kernel's congestion controller for one TCP connection.  Decision 0145."""

import contextlib
import socket
import struct

_CONGESTION, _INFO = getattr(socket, "TCP_CONGESTION", 0), getattr(socket, "TCP_INFO", 0)
_NAME_BYTES = 16
_ROUND_TRIPS = struct.Struct("=68xI76xI")
"""`tcpi_rtt` and `tcpi_min_rtt` of Linux's `struct tcp_info`."""


class TcpController:
    """Replaces BBR with a loss-based controller behind other traffic, or on a fast and near path.

    BBR keeps two minimum round trips in flight, which is a small share of a much longer queue. On a
    near path, that limit and BBR's pacing timers hold a fast sender back. Otherwise BBR stays,
    because random loss does not slow it down.
    """

    def __init__(self, tcp: socket.socket) -> None:
        self._tcp = tcp
        self._replaced = b""
        """The name of the controller to restore; empty unless it has been replaced."""

    def compete(self, competes: bool) -> None:
        """Switch in either direction, if that is needed and the system allows it."""
        if competes == bool(self._replaced) or not _CONGESTION:
            return
        with contextlib.suppress(OSError, struct.error):
            if not competes:
                name, self._replaced = self._replaced, b""
                self._select(name)
                return
            name = self._tcp.getsockopt(socket.IPPROTO_TCP, _CONGESTION, _NAME_BYTES)
            info = self._tcp.getsockopt(socket.IPPROTO_TCP, _INFO, _ROUND_TRIPS.size)
            rtt_us, least_us = _ROUND_TRIPS.unpack(info)
            if name.startswith(b"bbr") and rtt_us > 3 * least_us:
                try:
                    self._select(b"cubic")
                except OSError:  # every user may select Reno
                    self._select(b"reno")
                self._replaced = name

    def _select(self, name: bytes) -> None:
        self._tcp.setsockopt(socket.IPPROTO_TCP, _CONGESTION, name)
