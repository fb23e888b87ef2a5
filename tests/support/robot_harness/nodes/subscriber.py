"""An ordinary subscriber of all topics, which chooses its QoS as `ros2 topic echo` does.

Arguments: JOURNAL ROLE. The `subscriber` lists what it gets in `PID.received`. For the input line
`join NAME`, it and the other roles subscribe to the latched topics anew, and list those messages in
`NAME.PID.late`. It polls, because an executor with 200 subscriptions would take more CPU time than
the robot.
"""

import os
import select
import sys
import time
from pathlib import Path

from rclpy.parameter import Parameter
from rclpy.qos import DurabilityPolicy, QoSProfile, ReliabilityPolicy
from robot_harness.layout import SERIALIZED
from robot_harness.nodes.journal import Journal, message_class
from robot_harness.nodes.node import RobotNode, shut_down, start_ros
from robot_harness.receipts import digest

DEPTH = 1000
TAKE_S = 0.1
GRAPH_S = 0.5
SPARE_BYTES = 4


class Subscriptions:
    def __init__(self, node, path, *, only_latched=False):
        self._node = node
        self._file = path.open("w")
        self._only_latched = only_latched
        self._by_topic = {}

    def add_new_topics(self):
        for topic, (kind, *_) in self._node.get_topic_names_and_types():
            if topic not in self._by_topic and (qos := self._qos(topic)):
                self._by_topic[topic] = self._node.create_subscription(
                    message_class(kind), topic, lambda _: None, qos, raw=True
                )

    def _qos(self, topic):
        offers = [each.qos_profile for each in self._node.get_publishers_info_by_topic(topic)]
        is_latched = all(each.durability == DurabilityPolicy.TRANSIENT_LOCAL for each in offers)
        if not offers or (self._only_latched and not is_latched):
            return None
        qos = QoSProfile(depth=DEPTH)
        if is_latched:
            qos.durability = DurabilityPolicy.TRANSIENT_LOCAL
        if any(each.reliability != ReliabilityPolicy.RELIABLE for each in offers):
            qos.reliability = ReliabilityPolicy.BEST_EFFORT
        return qos

    def take(self):
        for topic, subscription in self._by_topic.items():
            while taken := subscription.handle.take_message(subscription.msg_type, True):
                payload, info = taken
                if topic == SERIALIZED:  # a saved window lacks these, because rosbags refuses them
                    payload = payload[:-SPARE_BYTES]
                number, source_ns = info["publication_sequence_number"], info["source_timestamp"]
                self._file.write(f"{topic},{number},{source_ns},{digest(payload)}\n")

    def close(self):
        self.take()
        self._file.close()
        for subscription in self._by_topic.values():
            self._node.destroy_subscription(subscription)


def main(folder, role):
    start_ros()
    journal = Journal(folder)
    # It must not describe a type in place of a node that never spins.
    no_service = [Parameter("start_type_description_service", value=False)]
    node = RobotNode(f"_{role}", journal, parameter_overrides=no_service)
    journal.close()
    active = {}
    if role == "subscriber":
        active["steady"] = Subscriptions(node, folder / f"{os.getpid()}.received")
    print("ready", flush=True)
    graph_s = 0
    while True:
        if time.monotonic() > graph_s:
            for each in active.values():
                each.add_new_topics()
            graph_s = time.monotonic() + GRAPH_S
        for each in active.values():
            each.take()
        if select.select([sys.stdin], [], [], TAKE_S)[0]:
            if not (command := sys.stdin.readline()):
                break
            if "late" in active:
                active["late"].close()
            path = folder / f"{command.split()[1]}.{os.getpid()}.late"
            active["late"] = Subscriptions(node, path, only_latched=True)
            active["late"].add_new_topics()
            print(command, end="", flush=True)
    for each in active.values():
        each.close()
    shut_down([node])


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2])
