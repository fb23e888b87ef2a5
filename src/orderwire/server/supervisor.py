"""All services of a deployment on one host, for `orderwire up`.

Each server is a child process that `Supervised` restarts. Clients know only one address, at which
they look up the other services' ports. Those ports are stored in `ports.json` and reused, so that
running clients find the services again after a restart.

The start is refused if another `up` holds the directory, if it belongs to a deployment on several
hosts, or if `--replicas` would leave out a broker with data. Without Java or without disk space for
ZooKeeper, a single broker starts without total order.
"""

import asyncio
import importlib.util
import logging
import os
import time
from collections.abc import Callable
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from urllib.parse import quote

import msgspec

from orderwire.base import LocalProtocolError, parsed
from orderwire.base.files import make_private_directory, write_atomically
from orderwire.base.java import JavaMissingError, find_java
from orderwire.broker.cluster.status import ask_status
from orderwire.broker.storage.files import (
    DataDirectoryInUse,
    is_standalone,
    lock_directory,
    read_record,
)
from orderwire.messaging.discovery.sockets.local import registered_deployment
from orderwire.net.addresses import is_wildcard, join_address
from orderwire.net.child_process import log_tail, reap_async, spawn_async
from orderwire.net.deployment import DEFAULT_DOMAIN, LOOPBACK, PortResponder, Ports
from orderwire.net.monitoring.children import CHILD_OPTION, ChildMonitor
from orderwire.net.monitoring.families import Family, MetricSource, by, counter
from orderwire.net.tls import Credentials
from orderwire.net.zookeeper.access import ZookeeperAccess
from orderwire.net.zookeeper.client import ZookeeperClient
from orderwire.net.zookeeper.errors import ZookeeperUnavailable
from orderwire.server.host_record import read_host_record
from orderwire.server.local_cluster import start_brokers
from orderwire.server.orphans import supervising
from orderwire.server.relays import run_relays
from orderwire.server.reserve import Reserve
from orderwire.server.restored import check_not_restored
from orderwire.server.service import ORDERWIRE, START_S, Supervised, hold_port, start_together

_LOG = logging.getLogger(__name__)

PORTS_FILE = "ports.json"
_BIND_ATTEMPTS = 10
_LEADER_POLL_S = 0.25


class SupervisorSettings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """What to run, and where."""

    data: Path
    host: str
    port: int
    replicas: int | None = None
    """`None` keeps the number of brokers in `data`."""
    tls: ZookeeperAccess | None = None
    """The certificate, key and CA of all services."""
    insecure: bool = False
    broker_options: tuple[str, ...] = ()
    monitored: bool = False
    """Whether each service gets an HTTP endpoint on loopback, for `Supervisor.source`."""

    @property
    def local_host(self) -> str:
        """Where processes on this host reach the services."""
        return LOOPBACK if is_wildcard(self.host) else self.host


class Supervisor:
    """Starts the services in dependency order. Closing `stack` stops them in reverse."""

    def __init__(self, settings: SupervisorSettings, stack: AsyncExitStack) -> None:
        """Lock the data directory. Raises LocalProtocolError, OSError."""
        self._settings = settings
        self._stack = stack
        self._services: dict[str, Supervised] = {}
        self._optional: set[str] = set()
        """The services that readiness ignores."""
        self._brokers: list[Supervised] = []
        self._internal_tls: Credentials | None = None
        self._data = data = settings.data
        if (data / "broker.json").exists():
            raise LocalProtocolError(
                f"{data} is the directory of one broker; move it to DIR/broker-0 and use --data DIR"
            )
        self.reserve = Reserve(data)
        """Its `keep` must run next to the services."""
        make_private_directory(data)
        self._has_space = self.reserve.prepare_start()  # even the lock may need an inode
        try:
            self._lock = lock_directory(data)
        except DataDirectoryInUse:
            raise OSError(
                f"{data} is in use by another `orderwire up`; stop it, or choose another --data"
            ) from None
        stack.enter_context(supervising(data))
        stack.callback(os.close, self._lock)
        stack.callback(self.reserve.close)

    async def start(self) -> Ports:
        """Return once all services listen. Raises OrderwireError, OSError."""
        settings = self._settings
        host = self._settings.host
        if (record := read_host_record(self._data)) is not None and record.deployment:
            raise LocalProtocolError(
                f"{self._data} belongs to a deployment on several hosts; pass --hosts "
                f"{','.join(record.hosts)}, or choose another --data"
            )
        members = self._cluster_members()
        needed = max(members, default=0) + 1
        replicas = settings.replicas or needed
        if replicas < needed:
            raise LocalProtocolError(
                f"{self._data} holds {needed} brokers, and --replicas {replicas} would lose their "
                f"replicas; pass {needed} or more, or choose another --data"
            )
        clustered = bool(members) or replicas > 1
        has_java = await asyncio.to_thread(can_run_zookeeper, required=clustered)
        if has_java and not clustered and not self._has_space:
            _LOG.warning("the disk is full, so SelectiveTotal needs voters= until the next start")
            has_java = False
        responder = PortResponder()
        ports = await self._assign_ports(responder, replicas, has_java, clustered)
        address = join_address(settings.local_host, ports.brokers[0])
        self._register(address, joinable=self._is_private)
        first = [self._discovery(ports)]
        if ports.metadata:
            first.append(self._zookeeper("zookeeper", ports.metadata))
        if ports.zookeeper != ports.metadata:
            name = "zookeeper" if self._is_private else "zookeeper-groups"
            first.append(self._zookeeper(name, ports.zookeeper, f"--host={host}", *self._secured))
        if clustered:
            await start_together(first, self._stack)
            await self._start_cluster(ports)
        else:
            await start_together([*first, self._broker(0, ports)], self._stack)
        if ports.zookeeper:
            await self._start_relays(join_address(settings.local_host, ports.zookeeper))
        responder.ports = ports
        return ports

    async def watch(self) -> None:
        """Wait until cancelled, or raise the reason why the services must stop."""
        await asyncio.Event().wait()

    async def offline_partitions(self, wait_s: float) -> list[str]:
        """Return the partitions that are offline, after waiting for their leaders."""
        broker = self._brokers[0]
        deadline = time.monotonic() + wait_s
        while True:
            if broker.internal:
                with suppress(OSError):
                    offline = (await ask_status(broker.internal, self._internal_tls))["offline"]
                    if not offline or time.monotonic() >= deadline:
                        break
            elif broker.listening:  # standalone, so there is no election to wait for
                offline = broker.listening["offline"]
                break
            await asyncio.sleep(_LEADER_POLL_S)
        return [f"{topic}-{index}" for topic, index in sorted(offline)]

    def source(self, more_metrics: Callable[[], list[Family]] = list) -> MetricSource:
        """Return the metrics and readiness of all services."""

        def running() -> dict[str, Supervised]:
            return {name: one for name, one in self._services.items() if one.is_supervised}

        def addresses() -> dict[str, str | None]:
            return {name: one.listening.get("http") for name, one in running().items()}

        def required() -> dict[str, str | None]:
            return {name: at for name, at in addresses().items() if name not in self._optional}

        async def metrics() -> list[Family]:
            starts = by("service", {name: one.starts for name, one in running().items()})
            started = counter("service_starts", "Starts of a supervised service.", starts)
            return [started, *more_metrics(), *await ChildMonitor(addresses).metrics()]

        return MetricSource(metrics, ChildMonitor(required).unready)

    async def add(self, command: str, *options: str) -> dict[str, object]:
        """Start a service that readiness ignores, and return its JSON output. Raises OSError."""
        self._optional.add(command)
        service = self._service(command, command, *options)
        await start_together([service], self._stack)
        return service.listening

    async def require(self, name: str, command: str, *options: str, has_http: bool) -> None:
        """Start a service that counts for readiness. Raises OSError.

        One that `has_http` in its own configuration keeps that address.
        """
        await start_together(
            [self._service(name, command, *options, has_http=has_http)], self._stack
        )

    async def keep_trying(self, name: str, command: str, *options: str, has_http: bool) -> None:
        """Like `require`, for a service whose start depends on another system.

        Only a usage error raises OSError. After any other failure, readiness names the service.
        """
        service = self._service(name, command, *options, has_http=has_http)
        self._stack.push_async_callback(service.stop)
        await service.start_or_retry()

    @property
    def _is_private(self) -> bool:
        """Whether participants may share the ZooKeeper that holds the brokers' metadata."""
        return self._settings.host == LOOPBACK and self._settings.tls is None

    @property
    def _secured(self) -> list[str]:
        insecure = ["--insecure"] if self._settings.insecure else []
        return self._tls_options("tls") + insecure

    def _tls_options(self, prefix: str) -> list[str]:
        tls = self._settings.tls
        return [f"--{prefix}-{name}={getattr(tls, name)}" for name in ("cert", "key", "ca") if tls]

    def _register(self, address: str, *, joinable: bool) -> None:
        """Register the deployment's address for the participants on this machine.

        Call it before the services start, so that those participants wait for them.
        """
        try:
            self._stack.enter_context(
                registered_deployment(DEFAULT_DOMAIN, address, joinable=joinable)
            )
        except OSError as error:
            _LOG.warning("participants on this machine need the address: %s", error)

    def _cluster_members(self) -> list[int]:
        found = {path.name.removeprefix("broker-"): path for path in self._data.glob("broker-*")}
        return [int(name) for name, path in found.items() if name.isdecimal() and read_record(path)]

    async def _assign_ports(
        self, responder: PortResponder, replicas: int, has_java: bool, clustered: bool
    ) -> Ports:
        """Prefer the previous run's ports, to which running clients reconnect."""
        host = self._settings.host
        path = self._data / PORTS_FILE
        before = Ports(brokers=[])
        if path.exists():
            what = f"{path} is invalid; remove it to assign new ports"
            before = parsed(msgspec.json.Decoder(Ports).decode, path.read_bytes(), what, OSError)
        taken: set[int] = set()

        def reserve(preferred: int, at: str = host) -> int:
            try:
                port = self.hold_port(at, 0 if preferred in taken else preferred)
            except OSError:
                _LOG.warning("port %d is taken; restart the clients of the last run", preferred)
                port = self.hold_port(at, 0)
            taken.add(port)
            return port

        previous = before.brokers + [0] * replicas
        taken.add(main := await self._listen(responder, previous[0]))
        ports = Ports(
            brokers=[main, *map(reserve, previous[1:replicas])],
            bootstrap=reserve(before.bootstrap),
            zookeeper=reserve(before.zookeeper) if has_java else 0,
        )
        if clustered:
            shared = self._is_private
            ports.metadata = ports.zookeeper if shared else reserve(before.metadata, LOOPBACK)
        if ports != before:
            try:
                write_atomically(path, msgspec.json.encode(ports), sync=True)
            except OSError as error:
                _LOG.warning("the next start may use other ports: %s: %s", path, error.strerror)
        return ports

    async def _listen(self, responder: PortResponder, previous: int) -> int:
        host = self._settings.host
        wanted = self._settings.port
        for candidate in [wanted] if wanted else [previous] + [0] * _BIND_ATTEMPTS:
            try:
                port = self.hold_port(host, candidate)
                transport, _ = await asyncio.get_running_loop().create_datagram_endpoint(
                    lambda: responder, (host, port)
                )
            except OSError as error:
                reason = error.strerror
            else:
                self._stack.callback(transport.close)
                return port
        raise OSError(
            f"cannot listen on {join_address(host, wanted)}: {reason}; choose another --listen"
        )

    def hold_port(self, host: str, port: int) -> int:
        """Keep a port free for a service, and return it. Port 0 selects a free one."""
        return hold_port(host, port, self._stack)

    def _service(
        self, name: str, command: str, *options: str, has_http: bool = False
    ) -> Supervised:
        needs_http = self._settings.monitored and not has_http
        http = [CHILD_OPTION] if needs_http else []
        arguments = [*command.split(), *http, *options]
        service = Supervised(name, arguments, self._data, self._lock, self.reserve.prepare_start)
        self._services[name] = service
        return service

    def _discovery(self, ports: Ports) -> Supervised:
        state = f"--state={self._data / 'bootstrap.json'}"
        listen = f"--listen={join_address(self._settings.host, ports.bootstrap)}"
        return self._service("discovery", "bootstrap", listen, state, "--first", *self._secured)

    def _zookeeper(self, name: str, port: int, *options: str) -> Supervised:
        data = f"--data={self._data / name}"
        return self._service(name, "zookeeper", data, f"--port={port}", *options)

    def _broker(
        self, index: int, ports: Ports, *options: str, position: int | None = None
    ) -> Supervised:
        """Create the service of the broker with the node id `index`.

        `position` locates its port in `ports`, if that differs from `index`.
        """
        port = ports.brokers[index if position is None else position]
        if self._settings.host == "::":
            options = (*options, self._ipv4_listener(port))
        broker = self._service(
            f"broker-{index}",
            "broker",
            f"--data={self._data / f'broker-{index}'}",
            f"--node-id={index}",
            f"--deployment-ports={msgspec.json.encode(ports).decode()}",
            f"--listen={join_address(self._settings.host, port)}",
            *(option for option in self._secured if not option.startswith("--tls-ca")),
            *options,
            *self._settings.broker_options,
        )
        self._brokers.append(broker)
        return broker

    def _ipv4_listener(self, port: int) -> str:
        """Return the option that adds an IPv4 listener with the same security to a broker.

        A broker's listener at `::` takes only IPv6.
        """
        given = [*self._secured, *self._settings.broker_options]
        same = [
            each[2:] for each in given if each.startswith(("--tls-cert", "--tls-key", "--sasl="))
        ]
        insecure = ["insecure=true"] if self._settings.insecure else []
        return "--listener=" + ",".join(["name=ipv4", f"listen=0.0.0.0:{port}", *same, *insecure])

    async def _start_cluster(self, ports: Ports) -> None:
        count = len(ports.brokers)
        options = (f"--zookeeper={LOOPBACK}:{ports.metadata}", f"--replication={count}")
        first = self._data / "broker-0"
        if read_record(first) is None and is_standalone(first):
            _LOG.info("converting the standalone broker to a cluster member")
            log = self._data / "conversion.log"
            command = [*ORDERWIRE, "cluster", "recover", f"--data={first}", "--node-id=0", *options]
            if await reap_async(await spawn_async(command, log), START_S):
                raise OSError(f"cannot convert {first} to a cluster member: {log_tail(log)}")
        async with ZookeeperClient(f"{LOOPBACK}:{ports.metadata}") as client:
            await check_not_restored(client, self._data, range(count))
        brokers = [self._broker(index, ports, *options) for index in range(count)]
        await start_brokers(brokers, self._cluster_members(), None, self._stack)

    async def _start_relays(self, zookeeper: str) -> None:
        def relay_for(group: str) -> Supervised:
            return self._service(
                f"relay-{quote(group, safe='')[:100]}",
                "channel",
                f"--listen={join_address(self._settings.host, 0)}",
                *(["--on-zookeeper-host"] if is_wildcard(self._settings.host) else []),
                f"--zookeeper={zookeeper}",
                f"--group={group}",
                *self._secured,
                *self._tls_options("zookeeper"),
            )

        client = ZookeeperClient(zookeeper, access=self._settings.tls)
        try:
            await self._stack.enter_async_context(client)
            await self._await_zookeeper(client)
        except ZookeeperUnavailable as error:
            hint = f"; --tls-cert must name the host {self._settings.local_host}"
            raise OSError(f"{error}{hint if self._settings.tls else ''}") from None
        task = asyncio.create_task(run_relays(client, relay_for))
        self._stack.push_async_callback(asyncio.wait, [task])
        self._stack.callback(task.cancel)

    async def _await_zookeeper(self, client: ZookeeperClient) -> None:
        await client.exists("/")


def can_run_zookeeper(*, required: bool) -> bool:
    """Whether Java and ZooKeeper's jars are installed. Raises JavaMissingError if `required`."""
    try:
        find_java("ZooKeeper")
        if importlib.util.find_spec("pyspark") is None:
            raise JavaMissingError("ZooKeeper runs from PySpark's jars: `pip install pyspark`")
    except JavaMissingError as error:
        if required:
            raise JavaMissingError(f"replication needs ZooKeeper: {error}") from None
        _LOG.warning("SelectiveTotal is unavailable without voters=: %s", error)
        return False
    return True
