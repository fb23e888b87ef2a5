"""What distinguishes this host from others, including clones of its disk."""

import contextlib
import os
from pathlib import Path


def hardware_addresses() -> list[str]:
    """Return the permanent MAC addresses, in order. A container usually has none."""
    addresses = []
    for device in Path("/sys/class/net").glob("*/device"):
        with contextlib.suppress(OSError):
            if (device.parent / "addr_assign_type").read_text().strip() == "0":  # permanent
                addresses.append((device.parent / "address").read_text().strip())
    return sorted(each for each in addresses if each.strip("0:"))


def network_namespace() -> int:
    """Return a number that differs between the host and each of its running containers."""
    try:
        return os.stat("/proc/self/ns/net").st_ino
    except OSError:
        return 0
