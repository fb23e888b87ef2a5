"""One round: start the sites, inject faults, wait for the tables, and check them."""

import asyncio
import shutil
import time
from collections.abc import Iterator
from contextlib import contextmanager

import msgspec

from orderwire.chaos.edge import checker
from orderwire.chaos.edge.clock_faults import ClockFault
from orderwire.chaos.edge.deployment import INGEST_S, Deployment
from orderwire.chaos.edge.faults import inject
from orderwire.chaos.edge.history import DEAD_LETTERS, Row, Site
from orderwire.chaos.edge.log import Log
from orderwire.chaos.edge.plan import CLOCK_FAULTS, Plan
from orderwire.chaos.edge.sites import Sites, StuckError
from orderwire.chaos.pubsub.checker import Violation
from orderwire.chaos.pubsub.run import RoundResult
from orderwire.chaos.status import ChaosFailed

_POLL_S = 1.0


class Round:
    """Needs the hosts of its slot until `exercise` returns."""

    def __init__(self, plan: Plan, deployment: Deployment, slot: int) -> None:
        self._plan, self._deployment, self._began = plan, deployment, time.monotonic()
        self._folder = deployment.servers.folder / f"round-{plan.number}"
        self._sites = Sites(plan, deployment.servers, self._folder, slot)
        (self._folder / "plan.json").write_bytes(msgspec.json.encode(plan))
        self._log = Log(plan, deployment, self._sites.journal)
        self._violations: list[Violation] = []
        self._rows: list[Row] = []
        self.checked_rows = 0

    @contextmanager
    def _recovering(self) -> Iterator[None]:
        try:
            yield
        except* StuckError as errors:
            self._violations += [Violation("recovery", str(each)) for each in _leaves(errors)]
        except* ChaosFailed as errors:
            raise _leaves(errors)[0] from None

    async def exercise(self) -> None:
        """Run the sites through the faults, and stop them when their messages are in the log."""
        sites = self._sites
        for fault in self._plan.having("wrong-clock").values():
            ClockFault(sites, fault).set_wrong()
        sites.start_mosquitto()
        with self._recovering():
            async with asyncio.TaskGroup() as group:
                for site in self._plan.sites:
                    group.create_task(self._start(site))
            await sites.save_sessions()
            await inject(sites, self._deployment)
        if not self._violations:
            await asyncio.gather(*map(self._finish, self._plan.sites))
        await sites.stop_bridges()
        sites.destroy()
        await self._log.stop_following()

    async def _start(self, site: str) -> None:
        self._sites.start_device(site)
        self._sites.start_bridge(site)
        await self._sites.ready(site)
        await self._sites.command(site, "start")
        await self._sites.forwards(site)

    async def _finish(self, site: str) -> None:
        with self._recovering():
            await self._sites.ready(site)
            await self._sites.command(site, "start")
            await self._sites.forwards(site)  # DDS reveals a gap with the next sample
            await self._sites.command(site, "stop")
            await self._sites.uploaded(site)

    async def check(self) -> RoundResult:
        """Wait for retention and the ingest, and apply the rules. A valid round is deleted."""
        plan = self._plan
        if plan.having("kill-ingest") and (restart := self._deployment.ingest_restart):
            await asyncio.shield(restart)
        if plan.having(*CLOCK_FAULTS):
            with self._recovering():
                starts = await self._log.starts_after_retention()
                for site in plan.sites:
                    self._sites.journal.record("retention", process=site, starts=starts)
        with self._recovering():
            await self._wait_for_tables()
        found = self._survey()
        self._violations += [Violation(*each) for each in checker.check(found, self._rows)]
        if self._violations:
            (self._folder / "rows.json").write_bytes(msgspec.json.encode(self._rows))
        else:
            shutil.rmtree(self._folder)
            topics = [*plan.kafka_prefixes, plan.canary_topic]
            await self._deployment.servers.admin("delete-prefixed", topics)
        return RoundResult(
            number=plan.number,
            encrypted=False,
            faults=plan.faults,
            seconds=round(time.monotonic() - self._began, 1),
            counts=_counts(found),
            violations=self._violations,
        )

    def _survey(self) -> list[Site]:
        events = self._sites.events()
        return [
            Site(each, self._plan.prefix(each), events, self._rows) for each in self._plan.sites
        ]

    async def _wait_for_tables(self) -> None:
        began, unarrived = time.monotonic(), ["the tables have no rows"]
        while unarrived:
            if time.monotonic() > max(began, self._deployment.killed_at) + INGEST_S:
                raise StuckError("; ".join(unarrived))
            await asyncio.sleep(_POLL_S)
            tables = await self._deployment.rows()
            own = tables.get(self._folder.name, [])
            rows = own + tables.get(DEAD_LETTERS, [])
            if len(rows) != len(self._rows):
                self._rows, self.checked_rows = rows, len(own)
                # The last messages of a site that got stuck will never arrive.
                awaited = Site.uningested if self._violations else Site.unarrived
                unarrived = [text for site in self._survey() for text in awaited(site)]
            self._deployment.check_ingest()

    def close(self) -> None:
        """End the round's processes and clients."""
        self._sites.destroy()
        self._log.close()


def _leaves(error: BaseException) -> list[BaseException]:
    if isinstance(error, BaseExceptionGroup):
        return [leaf for each in error.exceptions for leaf in _leaves(each)]
    return [error]


def _counts(sites: list[Site]) -> dict[str, int]:
    return {
        "published": sum(len(each.published) for each in sites),
        "in_tables": sum(len(each.copies) for each in sites),
        "missing": sum(len(each.missing) for each in sites),
        "reported_lost": sum(each.reported for each in sites),
        "duplicates": sum(len(rows) - 1 for each in sites for rows in each.copies.values()),
        "dead_letters": sum(each.dead[e["crc"]] for each in sites for e in each.of["undecodable"]),
        "not_sent_back": sum(each.looped for each in sites),
        "clock_steps": sum(len(each.of["clock"]) for each in sites),
        "corrupt_files": sum(len(each.of["damage"]) for each in sites),
        "lost_to_corruption": sum(len(each.corrupt - each.copies.keys()) for each in sites),
        "bytes_on_return": sum(e["bytes"] for each in sites for e in each.of["transfer"]),
    }
