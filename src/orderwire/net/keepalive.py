"""TCP keepalive settings."""

import socket

_PROBES = 3


def watch_silence(tcp: socket.socket, silence_s: float) -> None:
    """Make the kernel close the connection if the peer's host is unresponsive for `silence_s`.

    Keepalive covers an idle connection, and TCP_USER_TIMEOUT one with unacknowledged data.
    """
    tcp.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    pause_s = max(1, round(silence_s / (1 + _PROBES)))
    for name, value in (
        ("TCP_KEEPIDLE", pause_s),
        ("TCP_KEEPALIVE", pause_s),  # TCP_KEEPIDLE on macOS
        ("TCP_KEEPINTVL", pause_s),
        ("TCP_KEEPCNT", _PROBES),
        ("TCP_USER_TIMEOUT", max(1, round(1_000 * silence_s))),
    ):
        if hasattr(socket, name):  # not on every system
            tcp.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
