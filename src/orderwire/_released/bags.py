"""Released functions that recognise the files of a ROS bag."""

from orderwire.bags.rosbag2 import COMPRESSED


def is_compressed_bag(metadata: bytes) -> bool:
    """Return whether a `metadata.yaml` says that rosbag2 compressed whole files or messages."""
    return COMPRESSED.search(metadata) is not None


def is_mcap_name(name: str) -> bool:
    """Return whether a folder's file is an MCAP file. macOS adds hidden copies."""
    return name.lower().endswith(".mcap") and not name.startswith(".")
