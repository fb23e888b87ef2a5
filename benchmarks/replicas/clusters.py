"""Three Orderwire or Apache Kafka brokers, each in a network namespace behind its own link."""

import asyncio
import contextlib
import itertools
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

from confluent_kafka import KafkaException
from confluent_kafka.admin import AdminClient, NewTopic
from peers import prerequisites
from peers.testbed import RunError, Testbed, address, testbed

from orderwire.broker.cluster.status import ask_status
from orderwire.net.zookeeper.server import ZookeeperServerSettings, managed_zookeeper
from orderwire.server.broker import BrokerProcess

BROKERS = range(3)
CLIENTS = address(253)
"""The bridge's address. The producers and ZooKeeper run there, without a rate limit."""
START_SECONDS_MAX = 180.0
JVM_OPTIONS = (
    "-Xms1g",
    "-Xmx1g",
    "-XX:+UseG1GC",
    "-XX:MaxGCPauseMillis=20",
    "-XX:InitiatingHeapOccupancyPercent=35",
    "-XX:-UseDynamicNumberOfCompilerThreads",  # so that their CPU time stays readable
)
CLUSTER_ID = "b3JkZXJ3aXJlLWJlbmNoMQ"
PROPERTIES = """process.roles=broker,controller
node.id={number}
controller.quorum.voters={voters}
listeners=PLAINTEXT://{host}:9092,CONTROLLER://{host}:9093
advertised.listeners=PLAINTEXT://{host}:9092
controller.listener.names=CONTROLLER
listener.security.protocol.map=CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT
log.dirs={folder}
log.segment.delete.delay.ms=0
log.initial.task.delay.ms=0
"""


class Cluster:
    """Running brokers, their processes and their links."""

    def __init__(
        self, bed: Testbed, pids: list[int], *, is_kafka: bool = False, per_host: int = 1
    ) -> None:
        self._nodes = range(len(BROKERS) * per_host)
        self.bootstrap = ",".join(f"{address(host)}:9092" for host in BROKERS)
        self.pids = pids
        self.jvms = pids if is_kafka else []
        self._bed = bed
        self._numbers = itertools.count()
        self._admin = AdminClient({"bootstrap.servers": self.bootstrap, "log_level": 0})
        deadline = time.monotonic() + START_SECONDS_MAX
        while time.monotonic() < deadline:
            with contextlib.suppress(KafkaException):
                if len(self._admin.list_topics(timeout=2).brokers) == len(self._nodes):
                    return
            time.sleep(0.2)
        raise RunError(f"the brokers did not start within {START_SECONDS_MAX:g} s")

    def limit_links(self, megabits: int) -> None:
        """Limit every broker's link in both directions; 0 removes the limit."""
        queue = f"tbf rate {megabits}mbit burst 32kb latency 50ms" if megabits else "pfifo"
        for host in self._bed.hosts:
            self._bed.switch.shape(host, queue)

    def isr_shrinks(self) -> int:
        """Count removals from an ISR. Kafka waits 30 s, which is longer than any measurement."""
        nodes = () if self.jvms else self._nodes
        statuses = (asyncio.run(ask_status(_listener(node, 9093), None)) for node in nodes)
        return sum(status["events"].get("MemberRemoved", 0) for status in statuses)

    @contextlib.contextmanager
    def topic(self, mode: str | None, partitions: int = 1) -> Iterator[str]:
        """Create a topic. Deleting it afterwards keeps its write-back out of later measurements."""
        name = f"topic-{next(self._numbers)}"
        config = {"min.insync.replicas": "2"} | ({"orderwire.mode": mode} if mode else {})
        topic = NewTopic(name, partitions, len(BROKERS), config=config)
        self._admin.create_topics([topic], operation_timeout=60)[name].result(60)
        yield name
        self._admin.delete_topics([name], operation_timeout=60)[name].result(60)


@contextlib.contextmanager
def orderwire(flush: str, per_host: int = 1) -> Iterator[Cluster]:
    with _network() as bed, contextlib.ExitStack() as stack:
        settings = ZookeeperServerSettings(host=CLIENTS, insecure=True)
        server = stack.enter_context(managed_zookeeper(bed.folder / "zookeeper", settings))

        def start(node: int) -> BrokerProcess:
            host = node % len(BROKERS)
            with bed.hosts[host].entered():
                broker = BrokerProcess.start(
                    bed.folder / f"broker-{node}",
                    f"--node-id={node}",
                    f"--rack=host-{host}",
                    f"--zookeeper={server.address}",
                    f"--internal-listen={_listener(node, 9093)}",
                    f"--flush={flush}",
                    "--insecure",
                    listen=_listener(node, 9092),
                    tied=True,
                )
            stack.callback(broker.kill)
            return broker

        with ThreadPoolExecutor() as pool:
            pids = [broker.pid for broker in pool.map(start, range(len(BROKERS) * per_host))]
        yield Cluster(bed, [*pids, server.pid], per_host=per_host)


def _listener(node: int, first_port: int) -> str:
    position, host = divmod(node, len(BROKERS))
    return f"{address(host)}:{first_port + 2 * position}"


@contextlib.contextmanager
def kafka(version: str) -> Iterator[Cluster]:
    """Start three nodes that are both brokers and controllers."""
    download = ["mvn", "-q", "-B", "-f", "kafka.xml", "dependency:copy-dependencies"]
    download += [f"-Dkafka.version={version}", "-DoutputDirectory=lib"]
    jars = prerequisites.build(["kafka.xml"], download) / "lib"
    java = ["java", *JVM_OPTIONS, "-cp", f"{jars}/*"]
    voters = ",".join(f"{host}@{address(host)}:9093" for host in BROKERS)
    with _network() as bed:
        files = [bed.folder / f"{host}.properties" for host in BROKERS]
        for host, file in enumerate(files):
            folder = bed.folder / f"data-{host}"
            file.write_text(
                PROPERTIES.format(number=host, voters=voters, host=address(host), folder=folder)
            )
        tool = [*java, "kafka.tools.StorageTool", "format", "-t", CLUSTER_ID, "-c"]
        for node in [bed.start(host, *tool, file) for host, file in enumerate(files)]:
            node.wait()
        nodes = [bed.start(host, *java, "kafka.Kafka", file) for host, file in enumerate(files)]
        yield Cluster(bed, [node.process.pid for node in nodes], is_kafka=True)


@contextlib.contextmanager
def _network() -> Iterator[Testbed]:
    with testbed(len(BROKERS), _connect) as bed, bed.switch.entered():
        yield bed


def _connect(bed: Testbed) -> None:
    """Attach the hosts to a bridge. Segmentation offload stays on, as on a network card."""
    bed.switch.configure("br0", CLIENTS)
    for number, host in enumerate(bed.hosts):
        bed.switch.attach(host, address(number))
