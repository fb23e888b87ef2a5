"""Parses, classifies and resolves network addresses."""

import asyncio
import contextlib
import errno
import ipaddress
import socket

from orderwire.base import LocalProtocolError

PORT_MAX = 65_535


def is_loopback(host: str) -> bool:
    """Whether only this machine can reach the address."""
    if host == "localhost":
        return True
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


def is_wildcard(host: str) -> bool:
    """Whether a numeric host is 0.0.0.0 or ::."""
    try:
        return ipaddress.ip_address(host).is_unspecified
    except ValueError:
        return False


def family_of(host: str) -> socket.AddressFamily:
    """Return the address family of a numeric host."""
    return socket.AF_INET6 if ":" in host else socket.AF_INET


def loopback_of(host: str) -> str:
    """Return the loopback address in the family of a numeric host."""
    return "::1" if ":" in host else "127.0.0.1"


def unmapped(host: str) -> str:
    """Return `a.b.c.d` for the `::ffff:a.b.c.d` that a dual-stack socket reports."""
    return host[7:] if host.startswith("::ffff:") and "." in host else host


def is_assigned(host: str) -> bool:
    """Whether an interface of this machine has this address. True if that cannot be tested."""
    try:
        with socket.socket(family_of(host), socket.SOCK_DGRAM) as probe:
            probe.bind((host, 0))
    except OSError as error:
        return error.errno != errno.EADDRNOTAVAIL
    return True


def source_for(own: str, remote: str) -> tuple[str, int] | None:
    """Return what to bind a connection to, or None to leave it to the routing table.

    A process on loopback stays on it. Any other uses its own address for as long as it can.
    """
    same_family = family_of(own) == family_of(remote)
    if is_loopback(own):
        return own if same_family else loopback_of(remote), 0
    return (own, 0) if same_family and not is_wildcard(own) and is_assigned(own) else None


def split_address(address: str) -> tuple[str, int]:
    """Split HOST:PORT, in which an IPv6 address has brackets.

    Raises LocalProtocolError on anything else.
    """
    host, colon, port = address.rpartition(":")
    bracketed = host.startswith("[") and host.endswith("]")
    bare = host[1:-1] if bracketed else host
    plain = bool(bare) and "[" not in bare and "]" not in bare
    if not (colon and plain and port.isascii() and port.isdigit()) or (":" in bare) != bracketed:
        raise LocalProtocolError(f"address {address!r}, expected HOST:PORT, as in 127.0.0.1:7400")
    if int(port) > PORT_MAX:
        raise LocalProtocolError(f"address {address!r} has a port above {PORT_MAX}")
    return bare, int(port)


def join_address(host: str, port: int) -> str:
    """Return HOST:PORT, with an IPv6 address in brackets."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


async def looked_up(address: str) -> tuple[socket.AddressFamily, tuple[str, int]]:
    """Resolve HOST:PORT to its address family, IP address and port, preferring IPv4.

    Raises LocalProtocolError for an invalid address, and OSError for an unknown host.
    """
    host, port = split_address(address)
    with contextlib.suppress(ValueError):
        number = ipaddress.ip_address(host)
        # An IP address needs neither the resolver nor its thread.
        return socket.AF_INET if number.version == 4 else socket.AF_INET6, (str(number), port)
    loop = asyncio.get_running_loop()
    try:
        found = await loop.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except socket.gaierror as error:
        raise socket.gaierror(error.errno, f"cannot resolve {host!r}: {error.strerror}") from None
    family, _, _, _, where = min(found, key=lambda each: each[0] != socket.AF_INET)
    return family, (str(where[0]), port)


def is_bindable(host: str) -> bool:
    """Whether this machine has the numeric address."""
    try:
        with socket.socket(family_of(host), socket.SOCK_DGRAM) as probe:
            probe.bind((host, 0))
    except OSError:
        return False
    return True


async def interface_to(address: str) -> str:
    """Return this host's address on the route to another. Raises LocalProtocolError, OSError."""
    try:
        family, where = await looked_up(address)
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect(where)  # selects a route and sends nothing
            return str(probe.getsockname()[0])
    except OSError as error:
        raise OSError(
            f"no route to {address} ({error.strerror}); give listen= (--listen) this host's "
            "address on the network"
        ) from None


async def advertised(advertise: str, port: int) -> str:
    """Resolve `HOST` or `HOST:PORT` to the numeric address that peers connect to.

    `port` is the default port. Raises LocalProtocolError for an invalid address, a wildcard or port
    0, and OSError for an unknown host.
    """
    if advertise.count(":") > 1 and "[" not in advertise:
        advertise = f"[{advertise}]"
    with_port = ":" in advertise.rpartition("]")[2]
    _, (host, advertised_port) = await looked_up(advertise if with_port else f"{advertise}:{port}")
    if ipaddress.ip_address(host).is_unspecified or not advertised_port:
        raise LocalProtocolError(
            f"advertise={advertise!r} is not an address that peers can connect to"
        )
    return join_address(host, advertised_port)


async def resolved(address: str) -> str:
    """Return HOST:PORT with a numeric host, the form by which peers identify each other.

    Raises LocalProtocolError for an invalid address, and OSError for an unknown host.
    """
    _, (host, port) = await looked_up(address)
    return join_address(host, port)
