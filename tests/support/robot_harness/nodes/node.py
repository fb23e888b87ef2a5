"""An rclpy node whose publications all go to the journal, including those of ROS itself."""

import faulthandler
import time

import rclpy
from polling import DEADLINE_S, Poller
from rcl_interfaces.msg import ParameterEvent
from rclpy import qos
from rclpy.callback_groups import CallbackGroup
from rclpy.node import Node
from robot_harness.layout import RELAYED
from robot_harness.nodes.journal import message_class, to_dict

QOS = {
    "default": qos.QoSProfile(depth=10),
    "sensor": qos.qos_profile_sensor_data,
    "latched": qos.QoSProfile(depth=1, durability=qos.DurabilityPolicy.TRANSIENT_LOCAL),
    "relay": qos.QoSProfile(depth=RELAYED, durability=qos.DurabilityPolicy.TRANSIENT_LOCAL),
}
ACTIVATE_S = 1.0
"""A node cannot see when the bridge has found its publishers, and earlier samples are `startup`."""
WITNESS_DEPTH = 1000
_FAST_DDS = b"\x01\x0f"
"""The vendor id with which the GUIDs of the robot's own endpoints begin."""


def start_ros():
    rclpy.init(args=["--ros-args", "--disable-stdout-logs", "--disable-external-lib-logs"])


def shut_down(nodes):
    """Leave ROS. If that hangs, print the stacks and exit, as a launch system would enforce."""
    faulthandler.dump_traceback_later(DEADLINE_S, exit=True)
    for node in nodes:
        node.destroy_node()
    rclpy.shutdown()


class _NeverRun(CallbackGroup):
    def can_execute(self, entity):
        return False


class RobotNode(Node):
    def __init__(self, name, journal, **options):
        self.journal = journal
        super().__init__(name, **options)

    def create_publisher(self, kind, topic, *arguments, **options):
        publisher = super().create_publisher(kind, topic, *arguments, **options)
        if kind is ParameterEvent:  # rclpy publishes one before the constructor returns
            log = self.journal.open(self, topic, kind)
            publish = publisher.publish

            def log_and_publish(message):
                log.add(to_dict(message), time.time_ns())
                publish(message)

            publisher.publish = log_and_publish
        return publisher

    def read(self, output):
        """Subscribe without a callback, which in rclpy would cost more CPU time than the bridge."""
        kind = message_class(output.type)
        self.create_subscription(
            kind, output.topic, lambda _: None, QOS[output.qos], callback_group=_NeverRun()
        )

    def witness(self, topic, kind, is_own=lambda message: True):
        """Log the messages that ROS builds for this node in C, by subscribing to them."""
        log = self.journal.open(self, topic, kind)

        def add(message, info):
            if is_own(message):
                log.add(to_dict(message), info["source_timestamp"])
                assert log.count == info["publication_sequence_number"]

        self.create_subscription(kind, topic, add, WITNESS_DEPTH)
        return log

    def wait_for_bridge(self, topics):
        until = Poller(interval_s=0.05).blocking
        for topic in topics:
            until(lambda topic=topic: self._sees_bridge(topic), f"no bridge reads {topic}")
        time.sleep(ACTIVATE_S)

    def _sees_bridge(self, topic):
        readers = self.get_subscriptions_info_by_topic(topic)
        return any(not bytes(each.endpoint_gid).startswith(_FAST_DDS) for each in readers)
