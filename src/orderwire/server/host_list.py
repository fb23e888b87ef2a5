"""Parse `orderwire up --hosts`, and find this machine in the list."""

import asyncio
import ipaddress
import logging
import re
import socket
from contextlib import suppress

from orderwire.base import LocalProtocolError
from orderwire.net.addresses import (
    PORT_MAX,
    is_bindable,
    is_loopback,
    is_wildcard,
    join_address,
    looked_up,
    split_address,
)

_LOG = logging.getLogger(__name__)

HOSTS_MIN, HOSTS_MAX = 3, 9
PORTS_PER_HOST = 23
POLL_S = 0.5
_NAME = re.compile(r"[a-z0-9_]([a-z0-9_.-]{0,200})")


def _canonical(entry: str, default_port: int) -> str:
    """Return HOST:PORT in the one spelling that the hosts compare."""
    has_port = entry.count(":") == 1 or "]:" in entry
    name, port = split_address(entry) if has_port else (entry.strip("[]"), default_port)
    try:
        name = str(ipaddress.ip_address(name))
    except ValueError:
        if not _NAME.fullmatch(name := name.lower()):
            raise LocalProtocolError(f"--hosts: {entry!r} is no host name or address") from None
    if is_wildcard(name) or not 0 < port <= PORT_MAX - PORTS_PER_HOST:
        raise LocalProtocolError(
            f"--hosts: other hosts cannot connect to {join_address(name, port)}; give a host's own "
            f"address and a port from 1 to {PORT_MAX - PORTS_PER_HOST}"
        )
    return join_address(name, port)


async def find_own_host(text: str, listen: str | None, port: int) -> tuple[tuple[str, ...], str]:
    """Return the sorted list of --hosts, and this machine's entry. Raises LocalProtocolError.

    Waits without a limit for the entry's name and address, which DNS and DHCP may supply late.
    """
    given = [_canonical(entry.strip(), port) for entry in text.split(",")]
    hosts = tuple(sorted(set(given)))
    if len(hosts) < len(given) or not HOSTS_MIN <= len(hosts) <= HOSTS_MAX:
        raise LocalProtocolError(
            f"--hosts {text}: expected {HOSTS_MIN} to {HOSTS_MAX} different hosts, because a "
            "majority must remain when one is lost"
        )
    reported = ""
    while True:
        try:
            return hosts, await _own_entry(hosts, listen)
        except OSError as error:
            if (reason := error.strerror or str(error)) != reported:
                _LOG.warning("waiting for this host's name and address: %s", reason)
                reported = reason
        await asyncio.sleep(POLL_S)


async def _own_entry(hosts: tuple[str, ...], listen: str | None) -> str:
    """Raises OSError for what may be temporary, and otherwise LocalProtocolError."""
    numbers = {}
    for host in hosts:
        with suppress(OSError):  # the name of a host that is down may be unknown
            numbers[host] = (await looked_up(host))[1]
    unknown = [host for host in hosts if host not in numbers]
    if listen is None:
        own = [host for host, (number, _) in numbers.items() if is_bindable(number)]
    else:
        wanted = (await looked_up(listen))[1]
        own = [host for host, where in numbers.items() if where == wanted]
    which = "on this machine" if listen is None else f"--listen {listen}"
    found = f"{len(own)} of --hosts {','.join(hosts)} are {which}"
    if len(own) > 1:
        raise LocalProtocolError(f"{found}; choose one with --listen HOST:PORT")
    if not own and unknown:
        raise OSError(f"{found}, and {','.join(unknown)} cannot be resolved")
    if not own and listen is None:
        raise OSError(f"{found}; if that is permanent, list this host's address")
    if not own:
        raise LocalProtocolError(f"{found}; list this host's address, or leave out --listen")
    number = numbers[own[0]][0]
    if not is_bindable(number):
        raise OSError(f"no interface has the address {number}")
    if is_loopback(number):
        has_remote = not all(is_loopback(each) for each, _ in numbers.values())
        problem = (
            f"{own[0]} resolves to {number} here, which other hosts cannot reach; correct "
            "/etc/hosts, or list IP addresses in --hosts"
        )
        # systemd resolves the machine's own name to loopback until it has another address.
        if split_address(own[0])[0] == socket.gethostname().lower() and (has_remote or unknown):
            raise OSError(problem)
        if has_remote:
            raise LocalProtocolError(problem)
    return own[0]
