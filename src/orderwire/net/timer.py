"""One event-loop timer that follows the next deadline of a state machine."""

import asyncio
from collections.abc import Callable

from orderwire.base import NS_PER_S


class DeadlineTimer:
    """Calls `wake` no later than `next_deadline()`, both in nanoseconds on the clock `now`.

    A timer armed for an earlier deadline is kept, because a spurious wake-up costs less than a new
    timer per message. Event loops also fire slightly early. So `wake` must check what is due, and
    then call `rearm`.
    """

    def __init__(
        self,
        next_deadline: Callable[[], int | None],
        now: Callable[[], int],
        wake: Callable[[], None],
    ) -> None:
        self._next_deadline = next_deadline
        self._now = now
        self._wake = wake
        self._loop = asyncio.get_running_loop()
        self._handle: asyncio.TimerHandle | None = None
        self._closed = False
        self._is_rearming = False
        self.armed_for = 0
        """The deadline for which the timer was last armed."""

    def rearm(self) -> None:
        """Arm the timer if the next deadline has moved earlier or none was pending."""
        deadline = self._next_deadline()
        if deadline is None or (self._handle is not None and self.armed_for <= deadline):
            return
        self.armed_for = deadline
        self.fire_after(max(0, deadline - self._now()) / NS_PER_S)

    def rearm_soon(self) -> None:
        """Call `rearm` once for all inputs of this event-loop iteration."""
        if not self._is_rearming:
            self._is_rearming = True
            self._loop.call_soon(self._rearm_now)

    def _rearm_now(self) -> None:
        self._is_rearming = False
        if not self._closed:
            self.rearm()

    def fire_after(self, delay_s: float) -> None:
        """Replace the pending wake-up without changing `armed_for`."""
        if self._handle is not None:
            self._handle.cancel()
        if not self._closed:
            self._handle = self._loop.call_later(delay_s, self._fire)

    def close(self) -> None:
        """Cancel the timer permanently."""
        self._closed = True
        if self._handle is not None:
            self._handle.cancel()

    def _fire(self) -> None:
        self._handle = None
        self._wake()
