"""Keeps the samples that precede its sequence away from a new reader. See `starts`."""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Protocol

from orderwire.base import NS_PER_S
from orderwire.messaging.control import VOLATILE
from orderwire.messaging.qos import Fifo, Order, Unordered
from orderwire.messaging.samples import MemberChange, Sample
from orderwire.net.clock import GroupClock

HELD_NS_MAX = 10 * NS_PER_S
HELD_SAMPLES_MAX = 65_536
HELD_BYTES_MAX = 256 << 20
"""Limits of the samples that wait for their writer's response. Then they count as dropped."""
OVERTAKEN_NS_MAX = 600 * NS_PER_S
"""How long after a reader opened an older `Unordered` sample is still expected."""


class GatedReader(Protocol):
    """The part of a reader that its gate uses."""

    durability: int

    def _pass(self, samples: Sequence[Sample]) -> None: ...

    def tell_change(self, change: MemberChange) -> None:
        """Queue a membership change."""

    def _drop_unconfirmed(self, samples: int) -> None: ...

    def _remove_gate(self) -> None: ...


@dataclass
class _Start:
    """Where the sequence from one source begins."""

    number: int = 0
    stamp: int = 0


class Gate:
    """Holds a source's samples until its start is known, and then discards the earlier ones.

    A source is a `Sample.incarnation`. Names are not unique, and a restart resets the numbers.

    Args:
        reader: Receives the samples that pass.
        order: The reader's order.
        clock: The group's clock.
        estimate_ns: The start for a source that does not respond, on `clock.monotonic_ns`.
    """

    def __init__(
        self, reader: GatedReader, order: Order, clock: GroupClock, estimate_ns: int
    ) -> None:
        self.awaited: set[int] = set()
        """The sources that have not responded yet."""
        self._reader, self._clock, self._estimate_ns = reader, clock, estimate_ns
        self._orders_sources = not isinstance(order, Fifo | Unordered)
        self._overtaken_until = 0
        if isinstance(order, Unordered):
            self._overtaken_until = clock.now() + OVERTAKEN_NS_MAX
        self._held_ns_max = HELD_NS_MAX
        if order.lifetime_ns is not None:  # other sources' samples must not expire behind them
            self._held_ns_max = min(HELD_NS_MAX, order.lifetime_ns // 2)
        self._starts: dict[int, _Start] = {}
        self._held: list[Sequence[Sample] | MemberChange] = []
        self._held_samples = self._held_bytes = 0
        self._timer: asyncio.TimerHandle | None = None
        self._loop = asyncio.get_running_loop()

    def put(self, samples: Sequence[Sample]) -> None:
        """Take samples of one source."""
        if samples:
            self._take(samples)
            if self._held_samples > HELD_SAMPLES_MAX or self._held_bytes > HELD_BYTES_MAX:
                self._drop_held()
            self._end_if_unused()

    def tell_change(self, change: MemberChange) -> None:
        """Take a membership change, which keeps its position among the samples."""
        if self._held:
            self._held.append(change)
        else:
            self._reader.tell_change(change)

    def confirm(self, source: int, number: int) -> None:
        """Take a source's response: the number of its first message."""
        if source in self.awaited:
            if number:
                self._starts.setdefault(source, _Start()).number = number
            self.awaited.remove(source)
            self._release()

    def start_at(self, source: int, stamp: int) -> None:
        """Discard a source's samples before a timestamp, whatever their numbers."""
        start = self._starts.setdefault(source, _Start())
        start.stamp = max(stamp, start.stamp)

    def estimate(self, source: int) -> None:
        """Go by timestamps for an awaited source that will not respond."""
        if source in self.awaited:
            age_ns = self._clock.monotonic_ns() - self._estimate_ns
            self.start_at(source, self._clock.now() - age_ns)
            self.awaited.remove(source)
            self._release()

    def forget(self, source: int) -> None:
        """Stop checking a source that delivers no further sample."""
        self.estimate(source)
        if not self._held:
            self._starts.pop(source, None)
            self._end_if_unused()

    def close(self) -> None:
        """Stop waiting. The sequences of the awaited sources never begin."""
        self._discard_awaited()
        self._release()

    def _take(self, samples: Sequence[Sample]) -> None:
        source = samples[0].incarnation
        if source in self.awaited or (self._held and self._orders_sources):
            self._hold(samples)
            return
        if (start := self._starts.get(source)) is not None:
            first, last = samples[0], samples[-1]
            past_stamp = max(start.stamp, self._overtaken_until)
            if last.number >= start.number and last.stamp >= past_stamp:
                del self._starts[source]
            if first.number < start.number or first.stamp < start.stamp:
                samples = [each for each in samples if self._belongs(each, start)]
        if samples:
            self._reader._pass(samples)

    def _belongs(self, sample: Sample, start: _Start) -> bool:
        if sample.meta is not None and self._reader.durability != VOLATILE:
            return True  # the writer's history has its own sequence numbers
        return sample.number >= start.number and sample.stamp >= start.stamp

    def _hold(self, samples: Sequence[Sample]) -> None:
        self._held.append(samples)
        self._held_samples += len(samples)
        self._held_bytes += sum(len(each.data) for each in samples)
        if self._timer is None:
            self._timer = self._loop.call_later(self._held_ns_max / NS_PER_S, self._drop_held)

    def _drop_held(self) -> None:
        """Drop the samples of the awaited sources. Their sequences then begin later."""
        self._reader._drop_unconfirmed(self._discard_awaited())
        self._release()

    def _discard_awaited(self) -> int:
        held, self._held = self._held, []
        dropped = 0
        for each in held:
            if isinstance(each, MemberChange) or each[0].incarnation not in self.awaited:
                self._held.append(each)
            else:
                dropped += len(each)
        return dropped

    def _release(self) -> None:
        held, self._held = self._held, []
        self._held_samples = self._held_bytes = 0
        for each in held:
            if isinstance(each, MemberChange):
                self.tell_change(each)
            else:
                self._take(each)
        if not self._held and self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._end_if_unused()

    def _end_if_unused(self) -> None:
        if not self.awaited and not self._starts:
            self._reader._remove_gate()
