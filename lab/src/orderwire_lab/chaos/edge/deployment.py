"""The server side, which all rounds of a run share: `orderwire up`, the ingest and its tables."""

import asyncio
import shutil
import subprocess
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from orderwire.net.child_process import log_tail
from orderwire.server.service import ORDERWIRE
from orderwire_lab.chaos.edge.history import LakeRow, LakeTables
from orderwire_lab.chaos.edge.reports import Reports
from orderwire_lab.chaos.edge.sites import StuckError
from orderwire_lab.chaos.network import SERVER
from orderwire_lab.chaos.processes import destroy
from orderwire_lab.chaos.servers import ChaosServers
from orderwire_lab.chaos.waiting import until

INGEST_S = 180.0
"""Time for messages to reach their tables, which includes a start of Spark."""
_READ_S = 1.0


class EdgeDeployment:
    """Rounds that kill the same program at the same time share one outage."""

    def __init__(self, servers: ChaosServers, trigger_s: int) -> None:
        self.servers, self._trigger_s = servers, trigger_s
        self.killed_at = 0.0
        """When the broker or the ingest was last killed."""
        self.ingest_restart: asyncio.Task[None] | None = None
        """The task of the last `restart_ingest`."""
        self._earlier_commits: set[Path] = set()
        """The lake's commit files when the present ingest was started."""
        self.tables = LakeTables(servers.folder / "lake")
        self.reports = Reports(servers, trigger_s)
        self._log = servers.folder / "ingest.log"
        self._ingest: subprocess.Popen[bytes] | None = None
        self._has_failed = False
        """Whether an ingest has ended by itself. Later ones skip gaps."""
        self._is_restored = False
        """Whether the log has been restored. Later ingests accept its changed topics."""
        self._outage: asyncio.Task[None] | None = None
        self._stopping = 0
        """The number of rounds within `without_outage`."""
        self._reading = asyncio.Lock()
        self._rows: dict[str, list[LakeRow]] = {}
        self._read_at = 0.0

    def start_ingest(self) -> None:
        """Start `orderwire ingest --follow`, unless it is running."""
        if self._ingest is None:
            self._earlier_commits = self._commits()
            options = [
                "--topic=**",
                "--table-per=type",
                "--follow",
                f"--trigger={self._trigger_s}s",
                "--master=local[1]",
                f"--address={self.servers.address}",
                f"--lake={self.servers.folder}/lake",
            ]
            if self._has_failed:  # or one round's expired records would fail all later rounds
                options.append("--skip-gaps")
            if self._is_restored:
                options.append("--accept-changed-topic")
            self._ingest = self.servers.spawn(SERVER, [*ORDERWIRE, "ingest", *options], self._log)

    def kill_ingest(self) -> None:
        """Kill the ingest with its JVM."""
        if self._ingest is not None:
            destroy(self._ingest)
            self._ingest = None

    def check_ingest(self) -> None:
        """Raise StuckError if the ingest has ended by itself, and start it for the other rounds."""
        if self._ingest is not None and (status := self._ingest.poll()) is not None:
            problem = f"ingest ended with status {status}: {log_tail(self._log)[-300:]}"
            self._has_failed = True
            self.kill_ingest()
            self.start_ingest()
            raise StuckError(problem)

    def restart_ingest(self, seconds: float) -> None:
        """Kill the ingest with its JVM, and start it again after a pause.

        A new ingest is killed at its first commit. Otherwise most kills would hit Spark's start.
        """
        if self.ingest_restart is None or self.ingest_restart.done():
            self.ingest_restart = asyncio.create_task(self._restart_ingest(seconds))

    async def _restart_ingest(self, seconds: float) -> None:
        await until(lambda: self._commits() - self._earlier_commits, INGEST_S)
        if self._ingest is not None and self._ingest.poll() is None:
            self.kill_ingest()
            self.killed_at = time.monotonic()
            await asyncio.sleep(seconds)
            self.start_ingest()

    def _commits(self) -> set[Path]:
        return set(self.servers.folder.glob("lake/*/_delta_log/0*.json"))

    async def restart_broker(self, seconds: float) -> None:
        """Kill all of `orderwire up`, as a power cut of its host would, and start it again."""
        if self._outage is None or self._outage.done():
            self._outage = asyncio.create_task(self._power_cut(seconds))
        await asyncio.shield(self._outage)

    async def _power_cut(self, seconds: float) -> None:
        await until(lambda: not self._stopping, INGEST_S)
        self.killed_at = time.monotonic()
        await self.servers.kill_all()
        await asyncio.sleep(seconds)
        await self.servers.start()

    @asynccontextmanager
    async def without_outage(self) -> AsyncIterator[None]:
        """Wait for the end of the broker's outage, and postpone the next until after the block."""
        while self._outage is not None and not self._outage.done():
            await asyncio.shield(self._outage)
        self._stopping += 1
        try:
            yield
        finally:
            self._stopping -= 1

    async def back_up(self) -> None:
        """Copy the stopped deployment."""
        folder = self.servers.folder
        await self.servers.stop()
        await asyncio.to_thread(shutil.copytree, folder / "up", folder / "backup")
        await self.servers.start()

    async def restore(self) -> None:
        """Replace the deployment's data with the backup, and let the ingest accept that."""
        folder = self.servers.folder
        self.kill_ingest()
        await self.servers.stop()
        shutil.rmtree(folder / "up")
        (folder / "backup").rename(folder / "up")
        await self.servers.start()
        self._is_restored, self.killed_at = True, time.monotonic()
        self.start_ingest()

    async def rows(self) -> dict[str, list[LakeRow]]:
        """Return `LakeTables.rows` as of the last second."""
        async with self._reading:
            if time.monotonic() > self._read_at + _READ_S:
                self._rows = await asyncio.to_thread(self.tables.rows)
                self._read_at = time.monotonic()
        return self._rows

    async def stop(self) -> None:
        """End all processes."""
        for task in self._outage, self.ingest_restart:
            if task is not None:
                task.cancel()
        self.kill_ingest()
        await self.servers.stop()
