"""A node that publishes 1, 2, 3... on each topic whose name it reads, once that has a subscriber.

    counting_node.py [CYCLONE_SETTINGS]    # without them, it uses rclpy

The line `once TOPIC` publishes only that topic's next number. The node also has the latched topic
`latched`. An empty line ends the counting. The node then waits for all acknowledgements, and prints
each topic's last number as JSON.
"""

import functools
import json
import sys
import threading
import time

PAUSE_S = 0.01
DEPTH = 10_000
WAIT_S = 600


class Rclpy:
    def __init__(self):
        import rclpy

        rclpy.init()
        self.node = rclpy.create_node("counter")

    def publisher(self, topic, *, latched=False):
        from rclpy.duration import Duration
        from rclpy.qos import DurabilityPolicy, QoSProfile
        from std_msgs.msg import String

        durability = DurabilityPolicy.TRANSIENT_LOCAL if latched else DurabilityPolicy.VOLATILE
        qos = QoSProfile(depth=DEPTH, durability=durability)
        publisher = self.node.create_publisher(String, topic, qos)
        return (
            lambda text: publisher.publish(String(data=text)),
            publisher.get_subscription_count,
            lambda: publisher.wait_for_all_acked(Duration(seconds=WAIT_S)),
        )


class Cyclone:
    def __init__(self, settings):
        from cyclonedds.domain import Domain, DomainParticipant

        self.domain = Domain(0, f"{settings}<Tracing><OutputFile>/dev/null</OutputFile></Tracing>")
        self.node = DomainParticipant(0)

    def publisher(self, topic, *, latched=False):
        from bridge_harness.ros_types import String
        from cyclonedds.pub import DataWriter
        from cyclonedds.qos import Policy, Qos
        from cyclonedds.topic import Topic

        durability = Policy.Durability.TransientLocal if latched else Policy.Durability.Volatile
        qos = Qos(Policy.Reliability.Reliable(10**9), Policy.History.KeepLast(DEPTH), durability)
        writer = DataWriter(self.node, Topic(self.node, f"rt/{topic}", String), qos)
        return (
            lambda text: writer.write(String(text)),
            lambda: writer.get_publication_matched_status().current_count,
            lambda: writer.wait_for_acks(WAIT_S * 10**9),
        )


def main():
    node = Cyclone(sys.argv[1]) if sys.argv[1:] else Rclpy()
    publish_latched, *_ = node.publisher("latched", latched=True)
    publish_latched("1")
    counts, threads, ended = {}, [], threading.Event()
    publisher = functools.cache(node.publisher)

    def publish_next(topic, publish):
        counts[topic] = counts.get(topic, 0) + 1
        publish(str(counts[topic]))

    def count(topic, publish, wait_for_acknowledgements):
        while not ended.wait(PAUSE_S):
            publish_next(topic, publish)
        assert wait_for_acknowledgements()

    while line := input():
        topic = line.removeprefix("once ")
        publish, subscribers, acknowledge = publisher(topic)
        while topic not in counts and not subscribers():
            time.sleep(PAUSE_S)
        if topic == line:
            threads.append(threading.Thread(target=count, args=(topic, publish, acknowledge)))
            threads[-1].start()
        else:
            publish_next(topic, publish)
        print(line, flush=True)
    ended.set()
    for each in threads:
        each.join()
    print(json.dumps(counts), flush=True)
    sys.stdin.read()


if __name__ == "__main__":
    main()
