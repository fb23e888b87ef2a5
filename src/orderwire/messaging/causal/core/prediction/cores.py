"""Chooses a core's predictor, and has those of `UnorderedCore` and `FifoCore`."""

from typing import Any

from orderwire.base import ProcessId
from orderwire.messaging.causal.core.bounded_jang import BoundedJang
from orderwire.messaging.causal.core.fifo import FifoCore, incarnation_of
from orderwire.messaging.causal.core.prediction.base import Addressees, Predictor
from orderwire.messaging.causal.core.prediction.causal import CausalPredictor
from orderwire.messaging.causal.core.settings import OrderingSettings
from orderwire.messaging.causal.core.stamps import StampClock
from orderwire.messaging.causal.core.unordered import UnorderedCore


def predictor_for(core: object, me: ProcessId, settings: OrderingSettings) -> Predictor | None:
    """Return the predictor of a core, if there is one for its algorithm and settings."""
    if settings.quiet_until_ns:
        return None
    if type(core) is UnorderedCore:
        return UnorderedPredictor(core, me, settings)
    if type(core) is FifoCore:
        return FifoPredictor(core, me, settings)
    if type(core) is BoundedJang and settings.tag_bytes_max is None and settings.floor_cap is None:
        return CausalPredictor(core, me, settings)
    return None


class ClockedPredictor(Predictor):
    """For a core that keeps its time in a `StampClock`."""

    def __init__(self, clock: StampClock, me: ProcessId, settings: OrderingSettings) -> None:
        Predictor.__init__(self, me, settings)
        self._clock: Any = clock

    def _stamp_send(self, now: int) -> None:
        clock = self._clock
        before, highest = clock.now, clock._highest
        now = max(now, before)
        self.number, self.stamp = clock.next_number, max(now // self.tick_ns, highest + 1)
        clock.now, clock._highest, clock.next_number = now, self.stamp, self.number + 1

    def _stamp_delivery(self, now: int) -> None:
        clock = self._clock
        highest = clock._highest
        clock.now, clock._highest = now, max(highest, self.stamp)


class UnorderedPredictor(ClockedPredictor):
    """Expects any message that is not a duplicate."""

    def __init__(self, core: UnorderedCore, me: ProcessId, settings: OrderingSettings) -> None:
        ClockedPredictor.__init__(self, core._clock, me, settings)
        self._is_duplicate = core._is_duplicate

    def send(self, to: Addressees, now: int) -> list[bytes]:
        """Return the header for each peer."""
        self._stamp_send(now)
        self._write_header(to)
        return [self._control.take()] * len(to.peers)

    def _accept(self, source: ProcessId, now: int) -> bool:
        if self._is_duplicate(source, self.stamp, self.number):
            return False
        self._stamp_delivery(now)
        return True


class FifoPredictor(ClockedPredictor):
    """Expects the next sequence number of a source that has no gap."""

    def __init__(self, core: FifoCore, me: ProcessId, settings: OrderingSettings) -> None:
        ClockedPredictor.__init__(self, core._clock, me, settings)
        self._core = core

    def plain_bytes(self, to: Addressees, now: int) -> int:
        """The first message is not plain, because it determines the incarnation."""
        return 0 if self._core._incarnation < 0 else Predictor.plain_bytes(self, to, now)

    def send(self, to: Addressees, now: int) -> list[bytes]:
        """Give each peer its next sequence number."""
        core = self._core
        self._stamp_send(now)
        if core._incarnation < 0:
            core._incarnation = incarnation_of(self.stamp)
        sent, previous = core._sent, core._previous
        controls = []
        for peer in to.peers:
            before = previous[peer]
            self._write_header(to)
            self._control.varint(sent[peer])
            self._control.varint(0 if before is None else self.stamp - before)
            self._control.varint(core._incarnation)
            controls.append(self._control.take())
            sent[peer] += 1
            previous[peer] = self.stamp
        return controls

    def _accept(self, source: ProcessId, now: int) -> bool:
        sequence = self._read_varint()
        age = self._read_varint()
        incarnation = self._read_varint()
        incoming = self._core._incoming[source]
        if not (sequence and 0 < age <= self.stamp) or incoming.waiting or incoming.lost:
            return False
        if sequence != incoming.next or incarnation != incoming.incarnation:
            return False
        incoming.next = sequence + 1
        incoming.newest_stamp = max(incoming.newest_stamp, self.stamp)
        self._stamp_delivery(now)
        return True
