"""Waits after joining: for id conflicts to resolve, and for announcements. Decision 0018."""

import asyncio

from orderwire.messaging.discovery.core.fdp import FdpNode

SEED_SETTLE_S = 0.5
"""A self-assigned id is final after this long without a change of id or a new member."""
SEED_SETTLE_MAX_S = 5.0
"""Limit on that wait. Each new member extends it, because it may reveal a conflict."""
SEED_LOOK_S = 0.05
ANNOUNCEMENTS_S = 3.0
"""The longest wait for existing members' announcements. It outlasts rerouting around one."""
ANNOUNCEMENTS_POLL_S = 0.05
"""The core does not report that it suspects a member, which then need not be waited for."""


async def settle_id(core: FdpNode) -> None:
    """Wait until an id conflict is unlikely. A core that loses its id meanwhile picks another."""
    loop = asyncio.get_running_loop()
    known: tuple[int | None, int] = (None, 0)
    now = quiet_since = loop.time()
    latest = now + SEED_SETTLE_MAX_S
    while core.id is None or now < min(quiet_since + SEED_SETTLE_S, latest):
        await asyncio.sleep(SEED_LOOK_S)
        now = loop.time()
        heard = (core.id, max(known[1], len(core.roster.entries)))
        if heard != known:
            known, quiet_since = heard, now


async def await_announcements(core: FdpNode, news: asyncio.Event) -> None:
    """Wait until the writers and readers of the members listed at joining are known."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + ANNOUNCEMENTS_S
    roster = core.roster
    missing = set(roster.ring) - core.live().keys()
    while missing and loop.time() < deadline:
        news.clear()
        timer = loop.call_later(ANNOUNCEMENTS_POLL_S, news.set)
        await news.wait()
        timer.cancel()
        entries = roster.entries
        missing.intersection_update(roster.ring)
        missing = {each for each in missing if each not in entries or entries[each].map is None}
