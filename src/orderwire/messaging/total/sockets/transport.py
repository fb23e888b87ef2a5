"""The publish/subscribe transport as a relay and its members use it.

Each member is a peer of the relay's endpoint, so their traffic has its congestion control, repair,
path probing, TCP fallback and encryption. The transport delivers datagrams as they arrive;
`Resequencer` restores the order of the PDUs in them.

Three mechanisms can repair a loss, and on a busy host each adds to the delay that triggers the
next. They therefore do not overlap. For a while after a loss, small PDUs are repeated in the next
datagram. The transport's tail-loss probe covers only the datagrams that get no such copy, and ST
polls only after a time without progress.

On a near path without loss, a backlog travels in bursts on the stream, so that the kernel handles
the single packets.
"""

import socket
import time
from collections import Counter

from orderwire.base import ProcessId, Via
from orderwire.messaging.transport.binding import EndpointSettings
from orderwire.messaging.transport.endpoint import Endpoint
from orderwire.messaging.transport.packet import LARGE_BYTES
from orderwire.net.addresses import is_loopback
from orderwire.net.clock import GroupClock
from orderwire.net.connecting import serve
from orderwire.net.fork import close_on_fork
from orderwire.net.tls import Credentials

LOOPBACK_DATAGRAM_BYTES = 8_192
"""Largest batch of PDUs on this machine."""
BATCH_BYTES = 1_200
"""Largest batch of PDUs between hosts, so that it fits one datagram on common paths."""
BURST_DATAGRAMS_MAX = 8
"""A burst that would need more datagrams uses the stream."""
LOSSY_S = 30.0
"""PDUs are repeated for this long after the transport last had to retransmit."""
_LOSS_CHECK_S = 0.01


def batch_bytes(host: str, datagram_bytes_max: int | None) -> int:
    """Return the size up to which PDUs to or from a host are batched."""
    usual = LOOPBACK_DATAGRAM_BYTES if is_loopback(host) else BATCH_BYTES
    return min(usual, datagram_bytes_max or usual)


class RelayEndpoint(Endpoint):
    """An endpoint with one reliable channel, on a duplicate of a bound socket."""

    def __init__(
        self,
        me: ProcessId,
        udp: socket.socket,
        settings: EndpointSettings,
        credentials: Credentials | None,
        rejected: Counter[str],
    ) -> None:
        """Create an endpoint that accepts no connections until `listen`. Raises OSError."""
        own = udp.dup()
        close_on_fork(own)
        super().__init__(
            me,
            GroupClock(),
            settings,
            server=None,
            udp=own,
            offload=settings.offload,
            impairment=None,
        )
        self.rejected = rejected
        self.read_all = self._udp.read_all
        try:
            if settings.multicast is not None:
                self._join_group(udp, settings.multicast)
        except OSError:
            self._udp.close()
            raise
        if credentials is not None:
            self._encrypt(credentials)
        self.pdus = self.channel(0)
        self.pdus.enforces_limit = False
        self._retransmitted: dict[ProcessId, int] = {}
        self._lossy_until = self._loss_check_at = 0.0

    async def listen(self, listener: socket.socket) -> None:
        """Accept connections on a listening socket."""
        self._server = await serve(self.connections.protocol, listener)

    @property
    def send_errors(self) -> int:
        """The number of datagrams that the kernel refused to send."""
        return self._udp.send_errors

    def backlog_bytes(self, peer: ProcessId) -> int:
        """Return how much waits to be sent to a peer."""
        return self.link(peer).lanes[self.pdus.number].outbound.backlog

    def burst_bytes(self) -> int:
        """Return how large a batch may be on paths without loss; 0 if it must fit a datagram."""
        if self.multicasts or not all(self._links[peer].is_near for peer in self.peers):
            return 0
        return min(LARGE_BYTES, self.pdus.burst_bytes(sum(1 << peer for peer in self.peers)))

    def send(self, peer: ProcessId, datagram: bytes, at_once: bool, is_repeated: bool) -> None:
        """Send PDUs. If they are repeated, the copy takes the place of a probe for their loss."""
        lane = self._links[peer].lanes[self.pdus.number]
        out = lane.outbound
        is_burst = len(datagram) > BURST_DATAGRAMS_MAX * out.payload_bytes_max
        if is_burst and lane.link.is_near and not self.is_lossy():
            self.pdus.send(peer, datagram, via=Via.STREAM)
            out.last_burst = out.next_number - 1
            return
        if not is_repeated:
            self.pdus.send(peer, datagram, at_once=at_once)
            return
        probes_until = lane.repairing_until
        lane.repairing_until = 0
        try:
            self.pdus.send(peer, datagram, at_once=at_once)
        finally:
            lane.repairing_until = probes_until

    def is_lossy(self) -> bool:
        """Return whether a datagram to any peer was lost recently."""
        now = time.monotonic()
        if now >= self._loss_check_at:
            self._loss_check_at = now + _LOSS_CHECK_S
            before = self._retransmitted
            number = self.pdus.number
            self._retransmitted = {
                peer: self.link(peer).lanes[number].counters.retransmitted for peer in self.peers
            }
            if any(count > before.get(peer, 0) for peer, count in self._retransmitted.items()):
                self._lossy_until = now + LOSSY_S
        return now < self._lossy_until
