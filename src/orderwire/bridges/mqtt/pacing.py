"""When to sync the spool for the messages that await their acknowledgement.

Each sync wears flash storage, so messages wait for the spool's sync interval. But a server sends
nothing while its in-flight window is full, drops what then exceeds its queue, and does not reveal
the window's size. A batch therefore ends early if it may have filled the window.
"""

import math

BATCH_MESSAGES_MAX, BATCH_BYTES_MAX = 1_024, 64 << 10
"""A larger batch would save little."""
QUEUED_MAX = 100
"""A batch ends after a pause in which this many messages were to be expected."""
PROBE_SHARE = 0.05
"""The share of the time that may be spent on testing whether a full window takes more."""


class Pacer:
    """Does no I/O. Times are in seconds of a monotonic clock."""

    def __init__(self, interval_s: float) -> None:
        self._interval_s = interval_s
        self._messages = self._bytes = 0
        self._window = 0
        """The size of the previous batch, which the server's window holds."""
        self._arrived_at = 0.0
        self._began_at = self._probe_at = -math.inf

    def add(self, size: int, now_s: float, messages: int = 1) -> None:
        """Add messages with this total size to the batch."""
        self._messages += messages
        self._bytes += size
        self._arrived_at = now_s

    def delay_s(self, now_s: float) -> float:
        """Return how much longer to wait for another message."""
        if not 0 < self._messages < BATCH_MESSAGES_MAX or self._bytes >= BATCH_BYTES_MAX:
            return 0
        if self._messages >= self._window and self._arrived_at < self._probe_at:
            return 0
        spacing_s = (self._arrived_at - self._began_at) / self._messages
        end_s = min(self._began_at + self._interval_s, self._arrived_at + QUEUED_MAX * spacing_s)
        return max(0, end_s - now_s)

    def end_batch(self, now_s: float) -> None:
        """Call before each sync."""
        if self._messages == self._window and self._arrived_at >= self._probe_at:
            wasted_s = min(now_s - self._arrived_at, self._interval_s)
            self._probe_at = now_s + wasted_s / PROBE_SHARE
        self._window, self._began_at = self._messages, now_s
        self._messages = self._bytes = 0
