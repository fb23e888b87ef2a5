"""A cluster with a blocking API and no restarts: for tests, fault runs and benchmarks.

with ClusterProcess.start(folder, mode=Mode.ACTIVE_ACTIVE) as cluster:
    Producer({"bootstrap.servers": cluster.bootstrap})
    cluster.brokers[0].kill()
"""

import asyncio
import os
import signal
from collections.abc import Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

from orderwire.base import LocalProtocolError
from orderwire.broker.coordination.layout import REPLICAS_MAX
from orderwire.broker.replication.settings import Mode
from orderwire.net.zookeeper.server import ManagedZookeeper, managed_zookeeper
from orderwire.server.broker import BrokerDidNotStart, BrokerProcess
from orderwire.server.local_cluster import await_peers, internal_tls
from orderwire_lab.chaos.ports import free_address


class ClusterProcess:
    """Brokers 0 … n − 1, with a managed ZooKeeper server unless an ensemble is given."""

    def __init__(
        self,
        folder: Path,
        zookeeper: str,
        server: ManagedZookeeper | None,
        options: Sequence[str],
        each: Sequence[Sequence[str]] = (),
    ) -> None:
        self.zookeeper = zookeeper
        """Address of the ensemble; empty for a standalone broker."""
        self.server = server
        """The managed ZooKeeper server, if there is one."""
        self.brokers: list[BrokerProcess] = []
        self.folder = folder
        self._options = options
        self._each = each

    @classmethod
    def start(
        cls,
        folder: Path,
        *options: str,
        replicas: int = 3,
        mode: Mode = Mode.ACTIVE_STANDBY,
        zookeeper: str | None = None,
        listen: Sequence[str] = (),
        session_ms: int = 6_000,
        each: Sequence[Sequence[str]] = (),
    ) -> "ClusterProcess":
        """Start it in this folder and wait until every broker listens, and knows the others.

        `options` go to every `orderwire broker`, and `each` has further options per broker.
        `listen` has an address per broker, by default a free port. Raises BrokerDidNotStart,
        LocalProtocolError, and OSError if ZooKeeper does not start.
        """
        if not 1 <= replicas <= REPLICAS_MAX or len(listen) not in (0, replicas):
            raise LocalProtocolError(
                f"{replicas} replicas and {len(listen)} addresses; expected 1 … {REPLICAS_MAX}, and"
                " as many addresses or none"
            )
        folder.mkdir(parents=True, exist_ok=True)
        server = None
        if zookeeper is None:
            server = managed_zookeeper(folder / "zookeeper")
            server.start()
            zookeeper = server.address
        told = [f"--session-ms={session_ms}", f"--topic-config=orderwire.mode={mode.value}"]
        cluster = cls(folder, zookeeper, server, [*told, *options], each)
        try:
            with ThreadPoolExecutor(replicas) as starters:
                addresses = listen or ["127.0.0.1:0"] * replicas
                # If ZooKeeper has lost its data, an empty broker must not found a cluster in it.
                existing = [n for n in range(replicas) if any(folder.glob(f"broker-{n}/topics/*"))]
                started: dict[int, Future[BrokerProcess]] = {}
                for group in existing, [n for n in range(replicas) if n not in existing]:
                    started |= {n: starters.submit(cluster.launch, n, addresses[n]) for n in group}
                    results = [started[n] for n in sorted(started)]
                    cluster.brokers = [one.result() for one in results if not one.exception()]
                    for one in results:
                        one.result()  # raises the first error
                tls = [
                    internal_tls([*options, *(each[n] if each else ())]) for n in range(replicas)
                ]
                meeting = await_peers(cluster.brokers, tls)
                # In a thread, because the caller may be running an event loop.
                if missing := starters.submit(asyncio.run, meeting).result():
                    index, known = missing
                    log = cluster.brokers[index].log
                    raise BrokerDidNotStart(f"broker {index} discovered only {known}; see {log}")
        except BaseException:
            cluster.stop()
            raise
        return cluster

    def data(self, index: int) -> Path:
        """Return a broker's data directory."""
        return self.folder / f"broker-{index}"

    def launch(self, index: int, listen: str = "") -> BrokerProcess:
        """Start one broker and wait until it listens. Raises BrokerDidNotStart."""
        return BrokerProcess.start(
            self.data(index),
            f"--node-id={index}",
            *([f"--zookeeper={self.zookeeper}"] if self.zookeeper else []),
            *self._options,
            *(self._each[index] if self._each else ()),
            listen=listen or free_address(),  # an ephemeral port may be taken at a restart
            tied=True,
        )

    @property
    def bootstrap(self) -> str:
        """Addresses of all brokers, for clients."""
        return ",".join(broker.address for broker in self.brokers)

    @property
    def address(self) -> str:
        """The same as `bootstrap`, so that a cluster can replace a `BrokerProcess`."""
        return self.bootstrap

    def restart(self, index: int) -> None:
        """Restart a broker that has exited, with the same data and address."""
        before = self.brokers[index]
        if before.is_running:
            raise LocalProtocolError(f"broker {index} is running")
        self.brokers[index] = self.launch(index, before.address)

    def freeze(self, index: int) -> None:
        """Suspend a broker with SIGSTOP."""
        os.kill(self.brokers[index].pid, signal.SIGSTOP)

    def thaw(self, index: int) -> None:
        """Resume a suspended broker."""
        os.kill(self.brokers[index].pid, signal.SIGCONT)

    def stop(self) -> list[int]:
        """Shut down all brokers, then ZooKeeper; returns the brokers' exit statuses."""
        for broker in self.brokers:
            if broker.is_running:
                os.kill(broker.pid, signal.SIGCONT)
                broker.ask_to_end()
        statuses = [broker.stop() for broker in self.brokers]
        if self.server is not None:
            self.server.stop()
        return statuses

    def __enter__(self) -> "ClusterProcess":
        return self

    def __exit__(self, kind: object, error: object, traceback: object) -> None:
        self.stop()
