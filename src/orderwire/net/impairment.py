"""Simulates delay, loss, duplication and reordering of outgoing datagrams, from one seed.

Streams are not affected, because TCP repairs loss itself.
"""

import heapq
import itertools
import math
from collections.abc import Callable, Sequence
from enum import Enum
from random import Random
from typing import Protocol, assert_never

import msgspec

from orderwire.base import NS_PER_MS, NS_PER_S, ProcessId, stream
from orderwire.net.timer import DeadlineTimer

HELD_MAX = 65_536
"""Datagrams held back at a time; more are dropped."""

DELAY_MAX_NS = 60 * NS_PER_S


class Jitter(Enum):
    """The distribution of the variable part of a simulated delay."""

    CONSTANT = "constant"
    UNIFORM = "uniform"
    """Uniform between zero and twice the mean."""
    EXPONENTIAL = "exponential"
    LOGNORMAL = "lognormal"
    """With a long tail: σ = 1."""


class Impairment(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Simulated network faults for outgoing UDP datagrams. TCP traffic is not affected.

    Raises:
        ValueError: A ratio is outside 0 to 1, or a delay is outside 0 to 60,000 ms.
    """

    seed: int = 0
    """Random seed."""
    delay_ms: float = 0.0
    """Fixed delay of every datagram, in milliseconds."""
    jitter_mean_ms: float = 0.0
    """Mean of an additional random delay per datagram, which can reorder datagrams."""
    jitter: Jitter = Jitter.EXPONENTIAL
    """Distribution of the additional delay."""
    loss_ratio: float = 0.0
    """Fraction of datagrams dropped."""
    duplicate_ratio: float = 0.0
    """Fraction of datagrams duplicated. Each duplicate has an independent delay."""
    reorder_ratio: float = 0.0
    """Fraction of datagrams delayed by an extra `reorder_ms`."""
    reorder_ms: float = 5.0
    """Extra delay of reordered datagrams, in milliseconds."""

    def __post_init__(self) -> None:
        """Validate the ratios and delays."""
        for name in ("loss_ratio", "duplicate_ratio", "reorder_ratio"):
            value = getattr(self, name)
            if not 0.0 <= value <= 1.0:
                raise ValueError(f"{name}={value!r}, expected 0 to 1")
        for name in ("delay_ms", "jitter_mean_ms", "reorder_ms"):
            value = getattr(self, name)
            if not 0.0 <= value * NS_PER_MS <= DELAY_MAX_NS:
                raise ValueError(f"{name}={value!r}, expected 0 to {DELAY_MAX_NS // NS_PER_MS}")


class Fates(Protocol):
    """Decides whether a datagram is lost, delayed or duplicated."""

    def fate(self, to: ProcessId, data: bytes) -> Sequence[int]:
        """Return the delay of each copy that arrives, in ns: none is a loss, two a duplicate."""
        ...


class DrawnFates:
    """Random outcomes, from one seeded RNG per destination and kind of fault."""

    def __init__(self, impairment: Impairment, me: ProcessId) -> None:
        self._impairment = impairment
        self._me = me
        self._streams: dict[tuple[ProcessId, str], Random] = {}

    def _rng(self, to: ProcessId, concern: str) -> Random:
        key = (to, concern)
        found = self._streams.get(key)
        if found is None:
            name = f"impairment/{self._me}/{to}/{concern}"
            found = self._streams[key] = stream(self._impairment.seed, name)
        return found

    def fate(self, to: ProcessId, data: bytes) -> Sequence[int]:
        """See `Fates.fate`."""
        impairment = self._impairment
        if impairment.loss_ratio and self._rng(to, "loss").random() < impairment.loss_ratio:
            return ()
        delays = [self._delay_ns(to)]
        if impairment.reorder_ratio:
            draw = self._rng(to, "reorder").random()
            if draw < impairment.reorder_ratio:
                delays[0] += round(impairment.reorder_ms * NS_PER_MS)
        if impairment.duplicate_ratio:
            draw = self._rng(to, "duplicate").random()
            if draw < impairment.duplicate_ratio:
                delays.append(self._delay_ns(to))
        return delays

    def _delay_ns(self, to: ProcessId) -> int:
        impairment = self._impairment
        mean = impairment.jitter_mean_ms
        if not mean:
            return round(impairment.delay_ms * NS_PER_MS)
        rng = self._rng(to, "delay")
        match impairment.jitter:
            case Jitter.CONSTANT:
                extra = mean
            case Jitter.UNIFORM:
                extra = rng.uniform(0.0, 2.0 * mean)
            case Jitter.EXPONENTIAL:
                extra = rng.expovariate(1.0 / mean)
            case Jitter.LOGNORMAL:
                extra = rng.lognormvariate(math.log(mean) - 0.5, 1.0)
            case _:
                assert_never(impairment.jitter)
        return min(DELAY_MAX_NS, round((impairment.delay_ms + extra) * NS_PER_MS))


class Impairer:
    """Applies `Fates` to outgoing datagrams. All delayed datagrams share one timer."""

    def __init__(
        self, fates: Fates, send: Callable[[ProcessId, list[bytes]], None], now: Callable[[], int]
    ) -> None:
        self._fates = fates
        self._send = send
        self._now = now
        self._held: list[tuple[int, int, ProcessId, bytes]] = []
        self._order = itertools.count()
        self._timer = DeadlineTimer(self._next_due, now, self._release)
        self.lost = 0
        self.duplicated = 0
        self.crowded_out = 0
        """Dropped because HELD_MAX datagrams were held already."""

    def datagrams(self, to: ProcessId, data: list[bytes]) -> None:
        """Send these datagrams with simulated faults."""
        now = self._now()
        at_once = []
        for datagram in data:
            delays = self._fates.fate(to, datagram)
            if not delays:
                self.lost += 1
            self.duplicated += max(0, len(delays) - 1)
            for delay in delays:
                if delay <= 0:
                    at_once.append(datagram)
                elif len(self._held) >= HELD_MAX:
                    self.crowded_out += 1
                else:
                    heapq.heappush(self._held, (now + delay, next(self._order), to, datagram))
        if at_once:
            self._send(to, at_once)
        self._timer.rearm()

    def _next_due(self) -> int | None:
        return self._held[0][0] if self._held else None

    def _release(self) -> None:
        now = self._now()
        held = self._held
        while held and held[0][0] <= now:
            _, _, to, datagram = heapq.heappop(held)
            self._send(to, [datagram])
        self._timer.rearm()

    def close(self) -> None:
        """Drop the delayed datagrams."""
        self._timer.close()
        self._held.clear()
