"""A ROS 2 robot that keeps `/camera` and uploads it on `/alarm`. Use it in a network namespace."""

import time

from bag_harness import text
from bridge_harness.processes import Bridge
from bridge_harness.released_bridges import BROKERS
from bridge_harness.rtps import RtpsWriter
from broker_harness.status import source_when
from polling import DEADLINE_S
from view_cluster import until

from orderwire.cli.options.times import time_text
from orderwire.pipeline import Lake

NAME = "fleet/r1"
INGEST = ("ingest", f"--bootstrap={BROKERS}", "--topic=fleet/**", "--table-per=topic")
LATCHED = ("--keep=/calibration", "--in=*")
"""The further options of the robot in the fixture `latched`."""
_TYPE = "std_msgs::msg::dds_::String_"


class Robot:
    """Each message is the text of its sequence number."""

    def __init__(self, stack, host, spool, python=None, options=()):
        options += ("--me=bridge", f"--prefix={NAME}", "--kafka-topic=robots", f"--spool={spool}")
        options += ("--durability=persistent", f"--brokers={BROKERS}")
        options += ("--keep=/camera", "--keep-mib=1", "--upload-on=/alarm")
        options += ("--before=500", "--after=0")
        self.bridge = Bridge(stack, spool.parent, "ros2", *options, python=python)
        self.bridge.wait_for("connected")
        self._camera, self._alarm = (
            RtpsWriter(stack, host.address, topic, _TYPE, exclusive=False, prefix=prefix)
            for topic, prefix in (("rt/camera", b"c" * 12), ("rt/alarm", b"a" * 12))
        )

    def film(self, *numbers):
        """Return the times before and after the bridge has kept these frames."""
        start_ns = time.time_ns()
        for number in numbers:
            self._publish(self._camera, number, "kept")
        return start_ns, time.time_ns()

    def raise_alarm(self, number):
        self._publish(self._alarm, number, "forwarded")

    def _publish(self, writer, number, event):
        payload = text(number)
        before = self.bridge.count("in", event)

        def has_arrived():
            writer.announce()
            writer.write(number, payload + bytes(-len(payload) % 4))
            return self.bridge.count("in", event) > before

        until(has_arrived, seconds=DEADLINE_S)


def fetch_command(start_ns, end_ns):
    window = f"--start={time_text(start_ns)}", f"--end={time_text(end_ns)}"
    return "fleet", "fetch", NAME, f"--bootstrap={BROKERS}", *window


def wait_for_windows(count):
    """Wait until the robot reports that it has uploaded this many windows."""

    def has_uploaded(source):
        windows = source.runs[-1].windows()
        return len(windows) == count and not any(each.waiting for each in windows)

    source_when(BROKERS, NAME, has_uploaded)


def numbers(lake, table):
    return sorted(map(int, Lake(lake).read_arrow(table)["data"].to_pylist()))
