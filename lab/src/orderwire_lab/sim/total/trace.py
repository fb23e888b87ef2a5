"""Traces a simulated total-order group, in the same format as a real group.

Every process has a `Tracer`; the channel has one incarnation, 0, and numbers its PDUs from 0.
"""

from typing import Any

from orderwire.base import Instant, ProcessId
from orderwire.messaging.causal.core.pdu import Delivered, Sent
from orderwire.messaging.total.core.pdu import Excluded, Installed, traced_kind
from orderwire.trace import RunSettings, Sink, Tracer

TACHIKAWA_ST = "tachikawa-st"
"""The catalog name of ST in traces."""


class GroupTrace:
    """Records what the members of one run do."""

    def __init__(self, run_id: str, sink: Sink, members: int, *, algorithm: str = TACHIKAWA_ST):
        """`members` counts the ids of both the initial and the joining members."""
        self._run_id = run_id
        self._sink = sink
        # The group is open, since a planned join may never happen.
        self._settings = RunSettings(algorithm=algorithm, members=members, open=True)
        self._tracers: dict[ProcessId, Tracer] = {}

    def start(self, process: ProcessId, now: Instant) -> None:
        """Start a process's trace."""
        self._tracers[process] = Tracer(self._run_id, process, self._sink, self._settings, now)

    def found(self, process: ProcessId, members: int, now: Instant) -> None:
        """Record that a founding member installs the first view. `members` is a bit mask."""
        self._tracers[process].install(now, 0, members)

    def indicate(self, process: ProcessId, indication: Any, now: Instant) -> None:
        """Record an indication if an audit needs it."""
        tracer = self._tracers[process]
        match indication:
            case Sent():
                tracer.send(now, indication.number, indication.stamp, indication.destinations, 0, 0)
            case Delivered():
                tracer.deliver(
                    now,
                    indication.source,
                    indication.number,
                    indication.stamp,
                    indication.arrived,
                    indication.control_bytes,
                    len(indication.payload),
                    indication.destinations,
                )
            case Installed():
                mask = sum(1 << member.process for member in indication.members)
                tracer.install(now, indication.number, mask)
            case Excluded():
                tracer.install(now, indication.number, 0)

    def receive(
        self, process: ProcessId, source: ProcessId, pdu: Any, place: int, now: Instant
    ) -> None:
        """Record a received PDU. `place` is its index on the channel."""
        kind = traced_kind(pdu)
        number = -1 if kind else pdu.number
        self._tracers[process].receive(now, source, number, kind, 0, place)

    def close(self, whole: set[int], now: Instant) -> None:
        """Flush all traces. Only the processes in `whole` get an END event."""
        for process, tracer in self._tracers.items():
            if process in whole:
                tracer.close(now)
            else:
                tracer.flush()
