"""Finds a UDP receive buffer that is too small for a camera's frames."""

import re
import socket
import sys
from typing import NamedTuple

from orderwire.recorder.dds.settings import RECEIVE_BUFFER_MIB, given_settings

ENOUGH_BYTES = 4 << 20
"""A best-effort 1080p frame arrives as one burst of 6 MB, of which the buffer holds most."""
_SETTING = re.compile(r"<SocketReceiveBufferSize\b([^<>]*)>", re.IGNORECASE)
_SIZE = re.compile(r"""\b(min|max)\s*=\s*["']\s*([0-9]{1,12}(?:\.[0-9]*)?)\s*(\w*)""", re.I)
_UNITS = {"kB": 1 << 10, "KiB": 1 << 10, "MB": 1 << 20, "MiB": 1 << 20, "GB": 1 << 30}
_UNITS["GiB"] = _UNITS["GB"]
_INT_MAX = 2**31 - 1


class SmallBuffer(NamedTuple):
    """What is wrong with the receive buffer, and what to do."""

    problem: str
    remedy: str


def small_buffer(domain_id: int = 0) -> SmallBuffer | None:
    """Return a description if the bridge would get less than `ENOUGH_BYTES`."""
    requested = _requested_bytes(given_settings(domain_id))
    limit = _granted_bytes(RECEIVE_BUFFER_MIB << 20)
    remedies = []
    if limit < ENOUGH_BYTES:
        name = "net.core.rmem_max" if sys.platform == "linux" else "kern.ipc.maxsockbuf"
        remedies.append(f"set {name}={RECEIVE_BUFFER_MIB << 20} with sysctl, also for each boot")
    if requested < ENOUGH_BYTES:
        remedies.append(
            f"raise SocketReceiveBufferSize in CYCLONEDDS_URI to {RECEIVE_BUFFER_MIB}MiB, which "
            "net.core.rmem_max must allow"
        )
    if not remedies:
        return None
    problem = (
        f"the receive buffer for DDS has only {min(requested, limit) >> 10} KiB, so large "
        "messages such as camera frames may be lost"
    )
    return SmallBuffer(problem, ", and ".join(remedies))


def _requested_bytes(settings: str) -> int:
    sizes = {"min": 0, "max": RECEIVE_BUFFER_MIB << 20}
    for attributes in _SETTING.findall(settings):
        for name, number, unit in _SIZE.findall(attributes):
            sizes[name.lower()] = min(int(float(number) * _UNITS.get(unit, 1)), _INT_MAX)
    return max(sizes.values())


def _granted_bytes(requested: int) -> int:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        while requested:
            try:
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, requested)
                break
            except OSError:  # macOS refuses what Linux would reduce
                requested //= 2
        granted = probe.getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF)
    return granted // 2 if sys.platform == "linux" else granted  # Linux adds its overhead
