"""Waits for a condition that has no event to wait on.

    until = Poller(seconds=20).until                      # await until(lambda: reader.matched)
    until = Poller(seconds=60, interval_s=0.1).blocking   # until(path.exists, "no output file")

Each harness chooses its deadline. Some tests show that a longer timeout of the product is not
needed, so raising a deadline can weaken them.
"""

import asyncio
import inspect
import time
from dataclasses import dataclass


@dataclass(frozen=True, kw_only=True)
class Poller:
    """Both forms return the condition's first true value, or raise AssertionError."""

    seconds: float
    interval_s: float = 0.01
    interval_max_s: float = 0.0
    """The interval doubles up to this, which shortens long waits in virtual time."""

    def blocking(self, condition, what="", seconds=None):
        seconds = self.seconds if seconds is None else seconds
        deadline, intervals = time.monotonic() + seconds, self._intervals()
        while not (result := condition()):
            assert time.monotonic() < deadline, _timed_out(what, seconds)
            time.sleep(next(intervals))
        return result

    async def until(self, condition, what="", seconds=None):
        """Wait in the event loop's time. The condition may be a coroutine function."""
        seconds = self.seconds if seconds is None else seconds
        try:
            async with asyncio.timeout(seconds) as deadline:
                for interval in self._intervals():
                    result = condition()
                    if result := await result if inspect.iscoroutine(result) else result:
                        return result
                    await asyncio.sleep(interval)
        except TimeoutError:
            if not deadline.expired():
                raise
        raise AssertionError(_timed_out(what, seconds))

    def _intervals(self):
        interval = self.interval_s
        while True:
            yield interval
            interval = max(self.interval_s, min(2 * interval, self.interval_max_s))


def _timed_out(what, seconds):
    return f"timed out after {seconds} s: {what or 'the condition is still false'}"
