"""One host's share of a deployment on several, for `orderwire up --hosts`. Decision 0149."""

import asyncio
import itertools
import logging
from contextlib import AsyncExitStack, suppress
from functools import partial

import msgspec
from msgspec.structs import replace

from orderwire.base import LocalProtocolError
from orderwire.base.files import write_atomically
from orderwire.broker.cluster.health import summary, unhealthy
from orderwire.broker.cluster.status import ask_status
from orderwire.broker.cluster.zookeeper_protection import replace_user
from orderwire.net.addresses import join_address, split_address
from orderwire.net.deployment import Deployment, PortResponder, Ports
from orderwire.net.tls import Credentials
from orderwire.net.zookeeper.access import ZookeeperAccess
from orderwire.net.zookeeper.client import ZookeeperClient
from orderwire.net.zookeeper.ensemble import EnsembleMember
from orderwire.net.zookeeper.errors import ZookeeperUnavailable
from orderwire.server.host_exchange import (
    ENSEMBLE_DIRECTORY,
    EXCHANGE_OFFSET,
    RESPONSE_S,
    HostExchange,
)
from orderwire.server.host_list import PORTS_PER_HOST
from orderwire.server.host_record import BROKERS_PER_HOST_MAX, REPLICATION, Secrets
from orderwire.server.host_rotation import Rotator, secrets_in_use
from orderwire.server.local_cluster import await_peers
from orderwire.server.restored import check_not_ahead, check_not_restored
from orderwire.server.service import Supervised, start_together
from orderwire.server.single_host import await_import
from orderwire.server.supervisor import (
    Supervisor,
    SupervisorSettings,
    can_run_zookeeper,
)

_LOG = logging.getLogger(__name__)

CLUSTER_OPTIONS_FILE = "internal/cluster.json"
"""The options with which a broker or `orderwire cluster` reaches ZooKeeper and the brokers."""
# Offsets from a host's port. Its Nth broker listens at N for clients and at _INTERNAL + N.
_BOOTSTRAP, _ZOOKEEPER, _QUORUM, _ELECTION, _INTERNAL = range(
    EXCHANGE_OFFSET + 1, EXCHANGE_OFFSET + 6
)
assert _INTERNAL + BROKERS_PER_HOST_MAX == PORTS_PER_HOST
_MEET_S = 30.0
_POLL_S = 0.1


def _shifted(host: str, offset: int) -> str:
    name, port = split_address(host)
    return join_address(name, port + offset)


async def _listens(address: str) -> bool:
    try:
        async with asyncio.timeout(RESPONSE_S):
            _, writer = await asyncio.open_connection(*split_address(address))
    except OSError:
        return False
    writer.close()
    return True


class HostSupervisor(Supervisor):
    """Runs a ZooKeeper server, brokers, a rendezvous server and relays next to other hosts'."""

    def __init__(
        self,
        settings: SupervisorSettings,
        stack: AsyncExitStack,
        hosts: tuple[str, ...],
        own: str,
        *,
        may_change: bool = False,
    ) -> None:
        """Check the settings for these hosts. Raises LocalProtocolError, OSError."""
        super().__init__(settings, stack)
        most = BROKERS_PER_HOST_MAX * len(hosts)
        if not len(hosts) <= (settings.replicas or most) <= most:
            raise LocalProtocolError(
                f"--replicas {settings.replicas} counts the brokers of all {len(hosts)} hosts; "
                f"leave it out, or pass {len(hosts)} to {most}"
            )
        credentials = None
        if (tls := settings.tls) and tls.cert and tls.key and tls.ca:
            credentials = Credentials.load(cert=tls.cert, key=tls.key, ca=tls.ca)
        self._exchange = HostExchange(self._data, hosts, own, credentials, may_change=may_change)
        self._hosts = hosts
        self._own = own
        self._joined = asyncio.Event()
        self._started = asyncio.Event()
        self._secrets: Secrets | None = None
        """Those that the services were started with."""
        self._zookeeper_address = ""

    async def watch(self) -> None:
        """Follow the other hosts. Raises LocalProtocolError if this one has been replaced."""
        await self._joined.wait()
        rotating = asyncio.create_task(self._rotate())
        try:
            await self._exchange.follow()
        finally:
            rotating.cancel()
            with suppress(asyncio.CancelledError):
                await rotating

    async def _rotate(self) -> None:
        await self._started.wait()
        await Rotator(self._data, self._exchange, self).run()

    async def apply_secrets(self) -> None:
        """See `HostServices`."""
        if self._secrets == (secrets := secrets_in_use(self._exchange.record)):
            return
        self._write_credentials()  # first, so that a full disk stops no service
        server = self._services[ENSEMBLE_DIRECTORY]
        await asyncio.gather(*(broker.stop() for broker in self._brokers))
        await server.stop()
        for service in (server, *self._brokers):
            service.supervise()
        await self._await_own_zookeeper()
        self._secrets = secrets

    async def unhealthy(self) -> str | None:
        """See `HostServices`."""
        reports = []
        for host, role in zip(self._hosts, self._exchange.record.current_roles(), strict=True):
            for position, node in enumerate(role.nodes):
                try:
                    address = _shifted(host, _INTERNAL + position)
                    reports.append(await ask_status(address, self._internal_tls))
                except OSError:
                    return f"broker {node} on {host} does not respond"
        if any(len(report["brokers"]) < len(reports) for report in reports):
            return "not all brokers are registered"
        found = unhealthy(reports, ())
        return summary(found) if any(found.values()) else None

    async def replace_zookeeper_user(self, old: str, new: str) -> None:
        """See `HostServices`."""
        async with self._metadata_client([self._own], f"{old}\n{new}") as client:
            await client.sync("/")
            await replace_user(client, old, new)

    async def start(self) -> Ports:
        """Return once a majority of the hosts serve. Raises OrderwireError, OSError."""
        settings = self._settings
        port = self._settings.port
        await asyncio.to_thread(can_run_zookeeper, required=True)
        await self._listen(responder := PortResponder(), 0)
        self._reserve(*range(EXCHANGE_OFFSET, _INTERNAL))
        self._stack.callback((await self._exchange.listen(settings.host)).close)
        await self._exchange.join()
        self._joined.set()
        ids = self._broker_ids()
        self._reserve(*range(1, len(ids)), *range(_INTERNAL, _INTERNAL + len(ids)))
        self._register(self._own, joinable=False)
        ports = Ports(
            brokers=[port + position for position in range(len(ids))],
            bootstrap=port + _BOOTSTRAP,
            zookeeper=port + _ZOOKEEPER,
            version=2,
            hosts=self._hosts,
        )
        zookeeper = Deployment.at(settings.host, ports).zookeeper
        assert zookeeper is not None
        self._zookeeper_address = zookeeper
        self._secrets = secrets_in_use(self._exchange.record)
        member, options = self._write_credentials()
        ensemble = f"--ensemble={msgspec.json.encode(member).decode()}"
        server = self._zookeeper(
            ENSEMBLE_DIRECTORY, ports.zookeeper, f"--host={settings.host}", ensemble, *self._secured
        )
        await self._compare_with_running_hosts(ids)
        await start_together([self._discovery(ports), server], self._stack)
        await self._await_own_zookeeper()
        await self._prepare_metadata(ids)
        brokers = [self._member(*each, ports, options) for each in enumerate(ids)]
        await start_together(brokers, self._stack)
        await self._await_brokers(brokers)
        await self._start_relays(zookeeper)
        responder.ports = replace(ports, hosts=msgspec.UNSET)
        self._started.set()
        return ports

    async def _await_own_zookeeper(self) -> None:
        local = ZookeeperClient(_shifted(self._own, _ZOOKEEPER), access=self._settings.tls)
        async with local:  # it serves once it has the leader's data
            await self._await_zookeeper(local)

    def _reserve(self, *offsets: int) -> None:
        host = self._settings.host
        port = self._settings.port
        for offset in offsets:
            try:
                self.hold_port(host, port + offset)
            except OSError as error:
                raise OSError(
                    f"cannot listen on {join_address(host, port + offset)}: {error.strerror}; each "
                    f"host needs the ports {port} to {port + PORTS_PER_HOST - 1}"
                ) from None

    def _broker_ids(self) -> tuple[int, ...]:
        record = self._exchange.record
        count = self._settings.replicas or record.brokers or len(self._hosts)
        if record.roles:  # added hosts have brokers that an unchanged --replicas does not count
            count = max(count, record.brokers)
        elif count < record.brokers:
            raise LocalProtocolError(
                f"the deployment has {record.brokers} brokers, and --replicas {count} would lose "
                f"their replicas; pass {record.brokers} or more"
            )
        self._exchange.set_brokers(count)
        return self._exchange.record.current_roles()[record.index].nodes

    def _metadata_client(self, hosts: list[str], users: str = "") -> ZookeeperClient:
        """Return a client for the brokers' metadata, on the servers of these hosts."""
        users = users or secrets_in_use(self._exchange.record).zookeeper_user
        access = replace(self._settings.tls or ZookeeperAccess(), digest=users)
        servers = ",".join(_shifted(host, _ZOOKEEPER) for host in hosts)
        return ZookeeperClient(f"{servers}/brokers", access=access)

    async def _compare_with_running_hosts(self, nodes: tuple[int, ...]) -> None:
        """Check that the running hosts were not restored from a backup without this one.

        Call it before this host's ZooKeeper server starts, and can vote.
        """
        running = [peer.host for peer in self._exchange.peers if await _listens(peer.host)]
        if len(running) >= self._exchange.record.majority:
            with suppress(ZookeeperUnavailable):  # they need this host for a quorum
                async with self._metadata_client(running) as client:
                    await check_not_ahead(client, self._data, nodes)

    async def _prepare_metadata(self, nodes: tuple[int, ...]) -> None:
        """Return once it is safe to start these brokers."""
        record = self._exchange.record
        connect = partial(self._metadata_client, [self._own])
        if record.origin:
            await await_import(connect, self._data, record)
        async with connect() as client:
            await check_not_restored(client, self._data, nodes)

    def _write_credentials(self) -> tuple[EnsembleMember, dict[str, str]]:
        """Write the record's secrets to the files that the services read."""
        record = self._exchange.record
        tls = self._settings.tls
        secrets = secrets_in_use(record)
        listing = self._data / CLUSTER_OPTIONS_FILE
        listing.parent.mkdir(mode=0o700, exist_ok=True)

        def written(name: str, text: str) -> str:
            write_atomically(path := listing.with_name(name), text.encode(), sync=False, mode=0o600)
            return str(path)

        options = {
            "zookeeper": f"{self._zookeeper_address}/brokers",
            "zookeeper-user": written("zookeeper-user.txt", secrets.zookeeper_user),
            "internal-cert": written("internal.pem", secrets.cert),
            "internal-key": written("internal.key", secrets.key),
            "internal-ca": written("ca.pem", secrets.ca),
        }
        for name in ("cert", "key", "ca") if tls else ():
            options[f"zookeeper-{name}"] = str(getattr(tls, name).absolute())
        written(listing.name, msgspec.json.encode(options).decode())
        member = EnsembleMember(
            servers=tuple(
                f"{_shifted(host, _QUORUM)}:{split_address(host)[1] + _ELECTION}"
                for host in self._hosts
            ),
            index=record.index,
            ids=tuple(role.server for role in record.current_roles()),
            key_store=written("quorum.pem", secrets.key + secrets.cert),
            ca=options["internal-ca"],
        )
        cert, key, ca = (options[f"internal-{name}"] for name in ("cert", "key", "ca"))
        self._internal_tls = Credentials.load(cert=cert, key=key, ca=ca)
        return member, options

    def _member(
        self, position: int, node: int, ports: Ports, options: dict[str, str]
    ) -> Supervised:
        internal = join_address(self._settings.host, self._settings.port + _INTERNAL + position)
        shares_hosts = self._exchange.record.brokers > len(self._hosts)
        return self._broker(
            node,
            ports,
            *(f"--{name}={value}" for name, value in options.items()),
            f"--advertise={_shifted(self._own, position)}",
            f"--internal-listen={internal}",
            f"--rack={self._own}",
            *(["--one-replica-per-rack"] if shares_hosts else []),
            f"--replication={REPLICATION}",
            "--topic-config=min.insync.replicas=2",
            position=position,
        )

    async def _await_zookeeper(self, client: ZookeeperClient) -> None:
        """Wait for ZooKeeper, without a limit, because it depends on the other hosts."""
        for attempt in itertools.count():
            with suppress(ZookeeperUnavailable):
                await client.exists("/")
                return
            if attempt == 1:
                log = self._data / ENSEMBLE_DIRECTORY / "zookeeper.log"
                _LOG.warning("waiting for ZooKeeper to elect a leader; see %s", log)
            await asyncio.sleep(_POLL_S)

    async def _await_brokers(self, brokers: list[Supervised]) -> None:
        """Wait for the brokers of the hosts that respond, so that new topics get all replicas."""
        tls = self._internal_tls
        roles = self._exchange.record.current_roles()

        def suffice(nodes: set[int]) -> bool:
            return all(nodes & {*roles[peer.index].nodes} for peer in self._exchange.peers)

        if await await_peers(brokers, [tls] * len(brokers), seconds=_MEET_S, suffice=suffice):
            _LOG.warning("continuing without some hosts' brokers; see %s/broker-*.log", self._data)
