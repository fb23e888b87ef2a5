"""What the robot's subscriber got. Both interpreters import this module."""

import sys
import zlib
from typing import NamedTuple


class Receipt(NamedTuple):
    topic: str
    number: int
    """Its writer's sequence number. rclpy does not name that writer."""
    source_ns: int
    digest: int


def digest(payload):
    """Leave out the padding and its length, in which DDS implementations differ."""
    return zlib.crc32(payload[4:].rstrip(b"\0"))


def read(*paths):
    for path in paths:
        with path.open() as file:
            for line in file:
                topic, *numbers = line.split(",")
                yield Receipt(sys.intern(topic), *map(int, numbers))


def received(journal):
    return read(*journal.glob("*.received"))
