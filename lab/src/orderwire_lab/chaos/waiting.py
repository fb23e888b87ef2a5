"""Waits for conditions that have no event, and the error of a run that cannot continue."""

import asyncio
import time
from collections.abc import Callable

from orderwire.base import OrderwireError


class ChaosFailed(OrderwireError):
    """The run cannot start, or the cluster did not recover."""


async def until(condition: Callable[[], object], seconds: float, pause_s: float = 0.05) -> bool:
    """Poll a condition, using at most a tenth of a core. Return whether it became true in time."""
    deadline = time.monotonic() + seconds
    while True:
        cpu_s = time.process_time()
        if condition():
            return True
        if time.monotonic() > deadline:
            return False
        await asyncio.sleep(max(pause_s, 9 * (time.process_time() - cpu_s)))


def block_until(condition: Callable[[], object], seconds: float, pause_s: float = 0.1) -> bool:
    """Poll a condition without an event loop. Return whether it became true in time."""
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(pause_s)
    return True
