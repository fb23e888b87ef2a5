"""A small robot and a small plant. Their data is synthetic, with sensor noise.

Create them inside a network namespace, after their bridge has started.
"""

import heapq
import json
import math
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
from polling import Poller

ROBOT_TOPICS = [  # name, type, messages per second
    ("imu", "sensor_msgs/msg/Imu", 100),
    ("odom", "nav_msgs/msg/Odometry", 50),
    ("tf", "tf2_msgs/msg/TFMessage", 50),
    ("joint_states", "sensor_msgs/msg/JointState", 50),
    ("scan", "sensor_msgs/msg/LaserScan", 10),
    ("cmd_vel", "geometry_msgs/msg/Twist", 20),
    ("battery", "sensor_msgs/msg/BatteryState", 1),
    ("estop", "std_msgs/msg/Bool", 10),
    *((f"sonar{index}", "sensor_msgs/msg/Range", 10) for index in range(8)),
    *((f"heat{index}", "sensor_msgs/msg/Temperature", 1) for index in range(12)),
    *((f"state{index}", "std_msgs/msg/String", 1) for index in range(12)),
]
PLANT_DEVICES = 200
_MEASURED = {"x", "y", "z", "w", "range", "temperature", "voltage", "current"}


class Publisher(NamedTuple):
    topic: str
    per_second: float
    publish: Callable[[float], bytes]
    """Takes the time in seconds since 1970, and returns the payload."""


def play(publishers, seconds):
    """Publish on schedule, and yield each message's topic, time and payload."""
    random = np.random.default_rng(1)
    start = time.monotonic()
    due = sorted((random.uniform(0, 1 / each.per_second), at) for at, each in enumerate(publishers))
    while due[0][0] < seconds:
        offset_s, index = due[0]
        publisher = publishers[index]
        heapq.heapreplace(due, (offset_s + 1 / publisher.per_second, index))
        time.sleep(max(0, start + offset_s - time.monotonic()))
        now = time.time()
        yield publisher.topic, now, publisher.publish(now)


class _RosMessages:
    """Measurements are noisy 32-bit floats, and the other fields are constant."""

    def __init__(self):
        from rosbags.typesys import Stores, get_typestore

        self._store = get_typestore(Stores.ROS2_JAZZY)
        self._random = np.random.default_rng(1)

    def serialized(self, type_name, now):
        return bytes(self._store.serialize_cdr(self._message(type_name, now), type_name))

    def _message(self, type_name, now):
        create = self._store.types[type_name]
        if type_name.endswith("/Time"):
            return create(int(now), int(now % 1 * 1e9))
        _, fields = self._store.fielddefs[type_name]
        return create(*(self._field(name, kind, now) for name, kind in fields))

    def _field(self, name, kind, now):
        node, detail = kind
        if node.name == "NAME":
            return self._message(detail, now)
        if node.name != "BASE":
            return self._array(name, *detail, now)
        if name in _MEASURED:
            return float(np.float32(math.sin(now / 9) + self._random.normal(0, 0.01)))
        return {"string": "base_link", "bool": False}.get(detail[0], 0)

    def _array(self, name, item, length, now):
        node, detail = item
        if node.name == "NAME" or detail[0] == "string":
            return [self._field(name, item, now) for _ in range(2)]
        if name == "ranges":
            walls = 3 + np.sin(np.arange(360) / 30 + now / 9)
            return (walls + self._random.normal(0, 0.01, 360)).round(3).astype("f4")
        if name in ("position", "velocity"):
            return self._random.normal(1, 0.01, 2).astype("f4").astype("f8")
        return np.zeros(length, detail[0])


def _serialized_type(type_name):
    from cyclonedds.idl import IdlStruct
    from cyclonedds.idl.types import uint8

    @dataclass
    class Serialized(IdlStruct, typename=type_name.replace("/msg/", "::msg::dds_::") + "_"):
        data: uint8  # a placeholder: `serialize` passes the real bytes

        def serialize(self, **_):
            return self.data

    return Serialized


def small_robot():
    """Return 40 ROS 2 publishers of 395 messages per second, once each has a subscriber."""
    from cyclonedds.domain import DomainParticipant
    from cyclonedds.pub import DataWriter
    from cyclonedds.qos import Policy, Qos
    from cyclonedds.topic import Topic

    node = DomainParticipant()
    messages = _RosMessages()
    qos = Qos(Policy.Reliability.Reliable(10**10), Policy.History.KeepAll)
    types = {name: _serialized_type(name) for name in {each[1] for each in ROBOT_TOPICS}}
    writers = []

    def publisher(topic, type_name, per_second):
        writer = DataWriter(node, Topic(node, f"rt/{topic}", types[type_name]), qos)
        writers.append(writer)

        def publish(now):
            data = messages.serialized(type_name, now)
            writer.write(types[type_name](data))
            return data

        return Publisher(topic, per_second, publish)

    publishers = [publisher(*each) for each in ROBOT_TOPICS]
    for writer in writers:
        Poller(interval_s=0.05).blocking(writer.get_matched_subscriptions, "no subscriber")
    return publishers


def small_plant(client):
    """Return 200 devices that each send a JSON reading every 10 s through a paho client."""
    random = np.random.default_rng(1)

    def publisher(topic):
        level = random.uniform(20, 80)

        def publish(now):
            reading = {
                "celsius": round(level + math.sin(now / 600) + random.normal(0, 0.1), 1),
                "bar": round(random.normal(level / 20, 0.01), 2),
                "battery": int(level),
                "state": "run",
            }
            data = json.dumps(reading).encode()
            client.publish(topic, data, qos=1)
            return data

        return Publisher(topic, 0.1, publish)

    return [publisher(f"plant/line{at % 4}/device{at:03}") for at in range(PLANT_DEVICES)]
