"""Choose the address that a cluster member advertises when it listens on all interfaces."""

import asyncio
import contextlib
import logging
import socket
from collections.abc import Sequence

from orderwire.net.addresses import is_bindable, is_loopback, join_address, split_address

_LOG = logging.getLogger(__name__)


def _is_wildcard(host: str) -> bool:
    """Whether `host` is 0.0.0.0 or ::, in any spelling."""
    try:
        found = socket.getaddrinfo(host, 0, flags=socket.AI_NUMERICHOST)
    except (OSError, UnicodeError):
        return False
    return found[0][4][0] in ("0.0.0.0", "::")


def without_wildcard(advertise: tuple[str, int] | None, host: str) -> tuple[str, int] | None:
    """Replace a wildcard in a configured address with the listener's own `host`."""
    return (host, advertise[1]) if advertise and _is_wildcard(advertise[0]) else advertise


async def routable(
    address: tuple[str, int], zookeepers: Sequence[str], option: str
) -> tuple[str, int]:
    """Replace a wildcard with an address of this machine, and log that `option` overrides it."""
    host, port = address
    if not _is_wildcard(host):
        return address
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    chosen = await asyncio.to_thread(_local_address, family, zookeepers)
    _LOG.warning(
        "cannot advertise the wildcard address %s; advertising %s%s. Set %s to override it",
        host,
        join_address(chosen, port),
        ", which only this machine can reach" if is_loopback(chosen) else "",
        option,
    )
    return chosen, port


def _local_address(family: socket.AddressFamily, zookeepers: Sequence[str]) -> str:
    """Prefer the interface that leads to ZooKeeper, then the host name's address, then loopback."""
    for server in zookeepers:
        with contextlib.suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect(split_address(server))  # Selects a route and sends nothing.
            if not is_loopback(host := str(probe.getsockname()[0])):
                return host
    with contextlib.suppress(OSError, UnicodeError):
        for *_, address in socket.getaddrinfo(socket.gethostname(), 0, family):
            if not is_loopback(host := str(address[0])) and is_bindable(host):
                return host
    return "::1" if family == socket.AF_INET6 else "127.0.0.1"
