"""A LAN with one switch, n hosts, full-duplex links and bounded queues.

Source: [S002:sec.4], with its omitted details filled in. Each host and each switch port has an
output FIFO with tail drop. A queue is represented by the time until which it is busy, so a frame
that arrives costs two events, and one that its sender drops costs none. The switch stores and
forwards. A receiver can have a service time per datagram and a bounded buffer.

How protocols use it:

    lan = Lan(world, hosts, LanSettings(…), deliver, broken)
    lan.send_datagram(source, to, payload_bytes, item)   # may be lost
    lan.multicast(source, payload_bytes, item)           # a datagram to every other host
    lan.send_stream(source, to, payload_bytes, item)     # reliable and in order, or `broken`

Hosts are 0 … hosts − 1, including any bootstrap server. An item is any object, and is passed
unchanged to `deliver(to, source, item)`. A pair of hosts shares one duplex connection, opened by a
handshake on the first send. `broken(source, to)` notifies `source` that its connection to `to` was
reset, or had no response for `give_up_ns`. Its undelivered messages are lost, and the next
`send_stream` opens a new connection.

`down(host)` stops a host's process, `up(host)` restarts it, and `close(source, to)` closes a
connection. `counts[host]` and `streams.opened` hold the statistics.
"""

from collections.abc import Callable, Sequence
from heapq import heappush
from typing import Any, Literal, TypeAlias

import msgspec

from orderwire.base import stream
from orderwire_lab.sim.engine.world import ARRIVAL, World
from orderwire_lab.sim.switched.fluid import FluidStreams
from orderwire_lab.sim.switched.link import Frame, SwitchedLinks
from orderwire_lab.sim.switched.segments import SegmentStreams
from orderwire_lab.sim.switched.streams import SimStreams

Deliver: TypeAlias = Callable[[int, int, Any], None]
"""Called with the receiving host, the sending one and the item."""

UDP_OVERHEAD_BYTES = 66
"""Preamble, Ethernet, gap between frames, IP and UDP."""


class LanSettings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Links, queues and receivers.  [S002:tab.2]"""

    bits_per_s: int = 100_000_000
    """Rate of every link, in each direction."""
    host_queue_bytes: int | None = 150_000
    """Output FIFO of a host, in bytes on the wire; None is no limit.  The paper's table says
    150 Mbytes; its results are those of 150,000 bytes."""
    switch_queue_bytes: int | None = 150_000
    """FIFO of each port of the switch, in bytes on the wire; None is no limit."""
    switch_ns: int = 5_000
    propagation_ns: int = 1_000
    """The propagation delay of each of a path's two links."""
    loss_ratio: float = 0.0
    """Independent loss probability of each frame."""
    service_ns: int = 0
    """Time that a receiver needs for one datagram; streams are not charged."""
    receive_buffer: int | None = None
    """Most datagrams queued at a receiver with a service time; None is no limit."""
    streams: Literal["fluid", "segments"] = "fluid"
    """How connections are modelled: a message as one piece, or TCP segment by segment.  Use
    segments at 10 Mbit/s and less, for small queues and for loss."""
    give_up_ns: int = 10_000_000_000
    """A connection fails after this long without a response."""


class Lan(SwitchedLinks):
    """The switch and its hosts: datagrams, multicasts and streams."""

    def __init__(
        self,
        world: World,
        hosts: int,
        settings: LanSettings,
        deliver: Deliver,
        broken: Callable[[int, int], None] | None = None,
        *,
        seed: int = 0,
    ) -> None:
        """`deliver` is called with every item. `broken` is required if streams are used."""
        super().__init__(
            world,
            hosts,
            bits_per_s=settings.bits_per_s,
            host_queue_bytes=settings.host_queue_bytes,
            switch_queue_bytes=settings.switch_queue_bytes,
            hop_ns=settings.propagation_ns + settings.switch_ns,
            propagation_ns=settings.propagation_ns,
            loss_ratio=settings.loss_ratio,
            chance=stream(seed, "lan/loss"),
        )
        self.settings = settings
        self._deliver = deliver
        self._served_ns = [0] * hosts
        model = FluidStreams if settings.streams == "fluid" else SegmentStreams
        self.streams: SimStreams = model(self, deliver, broken, give_up_ns=settings.give_up_ns)
        """The connections; `streams.opened` counts them."""
        self._buffer_ns = (
            None
            if settings.receive_buffer is None
            else settings.receive_buffer * settings.service_ns
        )
        self._arrive = self._queue_at_receiver if settings.service_ns else self._deliver_frame

    def send_datagram(self, source: int, to: int, payload_bytes: int, item: Any) -> bool:
        """Send one datagram; return whether it fitted into the sender's queue."""
        return self.send_frame(
            source, to, payload_bytes + UDP_OVERHEAD_BYTES, payload_bytes, self._arrive, item
        )

    def send_datagrams(
        self, source: int, to: int, payload_bytes: int, items: Sequence[Any], offered: int
    ) -> None:
        """Send a burst of `offered` datagrams of equal size.

        `items` holds only those that fit, at most `room()`. The rest count as dropped by the host.
        """
        size = self.wire_bytes(payload_bytes + UDP_OVERHEAD_BYTES)
        wire_ns = self.wire_ns(size)
        now_ns = self.world.now_ns
        free_ns = max(self.uplink_free_ns[source], now_ns)
        counts = self.counts[source]
        counts.frames += offered
        counts.wire_bytes += offered * size
        counts.payload_bytes += offered * payload_bytes
        counts.dropped_at_host += offered - len(items)
        arrive, hop_ns = self._arrive, self.hop_ns
        queue = self._queues[source]
        idle = not queue
        for item in items:
            free_ns += wire_ns
            queue.append((free_ns + hop_ns, to, (source, size, wire_ns, arrive, item)))
        if idle and queue:
            self.world.at(queue[0][0], ARRIVAL, self._at_switch, source)
        assert self.host_queue_ns is None or free_ns - now_ns <= self.host_queue_ns or not items, (
            f"{len(items)} datagrams do not fit into the queue of host {source}"
        )
        self.uplink_free_ns[source] = free_ns

    def room(self, source: int, payload_bytes: int) -> int | None:
        """Return how many datagrams of this size fit into the host's queue; None if unbounded."""
        if self.host_queue_ns is None:
            return None
        backlog_ns = max(0, self.uplink_free_ns[source] - self.world.now_ns)
        size = self.wire_bytes(payload_bytes + UDP_OVERHEAD_BYTES)
        return max(0, self.host_queue_ns - backlog_ns) // self.wire_ns(size)

    def multicast(self, source: int, payload_bytes: int, item: Any) -> bool:
        """Send one datagram to every other host: one frame up, one down each port."""
        return self.send_frame(
            source, None, payload_bytes + UDP_OVERHEAD_BYTES, payload_bytes, self._arrive, item
        )

    def send_stream(self, source: int, to: int, payload_bytes: int, item: Any) -> None:
        """Send one message on the connection of this pair, which is opened if there is none."""
        assert not self.states[source], f"host {source} is down"
        assert payload_bytes > 0, f"a message of {payload_bytes} bytes"
        assert source != to, f"host {source} sends to itself"
        self.counts[source].payload_bytes += payload_bytes
        self.streams.send(source, to, payload_bytes, item)

    def close(self, source: int, to: int) -> None:
        """Close this pair's connection, if any; `broken` is called for the other end."""
        self.streams.close(source, to)

    def down(self, host: int, *, silent: bool = False) -> None:
        """End this host's process: its peers see resets, or nothing at all when `silent`."""
        self.set_down(host, silent=silent)
        self.streams.down(host, silent=silent)

    def up(self, host: int) -> None:
        """Restart this host's process, without connections."""
        self.set_up(host)

    def _queue_at_receiver(self, to: int, frame: Frame) -> None:
        """Queue the datagram for the receiver's service, or drop it if the buffer is full."""
        now_ns = self.world.now_ns
        served_ns = max(self._served_ns[to], now_ns)
        if self._buffer_ns is not None and served_ns - now_ns > self._buffer_ns:
            self.counts[to].dropped_at_receiver += 1
            return
        self._served_ns[to] = served_ns = served_ns + self.settings.service_ns
        world = self.world
        heappush(world.heap, (served_ns, ARRIVAL, world.sequence(), self._deliver_frame, to, frame))

    def _deliver_frame(self, to: int, frame: Frame) -> None:
        if self.states[to]:
            self.counts[to].dropped_while_down += 1
            return
        self.counts[to].received += 1
        self._deliver(to, frame[0], frame[4])
