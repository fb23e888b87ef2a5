"""Free places on loopback for tests that open real sockets."""

import itertools
import os
import socket
from contextlib import ExitStack
from random import SystemRandom

_WORKER = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
PORTS = range(15_000 + _WORKER, 29_000, int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1")))
"""Below the ephemeral range and disjoint between workers, so a port stays free until it is used."""
_NEXT_PORTS = itertools.cycle(SystemRandom().sample(PORTS, len(PORTS)))
"""Without repeats: a port that was returned may not be bound yet."""


def free_members(*names: str) -> dict[str, str]:
    """Return an address for each name whose port is free for TCP and UDP."""
    addresses: dict[str, str] = {}
    with ExitStack() as taken:
        for name in names:
            while name not in addresses:
                stream = taken.enter_context(socket.socket(socket.AF_INET, socket.SOCK_STREAM))
                datagram = taken.enter_context(socket.socket(socket.AF_INET, socket.SOCK_DGRAM))
                port = next(_NEXT_PORTS)
                try:
                    stream.bind(("127.0.0.1", port))
                    datagram.bind(("127.0.0.1", port))
                except OSError:
                    continue
                addresses[name] = f"127.0.0.1:{port}"
    return addresses
