"""Stands in for a ROS 2 node: publishes 100 points on /position, with x counting from FIRST.

Usage: python drive.py DDS_DOMAIN FIRST. It first waits for a subscriber, such as a bridge.
"""

import sys
import time
from dataclasses import dataclass

from cyclonedds.domain import DomainParticipant
from cyclonedds.idl import IdlStruct
from cyclonedds.idl.types import float64
from cyclonedds.pub import DataWriter
from cyclonedds.qos import Policy, Qos
from cyclonedds.topic import Topic


@dataclass
class Point(IdlStruct, typename="geometry_msgs::msg::dds_::Point_"):
    x: float64
    y: float64 = 0
    z: float64 = 0


domain, first = map(int, sys.argv[1:])
node = DomainParticipant(domain)
writer = DataWriter(node, Topic(node, "rt/position", Point), Qos(Policy.History.KeepAll))
while not writer.get_matched_subscriptions():
    time.sleep(0.1)
time.sleep(0.5)  # a volatile reader starts at the writer's first heartbeat
for x in range(first, first + 100):
    writer.write(Point(x))
writer.wait_for_acks(30 * 10**9)
node.__del__()  # says goodbye, as rclpy.shutdown() does; otherwise the bridge reports a gap
