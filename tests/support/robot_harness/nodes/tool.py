"""A short-lived node that lists the topics, like `ros2 topic list`. Argument: JOURNAL."""

import os
import sys
import time
from pathlib import Path

import rclpy
from robot_harness.nodes.journal import Journal
from robot_harness.nodes.node import RobotNode, shut_down

DISCOVERY_S = 1.0

if __name__ == "__main__":
    rclpy.init()
    journal = Journal(Path(sys.argv[1]))
    node = RobotNode(f"_ros2cli_{os.getpid()}", journal)
    time.sleep(DISCOVERY_S)
    for topic, _ in node.get_topic_names_and_types():
        print(topic)
    journal.close()
    print("listed", flush=True)
    shut_down([node])
