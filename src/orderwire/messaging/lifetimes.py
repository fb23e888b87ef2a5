"""Reserves the end of a lifetime for passing a sample from the reader to the application.

A message with its own lifetime may be delivered exactly at its deadline, and every message of
`fixed-delay` is. It would then expire in the reader's queue, so the ordering algorithm gets a
slightly shorter lifetime than the writer requested.
"""

from orderwire.base import NS_PER_MS

TICK_NS = 1_000
"""Resolution of timestamps and lifetimes: one microsecond. [S000:dec.6]"""

HANDING_OVER_NS_MAX = 20 * NS_PER_MS
_SHARE = 5
"""A fifth of a lifetime is reserved, up to HANDING_OVER_NS_MAX."""
_MOST = HANDING_OVER_NS_MAX // TICK_NS


def delivered_within_ns(lifetime_ns: int) -> int:
    """Return the part of a lifetime within which a message must reach the reader's queue.

    A lifetime below 100 ms may be rounded down by a microsecond.
    """
    ticks = lifetime_ns // TICK_NS
    if ticks // _SHARE >= _MOST:
        return (ticks - _MOST) * TICK_NS
    if ticks % _SHARE == _SHARE - 1:
        ticks -= 1  # otherwise the inverse would return a lifetime that is one tick too long
    return (ticks - ticks // _SHARE) * TICK_NS


def handed_over_within_ns(delivered_ns: int) -> int:
    """Return the full lifetime: the inverse of `delivered_within_ns`."""
    ticks = delivered_ns // TICK_NS
    return (ticks + min(_MOST, ticks // (_SHARE - 1))) * TICK_NS
