"""Time is an argument, in integer nanoseconds."""

from typing import NewType

Instant = NewType("Instant", int)
"""A clock reading in nanoseconds; the origin is the group's, the same for all its members."""

NS_PER_US = 1_000
NS_PER_MS = 1_000_000
NS_PER_S = 1_000_000_000
UNSET_BEFORE_NS = 1_577_836_800 * NS_PER_S
"""The start of 2020. A wall clock that shows an earlier time has not been set."""


def us(value: int) -> int:
    """Nanoseconds in this many microseconds."""
    return value * NS_PER_US


def ms(value: int) -> int:
    """Nanoseconds in this many milliseconds."""
    return value * NS_PER_MS


def exact_ns(value: float, unit_ns: int, name: str) -> int:
    """Convert a user's number to nanoseconds; refuse one that is not a whole number of them."""
    scaled = value * unit_ns
    rounded = round(scaled)
    if abs(scaled - rounded) > 1e-6:
        raise ValueError(f"{name}={value!r} is not a whole number of nanoseconds")
    return rounded


def earliest(*deadlines: Instant | None) -> Instant | None:
    """Return the earliest deadline that is set."""
    first = None
    for deadline in deadlines:
        if deadline is not None and (first is None or deadline < first):
            first = deadline
    return first
