"""One process of the robot. Arguments: NAME JOURNAL RATE, where 1 is the full rate.

It prints `ready` once every publisher has published, and ends with its input. It confirms each of
these input lines by repeating it: `press` and `release` work the e-stop, `settle` gives the
steady topics the same rate as the others, and `halt` ends publishing and completes the journal.
"""

import heapq
import os
import select
import sys
import threading
import time
import traceback
from pathlib import Path
from random import Random

import rclpy
from polling import DEADLINE_S, Poller
from rcl_interfaces.msg import Log
from rclpy.duration import Duration
from rclpy.executors import SingleThreadedExecutor
from rclpy.serialization import serialize_message
from robot_harness import layout
from robot_harness.nodes import mission
from robot_harness.nodes.journal import Journal, message_class
from robot_harness.nodes.node import QOS, RobotNode, shut_down
from robot_harness.nodes.values import Signal

ACTIVATE_S = 1.0
"""A node cannot see when the bridge has found its publishers, and earlier samples are `startup`."""
TICK_S = 0.005
CATCH_UP_S = 0.05
"""A publisher that is later than this skips messages, as a ROS timer does."""
until = Poller(interval_s=0.05).blocking


class Stream:
    """A publisher of seeded messages."""

    def __init__(self, node, output, rate):
        kind = message_class(output.type)
        self.output = output
        self.signal = Signal(kind, Random(f"{node.get_name()} {output.topic}"))
        self.publisher = node.create_publisher(kind, output.topic, QOS[output.qos])
        self._log = node.journal.open(node, self.publisher.topic_name, kind)
        self.set_rate(1 if output.topic in layout.STEADY else rate)
        if output.topic == layout.EAGER:
            for _ in range(3):
                self.step()

    def set_rate(self, rate):
        self.period_s = 1 / (self.output.hertz * rate) if self.output.hertz else None

    def step(self):
        now_ns = time.time_ns()
        self.signal.advance(now_ns)
        message = self.signal.message
        if self.output.topic == layout.SERIALIZED:
            message = serialize_message(message)
        self.publisher.publish(message)
        self._log.add(self.signal.entry, now_ns)


class Process:
    def __init__(self, name, journal, rate):
        self._rate = rate
        self._nodes = {}
        self._streams = []
        self._rosout_logs = []
        self._missions = []
        self._executor = SingleThreadedExecutor()
        for node_name, node_layout in layout.PROCESSES[name].items():
            self._add(RobotNode(node_name, journal), node_layout)
        if server := self._nodes.get("bt_navigator"):
            client = self._nodes["waypoint_follower"]
            self._missions.append(mission.Mission(server, client, Random(name)))
        self._spinner = threading.Thread(target=self._spin, daemon=True)
        self._is_spinning = True
        self._spinner.start()

    def _add(self, node, node_layout):
        name = node.get_name()
        self._nodes[name] = node
        self._streams += [Stream(node, output, self._rate) for output in node_layout.outputs]
        for topic in node_layout.inputs:
            node.read(next(each for each in layout.OUTPUTS if each.topic == topic))
        self._rosout_logs.append(node.witness("/rosout", Log, lambda line: line.name == name))
        self._executor.add_node(node)

    def _spin(self):
        try:
            while self._is_spinning:
                self._executor.spin_once(timeout_sec=0.5)
        except Exception:
            traceback.print_exc()
            os._exit(1)

    def activate(self):
        topics = [each.publisher.topic_name for each in self._streams]
        if self._missions:
            topics += [mission.FEEDBACK, mission.STATUS]
        any_node = next(iter(self._nodes.values()))
        for topic in topics:
            until(lambda topic=topic: any_node.sees_bridge(topic), f"no bridge reads {topic}")
        time.sleep(ACTIVATE_S)
        for node in self._nodes.values():
            node.get_logger().info("Activating")
            if self._missions:  # Nav2's servers declare their parameters when they are configured
                node.declare_parameter("tolerance", 0.25)
        for stream in self._streams:
            stream.step()

    def run(self):
        tasks = [each for each in self._streams + self._missions if each.period_s]
        phases = Random(0)
        start_s = time.monotonic()
        queue = sorted(
            (start_s + phases.random() * task.period_s, index) for index, task in enumerate(tasks)
        )
        while True:
            now_s = time.monotonic()
            while queue[0][0] <= now_s:
                due_s, index = queue[0]
                tasks[index].step()
                next_s = max(due_s, now_s - CATCH_UP_S) + tasks[index].period_s
                heapq.heapreplace(queue, (next_s, index))
            wait_s = max(TICK_S, queue[0][0] - time.monotonic())
            if select.select([sys.stdin], [], [], wait_s)[0]:
                command = sys.stdin.readline().strip()
                if command in ("halt", ""):
                    return
                self._obey(command)
                print(command, flush=True)

    def _obey(self, command):
        for stream in self._streams:
            if command == "settle":
                stream.set_rate(self._rate)
            elif stream.output.topic == layout.E_STOP:
                stream.signal.message.data = stream.signal.entry["data"] = command == "press"
                stream.step()

    def halt(self):
        """Return the topics whose messages a reader fails to acknowledge."""
        until(lambda: all(each.finish() for each in self._missions), "the goal is unfinished")
        until(lambda: all(log.count for log in self._rosout_logs), "a log line is missing")
        deadline_s = time.monotonic() + DEADLINE_S
        unacknowledged = []
        for stream in self._streams:
            timeout = Duration(seconds=max(0.01, deadline_s - time.monotonic()))
            if not stream.publisher.wait_for_all_acked(timeout):
                unacknowledged.append(stream.publisher.topic_name)
        return unacknowledged

    def destroy(self):
        self._is_spinning = False
        self._spinner.join()
        shut_down(self._nodes.values())


def main(name, folder, rate):
    rclpy.init(args=["--ros-args", "--disable-stdout-logs", "--disable-external-lib-logs"])
    journal = Journal(Path(folder))
    process = Process(name, journal, float(rate))
    process.activate()
    print("ready", flush=True)
    process.run()
    unacknowledged = process.halt()
    journal.close()
    print("halt", flush=True)
    sys.stdin.read()
    process.destroy()
    assert not unacknowledged, f"a reader has not acknowledged all of {unacknowledged}"


if __name__ == "__main__":
    main(*sys.argv[1:])
