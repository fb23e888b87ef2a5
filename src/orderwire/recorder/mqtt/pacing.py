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
READ_PAUSE_MIN_S, READ_PAUSE_MAX_S = 0.001, 0.01
READ_PAUSE_SHARE = 0.15
"""A pause between reads takes at most this share of a batch's time, so a small window has none."""
_SMOOTHING = 0.125


class Pacer:
    """Does no I/O. Times are in seconds of a monotonic clock."""

    def __init__(self, interval_s: float) -> None:
        self._interval_s = interval_s
        self._messages = self._bytes = 0
        self._window = 0
        """The size of the previous batch, which the server's window holds."""
        self._arrived_at = 0.0
        self._began_at = self._probe_at = self._read_at = -math.inf
        self._spacing_s = self._read_pause_s = READ_PAUSE_MAX_S

    def read_pause_s(self, messages: int, now_s: float) -> float:
        """Return how long to let messages gather in the socket after a read of this many.

        Waking up costs several times as much as a message. A slow flow is read without a delay.
        """
        spacing_s = min((now_s - self._read_at) / messages, READ_PAUSE_MAX_S)
        self._spacing_s += _SMOOTHING * (spacing_s - self._spacing_s)
        self._read_at, pause_s = now_s, self._read_pause_s
        return pause_s if pause_s > max(READ_PAUSE_MIN_S, 2 * self._spacing_s) else 0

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
        self._read_pause_s = min(READ_PAUSE_SHARE * (now_s - self._began_at), READ_PAUSE_MAX_S)
        self._window, self._began_at = self._messages, now_s
        self._messages = self._bytes = 0
