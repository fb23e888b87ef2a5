"""Waits for conditions that have no event, for chaos runs and tests.

It imports only the standard library, because the tests' ROS 2 nodes have no Orderwire.
"""

import asyncio
import inspect
import time
from collections.abc import Callable, Iterator
from typing import Any


def attempts(seconds: float, pause_s: float = 0.1, pause_max_s: float = 0.0) -> Iterator[None]:
    """Yield at once, and after each pause until the time is up. Pauses double up to their limit."""
    deadline = time.monotonic() + seconds
    yield
    while time.monotonic() <= deadline:
        time.sleep(pause_s)
        pause_s = _doubled(pause_s, pause_max_s)
        yield


def block_until(condition: Callable[[], object], seconds: float, pause_s: float = 0.1) -> bool:
    """Poll a condition without an event loop. Return whether it became true in time."""
    return any(condition() for _ in attempts(seconds, pause_s))


async def until(
    condition: Callable[[], Any],
    seconds: float,
    pause_s: float = 0.05,
    pause_max_s: float = 0.0,
    core_share: float = 0.1,
) -> Any:
    """Return the first true value of a function or coroutine function, or else its last value.

    Pauses are as in `attempts`, or longer if polling would use more than this share of a core.
    """
    deadline = time.monotonic() + seconds
    while True:
        cpu_s = time.process_time()
        if inspect.iscoroutine(result := condition()):
            result = await result
        if result or time.monotonic() > deadline:
            return result
        await asyncio.sleep(max(pause_s, (1 / core_share - 1) * (time.process_time() - cpu_s)))
        pause_s = _doubled(pause_s, pause_max_s)


def _doubled(pause_s: float, pause_max_s: float) -> float:
    return max(pause_s, min(2 * pause_s, pause_max_s))
