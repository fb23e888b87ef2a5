"""Apache Kafka from Maven Central: the reference broker, its tools, Streams and Connect."""

import os
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from confluent_kafka.admin import AdminClient
from loopback import free_members
from maven import kafka_jars
from polling import DEADLINE_S

from orderwire.aio.child_process import reap, spawn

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
    main = name if name.startswith("kafka.") else f"org.apache.kafka.tools.{name}"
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
    storage = ["kafka.tools.StorageTool", "format", "-t", "b3JkZXJ3aXJlLXRlc3RzIQ", "-c", settings]
    subprocess.run([*java("kafka_2.13"), *storage], check=True, capture_output=True)
    server = [*java("kafka_2.13", options=jvm), "kafka.Kafka", str(settings)]
    process = spawn(server, folder / "kafka.log")
    try:
        config = {"bootstrap.servers": addresses["broker"], "reconnect.backoff.max.ms": 200}
        AdminClient(config | {"log_level": 0}).list_topics(timeout=DEADLINE_S)
        yield addresses["broker"]
    finally:
        reap(process)
