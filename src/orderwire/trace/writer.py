"""Records one process's events, cheaply enough to stay enabled.

A `Tracer` is one process in one run. Positions count from 0 without gaps, START is first and END
last. An event costs a few tenths of a microsecond; batches go to the sink when they are full, or on
`flush`.
"""

from typing import Any

import msgspec

from orderwire.base import LocalProtocolError
from orderwire.trace.columns import EventColumns, mask_bytes
from orderwire.trace.events import Event, EventKind, RunSettings
from orderwire.trace.log_progress import REASON, LogProgress
from orderwire.trace.sinks import Sink

BATCH_EVENTS = 16_384
"""Most buffered events for one process in one run.

A batch costs 0.3 ms whatever its length, so a quarter of the length costs an event 0.06 µs more.
"""


class Tracer(EventColumns):
    """Records the events of one process in one run and writes them to a sink in batches.

    The constructor records `START`. Methods store `now` as both local and global time; use `record`
    if the two differ, as in the simulator. Times are in nanoseconds.

    Args:
        run_id: Name of the run.
        process: Id of this process in the run.
        sink: Destination of the batches.
        settings: Run settings for the audit.
        now: Local time.
        batch_events: Number of buffered events that triggers a flush.

    Raises:
        LocalProtocolError: `run_id` is empty.
    """

    def __init__(
        self,
        run_id: str,
        process: int,
        sink: Sink,
        settings: RunSettings,
        now: int,
        *,
        batch_events: int = BATCH_EVENTS,
    ) -> None:
        if not run_id:
            raise LocalProtocolError("a trace needs a run_id: name the run, e.g. 'conference-1'")
        super().__init__(run_id, process, batch_events)
        self.run_id = run_id
        self._sink = sink
        self._taken = 0
        self._open = True
        self._mark(EventKind.START, now, detail=msgspec.json.encode(settings).decode())

    @property
    def events(self) -> int:
        """Number of events recorded so far, which is also the next position."""
        return self._taken + self.waiting

    def discard(
        self,
        now: int,
        source: int,
        number: int,
        stamp_ns: int,
        arrived_ns: int,
        reason: str,
        control_bytes: int,
        payload_bytes: int,
    ) -> None:
        """Record that a received message was dropped.

        Args:
            now: Local time.
            source: The sender's id.
            number: The sender's sequence number.
            stamp_ns: The message's timestamp.
            arrived_ns: Local arrival time.
            reason: Why it was dropped, such as `"late"`.
            control_bytes: Size of the ordering metadata.
            payload_bytes: Size of the payload.
        """
        self._mark(
            EventKind.DISCARD,
            now,
            source=source,
            number=number,
            stamp_ns=stamp_ns,
            arrived_ns=arrived_ns,
            reason=reason,
            control_bytes=control_bytes,
            payload_bytes=payload_bytes,
        )

    def lost(self, now: int, source: int, count: int) -> None:
        """Record that the transport declared incoming messages lost.

        Args:
            now: Local time.
            source: The sender's id.
            count: Number of messages.
        """
        self._mark(EventKind.LOST, now, source=source, number=count)

    def log_progress(self, now: int, progress: LogProgress) -> None:
        """Record how much of a persistent stream the log has acknowledged.

        Args:
            now: Local time.
            progress: The stream's counts.
        """
        detail = msgspec.json.encode(progress).decode()
        self._mark(EventKind.RECEIVE, now, source=self.process, reason=REASON, detail=detail)

    def install(self, now: int, number: int, members: int) -> None:
        """Record a new membership view. A view without this process means that it has stopped.

        Args:
            now: Local time.
            number: View number.
            members: Bit mask of member ids.
        """
        self._mark(EventKind.INSTALL, now, number=number, destinations=mask_bytes(members))

    def record(self, event: Event) -> None:
        """Record an event of any kind.

        Args:
            event: An event with this tracer's run id, process and next position.

        Raises:
            LocalProtocolError: The event is out of sequence.
        """
        if (event.run_id, event.process, event.position) != (
            self.run_id,
            self.process,
            self.events,
        ):
            raise LocalProtocolError(
                f"event {event.run_id}/{event.process}/{event.position} is out of sequence, "
                f"expected {self.run_id}/{self.process}/{self.events}"
            )
        self.append(event)

    def flush(self) -> None:
        """Write the buffered events to the sink.

        If the sink raises, the exception propagates and the events are lost. Their positions are
        not reused, so the audit detects the gap.
        """
        count = self.waiting
        if count:
            first = self._taken
            self._taken += count
            self._sink.write(self.take(first))

    def close(self, now: int, name: str = "") -> None:
        """Record `END` and flush. The sink stays open.

        Args:
            now: Local time.
            name: The name of the process, for the audit's reports.
        """
        if self._open:
            self._open = False
            self._mark(EventKind.END, now, detail=name)
            self.flush()

    def _mark(self, kind: EventKind, now: int, **fields: Any) -> None:
        self.append(
            Event(
                run_id=self.run_id,
                process=self.process,
                position=self.events,
                kind=kind,
                time_ns=now,
                clock_ns=now,
                **fields,
            )
        )
