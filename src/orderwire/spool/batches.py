"""Decides when a bridge's samples are uploaded, so that they compress together. It does no I/O.

On average, one batch closes per `INTERVAL_S`. A quiet bridge saves up to `SAVED_MAX` batches, so
that occasional messages leave at once. Waiting samples go to the disk like any others that the log
has not acknowledged, so a crash costs no more of them.

The Kafka client's own `linger.ms` is no substitute: ending that wait early blocks the caller, and
`uplink` would count the waiting records as being on the link.
"""

import math
from collections.abc import Collection

from orderwire.records.durability import SMALL_RECORD_BYTES_MAX
from orderwire.spool.backlog import Backlog
from orderwire.spool.stream import STEP_RECORDS_MAX

LINGER_PROPERTIES = "linger.ms", "queue.buffering.max.ms"
"""If the user sets one, the Kafka client forms the batches."""
INTERVAL_S = 0.8
"""A sample waits half of this on average."""
SAVED_MAX = 8
BYTES_MAX = 4 << 20
"""A batch closes at this size, before compression."""


class Batches:
    """Selects the backlogs that may produce now, while the others wait for the next batch."""

    def __init__(self, interval_s: float) -> None:
        """Close a batch every `interval_s` on average. With an interval of 0, no sample waits."""
        self.due: dict[Backlog, None] = {}
        """The backlogs that may produce. Each remains until it has produced all its samples."""
        self.in_transit: dict[Backlog, None] = {}
        """These, and the backlogs that await acknowledgements."""
        self._interval_s = interval_s
        self._close_at = -math.inf

    def holds(self, backlog: Backlog) -> bool:
        """Return whether a backlog's new samples wait for the next batch."""
        source = backlog.source
        if not self._interval_s or backlog in self.due or backlog.is_inherited:
            return False
        return not source.sizes or source.sizes[-1] <= SMALL_RECORD_BYTES_MAX

    def select(
        self, pending: Collection[Backlog], now: float, *, spare_bytes: int, window_bytes: int
    ) -> None:
        """Close the batch if it is old or full.

        It may take `spare_bytes` of the spool. Beyond `window_bytes`, a stream's samples would have
        to be read back from the disk.
        """
        size = 0
        is_empty = True
        is_full = False
        for backlog in pending:
            if not self.holds(backlog):
                self.send([backlog])
            elif count := backlog.unproduced:
                size += backlog.sent_bytes
                is_empty = False
                is_full |= 2 * count >= STEP_RECORDS_MAX or backlog.sent_bytes >= window_bytes
            else:
                self.in_transit[backlog] = None
        if is_empty:
            return
        if now >= self._close_at:
            earliest = now - SAVED_MAX * self._interval_s
            self._close_at = max(self._close_at, earliest) + self._interval_s
            self.send(pending)
        elif is_full or size >= min(BYTES_MAX, spare_bytes):
            self.send(pending)

    def send(self, backlogs: Collection[Backlog]) -> None:
        """Let these backlogs produce without waiting."""
        for backlog in backlogs:
            self.due[backlog] = self.in_transit[backlog] = None

    def hurry(self, now: float) -> None:
        """Close the present batch and the next one without waiting."""
        self._close_at = min(self._close_at, now - self._interval_s)

    def update(self, backlog: Backlog) -> None:
        """Account for what a backlog in transit has produced, and what the log has acknowledged."""
        upload = backlog.upload
        if upload is not None and upload.errors:
            self.due[backlog] = None
        elif not backlog.unproduced:
            self.due.pop(backlog, None)
        if backlog not in self.due and not (upload and upload.in_flight):
            del self.in_transit[backlog]
