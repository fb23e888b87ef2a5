"""Production `BrokerServer`s on simulated machines, disks and ZooKeeper."""

import asyncio
import contextlib
import logging
import traceback
from functools import partial
from itertools import count
from random import Random
from types import SimpleNamespace
from unittest.mock import patch

from cluster_simulator import zookeeper
from cluster_simulator.machines import OUTSIDE, PROCESS, Outbox, Process

from orderwire.base import NS_PER_S
from orderwire.broker.flush import Flush
from orderwire.broker.metadata.topics import TopicSettings
from orderwire.broker.server.cluster_member import ClusterJoining, ClusterOptions
from orderwire.broker.server.server import BrokerServer
from orderwire.broker.settings import BrokerSettings
from orderwire.broker.storage.files import BrokerFiles
from orderwire.broker.transactions.markers import MarkerWriter
from orderwire.net.clock import GroupClock
from orderwire_lab.sim.faulty_storage import FaultyStorage, PowerFailure

SESSION_S = 1.5
PORT = 9092
EPOCH_NS = 1_700_000_000 * NS_PER_S
_DISK = "simulated-disk"


class Machine:
    """One broker. Its directories are real; the files of its partitions are on faulty disks."""

    def __init__(self, cluster, number):
        self.cluster, self.number = cluster, number
        self.host = f"127.0.1.{number}"
        self.folder = cluster.folder / f"broker-{number}"
        self.folder.mkdir()
        self.log = []
        self.storages = []
        self.process = self.server = self.files = None
        self.doom = None
        """Crashes the broker at a disk operation: a countdown, and whether the power fails."""

    def start(self):
        self.cluster.loop.down.discard(frozenset([self.host]))
        self.process, self.doom = Process(self.host), None
        self.process.machine = self
        self.cluster.loop.create_task(
            self._serve(), context=self.process.context()
        ).add_done_callback(lambda task: task.result())

    async def _serve(self):
        mode, joining, configs = self.cluster.mode, None, {}
        if mode is not None:
            options = ClusterOptions(
                zookeeper="127.0.0.1:2181",
                session_ns=int(SESSION_S * NS_PER_S),
                internal_host=self.host,
            )
            joining, configs = ClusterJoining(options, self.number), {"orderwire.mode": mode.value}
        settings = BrokerSettings(
            node_id=self.number,
            flush=self.cluster.flush_policy,
            topics=TopicSettings(configs=configs),
            cleaner_interval_ns=int(self.cluster.rng.uniform(0.1, 2) * NS_PER_S),
            cleaner_keys_max=self.cluster.rng.choice((3, 1_000)),
            preferred_after_ns=5 * NS_PER_S,
        )
        with contextlib.suppress(PowerFailure):
            self.server = await BrokerServer.start(
                self.folder, self.host, PORT, settings=settings, cluster=joining
            )
            raise await self.server.failed

    def stop(self):
        """Shut down cleanly, and start again."""

        async def restart(server):
            await server.close()
            self.crash()
            self.start()

        server, self.server = self.server, None
        if server is not None:
            task = self.cluster.loop.create_task(restart(server), context=self.process.context())
            task.add_done_callback(lambda task: task.result())

    def crash(self, *, power=False):
        if not self.process.alive:
            return
        self.cluster.log_event(f"broker {self.number} {'loses power' if power else 'is killed'}")
        self.cluster.loop.kill(self.process)
        if self.files is not None:
            self.files.close()
        self.server = self.files = None
        if power:
            self.cluster.power_failed = True
            self.cluster.loop.down.add(frozenset([self.host]))
            self.storages = [each.after_crash(self.cluster.rng) for each in self.storages]

    def storage(self, folder):
        """The faulty disk that this directory names, so that both are deleted together."""
        name = folder / _DISK
        if not name.exists():
            folder.mkdir(parents=True, exist_ok=True)
            name.write_text(str(len(self.storages)))
            self.storages.append(FaultyStorage())
        storage = self.storages[int(name.read_text())]
        storage.disk.step = partial(self._step, self.process)
        return storage

    def _step(self, process):
        if self.doom is not None and next(self.doom[0]) <= 0:
            self.crash(power=self.doom[1])
        if not process.alive:
            raise PowerFailure

    def crash_at_disk_operation(self, number, *, power):
        self.doom = count(number, -1), power

    def export(self):
        """Write the log and the simulated files where a real broker would have left them."""
        self.folder.with_suffix(".log").write_text("".join(self.log))
        for name in list(self.folder.rglob(_DISK)):
            for file, stored in self.storages[int(name.read_text())].disk.files.items():
                name.with_name(file).write_bytes(stored.content)


class _Files(BrokerFiles):
    def __init__(self, directory, **options):
        super().__init__(directory, **options)
        self.machine = PROCESS.get().machine
        self.machine.files = self
        self.storage = self.machine.storage(directory)

    def storage_of(self, topic, index):
        return self.machine.storage(self._topics / topic.topic_id.hex() / str(index))


def _send_marker(*arguments, send=MarkerWriter.send):
    machine = PROCESS.get().machine
    fault, machine.cluster.on_lost_marker = machine.cluster.on_lost_marker, None
    if fault is None:
        send(*arguments)
    else:
        fault(machine)


class Cluster(logging.Handler):
    """Four brokers, or a standalone one if `mode` is None."""

    def __init__(self, loop, folder, mode):
        super().__init__()
        self.loop, self.folder, self.mode, self.rng = loop, folder, mode, loop.rng
        self.zookeeper = zookeeper.Zookeeper(loop)
        self.machines = [Machine(self, number) for number in range(4 if mode else 1)]
        self.power_failed = False
        self.on_lost_marker = None
        """If set, the next transaction marker is lost, and this is called with its sender."""
        self.flush_policy = self.rng.choice(
            (Flush.GROUP, Flush.GROUP, Flush.GROUP, Flush.MESSAGE, Flush.NONE)
        )
        self.errors = []
        self.timeline = []
        loop.set_exception_handler(self._raised)

    def log_event(self, text):
        self.timeline.append(f"{self.loop.time():08.3f} {text}")

    def emit(self, record):
        process = PROCESS.get()
        if process is not OUTSIDE and process.alive:
            text = self.format(record)
            process.machine.log.append(f"t {self.loop.time():012.6f} {record.levelname} {text}\n")
            self.log_event(f"    [{process.machine.number}] {text}")
            if record.exc_info and not isinstance(record.exc_info[1], PowerFailure):
                self.errors.append(text)

    def _raised(self, _loop, context):
        error = context.get("exception")
        if not isinstance(error, PowerFailure):
            trace = "".join(traceback.format_exception(error))
            self.errors.append(f"{self.loop.time():.3f} {context['message']}: {trace}")

    @contextlib.contextmanager
    def installed(self):
        """Replace the clocks, randomness, sockets and ZooKeeper client that brokers use."""
        loop, rng = self.loop, Random(self.rng.random())
        clock = GroupClock(monotonic_ns=lambda: loop.now_ns, origin_ns=EPOCH_NS)
        replaced = {
            "time.monotonic_ns": lambda: loop.now_ns,
            "time.time_ns": clock.now,
            "os.fsync": lambda _: None,
            "os.fdatasync": lambda _: None,
            "secrets.token_bytes": rng.randbytes,
            "orderwire.broker.log.space.DiskSpace.refresh": lambda *_: None,
            "orderwire.broker.transactions.markers.MarkerWriter.send": _send_marker,
            "orderwire.broker.cluster.link.ReplicationLink.__hash__": lambda link: loop.serial(
                link
            ),
            "orderwire.broker.server.connection.ClientConnection.__hash__": lambda one: loop.serial(
                one
            ),
            "orderwire.broker.server.connection.ServerOutbox": Outbox,
            "orderwire.broker.server.server.DiskWatch.start": lambda _: None,
            "orderwire.broker.server.server.BrokerFiles": _Files,
            "orderwire.broker.server.server.GroupClock": lambda: clock,
            "orderwire.broker.server.server.SystemRandom": lambda *_: rng,
            "orderwire.net.zookeeper.client.KazooClient": partial(zookeeper.Kazoo, self.zookeeper),
            "orderwire.net.zookeeper.client.Failover": lambda _, ms, _tls: SimpleNamespace(
                session_ms=ms
            ),
            "orderwire.net.zookeeper.client.limit_requests": lambda *_: None,
            "orderwire.net.zookeeper.client.use_poll": lambda _: None,
            "orderwire.net.zookeeper.client._in_thread": lambda work, *arguments: work(*arguments),
            "orderwire.net.zookeeper.client._probe_connection": lambda _: asyncio.sleep(0, ""),
        }
        logger = logging.getLogger("orderwire")
        with contextlib.ExitStack() as stack:
            for name, value in replaced.items():
                stack.enter_context(patch(name, value))
            stack.enter_context(patch.multiple(logger, handlers=[self], propagate=False))
            stack.callback(logger.setLevel, logger.level)
            logger.setLevel(logging.INFO)
            yield

    def partitions(self):
        """The status of each replica, by topic and partition, then by broker."""
        found = {}
        for machine in self.machines:
            if machine.server is not None and machine.server.host is not None:
                for each in machine.server.host.status()["partitions"]:
                    found.setdefault((each["topic"], each["partition"]), {})[machine.number] = each
        return found
