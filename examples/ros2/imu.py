"""Stands in for a ROS 2 node: waits for a subscriber, and publishes three times on /imu/data."""

import time
from dataclasses import dataclass

from cyclonedds.domain import DomainParticipant
from cyclonedds.idl import IdlStruct
from cyclonedds.idl.types import array, float64, int32, uint32
from cyclonedds.pub import DataWriter
from cyclonedds.qos import Policy, Qos
from cyclonedds.topic import Topic


@dataclass
class Imu(IdlStruct, typename="sensor_msgs::msg::dds_::Imu_"):  # nested types, flattened
    sec: int32 = 0
    nanosec: uint32 = 0
    frame_id: str = "base_link"
    orientation: array[float64, 4] = (0, 0, 0, 1)
    orientation_covariance: array[float64, 9] = (0,) * 9
    angular_velocity: array[float64, 3] = (0, 0, 0)
    angular_velocity_covariance: array[float64, 9] = (0,) * 9
    linear_acceleration: array[float64, 3] = (0, 0, 0)
    linear_acceleration_covariance: array[float64, 9] = (0,) * 9


node = DomainParticipant(0)
writer = DataWriter(node, Topic(node, "rt/imu/data", Imu), Qos(Policy.History.KeepAll))
while not writer.get_matched_subscriptions():
    time.sleep(0.1)
for x in 0.5, 9.5, 2.0:
    writer.write(Imu(linear_acceleration=(x, 0, 9.81)))
writer.wait_for_acks(30 * 10**9)
