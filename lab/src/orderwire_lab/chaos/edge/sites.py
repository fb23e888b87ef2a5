"""The processes of a round: at each site a device and its bridge, and Mosquitto at the plant."""

import asyncio
import json
import signal
import time
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from orderwire.net.child_process import log_tail, reap
from orderwire.server.service import ORDERWIRE
from orderwire_lab.chaos.edge import mosquitto, ros
from orderwire_lab.chaos.edge.hosts import SiteHost
from orderwire_lab.chaos.edge.plan import (
    ALARM,
    BLACK_BOX,
    CALIBRATION,
    CAMERA,
    DIAGNOSTICS,
    HTTP_PORT,
    INCIDENT_FAULTS,
    NEIGHBOUR,
    PLANT,
    ROBOT,
    TOPICS,
    WATCHDOG,
    WINDOW_S,
    EdgePlan,
)
from orderwire_lab.chaos.processes import exited, module_command, suspended
from orderwire_lab.chaos.servers import ChaosServers, Process, RoundProcesses
from orderwire_lab.chaos.waiting import until

WAIT_S = 60.0
NOTICE_S = 25.0
"""Time for a bridge to notice an outage or a full spool."""
LONG_CUT_S = 8.0
"""A longer cut lasts until /readyz fails, or for `NOTICE_S`."""
_SOME_MESSAGES = 60
_QUIET_S = 1.0
_SMALL_SPOOL_MIB = {ROBOT: 32, PLANT: 1}
_PATTERNS = {
    NEIGHBOUR: (["/**"], ["/**"]),
    BLACK_BOX: (["/**"], ["/**"]),
    ROBOT: (["/odom", "/cmd_vel", "/camera/*", "/broken"], ["/**"]),
    PLANT: (["line/+/temp"], ["line/#"]),
}
"""Before and after a change."""


class StuckError(Exception):
    """An awaited event of a round has not happened in time."""


class Sites(RoundProcesses):
    """Starts, commands and stops the processes, and collects their events."""

    def __init__(self, plan: EdgePlan, servers: ChaosServers, folder: Path, slot: int) -> None:
        """Create the round's folder and hosts.

        Rounds that run at the same time have different slots, and so different hosts.
        """
        super().__init__(plan, servers, folder)
        self.plan = plan
        self.hosts = {
            site: SiteHost(site, f"{site}{slot}", servers.network, folder) for site in plan.sites
        }
        self._commanding: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        self.changed: set[str] = set()
        """The sites whose bridges start with their second set of patterns."""
        self._running: dict[tuple[str, str], tuple[Process, Path]] = {}
        """By site and program, its process and its log file."""
        self._starts: Counter[tuple[str, str]] = Counter()

    def _spawn(
        self, site: str, what: str, command: list[str], on: str = "", cyclone: str = ""
    ) -> Process:
        """Start a process on its site's host, or `on` another."""
        self._starts[site, what] += 1
        log = self.folder / f"{site}-{what}-{self._starts[site, what]}.log"
        host = self.hosts[site]
        process = self.spawn(on or host.name, command, log, host.environment(cyclone))
        self._running[site, what] = process, log
        return process

    def start_viewer(self, site: str, host: str, spec: str) -> Process:
        """Start a live reader of a site, which waits for commands."""
        return self._spawn(site, "viewer", module_command("edge.viewer", spec), host)

    def start_device(self, site: str) -> None:
        """Start a device, which waits for commands."""
        self._start_publisher(site, "device", "device", self._http(site))

    def start_node(self, site: str, name: str) -> None:
        """Start a further node of a robot, which waits for commands."""
        self._start_publisher(site, name, "node")

    def _start_publisher(self, site: str, name: str, module: str, *more: str) -> None:
        arguments = site, str(self.folder), str(self.hosts[site].dds_domain), *more
        cyclone = ros.ON_ALL_INTERFACES if self.plan.has_subscriber(site) else ""
        self._spawn(site, name, module_command(f"edge.{module}", *arguments), cyclone=cyclone)

    async def stop_node(self, site: str, name: str, *, kill: bool = False) -> None:
        """Let a node leave DDS in order, or kill it."""
        process, _ = self._running.pop((site, name))
        if not kill:
            assert process.stdin is not None
            process.stdin.close()
            await self.wait(lambda: process.poll() is not None, f"the {name} does not stop")
        reap(process)

    async def start_publishing(self, site: str) -> None:
        """Start a device's messages once they reach the bridge, and only then any subscriber."""
        await self.command(site, "start")
        if self.plan.has_subscriber(site):
            self.start_node(site, "subscriber")
            await self.command(site, "subscribe", "subscriber")

    def _http(self, site: str) -> str:
        host = self.hosts[site]
        is_on_wire = site in self.plan.having("boot-offline")
        return f"{host.network.addresses[host.name] if is_on_wire else '127.0.0.1'}:{HTTP_PORT}"

    def start_mosquitto(self) -> None:
        """Start the plant's server."""
        self._spawn(PLANT, "mosquitto", mosquitto.for_round(self.plan, self.folder))

    async def restart_mosquitto(self, how: signal.Signals) -> None:
        """End the server with a signal, and start it. The device pauses, so it repeats nothing."""
        await self.command(PLANT, "idle")
        await asyncio.sleep(_QUIET_S)
        await self.stop_mosquitto(how)
        self.start_mosquitto()
        await self.command(PLANT, "start")

    async def stop_mosquitto(self, how: signal.Signals) -> None:
        """End the server with a signal."""
        process, _ = self._running[PLANT, "mosquitto"]
        process.send_signal(how)
        await self.wait(lambda: process.poll() is not None, "Mosquitto does not stop")

    async def save_sessions(self) -> None:
        """Wait until a kill of Mosquitto would leave the bridge's session."""
        saved = self.folder / "mosquitto.db"
        saved.unlink(missing_ok=True)
        self._running[PLANT, "mosquitto"][0].send_signal(signal.SIGUSR1)
        await self.wait(lambda: saved.exists() and b"bridge" in saved.read_bytes(), "no session")

    def start_bridge(self, site: str) -> None:
        """Start a bridge that logs its site's topics, and is asked to send them from the log."""
        plan = self.plan
        host = self.hosts[site]
        prefix = self.plan.prefix(site)
        options = ["ros2", f"--dds-domain={host.dds_domain}", "--out=/cmd_vel"]
        if site == PLANT:
            options = ["mqtt", *mosquitto.bridge_options(plan), "--out=line/#"]
        options += [f"--in={each}" for each in _PATTERNS[site][site in self.changed]]
        options += ["--durability=persistent", f"--prefix={prefix}", f"--http={self._http(site)}"]
        if site in plan.standalone:
            options.append(f"--brokers={self.servers.brokers}")
        else:
            options += [f"--address={self.servers.address}", "--insecure"]
        if site in plan.shared:
            options.append(f"--kafka-topic=round{plan.number}-fleet")
        if site == BLACK_BOX:
            options += [f"--keep=/{CAMERA}", "--keep-mib=2", "--upload-kbit=2000"]
            options += [f"--upload-on=/{ALARM}", f"--before={WINDOW_S}", f"--after={WINDOW_S}"]
        if site in plan.having(*INCIDENT_FAULTS):
            options += [f"--keep=/{CALIBRATION}", f"--upload-on=/{WATCHDOG}"]
            options.append(f"--upload-when=/{DIAGNOSTICS}.status[:].level >= 2")
        if site in plan.having("full-spool"):
            options.append(f"--spool-mib={_SMALL_SPOOL_MIB[site]}")
        if site not in plan.having("busy-fleet"):  # a position asks for the whole Kafka topic
            options.append(f"--position={prefix.replace('/', '-')}")
        self.journal.record("started", process=site)
        cyclone = ros.DEFAULT_BUFFERS if site in plan.having("small-buffers") else ""
        self._spawn(site, "bridge", [*host.orderwire(), "bridge", *options], cyclone=cyclone)

    @asynccontextmanager
    async def bridge_down(self, site: str, *, kill: bool = False) -> AsyncIterator[None]:
        """Stop or kill a bridge, and start it again after the block."""
        if kill:
            await self.kill(site, "bridge")
        else:
            await self.stop_bridge(site)
        yield
        self.start_bridge(site)
        await self.connected(site)

    async def suspend_bridge(self, site: str, seconds: float) -> None:
        """Keep a bridge's process from running."""
        process = self._running[site, "bridge"][0]
        began = time.monotonic()
        with suspended(process.pid):
            await asyncio.sleep(seconds)
        self.journal.record("suspended", process=site, began=began)

    async def wait(self, condition: Callable[[], object], problem: str) -> None:
        """Raise StuckError unless the condition becomes true."""
        if not await until(condition, WAIT_S, pause_s=0.1):
            raise StuckError(problem)

    def of(self, site: str, kind: str) -> list[dict[str, Any]]:
        """Return a site's events of one kind."""
        return [e for e in self.events() if e["kind"] == kind and e["process"] == site]

    async def command(self, site: str, command: str, to: str = "device") -> None:
        """Send a command to a device or to another node, and wait until it is done."""
        async with self._commanding[site]:
            count = len(self.of(site, "done"))
            pipe = self._running[site, to][0].stdin
            assert pipe is not None
            pipe.write(f"{command}\n".encode())
            problem = f"the {site} cannot {command}"
            await self.wait(lambda: len(self.of(site, "done")) > count, problem)

    async def operate(self, arguments: list[str], problem: str) -> Any:
        """Run an operator's command, again while the broker is down, and return its JSON."""
        command = [*ORDERWIRE, *arguments, "--json", f"--address={self.servers.brokers}"]
        log = self.folder / "operator.log"
        deadline = time.monotonic() + 2 * WAIT_S
        while (remaining_s := deadline - time.monotonic()) > 0:
            _, output = await self.servers.run(command, log, remaining_s)
            if output:
                return json.loads(output)
        raise StuckError(f"{problem}: {log_tail(log)[-300:]}")

    async def status(
        self, site: str, holds: Callable[[dict[str, Any]], object], seconds: float = WAIT_S
    ) -> dict[str, Any] | None:
        """Return a bridge's first status from now on that `holds` accepts, or `None` on timeout."""
        now = time.monotonic()

        def first() -> dict[str, Any] | None:
            return next((e for e in self.of(site, "status") if e["began"] > now and holds(e)), None)

        return await until(first, seconds, pause_s=0.1) or None

    async def _require(
        self, site: str, holds: Callable[[dict[str, Any]], object]
    ) -> dict[str, Any]:
        if found := await self.status(site, lambda each: each["status"] and holds(each)):
            return found
        raise StuckError(f"the {site}'s bridge does not work: {self.of(site, 'status')[-1:]}")

    async def ready(self, site: str) -> None:
        """Wait until a bridge's /readyz passes."""
        await self._require(site, lambda each: each["status"] == 200)

    async def forwards(self, site: str) -> None:
        """Wait until a bridge has forwarded some further messages, or its spool is full."""
        first = await self._require(site, lambda _: True)
        wanted = first["forwarded"] + _SOME_MESSAGES
        await self._require(
            site, lambda each: each["forwarded"] >= wanted or "is full" in each["text"]
        )

    async def pause(self, site: str) -> None:
        """Stop a device, and wait until its bridge reports all messages as stored."""
        await self.command(site, "stop")
        await asyncio.sleep(_QUIET_S)
        await self._require(site, lambda each: not each["unstored"])
        self.journal.record("stored", process=site)

    async def uploaded(self, site: str) -> None:
        """Wait until a stopped device's last messages are in the log, and the spool is empty."""
        await self.catch_up(site)
        await self._require(site, lambda each: not each["spooled"] and not each["unstored"])

    async def logs_within(self, site: str, seconds: float) -> bool:
        """Return whether each topic's latest message, or a later one, reaches the log in time."""

        def latest(*kinds: str) -> dict[str, int]:
            rejected = {each["id"] for each in self.of(site, "rejected")}
            numbers = dict.fromkeys(TOPICS[site], -1)
            for name in {each["id"] for kind in kinds for each in self.of(site, kind)} - rejected:
                _, topic, number = name.split()
                numbers[topic] = max(int(number), numbers.get(topic, -1))
            return numbers

        def arrived() -> bool:
            logged = latest("logged", "removed")
            return all(logged[topic] >= wanted[topic] for topic in uploaded)

        uploaded = [topic for topic in TOPICS[site] if (site, topic) != (BLACK_BOX, CAMERA)]
        wanted = latest("publish")
        return bool(await until(arrived, seconds, pause_s=0.25))

    async def catch_up(self, site: str) -> None:
        """Wait until a site's present backlog is in the log."""
        if not await self.logs_within(site, WAIT_S):
            raise StuckError(
                f"the {site}'s messages are not logged: {self.of(site, 'status')[-1:]}"
            )

    async def connected(self, site: str) -> None:
        """Wait until a bridge has reached its device's side."""
        await self._require(site, lambda each: each["connected"])

    async def kill(self, site: str, what: str) -> None:
        """Send SIGKILL to a bridge or to Mosquitto."""
        last = await self.status(site, lambda each: each["status"]) or {"dropped": 0}
        process, log = self._running.pop((site, what))
        reap(process)
        times = {"wall_ns": time.time_ns(), "dropped": last["dropped"]}
        self.journal.record("killed", process=site, what=what, log=log.read_text(), **times)

    async def stop_bridge(self, site: str) -> None:
        """Send SIGTERM, and record how the bridge ends."""
        process, log = self._running.pop((site, "bridge"))
        asked = process.poll() is None
        began = time.monotonic()
        process.terminate()
        await exited(process, WAIT_S)
        ending = {"status": reap(process), "log": log.read_text(), "asked": asked}
        self.journal.record("exited", process=site, began=began, **ending)

    async def stop_bridges(self) -> None:
        """Stop all running bridges."""
        await asyncio.gather(
            *(self.stop_bridge(s) for s, what in [*self._running] if what == "bridge")
        )
