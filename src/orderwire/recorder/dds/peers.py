"""Reports a bridge that cannot see the robot."""

import os
import time

from orderwire.recorder.report import Report

ALONE_S = 120.0
"""The nodes may take this long to start, or to restart. A longer absence interrupts recording."""
_PROBLEM = "no_participants"


def report_peers(
    report: Report,
    domain_id: int,
    seen_s: float,
    *,
    has_peers: bool,
    has_topics: bool,
    have_vanished: bool = False,
) -> bool:
    """Fail /readyz while no application is in the domain, and return whether there is one.

    `seen_s` is when there last was one. `has_topics`: one has a selected topic. If the robot's
    nodes use a protocol that the bridge lacks, an unrelated peer is not enough.

    `have_vanished`: the last ones have left without a goodbye, so their absence has no excuse.
    """
    unsupported, problem = _unsupported(), None
    if not has_peers:
        advice = unsupported or (
            "start the nodes, or give the bridge their ROS_DOMAIN_ID, ROS_LOCALHOST_ONLY and "
            "CYCLONEDDS_URI"
        )
        problem = f"no DDS participant found in domain {domain_id}: {advice}"
    elif unsupported and not has_topics:
        problem = f"no selected topic found in DDS: {unsupported}"
    elif unsupported:
        report.warn(f"some nodes may be missing: {unsupported}")
    elif not has_topics:
        report.warn(f"no topic in DDS domain {domain_id} matches --in or --out yet")
    is_brief = not have_vanished and time.monotonic() < seen_s + ALONE_S
    report.set_problem(_PROBLEM, problem, receives=is_brief, since_s=seen_s)
    return problem is None


def _unsupported() -> str:
    middleware = os.environ.get("RMW_IMPLEMENTATION", "")
    if "zenoh" in middleware:
        return f"nodes with RMW_IMPLEMENTATION={middleware} do not use DDS; choose another one"
    for name in "ROS_DISCOVERY_SERVER", "ROS2_EASY_MODE":
        if os.environ.get(name) and "cyclonedds" not in middleware:
            return (
                f"{name} is set, and the bridge cannot see nodes that use a Fast DDS Discovery "
                "Server; run them without it, with ROS_STATIC_PEERS if there is no multicast"
            )
    return ""
