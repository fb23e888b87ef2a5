"""What the headers of a bridged record mean: its time, publisher, number, latching and deletion.

Each system that a bridge records has one entry in `SYSTEMS`. Its adapter writes the headers that
the entry names. All other code reads them through this module, and names no system.

A *latched* message stays valid until it is replaced. There are two forms:

- A *retained* message is its topic's only one. A server holds it, so it outlives its publisher.
- Otherwise each publisher has its own, which it sends again to a bridge that has restarted. They
  end when the publisher leaves.
"""

import re
from collections.abc import Mapping
from typing import TypeAlias

import msgspec

Headers: TypeAlias = Mapping[str, bytes | None]

VIA = "orderwire-via"
"""Header that lists, separated by spaces, the systems from which bridges have taken a sample."""
PUBLISHER_DIGITS = 32
"""The length of a publisher's id, in lower-case hexadecimal digits."""
TIME_PATTERN = r"^[0-8]?[0-9]{1,18}$"
NUMBER_PATTERN = rf"^[0-9a-f]{{{PUBLISHER_DIGITS}}}:[0-9]{{1,18}}$"
"""The valid values of a `time_header` and a `number_header`. Their integers fit 63 bits."""
RETAINED = ""
"""Stands in for the publisher of retained messages."""
REPLAYED = b"1"
"""The ordinary value of a `replay_header`."""
SUPERSEDED = b"superseded"
"""The value of a `replay_header` for a value that was recorded before its topic's latest one.

Such a value may come from a server that has crashed, so it replaces no current value.
"""
QUEUED_HEADER = "mqtt-queued"
"""Marks a message that waited in its server's queue, and has its longest possible wait.

That is a decimal number of whole seconds before the record's time, or `WAIT_UNKNOWN`.
"""
WAIT_UNKNOWN = b"unknown"
REPEAT_HEADER = "mqtt-repeat"
"""Is `1` if a message may repeat one that is already stored."""
LATCHED_DEPTH_MAX = 256
"""The most latched messages of one publisher that a window needs, however deep its history is."""
_WRITER_BYTES_MAX = 64


class System(msgspec.Struct, frozen=True, kw_only=True):
    """A system that bridges record. The name of a header that it lacks is empty."""

    name: str
    """Appears in stored headers and in JSON output, so it never changes."""
    title: str
    """Its name in messages."""
    bridges: tuple[str, ...]
    """The kinds of bridge that record it, as their status records name them."""
    time_header: str = ""
    """Has the time of publication on the publisher's clock, in decimal nanoseconds since 1970."""
    number_header: str = ""
    """Has the publisher's id, a colon, and the publisher's decimal sequence number."""
    retain_header: str = ""
    """Is `1` in a retained message."""
    replay_header: str = ""
    """Marks a retained value that the server has replayed. It is older than its record."""
    full_name_header: str = ""
    """Has the publisher's topic, if the bridge had to shorten it."""
    key_latches: bool = False
    """Whether a numbered record with a key is latched. The key ends with the publisher's id."""
    empty_deletes: bool = False
    """Whether an empty payload is a tombstone."""
    has_node_graph: bool = False
    """Whether its bridge logs a `node_graph`. That needs the time and number headers."""
    is_on_board: bool = False
    """Whether its publishers shut down with the bridge's machine. A server's clients do not."""
    unmarked_lower_bounds: tuple[str, ...] = ()
    """The drop reasons whose counts are lower bounds, although release 0.5.0 does not mark them."""

    @property
    def scheme(self) -> str:
        """The prefix of this system's entries in the header `VIA`."""
        return f"{self.name}://"


DDS = System(
    name="dds",
    title="DDS",
    bridges=("dds", "ros2"),
    time_header="dds-timestamp",
    number_header="dds-sample",
    key_latches=True,
    has_node_graph=True,
    is_on_board=True,
)
MQTT = System(
    name="mqtt",
    title="MQTT",
    bridges=("mqtt",),
    retain_header="mqtt-retain",
    replay_header="mqtt-replayed",
    full_name_header="mqtt-topic",
    empty_deletes=True,
    unmarked_lower_bounds=("lost",),
)
SYSTEMS = [DDS, MQTT]
"""If a record has passed through several, the first one with a time or a number gives it."""


def time_headers() -> list[str]:
    """Return the names of the headers with a time of publication, the preferred one first."""
    return [system.time_header for system in SYSTEMS if system.time_header]


def number_headers() -> list[str]:
    """Return the names of the headers with a publisher and its number, the preferred one first."""
    return [system.number_header for system in SYSTEMS if system.number_header]


def replay_headers() -> list[str]:
    """Return the names of the headers that mark a replayed value."""
    return [system.replay_header for system in SYSTEMS if system.replay_header]


def full_name_headers() -> list[str]:
    """Return the names of the headers with a topic that a bridge has shortened."""
    return [system.full_name_header for system in SYSTEMS if system.full_name_header]


def replay_mark(headers: Headers) -> bytes | None:
    """Return `REPLAYED` or `SUPERSEDED`, or `None` for a live message."""
    for name in replay_headers():
        if (mark := headers.get(name)) in (REPLAYED, SUPERSEDED):
            return mark
    return None


def tombstone_pattern() -> str:
    """Return a regular expression that occurs in `VIA` if an empty payload is a tombstone."""
    return "|".join(system.scheme for system in SYSTEMS if system.empty_deletes)


def publisher_of(headers: Headers) -> bytes:
    """Return the id of a sample's publisher, which is empty if its system has none."""
    for system in SYSTEMS:
        if system.number_header and (value := headers.get(system.number_header)):
            return value.partition(b":")[0]
    return b""


def number_of(headers: Headers) -> int | None:
    """Return the publisher's number of a sample, if it has a valid one."""
    for name in number_headers():
        if re.fullmatch(rb"[^:]*:[0-9]{1,18}", value := headers.get(name) or b""):
            return int(value.partition(b":")[2])
    return None


def published_ns(headers: Headers) -> int | None:
    """Return when a sample was published, by its publisher's clock, if it has a valid time."""
    for name in time_headers():
        if re.fullmatch(TIME_PATTERN.encode(), value := headers.get(name) or b""):
            return int(value)
    return None


def is_retained(headers: Headers) -> bool:
    """Return whether a sample is latched for its whole topic."""
    for system in SYSTEMS:
        if system.retain_header and headers.get(system.retain_header) == b"1":
            return True
    return False


def is_latched_by_publisher(key: bytes | None, headers: Headers | None) -> bool:
    """Return whether a sample is latched until the same publisher sends another."""
    if key is None or not headers:
        return False
    return any(system.key_latches and system.number_header in headers for system in SYSTEMS)


def is_latched(key: bytes | None, headers: Headers) -> bool:
    """Return whether a sample is latched in either form."""
    return is_retained(headers) or is_latched_by_publisher(key, headers)


def is_expiring(topic: str) -> bool:
    """Return whether this is ROS 2's log, which is latched but has a lifespan of seconds."""
    return topic.rpartition("/")[2] == "rosout"


def latched_writer(topic: str, key: bytes | None, headers: Headers) -> str | None:
    """Return the publisher's id or `RETAINED`, if later windows need this sample."""
    if not is_latched(key, headers) or is_expiring(topic):
        return None
    if key is None or is_retained(headers):
        return RETAINED
    return key[:_WRITER_BYTES_MAX].decode(errors="replace")


def records_retained(bridge_kind: str) -> bool:
    """Return whether the latched messages of this kind of bridge are retained ones."""
    return any(bridge_kind in system.bridges for system in SYSTEMS if system.retain_header)


def records_on_board(bridge_kind: str) -> bool:
    """Return whether the publishers of this kind of bridge shut down with its machine."""
    return any(bridge_kind in system.bridges for system in SYSTEMS if system.is_on_board)


def records_unnumbered(bridge_kind: str) -> bool:
    """Return whether this kind of bridge has no numbers to show that it has missed nothing."""
    return any(bridge_kind in system.bridges for system in SYSTEMS if not system.number_header)


def is_unmarked_lower_bound(bridge_kind: str, reason: str) -> bool:
    """Return whether this kind of bridge may have lost more than it counts for a drop reason."""
    return any(
        bridge_kind in system.bridges and reason in system.unmarked_lower_bounds
        for system in SYSTEMS
    )
