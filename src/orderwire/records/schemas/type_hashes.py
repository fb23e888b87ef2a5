"""The form of a ROS 2 type hash. Spark's executors import this without rosbags."""

import re

TYPE_HASH = "RIHS01_[0-9a-f]{64}"
_UNSET = "RIHS01_" + "0" * 64


def is_type_hash(text: str) -> bool:
    """Return whether a text is a type hash, and not a recorder's placeholder for an unknown one."""
    return text != _UNSET and re.fullmatch(TYPE_HASH, text) is not None
