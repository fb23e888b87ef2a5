"""Free ports on loopback, for chaos runs and tests."""

import itertools
import os
import socket
from contextlib import suppress
from random import SystemRandom

_WORKER = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
_PORTS = range(15_000 + _WORKER, 29_000, int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1")))
"""Below the ephemeral range and disjoint between workers, so a port stays free until it is used."""
_NEXT_PORTS = itertools.cycle(SystemRandom().sample(_PORTS, len(_PORTS)))
"""Without repeats: a port that was returned may not be bound yet."""


def free_address() -> str:
    """Return an address whose port is free for TCP and UDP."""
    while True:
        port = next(_NEXT_PORTS)
        with (
            socket.socket() as tcp,
            socket.socket(type=socket.SOCK_DGRAM) as udp,
            suppress(OSError),
        ):
            tcp.bind(("127.0.0.1", port))
            udp.bind(("127.0.0.1", port))
            return f"127.0.0.1:{port}"
