"""Stands in for three ROS 2 nodes for 14 seconds. Usage: python overheat.py [DDS_DOMAIN].

A camera sends 4 Mbit/s, a motor reports its temperature, and a monitor raises an alarm when that
reaches 95 °C.
"""

import os
import sys
import time
from dataclasses import dataclass

from cyclonedds.domain import DomainParticipant
from cyclonedds.idl import make_idl_struct
from cyclonedds.idl.types import int32, sequence, uint8
from cyclonedds.pub import DataWriter
from cyclonedds.qos import Policy, Qos
from cyclonedds.sub import DataReader
from cyclonedds.topic import Topic


def message(package, name, **fields):
    return dataclass(make_idl_struct(name, f"{package}::msg::dds_::{name}_", fields))


Heat, Alarm = message("std_msgs", "Int32", data=int32), message("std_msgs", "String", data=str)
HEADER = {"sec": int32, "nanosec": int32, "frame_id": str}
Image = message("sensor_msgs", "CompressedImage", **HEADER, format=str, data=sequence[uint8])
QOS = Qos(Policy.Reliability.Reliable(10**10), Policy.History.KeepAll)

domain = int(sys.argv[1]) if sys.argv[1:] else 0
camera, motor, monitor = (DomainParticipant(domain) for _ in range(3))
images = DataWriter(camera, Topic(camera, "rt/camera/image", Image), QOS)
heat = DataWriter(motor, Topic(motor, "rt/motor/heat", Heat), QOS)
readings = DataReader(monitor, Topic(monitor, "rt/motor/heat", Heat), QOS)
alarms = DataWriter(monitor, Topic(monitor, "rt/alarm", Alarm), QOS)
writers = images, heat, alarms
while sum(each.get_publication_matched_status().current_count for each in writers) < 4:
    time.sleep(0.1)  # until the bridge reads all three topics

for celsius in range(15, 150):
    time.sleep(0.1)
    images.write(Image(*divmod(time.time_ns(), 10**9), "front", "noise", os.urandom(50_000)))
    heat.write(Heat(celsius))
    if any(each.data == 95 for each in readings.take(10)):
        alarms.write(Alarm("too hot"))

for writer in writers:
    writer.wait_for_acks(30 * 10**9)
for node in camera, motor, monitor:
    node.__del__()  # says goodbye, as rclpy.shutdown() does; otherwise the bridge reports a gap
