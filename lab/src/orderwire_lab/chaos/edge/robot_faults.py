"""A robot's ordinary days: an address that goes or changes, no network at boot, small buffers."""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from orderwire_lab.chaos.edge.sites import LONG_CUT_S, NOTICE_S, Sites
from orderwire_lab.chaos.rounds import Fault

_OFFLINE_MIN_S = 3.0
"""The camera's writer keeps its frames for half as long."""
_REJOIN_S = 3.0
"""Time for a bridge to notice a new address."""
_LISTING_S = 5.0
"""Time for a bridge to notice that frames have not arrived."""


@asynccontextmanager
async def without_address(sites: Sites, site: str, *, moves: bool = False) -> AsyncIterator[None]:
    """Remove a site's address during the block. If it `moves`, it then gets another one."""
    host = sites.hosts[site]
    began = time.monotonic()
    with host.network.without_address(host.name, moves=moves):
        yield
    await asyncio.sleep(_REJOIN_S)
    sites.journal.record("address", process=site, began=began)


async def lose_address(sites: Sites, fault: Fault) -> None:
    """Take the address away, as a Wi-Fi that drops does. The upload must resume afterwards."""
    site = fault.member
    await sites.catch_up(site)
    async with without_address(sites, site, moves=fault.kind == "change-address"):
        began = time.monotonic()
        await asyncio.sleep(max(fault.seconds, _OFFLINE_MIN_S))
        if fault.seconds > LONG_CUT_S:
            await sites.status(site, lambda each: each["status"] != 200, NOTICE_S)
            sites.journal.record("cut", process=site, began=began)
    await sites.catch_up(site)


async def boot_offline(sites: Sites, fault: Fault) -> None:
    """Start a site before it has the address on which its bridge is to serve metrics."""
    site = fault.member
    async with without_address(sites, site):
        sites.start_device(site)
        sites.start_bridge(site)
        await sites.start_publishing(site)
        await asyncio.sleep(max(fault.seconds / 2, _OFFLINE_MIN_S))
    await sites.ready(site)


async def film(sites: Sites, fault: Fault) -> None:
    """Publish large best-effort frames. The bridge has had small buffers from its start."""
    site = fault.member
    await sites.catch_up(site)
    began = time.monotonic()
    sites.start_node(site, "camera")
    await sites.command(site, "film", "camera")
    await asyncio.sleep(_LISTING_S)
    sites.journal.record("filmed", process=site, began=began)
    await sites.catch_up(site)
