"""What the robots of the fixtures `spool`, `dds_spool`, `shared` and `fleet` write.

The capture writes the first samples with a released version, and the tests write the next ones.
"""

import json
from dataclasses import dataclass

from bag_harness import TEXT, text
from bridge_harness.processes import Bridge
from bridge_harness.rtps import RtpsWriter
from polling import DEADLINE_S
from view_cluster import until

from orderwire import DeltaCausal, Fifo, Persistent, Topic, sync
from orderwire.server.broker import BrokerProcess

HEADERS = {"h": b"\xff"}
FLEET_INGEST = ("--topic=fleet/**", "--table-per=topic")


@dataclass
class Pose:
    x: int


def start_broker(data, *arguments, **options):
    """Start a broker that accepts and keeps a fixture's records whatever the date."""
    settings = ("retention.ms=-1", f"message.timestamp.after.max.ms={2**62}")
    arguments += tuple(f"--topic-config={each}" for each in settings)
    return BrokerProcess.start(data, *arguments, **options)


def spool_writers(robot):
    """Return a writer for each kind of stream that a spool stores, by Kafka topic."""
    order = DeltaCausal(lifetime_ms=60_000)
    topics = {
        "robot.text": Topic("robot/text", order, durability=Persistent(), schema=TEXT),
        "robot.pose": Topic("robot/pose", order, durability=Persistent(partitions=3), type=Pose),
        "joints": Topic("robot/joints/*", order, durability=Persistent(kafka_topic="joints")),
        "robot.camera": Topic("robot/camera", order, durability=Persistent()),
    }
    return {name: robot.writer(topic) for name, topic in topics.items()}


def image(number):
    """Return a payload that spans several disk blocks."""
    return bytes([number]) * 20_000


def write_rounds(writers, numbers):
    """Write a sample per number and topic. The camera starts at 10, when the log is away."""
    for number in numbers:
        writers["robot.text"].write(text(number), headers=HEADERS)
        writers["robot.pose"].write(Pose(number), key=b"k%d" % number)
        writers["joints"].write(b"%d" % number, key=f"robot/joints/{number % 2}")
        if number >= 10:
            writers["robot.camera"].write(image(number))


def bridge_ros2(stack, host, spool, brokers, sequences):
    """Start a bridge, and return it once it has stored these samples of one DDS writer."""
    options = ("--in=/text", "--prefix=fleet/r1", "--kafka-topic=fleet", "--durability=persistent")
    options += (f"--spool={spool}", f"--brokers={brokers}")
    bridge = Bridge(stack, spool.parent, "ros2", *options).wait_for("connected")
    publish_dds(stack, host, bridge, sequences)
    return bridge


def publish_dds(stack, host, bridge, sequences):
    """Send these samples of one DDS writer, and wait until the bridge has stored them."""
    writer = RtpsWriter(
        stack, host.address, "rt/text", "std_msgs::msg::dds_::String_", exclusive=False
    )
    for count, sequence in enumerate(sequences, 1):

        def has_arrived(count=count, sequence=sequence):
            writer.announce()
            payload = text(sequence)
            writer.write(sequence, payload + bytes(-len(payload) % 4))
            return bridge.count("in") == count

        until(has_arrived)
    until(lambda: bridge.metric("unstored_messages") == 0)


def drive(brokers, name, numbers):
    """Log as a bridge does: `text` and `status` share a Kafka topic, and `battery` has its own."""
    prefix = f"fleet/{name}"
    headers = {"orderwire-prefix": prefix}
    shared = Persistent(kafka_topic="fleet", partitions=2)
    with sync.Participant(name, brokers=brokers) as robot:
        typed = robot.writer(Topic(f"{prefix}/**", Fifo(), durability=shared, schema=TEXT))
        untyped = robot.writer(Topic(f"{prefix}/*", Fifo(), durability=shared))
        battery = robot.writer(Topic(f"{prefix}/battery", Fifo(), durability=Persistent()))
        for number in numbers:
            document = json.dumps({"number": number}).encode()
            typed.write(text(number), key=f"{prefix}/text k{number}", headers=headers)
            untyped.write(document, key=f"{prefix}/status", headers=headers)
            battery.write(document, headers=headers)
        typed.write(b"undecodable", key=f"{prefix}/text", headers=headers)
        assert robot.flush(DEADLINE_S) == {}
