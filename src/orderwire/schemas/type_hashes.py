"""The form of a ROS 2 type hash. Spark's executors import this without rosbags."""

import re

TYPE_HASH = "RIHS01_[0-9a-f]{64}"
_UNSET = "RIHS01_" + "0" * 64


def is_type_hash(text: str) -> bool:
    """Return False for what a recorder stores in place of an unknown hash."""
    return text != _UNSET and re.fullmatch(TYPE_HASH, text) is not None
