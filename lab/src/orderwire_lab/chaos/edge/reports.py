"""Asks the lake for its gaps, as a user does. Rounds that wait at the same time share a report."""

import asyncio
import json
import time
from collections import defaultdict
from datetime import datetime
from typing import Any, NamedTuple

from orderwire.net.child_process import log_tail
from orderwire.server.service import ORDERWIRE
from orderwire_lab.chaos.edge.gap_checker import TRUSTED, ReportedGap
from orderwire_lab.chaos.edge.sites import StuckError
from orderwire_lab.chaos.processes import module_command
from orderwire_lab.chaos.servers import ChaosServers

_COMMAND_S = 300.0
_UNREAD_STATUS = "cannot read status records"


class GapListing(NamedTuple):
    """The gaps, and the exit status if they come from `lake gaps`."""

    gaps: list[ReportedGap]
    status: int | None
    as_of: float = 0.0
    """When the ingest last read the status records, in seconds since 1970; 0 if that failed."""


class Reports:
    """Gets reports of the lake's gaps.

    Its methods raise StuckError if a command prints no report.
    """

    def __init__(self, servers: ChaosServers, interval_s: float) -> None:
        self._servers = servers
        self._interval_s = interval_s
        self._lake = servers.folder / "lake"
        self._query_lock = asyncio.Lock()
        self._queried_at = 0.0
        self._latest = GapListing([], None)
        self.losses: defaultdict[str, set[tuple[ReportedGap, ...]]] = defaultdict(set)
        """By source, the `lost` gaps of each shared report."""

    async def shared(self) -> GapListing:
        """Return a report from after this call. There is at most one per interval."""
        called_at = time.monotonic()
        async with self._query_lock:
            if self._queried_at < called_at:
                await asyncio.sleep(self._queried_at + self._interval_s - time.monotonic())
                asked_at = time.monotonic()
                self._latest = await self.stored()
                self._queried_at = asked_at
                self._remember_losses()
            return self._latest

    def _remember_losses(self) -> None:
        lost = defaultdict(list)
        for gap in self._latest.gaps:
            if gap.state == "lost":
                lost[gap.source].append(gap)
        for source, gaps in lost.items():
            self.losses[source].add(tuple(gaps))

    async def stored(self) -> GapListing:
        """Run `orderwire lake gaps`."""
        command = [*ORDERWIRE, "lake", "gaps", f"--lake={self._lake}", "--json"]
        return await self._run("gaps", command)

    async def recomputed(self) -> GapListing:
        """Have Spark recompute the gaps from the tables. The assumptions are the stored ones."""
        command = module_command("edge.recompute", str(self._lake))
        report = await self._run("recomputed-gaps", command)
        trusted = [gap for gap in (await self.stored()).gaps if gap.state == TRUSTED]
        return GapListing(report.gaps + trusted, None)

    async def _run(self, name: str, command: list[str]) -> GapListing:
        log = self._servers.folder / f"{name}.log"
        status, output = await self._servers.run(command, log, _COMMAND_S)
        try:
            printed = json.loads(output)
            gaps = [ReportedGap.parse(each) for each in printed["gaps"]]
            gaps += [
                ReportedGap.parse(each | {"state": TRUSTED, "count": None})
                for each in printed.get("assumptions", ())
                if each["reason"] == TRUSTED
            ]
        except (ValueError, KeyError) as error:
            problem = f"status {status}, {error!r}: {log_tail(log)[-500:]}"
            raise StuckError(f"{name} printed no report; {problem}") from error
        return GapListing(gaps, status, status_read_at(printed))


def status_read_at(printed: dict[str, Any]) -> float:
    """Return the `as_of` of a printed report, or 0 if that reading has missed status records.

    An attempt during a broker's outage also advances `as_of`, and the report warns of that.
    """
    as_of = printed.get("as_of")
    if not as_of or any(_UNREAD_STATUS in each for each in printed.get("warnings", ())):
        return 0.0
    return datetime.fromisoformat(as_of).timestamp()
