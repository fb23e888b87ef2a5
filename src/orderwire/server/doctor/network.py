"""Checks of local ports, a deployment's services, and the participants of a running domain."""

import asyncio
import contextlib
import errno
import os
import socket
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, cast

from msgspec.structs import replace

from orderwire.base import LocalProtocolError, OrderwireError, ProcessId
from orderwire.base.extras import release
from orderwire.messaging.discovery.discovering import Discovering
from orderwire.messaging.discovery.domain_settings import DomainSettings
from orderwire.messaging.discovery.sockets.local import local_deployment
from orderwire.net.addresses import join_address, looked_up, split_address
from orderwire.net.deployment import (
    ADDRESS_VARIABLE,
    DEFAULT_DOMAIN,
    address_from_environment,
    resolve,
)
from orderwire.net.tls import Credentials, require_valid
from orderwire.participant import Participant
from orderwire.server.console.observer import ObservedMember
from orderwire.server.console.participants import Participants
from orderwire.server.console.polling import Row
from orderwire.server.doctor.clocks import check_group_time
from orderwire.server.doctor.findings import Finding
from orderwire.server.doctor.target import DoctorTarget

_DEFAULT_PORTS = {"127.0.0.1:9092": "--listen", "127.0.0.1:8092": "--web"}
"""Of `orderwire up`, with the option that moves each."""
_IP_UDP_HEADERS, _IPV6_UDP_HEADERS = 28, 48
_POLL_S = 0.02
_ACCEPT_S = 2.0
_PROBING_S = 5.0

Add = Callable[[Finding], None]


async def check_ports(given: Sequence[str]) -> list[Finding]:
    """Bind the given ports, or else those of `orderwire up`. Raises LocalProtocolError."""
    if not given:
        with contextlib.suppress(OSError, LocalProtocolError):
            if (running := local_deployment(DEFAULT_DOMAIN)) is not None:
                return [Finding("ports", "ok", f"`orderwire up` is running at {running}")]
    findings = []
    for text in given or _DEFAULT_PORTS:
        address = text if ":" in text else f"0.0.0.0:{text}"
        protocol = "TCP"
        try:
            family, where = await looked_up(address)
            socket.create_server(where, family=family).close()
            protocol = "UDP"
            with socket.socket(family, socket.SOCK_DGRAM) as udp:
                udp.bind(where)
        except OSError as error:
            option = f" with `orderwire up {_DEFAULT_PORTS[text]}`" if not given else ""
            remedy = {
                errno.EADDRINUSE: "Unless this is your server, stop the program that "
                f"`ss -tulpn` lists there, or choose another port{option}",
                errno.EACCES: "Choose a port above 1023",
            }.get(error.errno or 0, "Give an address of this host, as listed by `ip address`")
            message = f"cannot listen on {protocol} {address}: {_why(error)}"
            findings.append(Finding("ports", "problem" if given else "warning", message, remedy))
        else:
            findings.append(Finding("ports", "ok", f"{address} is free"))
    return findings


def _why(error: OSError) -> str:
    if isinstance(error, TimeoutError):
        return "no response"
    return os.strerror(error.errno) if error.errno and error.errno > 0 else str(error)


async def _tcp(what: str, address: str, timeout_s: float) -> Finding:
    try:
        async with asyncio.timeout(timeout_s):
            _, writer = await asyncio.open_connection(*split_address(address))
    except OSError as error:
        remedy = "Check the route, and open this port for TCP in the firewalls"
        if isinstance(error, socket.gaierror):
            remedy = "Check the host name"
        elif isinstance(error, ConnectionRefusedError):
            remedy = "Start it, or correct the address; on 127.0.0.1 it serves only its own host"
        return Finding("tcp", "problem", f"cannot reach {what} at {address}: {_why(error)}", remedy)
    writer.close()
    return Finding("tcp", "ok", f"{what} at {address} accepts connections")


async def _deployment(address: str, add: Add, timeout_s: float) -> bool:
    """Check the services of `orderwire up`; return whether participants can join."""
    if (first := await _tcp("`orderwire up`", address, timeout_s)).status != "ok":
        add(first)
        return False
    try:
        found = await resolve(address, timeout_s)
    except (OSError, OrderwireError):
        message = f"{address} accepts connections but does not list the services of `up`"
        remedy = "If it is a plain broker, give it as --brokers; if a bootstrap server, --bootstrap"
        add(Finding("tcp", "problem", message, remedy))
        return False
    try:
        await resolve(address, timeout_s, tcp=False)
    except (OSError, OrderwireError):
        message = f"{address} does not respond on UDP, so joining takes longer"
        add(Finding("udp", "warning", message, "Open this port for UDP too"))
    services = [
        ("discovery", found.bootstrap),
        *(("a broker", b) for b in found.brokers.split(",")),
    ]
    services += [("ZooKeeper", found.zookeeper)] if found.zookeeper else []
    findings = await asyncio.gather(*(_tcp(*each, timeout_s) for each in services))
    for finding in findings:
        add(finding)
    if found.zookeeper is None:
        message = f"`orderwire up` at {address} runs without ZooKeeper, so it offers no total order"
        add(Finding("java", "warning", message, "Install Java on that host and restart it"))
    return findings[0].status == "ok"


async def check_addresses(brokers: str, add: Add, timeout_s: float) -> bool:
    """Connect to each broker, and return whether any accepts."""
    addresses = filter(None, brokers.split(","))
    findings = [await _tcp("a broker", each.strip(), timeout_s) for each in addresses]
    for finding in findings:
        add(finding)
    return any(each.status == "ok" for each in findings)


async def check_network(
    joining: DoctorTarget, add: Add, *, join: bool, usable: bool, timeout_s: float
) -> None:
    """Contact the domain of the options. `usable` is false if the certificates have a problem."""
    servers = joining.address, joining.bootstrap, joining.seeds, joining.zookeeper
    if not (any(servers) or joining.mdns or joining.members):
        try:
            joining = replace(cast(Any, joining), address=address_from_environment())
        except LocalProtocolError as error:
            remedy = f"Set {ADDRESS_VARIABLE} as `orderwire up` prints it, or unset it"
            add(Finding("discovery", "problem", str(error), remedy))
            return
        if not join:
            remedy = "To check peers, paths and QoS, add --join or --address"
            add(Finding("discovery", "note", "no participant was contacted", remedy))
            return
    if joining.address:
        hosts = joining.address.split(",")
        if not any([await _deployment(each.strip(), add, timeout_s) for each in hosts]):
            return
    if joining.bootstrap:
        add(reached := await _tcp("the bootstrap server", joining.bootstrap, timeout_s))
        if reached.status != "ok":
            return
    if not usable:
        add(Finding("discovery", "note", "not joined, because of the certificate"))
    elif joining.members and not joining.me:
        members = [ObservedMember(*text.partition("=")[::2]) for text in joining.members]
        await _reports(joining, members, add)
        remedy = "Add --me with the name of a member that is stopped, to join in its place"
        add(Finding("udp", "note", "UDP and the MTU were not checked", remedy))
    else:
        await _domain(joining, add, timeout_s)


def _credentials(joining: DoctorTarget) -> Credentials | None:
    cert, key, ca = joining.tls_cert, joining.tls_key, joining.tls_ca
    loaded = Credentials.load(cert=cert, key=key, ca=ca) if cert and key and ca else None
    require_valid(loaded)
    return loaded


async def _domain(joining: DoctorTarget, add: Add, timeout_s: float) -> None:
    secured = _credentials(joining)
    name = joining.me or (secured.identity.qualify("doctor") if secured else "doctor")
    async with contextlib.AsyncExitStack() as stack:
        participant: Participant = replace(cast(Any, joining), me=name).participant()
        if participant._discovery is not None:
            participant._discovery = replace(participant._discovery, join_s=timeout_s)
        try:
            await stack.enter_async_context(participant)
        except (OrderwireError, OSError) as error:
            remedy = "Use the discovery options, --discovery-domain and CA of the other members"
            add(Finding("discovery", "problem", str(error), remedy))
            return
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await participant.connect_to_all()
                while len(participant.connected) < len(_peers(participant)):
                    await asyncio.sleep(_POLL_S)
        peers = _peers(participant)
        paths = await asyncio.gather(*(_path(participant, *p, timeout_s) for p in peers.items()))
        failures = participant.matching.connection_failures()
        clocks = list(check_group_time(participant.now_ns(), participant.clocks))
    for failure in failures:
        remedy = "Give all members the same release, CA and discovery options, and open their ports"
        add(Finding("discovery", "problem", failure, remedy))
    if not peers and not failures:
        remedy = "If some are running, give them the same address and --discovery-domain"
        add(Finding("discovery", "warning", "joined, but found no other participant", remedy))
    for finding in (*paths, *clocks):
        add(finding)
    reached = [
        each for each, path in zip(peers.values(), paths, strict=True) if path.check != "tcp"
    ]
    probes = (_tcp(each.name, each.address, min(timeout_s, _ACCEPT_S)) for each in reached)
    for each, probe in zip(list(reached), await asyncio.gather(*probes), strict=True):
        if probe.status != "ok":
            reached.remove(each)
            message = f"{each.name} connects only outward, so its release and QoS were not checked"
            add(Finding("peers", "note", message))
    if reached:
        await _reports(joining, reached, add)


def _peers(participant: Participant) -> dict[ProcessId, ObservedMember]:
    members = participant._members
    addresses = (
        {at: peer.address for at, peer in members.peers.items() if peer.address}
        if isinstance(members, Discovering)
        else members.addresses
    )
    return {
        at: ObservedMember(members.names[at], join_address(*address))
        for at, address in sorted(addresses.items())
        if at != participant.id
    }


async def _path(
    participant: Participant, at: ProcessId, peer: ObservedMember, timeout_s: float
) -> Finding:
    endpoint, where = participant._opened(), f"{peer.name} at {peer.address}"
    if not endpoint.is_connected(at):
        if (reached := await _tcp(peer.name, peer.address, timeout_s)).status != "ok":
            return reached
        remedy = "Run the same release with certificates from the same CA, and read its log"
        return Finding("tcp", "problem", f"{where} does not complete the handshake", remedy)
    if endpoint.connections.is_tunnelled(at):
        message = f"{where} is reached only through a TCP tunnel at the discovery server"
        return Finding("tcp", "warning", message, "For a direct path, open either side's data port")
    path = endpoint._paths[at]
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(min(timeout_s, _ACCEPT_S)):
            while not path.limit:  # until a peer behind a NAT has sent a datagram
                await asyncio.sleep(_POLL_S)
    path.reset()
    path.use(local := path._ceiling)  # the transport's own probing, for its largest datagram
    try:
        async with asyncio.timeout(max(timeout_s, _PROBING_S)):
            while path._wanted:
                await asyncio.sleep(_POLL_S)
    except TimeoutError:
        return Finding("tcp", "problem", f"{where} stopped responding", "Check that process")
    if not (size := path.limit):
        remedy = "Open its data port for UDP, and fix that port with data_port= or --data-port"
        return Finding("udp", "problem", f"UDP does not reach {where}, but TCP does", remedy)
    headers = _IPV6_UDP_HEADERS if peer.address.startswith("[") else _IP_UDP_HEADERS
    mtu, local_mtu = (each + endpoint.overhead_bytes + headers for each in (size, local))
    if size < local:
        message = f"packets of {mtu} bytes reach {where}, but not those of {local_mtu}"
        remedy = f"Use one MTU along the path, or run `ip link set INTERFACE mtu {mtu}` here"
        return Finding("mtu", "problem", message, remedy)
    return Finding("udp", "ok", f"TCP, and UDP packets of {mtu} bytes, reach {where}")


async def _reports(joining: DoctorTarget, members: list[ObservedMember], add: Add) -> None:
    secured = _credentials(joining)
    source = Participants(DomainSettings(domain=DEFAULT_DOMAIN, credentials=secured), {})
    tables = (await source.describe(members)).tables
    for finding in (*_versions(tables["participants"]), *_mismatches(tables)):
        add(finding)


def _versions(rows: list[Row]) -> Iterator[Finding]:
    same = 0
    for row in rows:
        name = f"{row['participant']} at {row['address']}"
        if row["error"]:
            remedy = "Check that it runs, with the same release and CA, and open this port for TCP"
            yield Finding("peers", "problem", f"{name} sent no report: {row['error']}", remedy)
        elif row["release"] != release():
            theirs = row["release"] or "0.2.0"
            message = f"{name} runs Orderwire {theirs}, and this host {release()}"
            yield Finding("peers", "warning", message, "Install the same release on all hosts")
        else:
            same += 1
    if same:
        yield Finding("peers", "ok", f"{same} of {len(rows)} run Orderwire {release()}")


def _mismatches(tables: Mapping[str, list[Row]]) -> Iterator[Finding]:
    for row in tables["mismatches"]:
        remedy = "Use the same Topic in both programs"
        if "certificate" in row["reason"]:
            remedy = f"Create the reader's with `orderwire certs --subscribe '{row['topic']}'`"
        ends = f"{row['topic']!r} does not get from {', '.join(row['writers'])} to {row['reader']}"
        yield Finding("qos", "problem", f"{ends}. {row['reason']}", remedy)
    unwritten = [row["topic"] for row in tables["topics"] if not row["writers"]]
    if unwritten:
        remedy = "If one should, compare the names; * matches one level, and ** any number"
        yield Finding("qos", "note", f"no writer matches {', '.join(map(repr, unwritten))}", remedy)
    if tables["topics"] and not tables["mismatches"]:
        yield Finding("qos", "ok", "every reader is compatible with the writers of its topics")
