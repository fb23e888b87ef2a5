"""Reports a bridge that cannot see the robot."""

import os

from orderwire.bridges.report import Report

_PROBLEM = "dds peers"


def report_peers(report: Report, domain_id: int, *, has_peers: bool, has_topics: bool) -> None:
    """Fail /readyz while no application is in the domain. `has_topics`: one has a selected topic.

    If the robot's nodes use a protocol that the bridge lacks, an unrelated peer is not enough.
    """
    unsupported = _unsupported()
    if not has_peers:
        advice = unsupported or (
            "start the nodes, or give the bridge their ROS_DOMAIN_ID, ROS_LOCALHOST_ONLY and "
            "CYCLONEDDS_URI"
        )
        report.set_problem(_PROBLEM, f"no DDS participant found in domain {domain_id}: {advice}")
    elif unsupported and not has_topics:
        report.set_problem(_PROBLEM, f"no selected topic found in DDS: {unsupported}")
    else:
        report.set_problem(_PROBLEM, None)
        if unsupported:
            report.warn(f"some nodes may be missing: {unsupported}")
        elif not has_topics:
            report.warn(f"no topic in DDS domain {domain_id} matches --in or --out yet")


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
