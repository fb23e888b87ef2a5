"""The member processes of one round."""

import json
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import msgspec

from orderwire.net.child_process import reap
from orderwire_lab.chaos.processes import module_command, suspended
from orderwire_lab.chaos.pubsub.member import EXIT_REJOIN, MemberSpec
from orderwire_lab.chaos.pubsub.plan import MEMBERS, PubsubPlan
from orderwire_lab.chaos.servers import ChaosServers, Process, RoundProcesses
from orderwire_lab.chaos.waiting import until

_CLOSE_S = 60.0


class MemberProcesses(RoundProcesses):
    """Starts, commands and restarts the members, and collects their events."""

    def __init__(self, plan: PubsubPlan, servers: ChaosServers, folder: Path) -> None:
        super().__init__(plan, servers, folder)
        self.plan = plan
        self.wall_offsets_s: dict[str, float] = {}
        self._written: list[str] = []
        self._running: dict[str, Process] = {}
        """The latest incarnation of each name."""
        self._namesakes: dict[str, Process] = {}
        """The earlier incarnations that still run, by their name in the history."""
        self._incarnations: Counter[str] = Counter()

    def process(self, name: str) -> str:
        """Return the name of a member's current incarnation in the history."""
        return f"{name}.{self._incarnations[name]}"

    def start(self, name: str) -> None:
        """Start a new incarnation."""
        self._incarnations[name] += 1
        options, offset_s = self.servers.participant_options(name), self.wall_offsets_s.get(name, 0)
        resumes = not any(each.startswith(f"{name}.") for each in self._namesakes)
        incarnation, folder = self._incarnations[name], str(self.folder)
        spec = MemberSpec(name, incarnation, self.plan, folder, options, offset_s, resumes)
        command = module_command("pubsub.member", msgspec.json.encode(spec).decode())
        log = self.folder / f"{self.process(name)}.log"
        # Without namespaces, only this variable keeps a member on the network.
        allowed = self.servers.network.isolated or name in self.plan.local
        more, host = {"ORDERWIRE_LOCAL_LINK": str(int(allowed))}, self.plan.host_of(name)
        process = self.spawn(host, command, log, more)
        fields = {"name": name, "host": host, "pid": process.pid}
        self.journal.record("started", process=self.process(name), **fields)
        self._running[name] = process
        self.send(name, "write", self._written)

    def start_namesake(self, name: str) -> str:
        """Start a new incarnation while the current one keeps running, and return the latter."""
        earlier = self.process(name)
        self._namesakes[earlier] = self._running.pop(name)
        self.start(name)
        self.journal.record("namesake", process=self.process(name))
        return earlier

    async def end_namesake(self, earlier: str, *, kill: bool) -> None:
        """Kill or close an earlier incarnation."""
        process = self._namesakes[earlier]
        if not kill:
            await self._close({earlier: process})
        reap(self._namesakes.pop(earlier))
        self.journal.record("gone", process=earlier)

    def send(self, name: str, *command: Any) -> None:
        """Send a command to a member or to an earlier incarnation, unless it is down."""
        process = self._running.get(name) or self._namesakes.get(name)
        if process and process.stdin and not process.stdin.closed:
            with suppress(BrokenPipeError):
                process.stdin.write(json.dumps(command).encode() + b"\n")

    def write(self, *durabilities: str) -> None:
        """Let all members, and later incarnations, write only topics of these durabilities."""
        self._written = list(durabilities)
        for name in *MEMBERS, *self._namesakes:
            self.send(name, "write", durabilities)

    def probe(self) -> None:
        """Let all members write only small samples."""
        for name in *MEMBERS, *self._namesakes:
            self.send(name, "probe")

    @contextmanager
    def stopped(self, name: str) -> Iterator[None]:
        """Suspend a member and its namesakes, unless they are down."""
        own = {key: each for key, each in self._processes().items() if key.startswith(f"{name}.")}
        with suspended(*(each.pid for each in own.values() if each.poll() is None)):
            for incarnation in own:
                self.journal.record("stopped", process=incarnation)
            yield

    def is_up(self, name: str) -> bool:
        """Return whether a member has been started, and not been killed since."""
        return name in self._running

    def kill(self, name: str) -> None:
        """Kill a member, but not its children."""
        reap(self._running.pop(name))
        self.journal.record("gone", process=self.process(name))

    def revive(self) -> None:
        """Restart the members that exited by themselves, but not their earlier incarnations."""
        for incarnation, process in self._processes().items():
            if (status := process.poll()) is None:
                continue
            if status != EXIT_REJOIN:
                self._failed(incarnation, f"exited with status {status}")
            if self._namesakes.pop(incarnation, None):
                self.journal.record("gone", process=incarnation)
            else:
                name, _, _ = incarnation.partition(".")
                self.kill(name)
                self.start(name)

    def lacking(self, kind: str) -> list[str]:
        """Return the current incarnations that have recorded no event of this kind."""
        found = {each["process"] for each in self.events() if each["kind"] == kind}
        return [process for process in map(self.process, MEMBERS) if process not in found]

    async def close(self) -> None:
        """Let the members close their participants."""
        await self._close(self._processes())

    def _processes(self) -> dict[str, Process]:
        return self._namesakes | {self.process(name): each for name, each in self._running.items()}

    async def _close(self, processes: dict[str, Process]) -> None:
        for process in processes.values():
            assert process.stdin is not None
            process.stdin.close()
        await until(lambda: all(p.poll() is not None for p in processes.values()), _CLOSE_S)
        for name, process in processes.items():
            if (status := process.poll()) not in (0, EXIT_REJOIN):
                self._failed(name, f"exited with status {status}" if status else "does not close")

    def _failed(self, process: str, text: str) -> None:
        self.journal.record("error", process=process, text=text)
