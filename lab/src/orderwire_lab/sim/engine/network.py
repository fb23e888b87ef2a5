"""Links between processes: delay, loss, duplication, reordering, partitions.

Each datagram is lost, duplicated, delayed or reordered independently. A stream is reliable and
ordered: its data is buffered during a partition, and lost if either end restarts.

With `incarnations`, a datagram carries the incarnations of its sender and its intended receiver, as
on a real link. Any other incarnation of the receiver drops it, as does a receiver that knows a
later incarnation of the sender. A peer learns of a restart from a hello, or from a datagram that
arrives before the hello. [decision 0008]
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from heapq import heappush
from random import Random
from typing import Any, TypeAlias

import msgspec

from orderwire.base import ProcessId, Via, probe
from orderwire_lab.sim.engine.delays import Constant, Delay, Sampler, sampler
from orderwire_lab.sim.engine.world import ARRIVAL, World

Arrive: TypeAlias = Callable[[Any, Any], None]
"""Called with the source and the encoded PDU."""

HELLO_PAUSE_NS = 1_000_000
"""Retry interval of a hello that a partition blocks."""

STREAM_HELD_MAX = 100_000
"""Most PDUs buffered for one partitioned stream."""


class LinkDelay(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """One directed link whose delay differs from the others'."""

    source: int
    to: int
    delay: Delay


class NetworkSettings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Link delays and faults. Ratios are probabilities per datagram, from 0 to 1."""

    delay: Delay = Constant(delay_ns=1_000_000)
    links: tuple[LinkDelay, ...] = ()
    loss_ratio: float = 0.0
    duplicate_ratio: float = 0.0
    """The duplicate has an independent delay."""
    reorder_ratio: float = 0.0
    """Probability of an extra delay of up to `reorder_ns`."""
    reorder_ns: int = 0
    in_order: bool = False
    """Whether each link is FIFO."""
    give_up_ns: int | None = None
    """Time from sending a lost datagram until its receiver is notified; None means never."""
    grid_ns: int = 1
    """Arrival times are rounded up to a multiple of this, so that many coincide."""
    incarnations: bool = False
    """Whether datagrams carry both ends' incarnations, and stale datagrams are dropped."""
    uplink_bits_per_s: int | None = None
    """The rate at which each sender transmits its messages in sequence; None is unlimited."""

    def __post_init__(self) -> None:
        for name in ("loss_ratio", "duplicate_ratio", "reorder_ratio"):
            ratio = getattr(self, name)
            if not 0 <= ratio <= 1:
                raise ValueError(f"{name}={ratio} must be a probability from 0 to 1")
        if self.reorder_ns < 0 or (self.give_up_ns is not None and self.give_up_ns < 0):
            raise ValueError("reorder_ns and give_up_ns must not be negative")
        if self.grid_ns < 1:
            raise ValueError(f"grid_ns={self.grid_ns} must be positive")
        if self.uplink_bits_per_s is not None and self.uplink_bits_per_s <= 0:
            raise ValueError(f"uplink_bits_per_s={self.uplink_bits_per_s} must be positive")


class FaultCounts(msgspec.Struct, kw_only=True):
    """Counts of the datagrams affected by each network fault."""

    lost: int = 0
    cut: int = 0
    """Lost to a partition."""
    duplicated: int = 0
    held_back: int = 0
    stale: int = 0
    """Dropped because the sender's or the receiver's incarnation was outdated."""


@dataclass(slots=True)
class _Link:
    """One direction between two processes."""

    delay: Sampler
    copies: int = 0
    cuts: int = 0
    last_ns: int = 0
    incarnation: int = 0
    met: int = 0
    """The destination's latest incarnation known to the source."""
    held: list[bytes] = field(default_factory=list)


class SimNetwork:
    """All links of one group."""

    def __init__(
        self,
        world: World,
        members: int,
        settings: NetworkSettings,
        chance: Random,
        *,
        on_lost: Callable[[int, int, int, int], None] = lambda *_: None,
        tell_lost: Callable[[int, int, int, int], None],
    ) -> None:
        """Both callbacks take source, destination, source incarnation and the message's index.

        `on_lost` is called when a message is lost, `tell_lost` when its receiver is to be notified.
        """
        self._world = world
        self._members = members
        self._settings = settings
        self._rng = chance
        self._draw = chance.random
        self._loss = settings.loss_ratio
        self._duplicate = settings.duplicate_ratio
        self._reorder = settings.reorder_ratio
        self._in_order = settings.in_order
        self._grid_ns = settings.grid_ns
        self._plain = self._is_plain()
        self._on_lost = on_lost
        self._notify_lost = tell_lost
        self._arrive: list[Arrive] = []
        self._uplink_free_ns = [0] * members
        special = {(each.source, each.to): each.delay for each in settings.links}
        usual = sampler(settings.delay, chance)
        self._links = [
            [
                _Link(sampler(special[source, to], chance) if (source, to) in special else usual)
                for to in range(members)
            ]
            for source in range(members)
        ]
        self.counts = FaultCounts()

    def attach(self, arrive: Arrive) -> None:
        """Connect the next process, in the order of their ids."""
        assert len(self._arrive) < self._members, "more processes than members"
        self._arrive.append(arrive)

    def sender(self, source: int) -> Callable[[int, bytes, Via], None]:
        """Return the send function of process `source`."""
        links = self._links[source]
        arrive = self._arrive
        world = self._world
        heap = world.heap
        sequence = world.sequence
        datagram = Via.DATAGRAM

        def send(to: int, data: bytes, via: Via) -> None:
            link = links[to]
            copy = link.copies
            link.copies = copy + 1
            if not self._plain or link.cuts or via is not datagram:
                self._send_slow_path(link, source, to, copy, data, via)
                return
            arrival_ns = world.now_ns + link.delay()
            heappush(heap, (arrival_ns, ARRIVAL, sequence(), arrive[to], source, data))

        return send

    def _send_slow_path(
        self, link: _Link, source: int, to: int, copy: int, data: bytes, via: Via
    ) -> None:
        departure_ns = self._departure_ns(source, len(data))
        if via is Via.STREAM:
            self._send_stream(link, source, to, data, departure_ns)
        elif link.cuts or (self._loss and self._draw() < self._loss):
            self._lose(link, source, to, copy, departure_ns)
        elif self._settings.incarnations:
            ends = (source, to, link.incarnation, link.met, copy)
            self._send_datagram(link, to, self._arrive_unless_stale, ends, data, departure_ns)
        else:
            self._send_datagram(link, to, self._arrive[to], source, data, departure_ns)

    def cut(self, source: int, to: int) -> None:
        """Drop datagrams and buffer stream data in this direction until `heal` is called."""
        self._links[source][to].cuts += 1

    def heal(self, source: int, to: int) -> None:
        """Undo one cut. If it was the last, send the buffered stream data."""
        link = self._links[source][to]
        assert link.cuts > 0, f"link {source}→{to} is not cut"
        link.cuts -= 1
        if not link.cuts:
            held, link.held = link.held, []
            for data in held:
                self._send_stream(link, source, to, data, self._world.now_ns)

    def restarted(self, process: int, incarnation: int) -> None:
        """Discard the process's stream data, and restart its message indexes at 0."""
        for other in range(self._members):
            outgoing, incoming = self._links[process][other], self._links[other][process]
            outgoing.copies = 0
            outgoing.incarnation = incarnation
            outgoing.met = incoming.incarnation
            outgoing.held.clear()
            incoming.held.clear()
            if self._settings.incarnations and other != process:
                self._send_hello(process, other, incarnation)

    def _send_hello(self, process: int, other: int, incarnation: int) -> None:
        """Send the new incarnation's hello to `other`. The opposite hello takes no time."""
        at_ns = self._world.now_ns + self._links[process][other].delay()
        self._world.at(at_ns, ARRIVAL, self._hello, (process, other), incarnation)

    def _hello(self, ends: tuple[int, int], incarnation: int) -> None:
        process, other = ends
        link = self._links[process][other]
        if incarnation != link.incarnation:
            return  # The process has restarted again.
        if link.cuts:
            at_ns = self._world.now_ns + HELLO_PAUSE_NS
            self._world.at(at_ns, ARRIVAL, self._hello, ends, incarnation)
            return
        self._links[other][process].met = incarnation

    def calm(self, delay: Delay) -> None:
        """End all faults: every link healed and reliable, with this delay."""
        self._loss = self._duplicate = self._reorder = 0.0
        self._grid_ns = 1
        self._plain = self._is_plain()
        usual = sampler(delay, self._rng)
        for source, links in enumerate(self._links):
            for to, link in enumerate(links):
                link.delay = usual
                while link.cuts:
                    self.heal(source, to)

    def _is_plain(self) -> bool:
        return not (
            self._loss
            or self._duplicate
            or self._reorder
            or self._in_order
            or self._settings.uplink_bits_per_s
            or self._settings.incarnations
            or self._grid_ns != 1
        )

    def _departure_ns(self, source: int, size_bytes: int) -> int:
        now_ns = self._world.now_ns
        rate = self._settings.uplink_bits_per_s
        if rate is None:
            return now_ns
        start_ns = max(now_ns, self._uplink_free_ns[source])
        self._uplink_free_ns[source] = departure_ns = (
            start_ns + size_bytes * 8 * 1_000_000_000 // rate
        )
        return departure_ns

    def _send_datagram(
        self, link: _Link, to: int, arrive: Arrive, source: Any, data: bytes, departure_ns: int
    ) -> None:
        self._schedule(link, to, departure_ns, arrive, source, data)
        if self._duplicate and self._draw() < self._duplicate:
            probe("sim: copy duplicated")
            self.counts.duplicated += 1
            self._schedule(link, to, departure_ns, arrive, source, data)

    def _arrive_unless_stale(self, ends: tuple[int, int, int, int, int], data: bytes) -> None:
        """Pass a datagram to its receiver, unless one of its incarnations is stale."""
        source, to, incarnation, target, copy = ends
        back = self._links[to][source]
        if target != back.incarnation or incarnation < back.met:
            probe("sim: copy of another life")
            self.counts.stale += 1
            self._on_lost(source, to, incarnation, copy)
            return
        back.met = incarnation
        self._arrive[to](source, data)

    def _schedule(
        self, link: _Link, to: int, departure_ns: int, arrive: Arrive, source: Any, data: Any
    ) -> None:
        arrival_ns = departure_ns + link.delay()
        if self._reorder and self._draw() < self._reorder:
            probe("sim: copy held back")
            self.counts.held_back += 1
            arrival_ns += int(self._draw() * self._settings.reorder_ns)
        grid_ns = self._grid_ns
        if grid_ns != 1:
            arrival_ns = -(-arrival_ns // grid_ns) * grid_ns
        if self._in_order:
            arrival_ns = max(arrival_ns, link.last_ns)
            link.last_ns = arrival_ns
        self._world.at(arrival_ns, ARRIVAL, arrive, source, data)

    def _send_stream(
        self, link: _Link, source: int, to: int, data: bytes, departure_ns: int
    ) -> None:
        if link.cuts:
            probe("sim: stream held by a partition")
            assert len(link.held) < STREAM_HELD_MAX, f"stream {source}→{to} holds too much"
            link.held.append(data)
            return
        arrival_ns = max(departure_ns + link.delay(), link.last_ns)
        link.last_ns = arrival_ns
        ends = (source, link.incarnation, self._links[to][source].incarnation)
        self._world.at(arrival_ns, ARRIVAL, self._arrive_stream, (to, *ends), data)

    def _arrive_stream(self, ends: tuple[int, int, int, int], data: bytes) -> None:
        to, source, incarnation, incarnation_to = ends
        if (
            self._links[source][to].incarnation == incarnation
            and self._links[to][source].incarnation == incarnation_to
        ):
            self._arrive[to](ProcessId(source), data)

    def _lose(self, link: _Link, source: int, to: int, copy: int, departure_ns: int) -> None:
        if link.cuts:
            probe("sim: copy cut off by a partition")
            self.counts.cut += 1
        else:
            probe("sim: copy lost")
            self.counts.lost += 1
        self._on_lost(source, to, link.incarnation, copy)
        give_up_ns = self._settings.give_up_ns
        if give_up_ns is None:
            return
        told_ns = departure_ns + give_up_ns
        self._world.at(told_ns, ARRIVAL, self._report_lost, (source, to), (link.incarnation, copy))

    def _report_lost(self, ends: tuple[int, int], which: tuple[int, int]) -> None:
        source, to = ends
        incarnation, copy = which
        if self._links[source][to].incarnation == incarnation:
            self._notify_lost(source, to, incarnation, copy)
