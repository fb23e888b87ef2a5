"""A script that never spins, and so never describes its message type. Argument: JOURNAL.

It speaks like `process`, and raises an alarm for each input line other than `halt`.
"""

import sys
import time
from pathlib import Path

from polling import DEADLINE_S
from rclpy.duration import Duration
from robot_harness.layout import ALARM
from robot_harness.nodes.journal import Journal, to_dict
from robot_harness.nodes.node import QOS, RobotNode, shut_down, start_ros
from test_msgs.msg import Builtins

if __name__ == "__main__":
    start_ros()
    journal = Journal(Path(sys.argv[1]))
    node = RobotNode("watchdog", journal)
    publisher = node.create_publisher(Builtins, ALARM, QOS["default"])
    log = journal.open(node, ALARM, Builtins)
    node.wait_for_bridge([ALARM])
    print("ready", flush=True)
    while (command := sys.stdin.readline()) not in ("halt\n", ""):
        alarm = Builtins(time_value=node.get_clock().now().to_msg())
        log.add(to_dict(alarm), time.time_ns())
        publisher.publish(alarm)
        print(command, end="", flush=True)
    is_acknowledged = publisher.wait_for_all_acked(Duration(seconds=DEADLINE_S))
    journal.close()
    print("halt", flush=True)
    sys.stdin.read()
    shut_down([node])
    assert is_acknowledged, "a reader has not acknowledged all alarms"
