"""Drives the members through the phases of the conference: join, talk, quiesce and leave."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Any, TypeAlias

import msgspec

from orderwire.demo.children import Child
from orderwire.demo.script import MEMBER_NAMES
from orderwire.demo.settings import (
    DOMAIN,
    GUEST,
    LIFETIME_MS,
    GuestSettings,
    MemberSettings,
    settle_s,
)
from orderwire.demo.sightings import VIEW, DiscoverySightings, DiscoveryTimes
from orderwire.messaging.discovery.core.bootstrap import BootstrapServer
from orderwire.messaging.discovery.core.settings import BootstrapSettings
from orderwire.messaging.discovery.sockets.host import DiscoveryHost, monotonic_now
from orderwire.messaging.discovery.sockets.transport import DiscoveryTransport
from orderwire.net.impairment import Impairment

READY_SECONDS_MAX = 40.0
TALK_SECONDS_MAX = 150.0
LEAVE_SECONDS_MAX = 30.0
VISIT_S = 2.0
"""How long the conference runs before the guest is killed, and at least after its restart."""

SETTLE_S = 1.0 + settle_s()
"""The time after the guest's restart by which every member's discovery view must be correct."""

Start: TypeAlias = Callable[[str, bool], Awaitable[Child]]


class Conference:
    """The members' processes."""

    def __init__(
        self, members: list[Child], domain: DiscoveryHost[Any, Any], guest: Child, start: Start
    ) -> None:
        self._members = members
        self._domain = domain
        self._guest = guest
        self._start = start
        self._listens = ""
        self._guest_id = -1
        self._settled_at = 0.0
        self._quiet = False
        self._early_replies: dict[str, dict[str, int]] = {}
        self.received: list[dict[str, int]] = []
        """After `leave`: messages that each application read, by member id and group."""
        self.read_live = 0
        """After `leave`: persistent chat messages that their room's next speaker read."""
        self._progress: dict[str, tuple[int, int]] = {}
        self._sightings = DiscoverySightings([child.name for child in members], GUEST)

    @classmethod
    async def gather(
        cls,
        *,
        run: str,
        count: int,
        brokers: str,
        text_path: Path | None,
        impairment: Impairment,
        folder: Path,
        started: list[Child],
        names: Sequence[str] = MEMBER_NAMES,
    ) -> "Conference":
        """Start the members and the guest. Each joins `started` at once, so it can be stopped."""
        names = list(names[:count])
        domain = await open_domain(DOMAIN)
        members = []
        for me, name in enumerate(names):
            settings = MemberSettings(
                run=run,
                me=me,
                members=names,
                bootstrap=domain.address,
                brokers=brokers,
                text_path=None if text_path is None else str(text_path.resolve()),
                impairment=msgspec.structs.replace(impairment, seed=impairment.seed + me),
            )
            child = await Child.start(name, "orderwire.demo.member", settings, folder)
            started.append(child)
            members.append(child)

        async def start(listen: str, listens: bool) -> Child:
            visit = GuestSettings(
                name=GUEST,
                me=count,
                bootstrap=domain.address,
                listen=listen,
                listens=listens,
                run=run,
                brokers=brokers,
                impairment=msgspec.structs.replace(impairment, seed=impairment.seed + count),
            )
            guest = await Child.start(GUEST, "orderwire.demo.guest", visit, folder)
            started.append(guest)
            return guest

        return cls(members, domain, await start("127.0.0.1:0", False), start)

    async def close(self) -> None:
        """Stop the discovery domain's bootstrap server."""
        await self._domain.close()

    @property
    def discovery(self) -> DiscoveryTimes:
        """How long the members took to discover each other and the restarted guest."""
        return self._sightings.found()

    def early_replies(self, group: str) -> int:
        """Return how often a member has read a reply before the message that it answers."""
        return sum(counts[group] for counts in self._early_replies.values())

    async def ready(self) -> None:
        """Wait until all writers have matched their readers and the guest has joined."""
        if not self._listens:
            await self._all("ready", READY_SECONDS_MAX)
            there = await self._guest.wait_for("there", READY_SECONDS_MAX)
            self._listens, self._guest_id = there["listens"], there["id"]

    async def talk(self, tell: Callable[[int, int], None]) -> None:
        """Run the whole script. `tell` receives the running totals of messages sent and read."""
        await self.ready()
        await self._order("talk")

        async def finish(child: Child) -> None:
            def on_progress(answer: dict[str, Any]) -> None:
                if self._record_observations(answer):
                    return
                self._progress[child.name] = (answer["said"], answer["read"])
                said, read = zip(*self._progress.values(), strict=True)
                tell(sum(said), sum(read))

            on_progress(await child.wait_for("finished", TALK_SECONDS_MAX, on_progress))

        await asyncio.gather(self._visit_again(), *(finish(child) for child in self._members))

    async def _visit_again(self) -> None:
        """Kill the guest in the middle of the talk, and start it again at the same address."""
        await asyncio.sleep(VISIT_S)
        self._guest.kill()
        # A killed process cannot trace its own end, but the audit needs that event.
        await self._members[0].send({"do": "gone", "id": self._guest_id})
        self._guest = await self._start(self._listens, True)
        there = await self._guest.wait_for("there", READY_SECONDS_MAX)
        self._sightings.restarted(there["since"])
        self._settled_at = time.monotonic() + SETTLE_S
        await asyncio.sleep(VISIT_S)

    def _record_observations(self, answer: dict[str, Any]) -> bool:
        """Record a member's early replies and discovery view. Return whether it sent a view."""
        if "early_replies" in answer:
            self._early_replies[answer["member"]] = answer["early_replies"]
        if answer["is"] != VIEW:
            return False
        self._sightings.add({name: answer[name] for name in answer if name != "is"})
        return True

    async def quiesce(self) -> None:
        """Stop sending, and wait until every message has been delivered or has expired."""
        if not self._quiet:
            self._quiet = True
            await self._order("quiet")
            await self._all("quiet", LEAVE_SECONDS_MAX)
            await asyncio.sleep(2 * LIFETIME_MS / 1_000)

    async def leave(self) -> None:
        """Quiesce, then let the members and the guest leave.

        They leave only once the guest has been back long enough that every discovery view must be
        correct.
        """
        await self.quiesce()
        await asyncio.sleep(max(0.0, self._settled_at - time.monotonic()))
        await self._order("leave")
        await self._guest.send({"do": "leave"})
        for child in (*self._members, self._guest):
            left = await child.wait_for("left", LEAVE_SECONDS_MAX, self._record_observations)
            self._record_observations(left)
            self.received.append(left["received"])
            self.read_live += left.get("read_live", 0)

    async def _order(self, what: str) -> None:
        for child in self._members:
            await child.send({"do": what})

    async def _all(self, what: str, seconds: float) -> list[dict[str, Any]]:
        return await asyncio.gather(
            *(child.wait_for(what, seconds, self._record_observations) for child in self._members)
        )


async def open_domain(name: str) -> DiscoveryHost[Any, Any]:
    """Start the bootstrap server of a discovery domain."""
    transport = await DiscoveryTransport.open("127.0.0.1:0", domain=name)
    server = BootstrapServer(BootstrapSettings(), monotonic_now(), epoch=int(time.time()))
    return DiscoveryHost(server, transport, lambda indication: None)
