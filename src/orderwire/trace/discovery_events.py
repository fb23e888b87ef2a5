"""Trace events of one participant's discovery: its actions and its membership view.

A `DiscoveryTimeline` is one participant's timeline; it counts positions and fills in the columns.
Participants are numbered 0, 1, 2 … in the run; a restarted one may continue its old timeline or get
a new number. Times are global, and `clock` is the local time where that differs.

    settings = RunSettings(algorithm=NO_ORDER, members=64, discovery=DiscoveryRun(fail_ns=6 * S))
    line = DiscoveryTimeline("fdp-17", 3, events.append)
    line.start(settings, 0)                        # once, before all else
    line.boot(5)                                   # asks for an id from here on
    line.post(6, "REQUEST_ID", 40)                 # to the server: no peer id
    line.adopt(9, peer_id=17, incarnation=4, version=1)
    line.learn(12, peer_id=3, incarnation=1, version=1, age_ns=0)
    line.hear(12, "JOIN", 368, hop=2, peer_id=3)
    line.update(15, version=2)
    line.expire(20, peer_id=3, incarnation=1, reason=SILENT, age_ns=6 * S)
    line.leave(30)                                 # or it is killed: only gone
    line.gone(32)
    line.end(40)                                   # its trace is complete, also when it was killed

On a tracer: `DiscoveryTimeline.on(tracer)`, whose START and END are the tracer's own.

The audit interprets the events as follows:

*   A participant lives from `boot` to the first of `leave`, `gone` and the next `boot`.  It is a
    member from `adopt` on; a later `adopt` before the next `boot` releases the old id.
*   Its view lists one entry per id: `learn` replaces the entry of that id, `expire` removes it
    if it listed that incarnation.  `boot` empties the view.  Record `learn` when the entry's
    incarnation or the version of the MAP held changes, or when it comes back after `expire`; not
    for evidence that only refreshes it.
*   Version 0 is an entry without a MAP (a contact); versions of MAPs count from 1.
*   `age_ns` is the age of the newest evidence when the event happens.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Self

import msgspec

from orderwire.trace.events import Event, EventKind, RunSettings

if TYPE_CHECKING:
    from orderwire.trace.writer import Tracer

SILENT = "silent"
"""No evidence for T_fail."""
LEFT = "left"
"""The peer announced its departure, which is final for this incarnation."""
REPLACED = "replaced"
"""Another participant is at its address or has its id."""
SUSPECTED = "suspected"
"""The peer does not respond, and is not listed until newer evidence arrives."""


class DiscoveryTimeline:
    """Records the discovery events of one participant. Times are in nanoseconds."""

    def __init__(
        self,
        run_id: str,
        process: int,
        record: Callable[[Event], object],
        position: Callable[[], int] | None = None,
    ) -> None:
        """Create a timeline.

        Args:
            run_id: Name of the run.
            process: Index of the participant in the run.
            record: Called with each event.
            position: Returns the next position, if the timeline is shared with another writer.
        """
        self.run_id = run_id
        self.process = process
        self._record = record
        self._position = position
        self._count = 0

    @classmethod
    def on(cls, tracer: "Tracer") -> Self:
        """Return a timeline that writes to a tracer.

        Args:
            tracer: The tracer, which records `START` and `END` itself.
        """
        return cls(tracer.run_id, tracer.process, tracer.record, lambda: tracer.events)

    def resume(self, position: int) -> None:
        """Continue after events that were written elsewhere.

        Args:
            position: Position of the next event.
        """
        self._count = position

    def start(self, settings: RunSettings, now: int) -> None:
        """Record `START`, which must be the first event.

        Args:
            settings: Run settings for the audit.
            now: Global time.
        """
        detail = msgspec.json.encode(settings).decode()
        self._write(EventKind.START, now, detail=detail)

    def boot(self, now: int) -> None:
        """Record that the participant started, with no id and no known peers.

        Args:
            now: Global time.
        """
        self._write(EventKind.BOOT, now)

    def adopt(self, now: int, *, peer_id: int, incarnation: int, version: int) -> None:
        """Record that the participant acquired an id, replacing any previous one.

        Args:
            now: Global time.
            peer_id: The acquired id.
            incarnation: Incarnation of that id.
            version: Announcement version, starting at 1.
        """
        assert version > 0, version
        self._write(EventKind.ADOPT, now, peer_id=peer_id, incarnation=incarnation, number=version)

    def update(self, now: int, *, version: int) -> None:
        """Record that the participant's announcement (MAP) changed.

        Args:
            now: Global time.
            version: Announcement version, starting at 1.
        """
        self._write(EventKind.UPDATE, now, number=version)

    def leave(self, now: int) -> None:
        """Record that the participant began to leave. Peers may list it until notified.

        Args:
            now: Global time.
        """
        self._write(EventKind.LEAVE, now)

    def gone(self, now: int, *, process: int | None = None) -> None:
        """Record that a process exited or was killed.

        Args:
            now: Global time.
            process: Index of that process. Default: this one.
        """
        self._write(EventKind.GONE, now, source=self.process if process is None else process)

    def learn(
        self,
        now: int,
        *,
        peer_id: int,
        incarnation: int,
        version: int,
        age_ns: int,
        clock: int | None = None,
    ) -> None:
        """Record that a peer was added to the view, or that its incarnation or version changed.

        Args:
            now: Global time.
            peer_id: The peer's id.
            incarnation: Incarnation of that id.
            version: Announcement version, or 0 if none has been received.
            age_ns: Age of the peer's latest liveness evidence.
            clock: Local time, if it differs from `now`.
        """
        own = now if clock is None else clock
        self._write(
            EventKind.LEARN,
            now,
            peer_id=peer_id,
            incarnation=incarnation,
            number=version,
            clock_ns=own,
            arrived_ns=own - age_ns,
        )

    def expire(
        self,
        now: int,
        *,
        peer_id: int,
        incarnation: int,
        reason: str,
        age_ns: int,
        clock: int | None = None,
    ) -> None:
        """Record that a peer was removed from the view.

        Args:
            now: Global time.
            peer_id: The peer's id.
            incarnation: Incarnation of that id.
            reason: `"silent"`, `"left"`, `"replaced"` or `"suspected"`.
            age_ns: Age of the peer's latest liveness evidence.
            clock: Local time, if it differs from `now`.
        """
        own = now if clock is None else clock
        self._write(
            EventKind.EXPIRE,
            now,
            peer_id=peer_id,
            incarnation=incarnation,
            reason=reason,
            clock_ns=own,
            arrived_ns=own - age_ns,
        )

    def post(
        self, now: int, message: str, size_bytes: int, *, hop: int = 0, peer_id: int | None = None
    ) -> None:
        """Record that a discovery message was sent.

        Args:
            now: Global time.
            message: Message type.
            size_bytes: Encoded message size.
            hop: Hop count of a broadcast, starting at 1; 0 for unicast.
            peer_id: The receiver's id, if known.
        """
        self._write(
            EventKind.POST,
            now,
            reason=message,
            number=hop,
            payload_bytes=size_bytes,
            peer_id=peer_id,
        )

    def hear(
        self, now: int, message: str, size_bytes: int, *, hop: int = 0, peer_id: int | None = None
    ) -> None:
        """Record that a discovery message was received.

        Args:
            now: Global time.
            message: Message type.
            size_bytes: Encoded message size.
            hop: Hop count of a broadcast, starting at 1; 0 for unicast.
            peer_id: Id of the peer that sent or forwarded it, if known.
        """
        self._write(
            EventKind.HEAR,
            now,
            reason=message,
            number=hop,
            payload_bytes=size_bytes,
            peer_id=peer_id,
        )

    def end(self, now: int) -> None:
        """Record `END`, which marks the timeline as complete.

        Args:
            now: Global time.
        """
        self._write(EventKind.END, now)

    def _write(self, kind: EventKind, now: int, **fields: Any) -> None:
        position = self._count if self._position is None else self._position()
        self._count = position + 1
        fields.setdefault("clock_ns", now)
        self._record(
            Event(
                run_id=self.run_id,
                process=self.process,
                position=position,
                kind=kind,
                time_ns=now,
                **fields,
            )
        )
