"""Topics, and the data source without a JVM."""

import uuid

import pytest
from lake_harness.frames import Frame
from loopback import free_members

from orderwire import Fifo, Persistent, Topic
from orderwire.base.names import topic_name
from orderwire.sync import Participant


@pytest.fixture
def topic(new_topic):
    return new_topic("frames", 1)


@pytest.fixture
def site():
    """The first level of this test's MQTT topics."""
    return f"site{uuid.uuid4().hex[:8]}"


@pytest.fixture
def load(servers):
    frames = []

    def run(topics, *schemas, **options):
        frames.append(Frame(servers, topics, *schemas, **options))
        return frames[-1]

    yield run
    for frame in frames:
        frame.stop()


@pytest.fixture
def publish(servers):
    """Write as a bridge does. With `within`, to one Kafka topic for all names under that prefix."""
    with Participant("bridge", members=free_members("bridge"), brokers=servers) as bridge:
        writers = {}

        def run(name, *payloads, within=None, schema=None):
            name = topic_name(name)
            written = f"{within}/**" if within else name
            if written not in writers:
                durability = Persistent(kafka_topic=within and f"all-{within.replace('/', '-')}")
                writers[written] = bridge.writer(
                    Topic(written, Fifo(), durability=durability, schema=schema)
                )
            for payload in payloads:
                writers[written].write(payload, key=name if within else None)
            writers[written].flush()

        yield run
