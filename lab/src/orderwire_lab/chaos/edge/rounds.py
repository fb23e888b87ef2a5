"""One round: start the sites, inject faults, wait for the tables, and check them."""

import asyncio
import math
import time
from collections.abc import Iterator
from contextlib import AsyncExitStack, contextmanager
from pathlib import Path

import msgspec

from orderwire_lab.chaos.edge import checker, gap_checker, reference_checker, window_checker
from orderwire_lab.chaos.edge.clock_faults import ClockFaultPlan
from orderwire_lab.chaos.edge.deployment import INGEST_S, EdgeDeployment
from orderwire_lab.chaos.edge.faults import inject
from orderwire_lab.chaos.edge.gap_checker import ReportedGap
from orderwire_lab.chaos.edge.history import DEAD_LETTERS, Event, LakeRow, Site
from orderwire_lab.chaos.edge.log import LogObserver
from orderwire_lab.chaos.edge.plan import CAMERA, CLOCK_FAULTS, EdgePlan
from orderwire_lab.chaos.edge.robot_faults import boot_offline
from orderwire_lab.chaos.edge.saved_windows import save_windows
from orderwire_lab.chaos.edge.silent_faults import RemovalFault
from orderwire_lab.chaos.edge.sites import Sites, StuckError
from orderwire_lab.chaos.errors import ChaosFailed
from orderwire_lab.chaos.rounds import RoundResult, Violation

_POLL_S = 1.0
_SHOWN_LINES_MAX = 40


class EdgeRound:
    """Runs and checks one round. It needs the hosts of its slot until `exercise` returns."""

    def __init__(self, plan: EdgePlan, deployment: EdgeDeployment, slot: int) -> None:
        self._plan = plan
        self._deployment = deployment
        self._began = time.monotonic()
        self._folder = deployment.servers.folder / plan.name
        self._sites = Sites(plan, deployment.servers, self._folder, slot)
        self._log = LogObserver(plan, deployment, self._sites.journal)
        self._violations: list[Violation] = []
        self._rows: list[LakeRow] = []
        self._gaps: list[ReportedGap] = []
        self._removals = {
            site: RemovalFault(self._sites, fault)
            for site, fault in plan.having("remove-records").items()
        }
        self._stopped_at = 0.0
        """When the sites were stopped, in seconds since 1970."""
        self.checked_rows = 0
        self.diagnosis = ""

    @contextmanager
    def _recovering(self) -> Iterator[None]:
        try:
            yield
        except* StuckError as errors:
            self._violations += [("recovery", str(each)) for each in _leaves(errors)]
        except* ChaosFailed as errors:
            raise _leaves(errors)[0] from None

    async def exercise(self) -> None:
        """Run the sites through the faults, and stop them when their messages are in the log."""
        async with AsyncExitStack() as proxies:
            for removal in self._removals.values():
                await proxies.enter_async_context(removal.intercepting())
            await self._run_sites()

    async def _run_sites(self) -> None:
        sites = self._sites
        for fault in self._plan.having("wrong-clock").values():
            ClockFaultPlan(sites, fault).set_wrong()
        sites.start_mosquitto()
        with self._recovering():
            async with asyncio.TaskGroup() as group:
                for site in self._plan.sites:
                    group.create_task(self._start(site))
            await sites.save_sessions()
            await inject(sites, self._deployment, self._removals)
        # Another round's outage would leave a bridge's last status in its spool for good.
        async with self._deployment.without_outage():
            if not self._violations:
                await asyncio.gather(*map(self._finish, self._plan.sites))
            await sites.stop_bridges()
        self._stopped_at = time.time()
        sites.destroy()
        await self._log.stop_following()

    async def _start(self, site: str) -> None:
        if fault := self._plan.having("boot-offline").get(site):
            await boot_offline(self._sites, fault)
        else:
            self._sites.start_device(site)
            self._sites.start_bridge(site)
            await self._sites.ready(site)
            await self._sites.start_publishing(site)
        await self._sites.forwards(site)

    async def _finish(self, site: str) -> None:
        with self._recovering():
            await self._sites.ready(site)
            await self._sites.command(site, "start")
            await self._sites.forwards(site)  # DDS reveals a gap with the next sample
            if removal := self._removals.get(site):
                await removal.remove_last()
            await self._sites.command(site, "stop")
            await self._sites.uploaded(site)

    async def check(self) -> RoundResult:
        """Wait for retention and the ingest, and apply the rules."""
        plan = self._plan
        if plan.having("kill-ingest") and (restart := self._deployment.ingest_restart):
            await asyncio.shield(restart)
        if plan.having(*CLOCK_FAULTS):
            with self._recovering():
                starts = await self._log.starts_after_retention()
                for site in plan.sites:
                    self._sites.journal.record("retention", process=site, starts=starts)
        if not self._violations:
            with self._recovering():
                await save_windows(self._sites)
        with self._recovering():
            await self._wait_for_tables()
        found = self._survey()
        if not self._violations:  # a site that got stuck may still have a backlog
            with self._recovering():
                await self._wait_for_gaps()
                self._check_gaps(found)
        self._violations += checker.check(found, self._rows) + reference_checker.check(found)
        if self._violations:
            self.diagnosis = keep_evidence(
                self._folder, found, self._rows, self._gaps, self._violations
            )
        else:
            topics = [*plan.kafka_prefixes, plan.canary_topic]
            await self._deployment.servers.admin("delete-prefixed", topics)
        return RoundResult(
            number=plan.number,
            faults=plan.faults,
            seconds=round(time.monotonic() - self._began, 1),
            counts=_counts(found) | _gap_counts(self._gaps),
            violations=self._violations,
        )

    def _survey(self) -> list[Site]:
        return survey(self._plan, self._sites.events(), self._rows)

    async def _wait_for_gaps(self) -> None:
        """Wait for a report from after the bridges' end, in which nothing of theirs is pending."""
        deployment = self._deployment
        began = time.monotonic()
        sources = {self._plan.prefix(site) for site in self._plan.sites}
        while True:
            report = await deployment.reports.shared()
            self._gaps = [gap for gap in report.gaps if gap.source in sources]
            is_pending = any(gap.state == "pending" for gap in self._gaps)
            is_late = time.monotonic() > max(began, deployment.killed_at) + INGEST_S
            if report.as_of > self._stopped_at and (is_late or not is_pending):
                return
            if is_late:
                raise StuckError(f"the ingest has read no status records for {INGEST_S:g} s")
            deployment.check_ingest()

    def _check_gaps(self, sites: list[Site]) -> None:
        found = window_checker.check(sites, self._gaps)
        for site in sites:
            for losses in self._deployment.reports.losses[site.prefix]:
                found = found or gap_checker.check_interim(site, list(losses))
        self._violations += found

    async def _wait_for_tables(self) -> None:
        began = time.monotonic()
        unarrived = ["the tables have no rows"]
        while unarrived:
            if time.monotonic() > max(began, self._deployment.killed_at) + INGEST_S:
                raise StuckError("; ".join(unarrived))
            await asyncio.sleep(_POLL_S)
            tables = await self._deployment.rows()
            own = tables.get(self._folder.name, [])
            rows = own + tables.get(DEAD_LETTERS, [])
            if len(rows) != len(self._rows):
                self._rows = rows
                self.checked_rows = len(own)
                # The last messages of a site that got stuck will never arrive.
                awaited = Site.uningested if self._violations else Site.unarrived
                unarrived = [text for site in self._survey() for text in awaited(site)]
            self._deployment.check_ingest()

    def close(self) -> None:
        """End the round's processes and clients."""
        self._sites.destroy()
        self._log.close()


def survey(plan: EdgePlan, events: list[Event], rows: list[LakeRow]) -> list[Site]:
    """Divide a round's events and rows among its sites."""
    return [Site(each, plan.prefix(each), events, rows) for each in plan.sites]


def keep_evidence(
    folder: Path,
    sites: list[Site],
    rows: list[LakeRow],
    gaps: list[ReportedGap],
    violations: list[Violation],
) -> str:
    """Save an invalid round's rows and timeline, and return the part to print."""
    timelines = {site.name: gap_checker.explain(site, gaps) for site in sites}
    (folder / "rows.json").write_bytes(msgspec.json.encode(rows))
    shown = [f"{rule}: {text}" for rule, text in violations]
    for name, lines in timelines.items():
        path = folder / f"{name}-timeline.txt"
        path.write_text("".join(f"{line}\n" for line in lines))
        if any(name in text for _, text in violations):
            shown += lines[:_SHOWN_LINES_MAX]
            if len(lines) > _SHOWN_LINES_MAX:
                shown.append(f"the rest is in {path}")
    return "\n".join(f"  {line}" for line in shown)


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
        "lost_with_spools": sum(len(each.deleted - each.removed.keys()) for each in sites),
        "removed_by_proxy": sum(len(each.removed) for each in sites),
        "lost_in_restores": sum(len(each.rolled_back - each.copies.keys()) for each in sites),
        "lost_in_short_queues": sum(len(each.missing) for each in sites if each.has_short_queue),
        "lost_by_mosquitto": sum(it.server_may_lack(e) for it in sites for e in it.missing),
        "missed_by_viewers": sum(e["count"] for each in sites for e in each.of["viewer-lost"]),
        "excluded_viewers": sum(len(each.of["viewer-excluded"]) for each in sites),
        "rows_of_windows": sum(CAMERA in key for it in sites if it.has_ring for key in it.copies),
        "got_by_subscribers": sum(len(each.of["received"]) for each in sites),
        "got_without_address": sum(len(reference_checker.got_offline(each)) for each in sites),
        "large_frames_lost": sum(e["fate"] == "frame" for each in sites for e in each.missing),
        "saved_windows": sum(len(each.of["saved"]) for each in sites),
        "rounds_without_loss": int(not any(each.missing for each in sites)),
    }


def _gap_counts(gaps: list[ReportedGap]) -> dict[str, int]:
    return {
        "lost_in_gaps": sum(gap.size or 0 for gap in gaps if gap.state == "lost"),
        "unknown_gaps": sum(gap.state == "unknown" and gap.end < math.inf for gap in gaps),
        "trusted_stops": sum(gap.state == gap_checker.TRUSTED for gap in gaps),
        "first_samples_lost": sum(gap.size or 0 for gap in gaps if gap.reason == "earlier"),
    }
