"""A participant that logs text messages as a robot's ROS 2 bridge does."""

import time
from contextlib import contextmanager

from broker_harness.persistent_topics import free_members
from polling import DEADLINE_S

from orderwire import Fifo, Persistent, Schema, Topic
from orderwire.sync import Participant

TEXT = Schema.from_ros2("std_msgs/msg/String")


def next_ms():
    """Return a time between all earlier and all later messages."""
    boundary_ms = time.time_ns() // 10**6 + 10
    time.sleep(0.02)
    return boundary_ms


@contextmanager
def bridged_robot(brokers, prefix):
    """Yield a function that logs a message. A latched one has its writer as the key."""
    with Participant(prefix, members=free_members(prefix), brokers=brokers) as participant:

        def publish(topic, text, *, key=None, schema=TEXT):
            durable = Topic(prefix + topic, Fifo(), durability=Persistent(), schema=schema)
            headers = {"orderwire-prefix": prefix.encode(), "dds-sample": b"0" * 32 + b":1"}
            headers["dds-timestamp"] = b"%d" % time.time_ns()
            writer = participant.writer(durable)
            writer.write(TEXT.encode({"data": text}), key=key, headers=headers)
            writer.flush(DEADLINE_S)
            writer.close()

        yield publish
