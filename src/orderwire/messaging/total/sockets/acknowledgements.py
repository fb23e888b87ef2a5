"""Lets a relay forward the acknowledgements of a message together.

A message is delivered once all its destinations have acknowledged it, so the first
acknowledgements are of no use without the last. Forwarded one by one, those of n members would
take n² datagrams.
"""

import asyncio
from collections.abc import Callable

WAIT_S = 0.001
"""How long an acknowledgement waits for the others."""


class Acknowledgements:
    """Decides when the relay sends the PDUs that it has collected. Messages never wait."""

    def __init__(self, flush: Callable[[], None]) -> None:
        self._flush = flush
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        self._audience = 0
        """The destinations of the last messages sent, as a bit mask."""
        self._awaited = 0
        """Those of them that have sent nothing since."""
        self._next_audience = 0
        self._is_mixed = False
        """Whether other members are active too. They must not wait for this audience."""

    def received(self, member: int, destinations: int) -> None:
        """Account for a PDU. `destinations` is negative unless it is a message."""
        self._awaited &= ~(1 << member)
        if destinations < 0:
            self._is_mixed |= not self._audience >> member & 1
            return
        if self._next_audience:
            self._is_mixed |= destinations != self._next_audience
        elif self._awaited:
            self._is_mixed |= destinations != self._audience
        self._next_audience = destinations

    def settle(self) -> None:
        """Send the collected PDUs, now or when the awaited members have responded."""
        if self._next_audience or self._is_mixed or not self._awaited:
            self.send()
        elif self._timer is None:
            self._timer = self._loop.call_later(WAIT_S, self.send)

    def send(self) -> None:
        """Send the collected PDUs now."""
        self._flush()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._audience = self._next_audience or self._audience
        self._awaited = 0 if self._is_mixed else self._next_audience
        self._next_audience, self._is_mixed = 0, False
