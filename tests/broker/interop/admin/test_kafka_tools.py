"""Kafka's admin tools print the same for Orderwire as for Apache Kafka."""

import json
import re
import runpy
import subprocess
import time
from pathlib import Path

import pytest
from apache_kafka import java, running_kafka
from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, ConfigResource
from polling import DEADLINE_S

from orderwire.broker.metadata.topic_config import TOPIC_KEYS
from orderwire.server.broker import BrokerProcess
from orderwire_lab.chaos.cluster_process import ClusterProcess

pytestmark = pytest.mark.needs("maven")

FIRST_MS = int(time.time()) * 1_000
"""The time of the first record. Retention would delete an old one while the script runs."""
CLASSES = {
    "topics": "org.apache.kafka.tools.TopicCommand",
    "configs": "org.apache.kafka.tools.ConfigCommand",
    "log-dirs": "org.apache.kafka.tools.LogDirsCommand",
    "offsets": "org.apache.kafka.tools.GetOffsetShell",
    "election": "org.apache.kafka.tools.LeaderElectionCommand",
    "delete-records": "org.apache.kafka.tools.DeleteRecordsCommand",
    "cluster": "org.apache.kafka.tools.ClusterTool",
    "versions": "org.apache.kafka.tools.BrokerApiVersionsCommand",
    "acls": "org.apache.kafka.tools.AclCommand",
    "consume": "org.apache.kafka.tools.consumer.ConsoleConsumer",
}
# A command, then a pattern that its output must contain. A read is repeated until it does,
# because changes reach the brokers of both systems asynchronously. `~` compares only the match.
SCRIPT = r"""
topics --create --topic t --replica-assignment 1,1,1 --config compression.type=lz4 --config preallocate=False --config min.insync.replicas=1 | Created
topics --describe --topic t --partition-size-limit-per-response 2 | (?s)(Leader: 1.*){3}
topics --create --topic t | ~already exists
topics --create --topic bad --config segment.ms=1_0 | ~(?i)invalid value
topics --alter --topic t --partitions 4 --replica-assignment 1,1,1,1 | ^$
topics --describe --topic t | (?s)(Leader: 1.*){4}
topics --describe --under-replicated-partitions | ^$
topics --list --exclude-internal | t
produce | .*
consume --topic t --partition 0 --offset earliest --max-messages 3 | ~(?s)0{100}\n1{100}\n2{100}
offsets --topic t | t:0:3
offsets --topic t --time max-timestamp | t:0:2
offsets --topic t --time SECOND_MS | t:0:1
delete-records --offset-json-file FOLDER/offsets.json | low_watermark: 2
offsets --topic t --time earliest | t:0:2
offsets --topic t --time earliest-local | t:0:2
offsets --topic t --time latest-tiered | ^$
log-dirs --describe --broker-list 1 --topic-list t | t-3
election --election-type preferred --topic t --partition 0 | Valid replica already elected
configs --alter --topic t --add-config cleanup.policy=[delete,compact],delete.retention.ms=+5000000 --delete-config preallocate | Completed
configs --describe --topic t | retention.ms=5000000
configs --alter --topic t --add-config min.compaction.lag.ms=9,max.compaction.lag.ms=8 | ~InvalidConfigurationException
configs --alter --broker-defaults --add-config log.retention.bytes=1000000,message.max.bytes=2000000 | Completed
configs --describe --broker-defaults | message.max.bytes=2000000
configs --alter --broker 1 --add-config message.max.bytes=3000000,leader.replication.throttled.rate=5000 | Completed
configs --describe --broker 1 | ~ message.max.bytes=3000000.*
configs --describe --all --topic t | ~ retention.bytes=1000000.*
configs --alter --broker 1 --add-config num.partitions=5 | ~InvalidRequestException
configs --alter --broker 1 --delete-config message.max.bytes,leader.replication.throttled.rate | Completed
configs --describe --broker 1 | broker 1 are:\n$
configs --alter --broker-logger 1 --add-config root=WARN | Completed
configs --describe --broker-logger 1 | ~ root=WARN.*
configs --alter --broker-logger 1 --add-config root=LOUD | ~InvalidConfigurationException
configs --alter --user ann --add-config producer_byte_rate=1000000,request_percentage=12.5 | Completed
configs --alter --user ann --client-defaults --add-config consumer_byte_rate=2000000 | Completed
configs --alter --client app --add-config consumer_byte_rate=3000000 | Completed
configs --alter --user bob --add-config SCRAM-SHA-256=[iterations=8192,password=secret] | Completed
configs --describe --entity-type users | iterations=8192
configs --describe --entity-type users --entity-type clients | 2000000
configs --describe --entity-type clients | 3000000
configs --describe --entity-type ips | ^$
configs --alter --client app --delete-config consumer_byte_rate | Completed
configs --describe --client app | ^$
acls --add --allow-principal User:ann --operation Read --topic private | Adding
acls --list --topic private | User:ann
acls --remove --force --allow-principal User:ann --operation Read --topic private | ^$
acls --list | ^$
cluster cluster-id | ~Cluster ID
cluster list-endpoints --include-fenced-brokers | ~unfenced +broker
versions | ~DeleteRecords\(21\): 0 to 2 \[usable: 2\]
topics --delete --topic t | ^$
topics --list --exclude-internal | ^\s*$
"""  # noqa: E501
READS = re.compile(r"--describe|--list|^offsets")


@pytest.fixture(scope="module")
def run_tool():
    source = Path(__file__).parents[1] / "clients" / "ToolRunner.java"
    command = [*java("kafka_2.13", "kafka-tools"), str(source)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as jvm:

        def run(address, name, *arguments):
            words = [CLASSES[name], *arguments, "--bootstrap-server", address]
            print("\t".join(words), file=jvm.stdin, flush=True)
            status, _, output = jvm.stdout.readline().removesuffix("\n").partition("\t")
            return int(status), re.sub(r"(?m)^SLF4J.*\n", "", output.replace("\0", "\n"))

        try:
            yield run
        finally:
            jvm.kill()


def produce(address):
    producer = Producer({"bootstrap.servers": address})
    for number in range(3):
        producer.produce("t", b"%d" % number * 100, partition=0, timestamp=FIRST_MS + number)
    assert producer.flush(DEADLINE_S) == 0
    return 0, ""


def normalised(output):
    """Remove ids, paths and sizes, and the order of what the tools keep in hash tables."""
    output = re.sub(r'TopicId: \S+|"logDir":"[^"]*"', "", output)
    # Orderwire adds its own setting, and Kafka a cluster-wide min.insync.replicas.
    output = re.sub(r"(?m)^  (orderwire|min.insync).*\n|orderwire.mode=[\w-]+,?", "", output)
    output = re.sub(r'"size":[1-9]\d*', "nonempty", output)
    return sorted(sorted(re.split(r"[\s,\[\]{}]+", line)) for line in output.splitlines())


def transcript(run_tool, address, folder):
    offsets = {"version": 1, "partitions": [{"topic": "t", "partition": 0, "offset": 2}]}
    (folder / "offsets.json").write_text(json.dumps(offsets))
    results = []
    for line in SCRIPT.strip().splitlines():
        command, pattern = line.split(" | ")
        filled = command.replace("FOLDER", str(folder)).replace("SECOND_MS", str(FIRST_MS + 1))
        words = filled.split()
        deadline = time.monotonic() + DEADLINE_S
        while True:
            status, output = produce(address) if words == ["produce"] else run_tool(address, *words)
            found = re.search(pattern.removeprefix("~"), output)
            if found or not READS.search(command) or time.monotonic() > deadline:
                break
        print(f"{command}: {status}\n{output[:2000]}")
        compared = found[0] if found and pattern.startswith("~") else output
        results.append((command, bool(found), status, normalised(compared)))
    return results


@pytest.fixture(scope="module")
def kafka(tmp_path_factory, run_tool):
    """Apache Kafka's transcript, its topic settings with their defaults, and its API keys."""
    folder = tmp_path_factory.mktemp("kafka")
    authorizer = "authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer"
    with running_kafka(folder, authorizer, "allow.everyone.if.no.acl.found=true") as address:
        run_tool(address, "topics", "--create", "--topic", "plain")
        admin = AdminClient({"bootstrap.servers": address, "log_level": 0})
        run_tool(address, "topics", "--describe", "--topic", "plain")
        [described] = admin.describe_configs([ConfigResource("topic", "plain")]).values()
        defaults = {name: entry.value for name, entry in described.result().items()}
        run_tool(address, "topics", "--delete", "--topic", "plain")
        apis = re.findall(r"\((\d+)\): \d", run_tool(address, "versions")[1])
        return transcript(run_tool, address, folder), defaults, set(map(int, apis))


def test_the_reference_lists_every_api_of_kafka(kafka):
    hooks = runpy.run_path(str(Path(__file__).parents[4] / "docs/reference/build.py"))
    unsupported = {key for keys in hooks["UNSUPPORTED_APIS"].values() for key in keys}
    assert len(kafka[2]) > 60
    assert kafka[2] <= unsupported | set(hooks["API_BY_KEY"])


def test_every_topic_setting_of_kafka_is_known_with_its_default(kafka):
    ours = {name: key.default for name, key in TOPIC_KEYS.items() if "orderwire" not in name}
    assert ours == kafka[1]


@pytest.mark.parametrize(
    "start", [BrokerProcess.start, ClusterProcess.start], ids=["alone", "cluster"]
)
def test_tools_print_the_same(kafka, run_tool, tmp_path, start):
    with start(tmp_path / "data", "--authorize", "--allow-without-acl") as ours:
        results = transcript(run_tool, ours.address, tmp_path)
    assert [(a, b) for a, b in zip(results, kafka[0], strict=True) if a != b] == []
    assert [command for command, found, *_ in results if not found] == []
