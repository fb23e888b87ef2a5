"""Recognises the heartbeats that ROS 2 nodes share, which would connect each with every other.

That several nodes read and write a topic is not enough, because they also do so with /tf or a
common emergency stop.
"""

import re

_BOND_TYPES = {"bond/msg/Status", "bond/Status"}
_TIME_TYPES = {"std_msgs/msg/Header", "builtin_interfaces/msg/Time"}
_NAME = re.compile(r"bonds?|(.*_)?((heart_?)?beats?|(keep)?alive|liveness|liveliness)")


def is_heartbeat(topic: str, type_name: str, *, also_writes: bool) -> bool:
    """Return whether a node's input is a shared heartbeat.

    A watchdog, which only reads the heartbeat, has a real input.

    `type_name` is spelled as in DDS or ROS 2, and is empty if it is unknown.
    """
    type_name = type_name.replace("::dds_", "").replace("::", "/").removesuffix("_")
    name = topic.rpartition("/")[2].lower()
    if type_name in _BOND_TYPES or (name == "bond" and not type_name):
        return True
    has_type = type_name in _TIME_TYPES or type_name.lower().endswith(("heartbeat", "keepalive"))
    return also_writes and (has_type or bool(_NAME.fullmatch(name)))
