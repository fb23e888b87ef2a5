"""Slows the upload of a large backlog while the participant has live traffic.

After an outage, an upload at full speed would delay the live samples. A paced backlog therefore
sends one window and then pauses, so that it is busy for about a twentieth of the time. For example,
a window that took 20 ms is followed by a pause of 380 ms. No pause exceeds `PAUSE_MAX_S`.

Pacing must not make the spool grow. It applies only while each observation finds fewer waiting
samples than all earlier ones since the upload fell behind.
"""

from collections.abc import Callable

from orderwire.spool.backlog import Backlog

PAUSE_FACTOR, PAUSE_MAX_S = 19, 1.0
"""A paced backlog pauses after each window for this multiple of the window's time."""


class Pacing:
    """Leaves the processor and the link to live samples, as long as the backlog still shrinks."""

    def __init__(self, live_count: Callable[[], int], large_bytes: int) -> None:
        """`live_count` returns a number that changes while samples are sent or delivered live."""
        self._live_count, self._large_bytes = live_count, large_bytes
        self._last_live_count = self._fewest = 0
        """The live count at the previous observation, and the fewest waiting samples since the
        upload fell behind, which is 0 while it keeps up."""
        self._is_paced = False

    def observe(self, samples: int, used_bytes: int, *, is_behind: bool) -> None:
        """Decide whether to pace until the next call, given the size of the spool."""
        before, self._last_live_count = self._last_live_count, self._live_count()
        is_live = self._last_live_count != before
        self._is_paced = used_bytes > self._large_bytes and is_live and samples < self._fewest
        self._fewest = min(self._fewest or samples, samples) if is_behind else 0

    def pauses(self, backlog: Backlog, now: float) -> bool:
        """Return whether a backlog must not load its next window yet."""
        if not self._is_paced or backlog.stored_bytes <= self._large_bytes:
            backlog.loaded_at = None
            return False
        if backlog.sent_bytes:
            backlog.busy_until = now
            return True
        if backlog.loaded_at is not None:
            pause_s = PAUSE_FACTOR * (backlog.busy_until - backlog.loaded_at)
            if now < backlog.busy_until + min(pause_s, PAUSE_MAX_S):
                return True
        backlog.loaded_at = backlog.busy_until = now
        return False
