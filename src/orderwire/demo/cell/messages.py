"""The cell's topics, and what its process reports to the demo."""

import msgspec

from orderwire.participant import DeltaCausal, Persistent, Topic

CELSIUS_MAX = 90
ALL_TOPICS = "cell/**"


class Command(msgspec.Struct, frozen=True):
    """The controller sets the arm's speed."""

    speed_percent: int


class Reading(msgspec.Struct, frozen=True):
    """The state of the arm's motor."""

    amperes: float
    celsius: float


class Alarm(msgspec.Struct, frozen=True):
    """The monitor has read a temperature above the limit."""

    alarm: str


class Inspection(msgspec.Struct, frozen=True):
    """The camera's measurement of a part."""

    part: int
    width_mm: float


# Equal settings make one ordering domain, so causes span the topics.
_ORDER = DeltaCausal(lifetime_ms=30_000)
COMMANDS = Topic("cell/commands", _ORDER, type=Command, durability=Persistent())
READINGS = Topic("cell/motor", _ORDER, type=Reading, durability=Persistent())
ALARMS = Topic("cell/alarms", _ORDER, type=Alarm, durability=Persistent())
INSPECTIONS = Topic("cell/inspections", _ORDER, type=Inspection, durability=Persistent())


class Shift(msgspec.Struct, frozen=True, kw_only=True):
    """What happened in the cell, with which the lake is compared. Times are since 1970."""

    broker: str
    written: dict[str, int]
    """The number of samples, by device."""
    spooled: int
    """Samples that were in the spools when the uplink returned."""
    destroyed: int
    """Samples that were erased from the camera's spool."""
    cut_ns: int
    restored_ns: int
