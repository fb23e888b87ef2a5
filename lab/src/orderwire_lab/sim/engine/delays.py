"""Network delay distributions and their samplers.

Times are integer nanoseconds. A sampler never returns a negative delay.
"""

from collections.abc import Callable
from math import log
from random import Random
from typing import TypeAlias, assert_never

import msgspec

Sampler: TypeAlias = Callable[[], int]
"""Draws the next delay, in nanoseconds."""


class Constant(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, tag=True):
    """A constant delay, which never reorders a link's messages."""

    delay_ns: int


class Uniform(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, tag=True):
    """Every delay from `low_ns` to `high_ns`, both included, is equally likely."""

    low_ns: int
    high_ns: int


class Exponential(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, tag=True):
    """`offset_ns` plus an exponential delay with mean `mean_ns`; causes frequent reordering."""

    offset_ns: int
    mean_ns: int


class Bimodal(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, tag=True):
    """`far_ns` with probability `far_ratio`, otherwise `near_ns`, plus jitter."""

    near_ns: int
    far_ns: int
    far_ratio: float
    spread_ns: int = 0
    """Maximum uniform jitter added to either delay."""


class Pareto(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, tag=True):
    """`offset_ns` plus a heavy tail: scale · (u^(−1/alpha) − 1), capped at `cap_ns`."""

    offset_ns: int
    scale_ns: int
    alpha: float
    cap_ns: int


class EdgeDelay(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, tag="Edge"):
    """Uniform; with probability `edge_ratio` at `edge_ns` exactly, or one nanosecond off."""

    low_ns: int
    high_ns: int
    edge_ns: int
    """Usually the lifetime, so that messages arrive at, just before or just after the deadline."""
    edge_ratio: float


Delay: TypeAlias = Constant | Uniform | Exponential | Bimodal | Pareto | EdgeDelay


def sampler(delay: Delay, chance: Random) -> Sampler:
    """Return a sampler for the distribution. Raises ValueError for invalid parameters."""
    check(delay)
    draw = chance.random
    match delay:
        case Constant(delay_ns=delay_ns):
            return lambda: delay_ns
        case Uniform(low_ns=low_ns, high_ns=high_ns):
            width = high_ns - low_ns + 1
            return lambda: low_ns + int(draw() * width)
        case Exponential(offset_ns=offset_ns, mean_ns=mean_ns):
            return lambda: offset_ns - int(mean_ns * log(1.0 - draw()))
        case Bimodal(near_ns=near_ns, far_ns=far_ns, far_ratio=far_ratio, spread_ns=spread_ns):
            wide = spread_ns + 1
            return lambda: (far_ns if draw() < far_ratio else near_ns) + int(draw() * wide)
        case Pareto(offset_ns=offset_ns, scale_ns=scale_ns, alpha=alpha, cap_ns=cap_ns):
            power = -1.0 / alpha
            return lambda: min(cap_ns, offset_ns + int(scale_ns * ((1.0 - draw()) ** power - 1.0)))
        case EdgeDelay(low_ns=low_ns, high_ns=high_ns, edge_ns=edge_ns, edge_ratio=edge_ratio):
            range_ns = high_ns - low_ns + 1

            def edge() -> int:
                if draw() < edge_ratio:
                    return edge_ns + int(draw() * 3) - 1
                return low_ns + int(draw() * range_ns)

            return edge
        case _:
            assert_never(delay)


def longest_ns(delay: Delay) -> int | None:
    """Return the maximum delay, or None if the distribution is unbounded."""
    match delay:
        case Constant(delay_ns=delay_ns):
            return delay_ns
        case Uniform(high_ns=high_ns):
            return high_ns
        case Exponential():
            return None
        case Bimodal(near_ns=near_ns, far_ns=far_ns, spread_ns=spread_ns):
            return max(near_ns, far_ns) + spread_ns
        case Pareto(cap_ns=cap_ns):
            return cap_ns
        case EdgeDelay(high_ns=high_ns, edge_ns=edge_ns):
            return max(high_ns, edge_ns + 1)
        case _:
            assert_never(delay)


def check(delay: Delay) -> None:
    """Validate the distribution's parameters. Raises ValueError."""
    match delay:
        case Constant(delay_ns=delay_ns):
            good = delay_ns >= 0
        case Uniform(low_ns=low_ns, high_ns=high_ns):
            good = 0 <= low_ns <= high_ns
        case Exponential(offset_ns=offset_ns, mean_ns=mean_ns):
            good = offset_ns >= 0 and mean_ns >= 0
        case Bimodal(near_ns=near_ns, far_ns=far_ns, far_ratio=far_ratio, spread_ns=spread_ns):
            good = min(near_ns, far_ns, spread_ns) >= 0 and 0 <= far_ratio <= 1
        case Pareto(offset_ns=offset_ns, scale_ns=scale_ns, alpha=alpha, cap_ns=cap_ns):
            good = offset_ns >= 0 and scale_ns >= 0 and alpha > 0 and cap_ns >= offset_ns
        case EdgeDelay(low_ns=low_ns, high_ns=high_ns, edge_ns=edge_ns, edge_ratio=edge_ratio):
            good = 0 <= low_ns <= high_ns and edge_ns >= 1 and 0 <= edge_ratio <= 1
        case _:
            assert_never(delay)
    if not good:
        raise ValueError(f"delay limits are not ordered, or negative: {delay}")
