"""One process of the robot. Arguments: NAME JOURNAL RATE, where 1 is the full rate.

It prints `ready` once every publisher has published, and ends with its input. It confirms each of
these input lines by repeating it:

    press, release       work the e-stop
    settle               give the steady topics the same rate as the others
    diagnose gps=2 ...   publish one diagnostics message with these items and levels
    abort                abort the goal and its retries
    film                 publish the 1080p frames
    halt                 end publishing, and complete the journal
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

from diagnostic_msgs.msg import DiagnosticArray, DiagnosticStatus
from polling import DEADLINE_S, Poller
from rcl_interfaces.msg import Log
from rclpy.duration import Duration
from rclpy.executors import SingleThreadedExecutor
from rclpy.serialization import serialize_message
from robot_harness import layout
from robot_harness.nodes.journal import Journal, message_class, to_dict
from robot_harness.nodes.mission import Mission
from robot_harness.nodes.node import QOS, RobotNode, shut_down, start_ros
from robot_harness.nodes.service import CalledService
from robot_harness.nodes.values import Signal, hd_constants

FRAME_S = 0.1
TICK_S = 0.005
CATCH_UP_S = 0.05
"""A publisher that is later than this skips messages, as a ROS timer does."""
until = Poller(interval_s=0.05).blocking


class Stream:
    """A publisher of seeded messages."""

    def __init__(self, node, output, rate):
        kind = message_class(output.type)
        self.output = output
        self._random = Random(f"{node.get_name()} {output.topic}")
        if output.topic == layout.HD_FRAMES:
            self.signal = Signal(kind, self._random, hd_constants())
        else:
            self.signal = Signal(kind, self._random)
        self.publisher = node.create_publisher(kind, output.topic, QOS[output.qos])
        self._log = node.journal.open(node, self.publisher.topic_name, kind)
        self.set_rate(1 if output.topic in layout.STEADY else rate)
        if output.topic == layout.EAGER:
            for _ in range(3):
                self.step()

    def set_rate(self, rate):
        self.period_s = 1 / (self.output.hertz * rate) if self.output.hertz else None

    def start(self):
        if self.output.qos == "relay":  # each message has other frames
            for _ in range(layout.RELAYED):
                self.signal = Signal(type(self.signal.message), self._random)
                self.step()
        elif self.output.topic != layout.HD_FRAMES:
            self.step()

    def publish(self, message):
        self._log.add(to_dict(message), time.time_ns())
        self.publisher.publish(message)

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
        self._activities = []
        """What publishes through ROS itself: an action or a service."""
        self._executor = SingleThreadedExecutor()
        nodes = layout.PROCESSES.get(name) or {name: layout.ACCESSORIES[name]}
        for node_name, node_layout in nodes.items():
            self._add(RobotNode(node_name, journal), node_layout)
        if server := self._nodes.get("bt_navigator"):
            client = self._nodes["waypoint_follower"]
            self._activities.append(Mission(server, client, Random(name)))
        if driver := self._nodes.get("depth_driver"):
            self._activities.append(CalledService(driver))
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
        topics += [topic for each in self._activities for topic in each.topics]
        next(iter(self._nodes.values())).wait_for_bridge(topics)
        for node in self._nodes.values():
            node.get_logger().info("Activating")
            if "bt_navigator" in self._nodes:  # Nav2's servers declare parameters at this point
                node.declare_parameter("tolerance", 0.25)
        for stream in self._streams:
            stream.start()

    def run(self):
        tasks = [each for each in self._streams + self._activities if each.period_s]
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
                self._obey(*command.split())
                print(command, flush=True)

    def _obey(self, command, *arguments):
        match command:
            case "settle":
                for stream in self._streams:
                    stream.set_rate(self._rate)
            case "press" | "release":
                stream = self._stream(layout.E_STOP)
                stream.signal.message.data = stream.signal.entry["data"] = command == "press"
                stream.step()
            case "diagnose":
                levels = [each.split("=") for each in arguments]
                items = [DiagnosticStatus(name=name, level=bytes([int(n)])) for name, n in levels]
                self._stream(layout.DIAGNOSTICS).publish(DiagnosticArray(status=items))
            case "abort":
                self._activities[0].abort()
            case "film":
                for _ in range(layout.HD_FRAME_COUNT):
                    self._stream(layout.HD_FRAMES).step()
                    time.sleep(FRAME_S)
            case _:
                raise ValueError(command)

    def _stream(self, topic):
        return next(each for each in self._streams if each.output.topic == topic)

    def halt(self):
        """Return the topics whose messages a reader fails to acknowledge."""
        until(lambda: all(each.finish() for each in self._activities), "a call is unfinished")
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
    start_ros()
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
