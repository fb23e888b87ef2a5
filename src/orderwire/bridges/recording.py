"""A persistent bridge's part of its status records: its drops, and when it could not receive.

Arguments that end in `_s` are values of `time.monotonic()`.
"""

import time

from orderwire.kernel import NS_PER_S
from orderwire.participant.persistent.status.run import RunStatus
from orderwire.persistence.status.records import Drop

START_S = 10.0
"""A run that connects within this time starts then. A later connection ends an outage."""
_DELAY_S = 0.1
_DISCONNECTED = "disconnected"


class Recording:
    """Lives as long as the process. Each participant of the bridge is a run."""

    def __init__(self) -> None:
        self.prefix = ""
        """Ends in a slash, unless it is empty."""
        self.delay_s = _DELAY_S
        """How long a message, or the fact of its loss, may take from the source to a writer."""
        self._run: RunStatus | None = None
        self._began_s = self.unread_since_s = time.monotonic()
        """When the process started, or the previous run last stored its input."""
        self.ended_s: float | None = None
        self._outage: Drop | None = None
        self._has_connected = False
        self.stored_s = self._began_s
        """The messages that were written before this time are stored, or reported as dropped."""

    def begin(self, run: RunStatus, prefix: str) -> None:
        """Report to a new participant's status. The source is not connected yet."""
        self._run, self.prefix = run, prefix and f"{prefix}/"
        self.unread_since_s = self.stored_s
        self._began_s, self.ended_s = time.monotonic(), None
        self._outage, self._has_connected = None, False
        run.accounted_ns = self._accounted_ns

    def end(self) -> None:
        """Record that the run accepts no further input."""
        if self.ended_s is None:
            self.ended_s = time.monotonic()
        if not self._has_connected:
            self._begin_outage(self._began_s)

    def add(self, topic: str, reason: str, count: int | None, since_s: float | None) -> None:
        """Report messages that were lost since then, or just now. See `Drop` for the arguments."""
        if self._run is not None and count != 0:
            now_ns = self._run.now_ns()
            since_s = time.monotonic() if since_s is None else since_s
            start_ns = min(self._run_time_ns(since_s - self.delay_s), now_ns)
            self._run.drops.add(Drop(topic, reason, start_ns, now_ns, count))

    def connected(self) -> None:
        """Record that the source's messages arrive from now on."""
        if self._run is None:
            return
        if self._outage is not None:
            now_ns = self._run.now_ns()
            self._run.drops.add(Drop("", _DISCONNECTED, self._outage.start_ns, now_ns, None))
        elif not self._has_connected:
            self._run.started_ns = self._run.now_ns()
        self._outage, self._has_connected = None, True

    def disconnected(self, since_s: float) -> None:
        """Record that the source's messages may not have arrived since then."""
        if self._has_connected and self.ended_s is None:
            self._begin_outage(since_s)

    def postpone_start(self) -> None:
        """Record that a starting run has missed uncounted messages until now."""
        is_starting = time.monotonic() < self._began_s + START_S
        if self._run is not None and is_starting:
            self._run.started_ns = self._run.now_ns()

    def _begin_outage(self, since_s: float) -> None:
        if self._run is not None and self._outage is None:
            start_ns = self._run_time_ns(since_s)
            self._outage = Drop("", _DISCONNECTED, start_ns, start_ns, None, ongoing=True)
            self._run.drops.add(self._outage)

    def _accounted_ns(self) -> int:
        if not self._has_connected and self._outage is None:
            if time.monotonic() >= self._began_s + START_S:
                self._begin_outage(self._began_s)
            return self._run_time_ns(self._began_s)
        if self.ended_s is not None and self.stored_s >= self.ended_s:
            return self._run_time_ns(self.ended_s)
        return self._run_time_ns(self.stored_s - self.delay_s)

    def _run_time_ns(self, time_s: float) -> int:
        assert self._run is not None
        return self._run.now_ns() - round((time.monotonic() - time_s) * NS_PER_S)
