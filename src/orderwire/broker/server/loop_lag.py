"""Measures how long the event loop is too busy to run a timer."""

import asyncio

from orderwire.base import NS_PER_S
from orderwire.broker.server.request_latency import DurationHistogram
from orderwire.net.monitoring.families import Family

_INTERVAL_S = 0.05


class LoopLag:
    """A histogram of a periodic timer's delays. Any request waits as long at that moment."""

    def __init__(self) -> None:
        self._delays = DurationHistogram()
        self._timer: asyncio.TimerHandle | None = None

    def start(self, loop: asyncio.AbstractEventLoop) -> None:
        """Measure until `close`."""

        def fire(due: float) -> None:
            self._delays.observe(int(max(loop.time() - due, 0) * NS_PER_S))
            self.start(loop)

        self.close()
        self._timer = loop.call_later(_INTERVAL_S, fire, loop.time() + _INTERVAL_S)

    def close(self) -> None:
        """Stop measuring."""
        if self._timer is not None:
            self._timer.cancel()

    def family(self) -> Family:
        """Return the histogram."""
        help = "Delay of a timer on the event loop, sampled every 50 ms."
        samples = list(self._delays.samples({}))
        return Family("orderwire_event_loop_lag_seconds", "histogram", help, samples)
