"""Triggers and fetches at the black box's site, amid outages, kills, reboots and corruption."""

import asyncio
import time
from contextlib import AbstractContextManager, nullcontext
from random import Random

from orderwire.base import NS_PER_MS, stream
from orderwire_lab.chaos.edge.damage import corrupt
from orderwire_lab.chaos.edge.plan import ALARM, BLACK_BOX, WINDOW_S
from orderwire_lab.chaos.edge.sites import Sites, StuckError
from orderwire_lab.chaos.rounds import Fault

_INTERRUPTIONS = ("none", "stop", "kill", "reboot", "corrupt")
_TURN_FRAMES = 60
"""This many frames of a flood overwrite everything that is not pinned."""
SETTLE_S = WINDOW_S + 1.5


async def trigger(sites: Sites, fault: Fault) -> None:
    """Raise overlapping alarms, interrupt the bridge at once, and turn the ring."""
    rng = stream(fault.seed, "trigger")
    await asyncio.sleep(SETTLE_S)
    with _maybe_cut_off(sites, rng):
        for _ in range(rng.choice([1, 2, 3])):
            await sites.command(BLACK_BOX, ALARM)
            await asyncio.sleep(fault.seconds / 4)
        await _interrupt(sites, rng)
        await asyncio.sleep(SETTLE_S)
        await _wrap_ring(sites)
    if rng.random() < 0.5:  # during the upload
        await sites.ready(BLACK_BOX)
        await _interrupt(sites, rng)
    await sites.catch_up(BLACK_BOX)


async def fetch(sites: Sites, fault: Fault) -> None:
    """Request the later half of a window, and then all of it. Some requests come too late."""
    rng = stream(fault.seed, "fetch")
    await sites.catch_up(BLACK_BOX)
    start_ns = time.time_ns()
    await asyncio.sleep(2 * WINDOW_S)
    end_ns = time.time_ns()
    if is_late := rng.random() < 0.3:
        await _wrap_ring(sites)
    await sites.command(BLACK_BOX, "trickle")  # so that a slow command is not too late
    sites.journal.record(
        "fetch", process=BLACK_BOX, start_ns=start_ns, end_ns=end_ns, is_late=is_late
    )
    with _maybe_cut_off(sites, rng):
        await _request(sites, (start_ns + end_ns) // 2, end_ns, "--no-wait")
        await asyncio.sleep(fault.seconds)
        await _interrupt(sites, rng)
    is_complete = await _request(sites, start_ns, end_ns, "--wait")
    if is_late and is_complete:
        raise StuckError("`fleet fetch` calls an overwritten window of the blackbox complete")
    await sites.command(BLACK_BOX, "start")
    await sites.forwards(BLACK_BOX)


def _maybe_cut_off(sites: Sites, rng: Random) -> AbstractContextManager[None]:
    return sites.hosts[BLACK_BOX].cut_off() if rng.random() < 0.6 else nullcontext()


async def _interrupt(sites: Sites, rng: Random) -> None:
    how, host, began = rng.choice(_INTERRUPTIONS), sites.hosts[BLACK_BOX], time.monotonic()
    if how == "none":
        return
    async with sites.bridge_down(BLACK_BOX, kill=how != "stop"):
        if how == "reboot":
            host.boot()
        elif how == "corrupt" and (fields := corrupt(next(host.spool.glob("*/ring")), rng)):
            sites.journal.record("damage", process=BLACK_BOX, began=began, **fields)


async def _wrap_ring(sites: Sites) -> None:
    await sites.command(BLACK_BOX, "flood")
    first = await sites.status(BLACK_BOX, lambda each: each["status"])
    if not (
        first
        and await sites.status(BLACK_BOX, lambda it: it["kept"] > first["kept"] + _TURN_FRAMES)
    ):
        raise StuckError("the blackbox's bridge keeps no frames")
    await sites.command(BLACK_BOX, "start")


async def _request(sites: Sites, start_ns: int, end_ns: int, option: str) -> bool:
    """Run `fleet fetch`, and return whether the window is complete."""
    arguments = ["fleet", "fetch", sites.plan.prefix(BLACK_BOX), option]
    arguments += [f"--start={start_ns // NS_PER_MS}", f"--end={end_ns // NS_PER_MS}"]
    result = await sites.operate(arguments, "`fleet fetch` does not finish at the blackbox")
    return bool(result["complete"])
