"""Checks of what a ROS 2 or DDS bridge needs from its host."""

import os
from collections.abc import Iterator
from importlib.util import find_spec

from orderwire.recorder.dds.receive_buffer import small_buffer
from orderwire.server.doctor.findings import Finding


def check_dds() -> Iterator[Finding]:
    """Yield the findings for a bridge in this environment, if its extra is installed."""
    if find_spec("cyclonedds") is None:
        return
    domain = os.environ.get("ROS_DOMAIN_ID", "")
    if small := small_buffer(int(domain) if domain.isdecimal() else 0):
        yield Finding("dds", "warning", small.problem, small.remedy[0].upper() + small.remedy[1:])
    else:
        yield Finding("dds", "ok", "the receive buffer is large enough for camera frames")
