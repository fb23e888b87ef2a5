"""What distinguishes this host from others, including clones of its disk, and its state."""

import contextlib
import os
import subprocess
from pathlib import Path

_SYSTEMD_S = 2.0
_SHUTTING_DOWN = {"stopping": True, "running": False, "degraded": False, "starting": False}


def is_shutting_down() -> bool | None:
    """Ask systemd. Return `None` if it does not respond, as in a container."""
    command = ["systemctl", "is-system-running"]
    try:
        done = subprocess.run(command, capture_output=True, timeout=_SYSTEMD_S, check=False)
    except (OSError, subprocess.TimeoutExpired):
        return None
    return _SHUTTING_DOWN.get(done.stdout.decode(errors="replace").strip())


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
