"""Run a relay for each total-order group that has members."""

import asyncio
import logging
import time
from collections.abc import Callable
from contextlib import suppress
from urllib.parse import unquote

from orderwire.messaging.total.sockets.views import ROOT
from orderwire.net.zookeeper.client import ZookeeperClient
from orderwire.net.zookeeper.errors import NoZnode, ZookeeperRefused, ZookeeperUnavailable
from orderwire.server.service import Supervised

_LOG = logging.getLogger(__name__)

POLL_S = 0.25
WATCH_S = 5.0
"""While no group exists, a watch replaces polling. It is renewed after this time."""
IDLE_S = 60.0
"""A relay is stopped once its group has been empty for this long."""
RELAYS_MAX = 64


async def run_relays(client: ZookeeperClient, relay_for: Callable[[str], Supervised]) -> None:
    """Start and stop relays until cancelled."""
    relays: dict[str, Supervised] = {}
    last_used: dict[str, float] = {}
    has_changed = asyncio.Event()
    try:
        while True:
            await asyncio.sleep(POLL_S)
            try:
                if not last_used:
                    await _await_first_group(client, has_changed)
                groups = await _active_groups(client)
            except (NoZnode, ZookeeperUnavailable, ZookeeperRefused):
                continue
            now = time.monotonic()
            for group in groups:
                if group not in relays and len(relays) < RELAYS_MAX:
                    relays[group] = relay_for(group)
                    relays[group].supervise()
                elif group not in last_used:
                    _LOG.warning("group %r gets no relay: %d are running", group, RELAYS_MAX)
                last_used[group] = now
            for group in [name for name, used in last_used.items() if now - used > IDLE_S]:
                del last_used[group]
                if group in relays:
                    await relays.pop(group).stop()
    finally:
        await asyncio.gather(*(relay.stop() for relay in relays.values()))


async def _await_first_group(client: ZookeeperClient, has_changed: asyncio.Event) -> None:
    """Wait for at most `WATCH_S`. Most servers have no group, and TLS makes polling costly."""
    has_changed.clear()
    if await client.exists(ROOT, has_changed.set) and await client.children(ROOT, has_changed.set):
        return
    with suppress(TimeoutError):
        async with asyncio.timeout(WATCH_S):
            await has_changed.wait()


async def _active_groups(client: ZookeeperClient) -> list[str]:
    groups = []
    for name in await client.children(ROOT):
        with suppress(NoZnode, ZookeeperRefused):
            if unquote(name).isprintable() and await client.children(f"{ROOT}/{name}/members"):
                groups.append(unquote(name))
    return groups
