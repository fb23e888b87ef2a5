"""Incidents at the black box's site that are easy to miss, some while it has no address.

Each records when a window is due, whatever the bridge makes of it.
"""

import asyncio
import time
from contextlib import AbstractAsyncContextManager, nullcontext
from random import Random

from orderwire.base import stream
from orderwire_lab.chaos.edge.plan import ALARM, BLACK_BOX, WINDOW_S
from orderwire_lab.chaos.edge.robot_faults import without_address
from orderwire_lab.chaos.edge.ros import LEASE_S
from orderwire_lab.chaos.edge.sites import Sites
from orderwire_lab.chaos.edge.window_faults import SETTLE_S
from orderwire_lab.chaos.rounds import Fault

_INCARNATIONS = 3
_OFFLINE_SHARE = 0.3
_REPEAT_S = 0.5
_FAILURES_S = 2 * WINDOW_S + 2, SETTLE_S
"""How long each is reported. No frame between their windows is requested."""
_OVERLAPS = (
    (["gps=2 motor=0"], ["gps=0 motor=2"]),
    (["gps=2", "motor=0"], ["motor=2", "gps=2"]),
)
"""The repeated messages of a first failure, and then those of a second.

The GPS recovers as the motor fails, or it stays broken and each message has one component.
"""


async def respawn_driver(sites: Sites, fault: Fault) -> None:
    """Restart a driver with a latched topic, after crashes or stops, and then raise an alarm."""
    rng = stream(fault.seed, "driver")
    missed_at = 0.0
    for number in range(_INCARNATIONS):
        if number and rng.random() < 0.5:
            await sites.stop_node(BLACK_BOX, "driver")
        elif number:
            await sites.stop_node(BLACK_BOX, "driver", kill=True)
            missed_at = time.monotonic() + LEASE_S
            sites.journal.record("vanished", process=BLACK_BOX, until=missed_at)
        sites.start_node(BLACK_BOX, "driver")
        await sites.command(BLACK_BOX, f"calibrate {number}", "driver")
    await asyncio.sleep(missed_at - time.monotonic())
    await sites.command(BLACK_BOX, "join", "subscriber")
    async with _maybe_offline(sites, rng):
        await asyncio.sleep(WINDOW_S)
        await _cause(sites, ALARM, "device", is_latched=True)
        await asyncio.sleep(SETTLE_S)
    await sites.stop_node(BLACK_BOX, "driver")
    await sites.catch_up(BLACK_BOX)


async def busy_node(sites: Sites, fault: Fault) -> None:
    """Raise an alarm of a type whose node never answers the request for its definition."""
    await asyncio.sleep(WINDOW_S)
    sites.start_node(BLACK_BOX, "watchdog")
    await sites.command(BLACK_BOX, "watch", "watchdog")
    async with _maybe_offline(sites, stream(fault.seed, "watchdog")):
        await _cause(sites, "bark", "watchdog")
        await asyncio.sleep(SETTLE_S)
    await sites.stop_node(BLACK_BOX, "watchdog")
    await sites.catch_up(BLACK_BOX)


async def second_failure(sites: Sites, fault: Fault) -> None:
    """Report a failure for longer than its window lasts, and then that of another component."""
    rng = stream(fault.seed, "failures")
    sites.start_node(BLACK_BOX, "diagnostics")
    await sites.command(BLACK_BOX, "diagnose gps=0 motor=0", "diagnostics")
    await asyncio.sleep(WINDOW_S)
    async with _maybe_offline(sites, rng):
        for (first, *others), seconds in zip(rng.choice(_OVERLAPS), _FAILURES_S, strict=True):
            await _cause(sites, f"diagnose {first}", "diagnostics")
            ends_at = time.monotonic() + seconds
            while time.monotonic() < ends_at:
                for items in (*others, first):
                    await asyncio.sleep(_REPEAT_S)
                    await sites.command(BLACK_BOX, f"diagnose {items}", "diagnostics")
    await sites.stop_node(BLACK_BOX, "diagnostics")
    await sites.catch_up(BLACK_BOX)


async def _cause(sites: Sites, command: str, node: str, *, is_latched: bool = False) -> None:
    """Have a node publish a message that must open a window."""
    start_ns = time.time_ns()
    await sites.command(BLACK_BOX, command, node)
    times = {"start_ns": start_ns, "end_ns": time.time_ns()}
    sites.journal.record("incident", process=BLACK_BOX, is_latched=is_latched, **times)


def _maybe_offline(sites: Sites, rng: Random) -> AbstractAsyncContextManager[None]:
    return without_address(sites, BLACK_BOX) if rng.random() < _OFFLINE_SHARE else nullcontext()
