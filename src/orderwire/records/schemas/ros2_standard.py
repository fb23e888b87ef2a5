"""The types that need no file: each ROS 2 release's own, and those of services and actions."""

import os
import re
from functools import cache, lru_cache
from typing import Any

from rosbags.interfaces import Nodetype
from rosbags.typesys import Stores, get_typestore

from orderwire.records.schemas.definitions import SEPARATOR, Fields, parse_msg

RELEASES = tuple(
    sorted(
        (each.value.removeprefix("ros2_") for each in Stores if each.value.startswith("ros2_")),
        reverse=True,
    )
)
"""Newest first. ROS 2 names its releases in alphabetical order."""
DEFAULT_RELEASE = "jazzy"
LAST_UNDESCRIBED_RELEASE = "humble"
"""Later releases advertise type hashes, and put definitions into SQLite bags."""

_GOAL_ID = "unique_identifier_msgs/msg/UUID"
_EVENT_INFO = "service_msgs/msg/ServiceEventInfo"
_GENERATED = re.compile(r"(\w+/(?:srv|action)/[^\W_]+)_(\w+)")


def release_from_environment() -> str | None:
    """Return the release that $ROS_DISTRO names, if it is a known one of ROS 2."""
    named = os.environ.get("ROS_DISTRO", "").lower()
    if named == "rolling":
        return RELEASES[0]
    return named if named in RELEASES else None


@cache
def _store(release: str) -> Any:
    return get_typestore(Stores(f"ros2_{release}"))


@lru_cache(4_096)
def standard_text(name: str, release: str) -> str | None:
    """Return a standard type as a `.msg` file, or None if the release lacks it."""
    store = _store(release)
    default = _store(DEFAULT_RELEASE)
    if name not in store.fielddefs:
        return None
    if name in default.fielddefs and default.fielddefs[name][1] == store.fielddefs[name][1]:
        store = default  # so that other constants do not make it another schema
    return str(store.generate_msgdef(name, ros_version=2)[0].partition(SEPARATOR)[0])


def implied_fields(name: str) -> Fields | None:
    """Return a type that ROS 2 adds to every service or action, and their files leave out."""
    if name in (_GOAL_ID, _EVENT_INFO):
        return parse_msg(name, standard_text(name, DEFAULT_RELEASE) or "")[name]
    if (generated := _GENERATED.fullmatch(name)) is None:
        return None
    action, part = generated.groups()
    goal_id = "goal_id", _message(_GOAL_ID)
    match part:
        case "FeedbackMessage":
            return [goal_id, ("feedback", _message(f"{action}_Feedback"))]
        case "SendGoal_Request":
            return [goal_id, ("goal", _message(f"{action}_Goal"))]
        case "SendGoal_Response":
            return [("accepted", _base("bool")), ("stamp", _message("builtin_interfaces/msg/Time"))]
        case "GetResult_Request":
            return [goal_id]
        case "GetResult_Response":
            return [("status", _base("int8")), ("result", _message(f"{action}_Result"))]
        case "Event" | "SendGoal_Event" | "GetResult_Event":
            service = name.removesuffix("_Event")
            return [
                ("info", _message(_EVENT_INFO)),
                ("request", (Nodetype.SEQUENCE, (_message(f"{service}_Request"), 1))),
                ("response", (Nodetype.SEQUENCE, (_message(f"{service}_Response"), 1))),
            ]
    return None


def _message(name: str) -> Any:
    return Nodetype.NAME, name


def _base(name: str) -> Any:
    return Nodetype.BASE, (name, 0)
