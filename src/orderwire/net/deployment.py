"""The single address of `orderwire up`. Decision 0069.

Its TCP port is a Kafka listener, and its UDP port returns the ports of the other services. Where
UDP is blocked, the broker returns them over TCP. The response is not authenticated, so it contains
neither hosts nor security settings.

With `--hosts`, the address lists any of the hosts. A participant learns all of them from a broker,
whose certificate it verifies. Decision 0149.
"""

import asyncio
import logging
import os
import socket
import ssl
from contextlib import ExitStack, suppress
from typing import Annotated, Any, cast

import msgspec
from msgspec.structs import replace

from orderwire.base import LocalProtocolError
from orderwire.base.parsing import UNREADABLE
from orderwire.net.addresses import (
    PORT_MAX,
    interface_to,
    join_address,
    looked_up,
    split_address,
)

_LOG = logging.getLogger(__name__)

ADDRESS_VARIABLE = "ORDERWIRE_ADDRESS"
DEFAULT_DOMAIN = "default"
LOOPBACK = "127.0.0.1"
RESOLVE_S = 5.0
_RETRY_S = 0.1
_ATTEMPTS_BEFORE_WARNING = 20
_REQUEST = b"orderwire-ports/1".ljust(512)
"""Longer than any response, so that a forged sender address gains no amplification."""
TCP_REQUEST = b"\xffOWP"
"""In place of a Kafka request's length, which is never negative."""
_ATTEMPTS_PER_TCP = 5
_TCP_S = 2.0
_TCP_BYTES_MAX = 4_096

_Port = Annotated[int, msgspec.Meta(ge=0, le=PORT_MAX)]


class Ports(msgspec.Struct, kw_only=True):
    """The ports of a deployment's services; 0 for one that is not running."""

    brokers: list[_Port]
    bootstrap: _Port = 0
    zookeeper: _Port = 0
    metadata: _Port = 0
    version: Annotated[int, msgspec.Meta(ge=1, le=2)] = 1
    """2 on several hosts."""
    hosts: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET
    """HOST:PORT of each; only over TCP. Its other ports are as far from PORT as on this host."""


class Deployment(msgspec.Struct, frozen=True, kw_only=True):
    """The addresses of a deployment's services."""

    brokers: str
    """Kafka's `bootstrap.servers`."""
    bootstrap: str
    """The bootstrap server of the default discovery domain; with `hosts`, rendezvous servers."""
    zookeeper: str | None
    """`None` if the deployment runs without Java."""
    metadata: str | None
    """The brokers' ZooKeeper, on their host's loopback; `None` for a standalone broker."""
    hosts: tuple[str, ...] = ()
    """The known hosts of a deployment that has several. The fields above then list each."""

    @classmethod
    def at(cls, host: str, ports: Ports) -> "Deployment":
        """Combine a host with its ports. Raises LocalProtocolError."""
        if ports.version > 1 and ports.brokers:
            hosts = ports.hosts or (join_address(host, ports.brokers[0]),)

            def on_each(port: int) -> str:
                offset = port - ports.brokers[0]
                return ",".join(join_address(a, b + offset) for a, b in map(split_address, hosts))

            return cls(
                brokers=",".join(hosts),
                bootstrap=on_each(ports.bootstrap),
                zookeeper=on_each(ports.zookeeper),
                metadata=None,
                hosts=hosts,
            )
        return cls(
            brokers=",".join(join_address(host, port) for port in ports.brokers),
            bootstrap=join_address(host, ports.bootstrap),
            zookeeper=join_address(host, ports.zookeeper) if ports.zookeeper else None,
            metadata=join_address(LOOPBACK, ports.metadata) if ports.metadata else None,
        )


class PortResponder(asyncio.DatagramProtocol):
    """Answers `resolve` once `ports` is set."""

    ports: Ports | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Keep the transport for responses."""
        self._transport = cast(asyncio.DatagramTransport, transport)

    def datagram_received(self, data: bytes, addr: Any) -> None:
        """Respond to a valid request and ignore anything else."""
        congested = cast(asyncio.WriteTransport, self._transport).get_write_buffer_size()
        if data == _REQUEST and self.ports is not None and not congested:
            self._transport.sendto(msgspec.json.encode(self.ports), addr)


def split_list(address: str) -> list[str]:
    """Return the entries of HOST:PORT,…. Raises LocalProtocolError."""
    return [join_address(*split_address(each.strip())) for each in address.split(",")]


async def interface_to_any(address: str) -> str:
    """Return `interface_to` for the first entry of HOST:PORT,… that has a route."""
    *others, last = split_list(address)
    for each in others:
        with suppress(OSError):
            return await interface_to(each)
    return await interface_to(last)


def address_from_environment() -> str | None:
    """Return `ORDERWIRE_ADDRESS`, if it is set. Raises LocalProtocolError if it is invalid."""
    address = os.environ.get(ADDRESS_VARIABLE, "").strip()
    if not address:
        return None
    try:
        split_list(address)
    except LocalProtocolError as error:
        raise LocalProtocolError(f"{ADDRESS_VARIABLE}: {error}") from None
    return address


async def _request_over_tcp(where: tuple[str, int], tls: ssl.SSLContext | None) -> Ports | None:
    """Return None if a server listens there but sends no ports. Raises OSError."""
    reader, writer = await asyncio.open_connection(*where)
    try:
        if tls is not None:
            await writer.start_tls(tls)
        writer.write(TCP_REQUEST.ljust(8))  # long enough for a TLS listener to reject
        return msgspec.json.decode(await reader.read(_TCP_BYTES_MAX), type=Ports)
    except ssl.SSLCertVerificationError as error:
        raise OSError(f"its certificate is not trusted ({error.verify_message})") from None
    except (OSError, *UNREADABLE):
        return None
    finally:
        writer.transport.abort()


async def _ports_over_tcp(where: tuple[str, int]) -> Ports:
    """Raises OSError."""
    # The services authenticate themselves later, so any certificate will do here.
    unverified = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    unverified.check_hostname, unverified.verify_mode = False, ssl.CERT_NONE
    for context in (None, unverified):
        if (ports := await _request_over_tcp(where, context)) is not None:
            return ports
    raise OSError("another server listens there, such as a broker or a bootstrap server")


async def resolve(
    address: str,
    timeout_s: float = RESOLVE_S,
    *,
    tcp: bool = True,
    all_hosts: bool = False,
    tls: ssl.SSLContext | None = None,
) -> Deployment:
    """Look up the services behind HOST:PORT,…, at the entry that responds first.

    A deployment on several hosts returns only that host, unless `all_hosts` is set; `tls` then
    verifies it. Raises TimeoutError, LocalProtocolError, OSError.
    """
    entries = split_list(address)
    tasks = [asyncio.create_task(_resolve(one, timeout_s, tcp, all_hosts, tls)) for one in entries]
    errors: list[OSError] = []
    try:
        for finished in asyncio.as_completed(tasks):
            try:
                return await finished
            except OSError as error:
                errors.append(error)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
    raise type(errors[-1])("\n".join(map(str, errors)))


async def _resolve(
    address: str, timeout_s: float, tcp: bool, all_hosts: bool, tls: ssl.SSLContext | None
) -> Deployment:
    loop = asyncio.get_running_loop()
    deadline = loop.time() + timeout_s
    with ExitStack() as stack:
        try:
            family, where = await looked_up(address)
            client = stack.enter_context(socket.socket(family, socket.SOCK_DGRAM))
            client.setblocking(False)
            client.connect(where)
        except OSError as error:
            raise OSError(f"cannot reach {address}: {error.strerror}") from None
        attempts, cause, host = 0, "", split_address(address)[0]
        while loop.time() < deadline:
            if (attempts := attempts + 1) == _ATTEMPTS_BEFORE_WARNING:
                _LOG.warning("waiting for `orderwire up` at %s", address)
            ports = None
            try:
                client.send(_REQUEST)
                async with asyncio.timeout(_RETRY_S):
                    response = await loop.sock_recv(client, len(_REQUEST))
                ports = msgspec.json.decode(response, type=Ports)
            except OSError as error:
                cause = cause or error.strerror or ""
            except UNREADABLE:
                cause = "another program or release responds there"
            try:
                async with asyncio.timeout(min(_TCP_S, deadline - loop.time())):
                    if ports is None and tcp and not attempts % _ATTEMPTS_PER_TCP:
                        ports = await _ports_over_tcp(where)
                    if ports is not None and (ports.version == 1 or not all_hosts):
                        return Deployment.at(host, replace(ports, hosts=msgspec.UNSET))
                    if ports is not None:
                        if (ports := await _request_over_tcp(where, tls)) is not None:
                            return Deployment.at(host, ports)
                        cause = "it does not use TLS" if tls else "it requires credentials"
            except OSError as error:
                cause = os.strerror(error.errno) if error.errno else str(error) or cause
            await asyncio.sleep(_RETRY_S)
    raise TimeoutError(
        f"no response from `orderwire up` at {address} within {timeout_s:g} s"
        f"{cause and f': {cause}'}; "
        f"start it, or correct the address ({ADDRESS_VARIABLE}, --address or address=)"
    )
