"""Apache Kafka from Maven Central: the reference broker, its tools, Streams and Connect."""

import os
import re
import shutil
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from confluent_kafka.admin import AdminClient
from kafka_cluster import ADMIN, MECHANISM, Cluster
from loopback import free_members
from maven import kafka_jars
from polling import DEADLINE_S

from orderwire.net.child_process import reap, spawn

PROPERTIES = """
process.roles=broker,controller
node.id=1
controller.quorum.voters=1@{controller}
controller.listener.names=CONTROLLER
listeners=PLAINTEXT://{broker},CONTROLLER://{controller}
log.dirs={folder}/data
offsets.topic.replication.factor=1
offsets.topic.num.partitions=1
transaction.state.log.replication.factor=1
transaction.state.log.min.isr=1
transaction.state.log.num.partitions=1
group.initial.rebalance.delay.ms=0
log.cleaner.backoff.ms=100
log.cleaner.dedupe.buffer.size=2000000
"""
CLUSTER_ID = "b3JkZXJ3aXJlLXRlc3RzIQ"
NODE_PROPERTIES = """
node.id={node}
controller.quorum.voters={voters}
listeners=CLIENTS://{broker},PEERS://{peer},CONTROLLER://{controller}{listener}
advertised.listeners=CLIENTS://{broker},PEERS://{peer}{advertised}
listener.security.protocol.map=CLIENTS:{protocol},FAR:{protocol},PEERS:PLAINTEXT,CONTROLLER:PLAINTEXT
inter.broker.listener.name=PEERS
auto.create.topics.enable=false
default.replication.factor={nodes}
min.insync.replicas={quorum}
offsets.topic.replication.factor={nodes}
offsets.topic.num.partitions={nodes}
transaction.state.log.replication.factor={nodes}
transaction.state.log.min.isr={quorum}
"""
"""These override `PROPERTIES`."""
LOGIN_PROPERTIES = """
sasl.enabled.mechanisms=SCRAM-SHA-256,SCRAM-SHA-512
listener.name.clients.scram-sha-256.sasl.jaas.config={module} required;
listener.name.clients.scram-sha-512.sasl.jaas.config={module} required;
listener.name.far.scram-sha-256.sasl.jaas.config={module} required;
listener.name.far.scram-sha-512.sasl.jaas.config={module} required;
authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer
allow.everyone.if.no.acl.found={allows_without_acl}
super.users=User:{admin};User:ANONYMOUS
"""
"""Only the other nodes are anonymous."""
SMALL_JVM = (
    *("-Xmx384m", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"),
    *("-XX:+UnlockDiagnosticVMOptions", "-XX:-BytecodeVerificationRemote"),
)


def java(*modules: str, options: Sequence[str] = SMALL_JVM) -> list[str]:
    """Return the command line of a JVM with Kafka's modules, such as `kafka-streams`."""
    jars = dict.fromkeys(jar for module in modules for jar in kafka_jars(module))
    return ["java", *options, "-cp", os.pathsep.join(jars)]


def tool(name: str, address: str, *arguments: object) -> str:
    """Run a class of `org.apache.kafka.tools`, such as `TopicCommand`, and return its output."""
    main = f"org.apache.kafka.tools.{name}"
    command = [*java("kafka_2.13", "kafka-tools"), main, "--bootstrap-server", address]
    done = subprocess.run(
        [*command, *map(str, arguments)],
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@contextmanager
def running_kafka(folder: Path, *properties: str, jvm: Sequence[str] = SMALL_JVM) -> Iterator[str]:
    """Run one Kafka node on loopback and yield its address; `properties` are NAME=VALUE."""
    addresses = free_members("broker", "controller")
    settings = folder / "server.properties"
    settings.write_text(PROPERTIES.format(folder=folder, **addresses) + "\n".join(properties))
    format_storage(settings)
    process = _serve(settings, jvm)
    try:
        await_broker(addresses["broker"])
        yield addresses["broker"]
    finally:
        reap(process)


def await_broker(address: str) -> None:
    config = {"bootstrap.servers": address, "reconnect.backoff.max.ms": 200, "log_level": 0}
    AdminClient(config).list_topics(timeout=DEADLINE_S)


def format_storage(settings: Path, *options: str) -> None:
    storage = ["kafka.tools.StorageTool", "format", "-t", CLUSTER_ID, "-c", str(settings)]
    subprocess.run([*java("kafka_2.13"), *storage, *options], check=True, capture_output=True)


def _serve(settings: Path, jvm: Sequence[str]) -> subprocess.Popen[bytes]:
    server = [*java("kafka_2.13", options=jvm), "kafka.Kafka", str(settings)]
    return spawn(server, settings.with_name("kafka.log"))


class ApacheCluster(Cluster):
    """Apache Kafka as a team runs it. Each node is a broker and a controller."""

    def __init__(self, folder, nodes=1, *, properties=(), jvm=SMALL_JVM, **options):
        super().__init__(folder, nodes, **options)
        self._jvm = jvm
        controllers = list(free_members(*self.addresses).values())
        voters = ",".join(f"{node}@{address}" for node, address in enumerate(controllers))
        for node, broker in enumerate(self.addresses):
            far = [f",FAR://{each}" for each in self.forwards[node]] if self.forwards else ["", ""]
            values = free_members("peer") | {
                "advertised": far[0],
                "listener": far[1],
                "node": node,
                "voters": voters,
                "broker": broker,
                "controller": controllers[node],
                "folder": self._settings(node).parent,
                "protocol": self.protocol,
                "nodes": nodes,
                "quorum": nodes // 2 + 1,
            }
            lines = [(PROPERTIES + NODE_PROPERTIES).format(**values), *self._security()]
            self._settings(node).parent.mkdir()
            self._settings(node).write_text("\n".join([*lines, *properties]))
        self._format_all()

    def _settings(self, node):
        return self.folder / f"node-{node}/server.properties"

    def _security(self):
        if self.logins:
            yield LOGIN_PROPERTIES.format(
                module="org.apache.kafka.common.security.scram.ScramLoginModule",
                allows_without_acl=str(self.allows_without_acl).lower(),
                admin=ADMIN,
            )
        if self.keys:
            store = self.folder / "keystore.pem"
            parts = [(self.keys / name).read_text() for name in ("server.key", "server.pem")]
            store.write_text("".join(parts))
            yield f"ssl.keystore.type=PEM\nssl.keystore.location={store}"

    def _format_all(self):
        """Copy the first node's empty storage, which saves the others a JVM each."""
        user = f"{MECHANISM}=[name={ADMIN},password={self.password(ADMIN)}]"
        format_storage(self._settings(0), "--add-scram", user)
        for node in range(1, len(self.addresses)):
            data = self._settings(node).with_name("data")
            shutil.copytree(self._settings(0).with_name("data"), data)
            meta = data / "meta.properties"
            text = re.sub("(?m)^directory.id=.*", "", meta.read_text())
            meta.write_text(text.replace("node.id=0", f"node.id={node}"))

    def _spawn(self, node):
        return _serve(self._settings(node), self._jvm)
