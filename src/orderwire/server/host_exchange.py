"""The hosts of `orderwire up --hosts` read each other's records, over mutual TLS.

This exchange runs before ZooKeeper, whose credentials it distributes. Each host polls the others
and derives its next record from theirs. A new deployment needs all hosts, and a later start needs a
majority. Records hold the shared secrets, so only an unrestricted certificate that names a listed
host gets the whole record.

An unreachable host is retried indefinitely. A host with another list, CA or deployment is a
*conflict*. A starting host exits if it conflicts with a majority, or if it is new, finds a conflict
in its first round and has no majority on its side. Otherwise it logs the difference and waits. A
directory that has been replaced is refused, because it lacks what its host has acknowledged since.
"""

import asyncio
import ipaddress
import itertools
import logging
import os
import secrets
import ssl
from contextlib import suppress
from pathlib import Path

import msgspec
from msgspec.structs import replace

from orderwire.base import LocalProtocolError, RemoteProtocolError, parsed
from orderwire.net.addresses import split_address
from orderwire.net.identity import Identity
from orderwire.net.tls import Credentials
from orderwire.net.zookeeper.ensemble import mark_as_founder
from orderwire.server.host_change import changed, check_size
from orderwire.server.host_record import (
    RECORD_FILE,
    HostRecord,
    conflict,
    read_host_record,
    updated,
)
from orderwire.server.single_host import count_brokers

_LOG = logging.getLogger(__name__)

EXCHANGE_OFFSET = 10
"""From a host's port in --hosts to that of the exchange."""
ENSEMBLE_DIRECTORY = "ensemble"
REQUEST = b"orderwire-hosts/1\n"
RESPONSE_S = 3.0
STARTING_POLL_S = 0.25
POLL_S = 2.0
_QUIET_ROUNDS = 3
"""Joining takes this many rounds even if all hosts respond."""
_RESPONSE_BYTES_MAX = 1 << 16
_IN_EVERY_CERTIFICATE = ("127.0.0.1", "localhost", "::1")
_SAME_CERTIFICATES = "give every host --tls-cert, --tls-key and --tls-ca from one `orderwire certs`"


class _Conflict(Exception):
    """A host responds, but cannot be in this host's deployment."""


class _OtherList(_Conflict):
    """A host has another --hosts, as it does until it is restarted for a change."""

    def __init__(self, difference: str, peer: HostRecord) -> None:
        super().__init__(difference)
        self.peer = peer


def decode_record(data: bytes) -> HostRecord:
    """Raises RemoteProtocolError."""
    return parsed(msgspec.json.Decoder(HostRecord).decode, data, "sent an invalid record")


def _is_certified_for(writer: asyncio.StreamWriter, *hosts: str) -> bool:
    """Whether the peer's certificate names one of the hosts and has all permissions."""
    if (certificate := writer.get_extra_info("peercert")) is None:
        return writer.get_extra_info("ssl_object") is None
    entries = certificate.get("subjectAltName", ())
    names = {value.lower() for kind, value in entries if kind == "DNS"}
    names |= {str(ipaddress.ip_address(value)) for kind, value in entries if kind == "IP Address"}
    identity = Identity.from_uris(value for kind, value in entries if kind == "URI")
    return not identity.restricted and any(split_address(each)[0] in names for each in hosts)


def _open_record(data: Path, hosts: tuple[str, ...], host: str, may_change: bool) -> HostRecord:
    record = read_host_record(data)
    if record is None or not record.deployment:
        disk = secrets.token_hex(8) if record is None else record.disk
        return _first_record(data, HostRecord(hosts=hosts, host=host, disk=disk), may_change)
    if record.hosts != hosts and may_change:
        check_size(record, hosts)
        return HostRecord(version=2, hosts=hosts, host=host, disk=record.disk, previous=record)
    if record.hosts != hosts:
        raise LocalProtocolError(
            f"{data} belongs to a deployment with --hosts {','.join(record.hosts)}, not "
            f"{','.join(hosts)}; pass that list, or add --change-hosts on every host to change it"
        )
    if record.host != host:
        raise LocalProtocolError(
            f"{data} is the directory of {record.host}, not of {host}; use it on that host, and "
            "choose an empty --data here"
        )
    return record


def _first_record(data: Path, empty: HostRecord, may_change: bool) -> HostRecord:
    """Return the record of a directory that is in no deployment on several hosts yet."""
    if (data / ENSEMBLE_DIRECTORY / "myid").exists():
        raise LocalProtocolError(
            f"{data} has lost its {RECORD_FILE}; replace this host by choosing an empty --data"
        )
    record = replace(empty, version=2) if may_change else empty
    if any(data.glob("broker-*/")):
        if not may_change:
            raise LocalProtocolError(
                f"{data} holds the data of `orderwire up` without --hosts, or a backup of only "
                "the brokers; leave out --hosts, or add --change-hosts on every host to replicate "
                "it to the others"
            )
        record = replace(record, origin=record.disk, brokers=count_brokers(data))
    empty.save(data)
    return record


class HostExchange:
    """Serves this host's record, and updates it from those of the others."""

    def __init__(
        self,
        data: Path,
        hosts: tuple[str, ...],
        host: str,
        credentials: Credentials | None,
        *,
        may_change: bool = False,
    ) -> None:
        """Raises LocalProtocolError if `data` belongs to another host or list, and OSError."""
        self.record = _open_record(data, hosts, host, may_change)
        self.peers: list[HostRecord] = []
        """The other hosts that responded in the latest round."""
        self._data = data
        self._credentials = credentials
        self._may_change = may_change
        self._problems: dict[str, str] = {}
        """Why each other host is missing from `peers`."""
        self._subjects: dict[str, object] = {}
        """The subject of the certificate that each host on loopback has presented as a server."""
        self._responses: set[asyncio.Task[None]] = set()
        self._check_not_replaced()

    async def listen(self, interface: str) -> asyncio.Server:
        """Raises OSError."""
        port = split_address(self.record.host)[1] + EXCHANGE_OFFSET
        tls = self._credentials.server if self._credentials else None
        return await asyncio.start_server(
            self._accept,
            interface,
            port,
            ssl=tls,
            ssl_handshake_timeout=RESPONSE_S if tls else None,
        )

    async def join(self) -> None:
        """Wait until this host and a majority are in one deployment. Raises LocalProtocolError."""
        try:
            await self._request(host := self.record.host)
        except _Conflict as error:
            raise LocalProtocolError(f"this host, {host}, {error}") from None
        is_new = not self.record.deployment
        reported = ""
        for attempt in itertools.count():
            conflicts = await self._round()
            record = self.record
            # Of two hosts that disagree, the one that started later exits.
            is_outvoted = is_new and not attempt and len(self.peers) + 1 < record.majority
            if len(conflicts) >= record.majority or (conflicts and is_outvoted):
                raise LocalProtocolError("\n".join(conflicts))
            members = 1 + sum(bool(peer.deployment) for peer in self.peers)
            if record.deployment and members >= record.majority:
                return
            if attempt >= _QUIET_ROUNDS and (state := self._waiting_for()) != reported:
                _LOG.warning("%s", reported := state)
            await asyncio.sleep(STARTING_POLL_S)

    async def follow(self) -> None:
        """Keep the record up to date. Raises LocalProtocolError if this host is replaced."""
        while True:
            await asyncio.sleep(POLL_S)
            before = self._problems
            try:
                await self._round()
            except OSError as error:
                _LOG.warning("cannot update the record in %s: %s", self._data, error)
            for host in self._problems.keys() - before.keys():
                _LOG.warning("%s", self._problems[host])
            for host in before.keys() - self._problems.keys():
                _LOG.info("%s responds", host)

    def set_brokers(self, count: int) -> None:
        """Record the number of brokers, which a replaced host then adopts. Raises OSError."""
        self.save(replace(self.record, brokers=count))

    def _waiting_for(self) -> str:
        record = self.record
        if record.deployment:
            state = f"waiting until {record.majority} hosts of the deployment run"
        elif any(peer.deployment for peer in self.peers):
            state = f"{self._data} is empty; waiting for {record.majority} hosts that have data"
        elif any(each.origin or each.previous for each in (record, *self.peers)):
            state = "waiting until every host runs with this --hosts and --change-hosts"
        elif any(each.version > 1 for each in (record, *self.peers)):
            state = f"{self._data} is empty; --change-hosts waits for a host that has data"
        else:
            state = "waiting for the other hosts; a new deployment needs all of them"
        return "\n  ".join([state, *self._problems.values()])

    async def _round(self) -> list[str]:
        """Read the other hosts' records, and return the conflicts."""
        others = [host for host in self.record.hosts if host != self.record.host]
        results = await asyncio.gather(*map(self._request, others), return_exceptions=True)
        self.peers, self._problems, conflicts = [], {}, []
        for host, result in zip(others, results, strict=True):
            if isinstance(result, HostRecord):
                self.peers.append(result)
            elif isinstance(result, _OtherList) and (self._may_change or result.peer.previous):
                self._problems[host] = f"{host} {result}"  # a change is in progress
            elif isinstance(result, _Conflict):
                conflicts.append(self._problems.setdefault(host, f"{host} {result}"))
            elif isinstance(result, OSError):
                has_code = result.errno is not None and result.errno > 0
                why = os.strerror(result.errno or 0) if has_code else str(result) or "timed out"
                self._problems[host] = f"{host} does not respond: {why}"
            else:
                raise result
        self._check_list([each.peer for each in results if isinstance(each, _OtherList)])
        step = changed if self.record.previous else updated
        self.save(step(self.record, self.peers))
        self._check_not_replaced()
        return conflicts

    def save(self, record: HostRecord) -> None:
        """Store this host's record, and serve it from now on. Raises OSError."""
        if record == self.record:
            return
        if record.deployment and not self.record.deployment:
            if self.record.previous:
                _LOG.info("the hosts are now %s", ",".join(record.hosts))
            elif len(record.disks[record.index]) == 1:
                _LOG.info("founding deployment %s", record.deployment)
                mark_as_founder(self._data / ENSEMBLE_DIRECTORY)
            else:
                _LOG.info("joining deployment %s as %s", record.deployment, record.host)
        record.save(self._data)
        self.record = record

    def _check_list(self, differing: list[HostRecord]) -> None:
        """Raise LocalProtocolError if these hosts show that the list has changed without us."""
        record = self.record
        if not record.deployment:
            return
        newer = [peer for peer in differing if peer.generation > record.generation]
        # A host that is no longer listed does not learn the deployment's id.
        is_ours = any(peer.deployment == record.deployment for peer in newer)
        if is_ours or len(newer) >= record.majority:
            raise LocalProtocolError(
                f"the deployment has changed to --hosts {','.join(newer[0].hosts)}; if this host "
                "is one of them, start it with that list and --change-hosts"
            )

    def _check_not_replaced(self) -> None:
        if self.record.is_replaced:
            raise LocalProtocolError(
                f"{self._data} is outdated: {self.record.host} has since run with another "
                "directory; use that one, or choose an empty --data"
            )

    async def _request(self, host: str) -> HostRecord:
        """Raises _Conflict, OSError."""
        name, port = split_address(host)
        tls = self._credentials.client if self._credentials else None
        try:
            async with asyncio.timeout(RESPONSE_S):
                reader, writer = await asyncio.open_connection(
                    name, port + EXCHANGE_OFFSET, ssl=tls, limit=_RESPONSE_BYTES_MAX
                )
                try:
                    if not _is_certified_for(writer, host):
                        raise _Conflict(
                            f"has a certificate that does not name {name} or restricts topics; "
                            f"create one with `orderwire certs DIRECTORY NAME --host {name}`"
                        )
                    writer.write(REQUEST)
                    peer = decode_record(await reader.readuntil())
                finally:
                    writer.transport.abort()
        except ssl.SSLCertVerificationError as error:
            why = f"has a certificate that --tls-ca rejects ({error.verify_message})"
            raise _Conflict(f"{why}; {_SAME_CERTIFICATES}") from None
        except ssl.SSLError as error:
            raise _Conflict(f"failed at TLS ({error.reason}); {_SAME_CERTIFICATES}") from None
        except (asyncio.IncompleteReadError, ConnectionResetError):  # also while it shuts down
            raise OSError(f"it closed the connection; {_SAME_CERTIFICATES} directory") from None
        except (RemoteProtocolError, asyncio.LimitOverrunError) as error:
            raise _Conflict(f"{error}; run the same release of `orderwire up` there") from None
        if difference := conflict(self.record, peer):
            if peer.hosts != self.record.hosts:
                raise _OtherList(difference, peer)
            raise _Conflict(difference)
        if peer.host != host:
            raise _Conflict(f"is the same machine as {peer.host}; correct --hosts")
        if not peer.disk:
            raise _Conflict(f"refuses this host's certificate; {_SAME_CERTIFICATES}")
        return peer

    async def _is_host(self, writer: asyncio.StreamWriter, hosts: tuple[str, ...]) -> bool:
        """Every certificate names loopback, so a host there must also serve with its own."""
        local = [each for each in hosts if split_address(each)[0] in _IN_EVERY_CERTIFICATE]
        if _is_certified_for(writer, *(each for each in hosts if each not in local)):
            return True
        if not _is_certified_for(writer, *local):
            return False
        subject = writer.get_extra_info("peercert")["subject"]
        if subject not in self._subjects.values():
            await asyncio.gather(*map(self._read_subject, local))
        return subject in self._subjects.values()

    async def _read_subject(self, host: str) -> None:
        assert self._credentials is not None
        name, port = split_address(host)
        with suppress(OSError):
            tls = self._credentials.client
            _, writer = await asyncio.open_connection(name, port + EXCHANGE_OFFSET, ssl=tls)
            self._subjects[host] = writer.get_extra_info("peercert")["subject"]
            writer.transport.abort()

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """A task that `start_server` creates logs a traceback if it is cancelled at shutdown."""
        task = asyncio.create_task(self._respond(reader, writer))
        self._responses.add(task)
        task.add_done_callback(self._responses.discard)

    async def _respond(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            with suppress(OSError, asyncio.IncompleteReadError):
                async with asyncio.timeout(RESPONSE_S):
                    is_request = await reader.readexactly(len(REQUEST)) == REQUEST
                    record = self.record
                    if not (is_request and await self._is_host(writer, record.hosts)):
                        record = HostRecord(
                            version=1 if record.version == 1 else 2,
                            generation=record.generation,
                            hosts=record.hosts,
                            host=record.host,
                            disk="",
                        )
                    writer.write(record.encode() + b"\n")
                    await reader.read(1)  # until the peer closes the connection
        finally:
            writer.transport.abort()
