"""The deadline that all waits share, and waits for a condition that has no event to wait on.

    process.wait(DEADLINE_S)
    until = Poller().until                    # await until(lambda: reader.matched)
    until = Poller(interval_s=0.1).blocking   # until(path.exists, "no output file")

To show that a timeout of the product is not needed, set it to `NEVER_S`. Only a wait in virtual
time, or in a test that runs alone, may have a deadline of its own.
"""

import asyncio
import math
from dataclasses import dataclass

from orderwire_lab.chaos import waiting

DEADLINE_S = 300
"""How long any wait may take. It ends a test that hangs, and says nothing about speed."""
NEVER_S = 3_600
"""A timeout that no test waits for."""


@dataclass(frozen=True, kw_only=True)
class Poller:
    """Both forms return the condition's first true value, or raise AssertionError."""

    seconds: float = DEADLINE_S
    interval_s: float = 0.01
    interval_max_s: float = 0.0
    """The interval doubles up to this, which shortens long waits in virtual time."""

    def blocking(self, condition, what="", seconds=None):
        seconds = self.seconds if seconds is None else seconds
        for _ in waiting.attempts(seconds, self.interval_s, self.interval_max_s):
            if result := condition():
                return result
        raise AssertionError(_timed_out(what, seconds))

    async def until(self, condition, what="", seconds=None):
        """Wait in the event loop's time. The condition may be a coroutine function."""
        seconds = self.seconds if seconds is None else seconds
        try:
            async with asyncio.timeout(seconds) as deadline:
                intervals = self.interval_s, self.interval_max_s
                return await waiting.until(condition, math.inf, *intervals, core_share=1)
        except TimeoutError:
            if not deadline.expired():
                raise
        raise AssertionError(_timed_out(what, seconds))


def _timed_out(what, seconds):
    return f"timed out after {seconds} s: {what or 'the condition is still false'}"
