"""Trace events of a total-order member, one per message.

A pack's messages are sent and delivered in order. A PDU is identified by its first message.
"""

from typing import TYPE_CHECKING

from orderwire.base import Instant, ProcessId, RemoteProtocolError, read_varint
from orderwire.messaging.causal.core.pdu import Delivered
from orderwire.messaging.total.core.pdu import Data, Excluded, Installed, Pdu, Rtx, traced_kind
from orderwire.messaging.total.sockets.pack import TotalMessage, decode_pack
from orderwire.trace.log_progress import LogProgress

if TYPE_CHECKING:
    from orderwire.trace.writer import Tracer

MALFORMED = "malformed"
"""Kind, in a trace, of a PDU that carries no readable pack."""


class TotalTrace:
    """Records what one member does; times are readings of its clock, in nanoseconds.

    A member that stalls for `hung_ns` may have been excluded, and its id reused. Recording then
    stops, and the trace gets no end event.
    """

    def __init__(self, tracer: "Tracer", now: Instant, hung_ns: int | None = None) -> None:
        self._tracer = tracer
        self._at: int = now
        self._hung_ns = hung_ns
        self.cut = False
        """Whether recording has stopped, after a stall or `close`."""

    def _runs(self, now: int) -> bool:
        """Advance the trace's monotonic time; return whether recording continues."""
        if self._hung_ns is not None and now - self._at > self._hung_ns:
            self.cut = True
        if now > self._at:
            self._at = now
        return not self.cut

    def installed(self, number: int, members: int, now: Instant) -> None:
        """Record the installation of a view with these members (a bit mask)."""
        if self._runs(now):
            self._tracer.install(self._at, number, members)

    def sent(self, first: int, sizes: list[int], destinations: int, now: Instant) -> None:
        """Record that the core accepted messages of these sizes, numbered from `first`.

        `destinations` is a bit mask, and is empty if all of them have departed.
        """
        if self._runs(now):
            send, at = self._tracer.send, self._at
            for number, size in enumerate(sizes, first):
                send(at, number, now, destinations, 0, size)

    def submitted(self, number: int, size: int, destinations: int, stamp: int, now: int) -> None:
        """Record a message of a hub's client, once it has its position in the order."""
        if self._runs(now):
            self._tracer.send(self._at, number, stamp, destinations, 0, size)

    def forwarded(self, message: TotalMessage, now: int) -> None:
        """Record that a hub's client has delivered a message."""
        if self._runs(now):
            size = len(message.payload)
            source = message.source
            self._tracer.deliver(
                self._at, source, message.number, message.stamp, now, 0, size, message.destinations
            )

    def received(
        self, source: ProcessId, pdu: Pdu, incarnation: int, csn: int, now: Instant
    ) -> None:
        """Record the receipt of a PDU, with the relay's incarnation and its CSN."""
        if not self._runs(now):
            return
        number, kind = -1, traced_kind(pdu)
        if not kind:
            assert isinstance(pdu, Data | Rtx)
            try:
                number, _ = read_varint(pdu.payload, 0)  # only destinations get the rest
            except RemoteProtocolError:
                kind = MALFORMED
        self._tracer.receive(self._at, source, number, kind, incarnation, csn)

    def told(self, indication: object, now: Instant) -> None:
        """Record an indication of the core, if audits need it."""
        match indication:
            case Delivered():
                self._delivered(indication, now)
            case Installed(number=number, members=members):
                self.installed(number, sum(1 << member.process for member in members), now)
            case Excluded(number=number):
                self.installed(number, 0, now)

    def _delivered(self, delivered: Delivered, now: Instant) -> None:
        if not self._runs(now):
            return
        try:
            first, messages = decode_pack(delivered.payload)
        except RemoteProtocolError:
            return  # No member delivers any part of a malformed pack.
        deliver, at, source = self._tracer.deliver, self._at, delivered.source
        stamp, arrived, mask = delivered.stamp, delivered.arrived, delivered.destinations
        control = delivered.control_bytes  # The first message accounts for the whole pack.
        for number, message in enumerate(messages, first):
            deliver(at, source, number, stamp, arrived, control, len(message), mask)
            control = 0

    def log_progress(self, progress: LogProgress) -> None:
        """Record a persistent stream's counts, at the time of the previous event."""
        if not self.cut:
            self._tracer.log_progress(self._at, progress)

    def flush(self, now: Instant) -> None:
        """Flush buffered events to the sink, and record that this process is not stalled."""
        self._runs(now)
        self._tracer.flush()

    def close(self, now: Instant, *, whole: bool) -> None:
        """Stop recording. The end event is written only if the trace is `whole`."""
        if self._runs(now) and whole:
            self._tracer.close(self._at)
        else:
            self._tracer.flush()
        self.cut = True
