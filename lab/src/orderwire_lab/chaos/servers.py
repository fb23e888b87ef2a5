"""`orderwire up` as a child process, with access to its services, and a round's processes."""

import json
import os
import secrets
import signal
import subprocess
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec
import psutil

from orderwire.net.child_process import log_tail, reap, spawn
from orderwire.server.service import ORDERWIRE
from orderwire_lab.chaos.errors import ChaosFailed
from orderwire_lab.chaos.journal import Journal, Journals
from orderwire_lab.chaos.network import SERVER, HostNetwork
from orderwire_lab.chaos.processes import (
    command_of,
    cut_power,
    destroy,
    exited,
    module_command,
    send_signal,
)
from orderwire_lab.chaos.waiting import until

Process = subprocess.Popen[bytes]
BROKERS = 3
_START_S = 180.0
_STOP_S = 60.0
_ADMIN_S = 90.0


class ChaosServers:
    """One deployment. With `encrypted`, it uses certificates, TLS and SCRAM."""

    def __init__(
        self,
        folder: Path,
        network: HostNetwork,
        *,
        encrypted: bool,
        brokers: int = BROKERS,
        options: Sequence[str] = (),
    ) -> None:
        """`options` are added to those of `orderwire up`."""
        self._options = options
        self._brokers = brokers
        self.network = network
        self.encrypted = encrypted
        self.folder = folder
        self._keys = folder / "keys"
        self._password = secrets.token_hex(16)
        self._process: Process | None = None
        self._found: dict[str, str] = {"address": f"{network.addresses[SERVER]}:0"}

    @property
    def address(self) -> str:
        """The address that `orderwire up` has printed."""
        return self._found["address"]

    @property
    def brokers(self) -> str:
        """The addresses for Kafka clients."""
        return self._found["brokers"]

    def spawn(
        self,
        host: str,
        command: Sequence[str],
        log: Path,
        more: Mapping[str, str] | None = None,
        **options: Any,
    ) -> Process:
        """Start a process on a host, with `more` variables, invisible to other participants."""
        own = {
            key: value for key, value in os.environ.items() if not key.startswith("ORDERWIRE_UP")
        }
        own["ORDERWIRE_RUNTIME_DIR"] = str(self.folder)
        return spawn(
            [*self.network.on(host), *command], log, env={**own, **(more or {})}, **options
        )

    async def start(self) -> None:
        """Start or restart `orderwire up`, and wait until it is ready."""
        options = ["--insecure"]
        if self.encrypted:
            users = self.folder / "users"
            if not users.exists():
                users.touch(0o600)
                users.write_text(f"chaos={self._password}\n")
                host = f"--host={self.network.addresses[SERVER]}"
                names = self.network.addresses
                await self._succeed([*ORDERWIRE, "certs", str(self._keys), *names, host])
            options = [f"--tls-{kind}={path}" for kind, path in self._credentials(SERVER).items()]
            options.append(f"--users={users}")
        options += [f"--data={self.folder / 'up'}", f"--listen={self._found['address']}"]
        options += self._options
        if self._brokers > 1:
            options += [f"--replicas={self._brokers}", "--broker-option=--session-ms=3000"]
        command = [*ORDERWIRE, "up", *options, "--no-web", "--json", "--end-with-input"]
        log, output = self.folder / "up.log", self.folder / "up.json"
        with output.open("wb") as file:
            self._process = up = self.spawn(
                SERVER, command, log, stdin=subprocess.PIPE, stdout=file
            )
        await until(lambda: output.read_text().endswith("\n") or up.poll() is not None, _START_S)
        if not output.read_text():
            raise ChaosFailed(f"`orderwire up` did not start: {log_tail(log)}")
        self._found = json.loads(output.read_text())

    async def run(self, command: Sequence[str], log: Path, seconds: float) -> tuple[int, str]:
        """Run a command on the server's host. Return its exit status and its standard output."""
        with tempfile.TemporaryFile("w+") as output:
            process = self.spawn(SERVER, command, log, stdout=output)
            try:
                await exited(process, seconds)
            finally:
                status = destroy(process)
            output.seek(0)
            return status, output.read()

    async def stop(self, number: int = signal.SIGTERM) -> None:
        """Signal `orderwire up`, and wait until it and its services have exited."""
        if (process := self._process) is not None:
            services = self.services()
            send_signal(signal.SIGCONT, *services)
            process.send_signal(number)
            await exited(process, _STOP_S)
            reap(process)
            await until(lambda: not any(map(command_of, services)), _STOP_S)
            self._process = None

    async def kill_all(self) -> None:
        """Kill `orderwire up` and its services at once."""
        assert self._process is not None
        services = self.services()
        cut_power(self._process.pid)
        await self.stop(signal.SIGKILL)
        await until(lambda: not any(map(command_of, services)), _STOP_S)

    def services(self, *arguments: str) -> list[int]:
        """Return the process ids of all running services, or of those with one of `arguments`."""
        assert self._process is not None
        try:
            children = psutil.Process(self._process.pid).children()
        except psutil.NoSuchProcess:
            return []
        commands = {child.pid: set(command_of(child.pid)) for child in children}
        return [pid for pid, words in commands.items() if words & set(arguments or words)]

    async def hold_down(self, brokers: Sequence[int]) -> list[int]:
        """Kill brokers and suspend their successors before they listen. Return those processes."""
        options = [f"--node-id={each}" for each in brokers]
        killed = self.services(*options)
        send_signal(signal.SIGKILL, *killed)
        held: set[int] = set()

        def hold() -> bool:
            new = set(self.services(*options)).difference(killed, held)
            send_signal(signal.SIGSTOP, *new)
            held.update(new)
            return len(held) == len(brokers)

        if not await until(hold, _STOP_S):
            raise ChaosFailed(f"`orderwire up` did not restart the brokers {brokers}")
        return list(held)

    async def admin(self, operation: str, topics: Sequence[str]) -> None:
        """Run an operation of `orderwire_lab.chaos.admin` on these Kafka topics."""
        settings = json.dumps({"bootstrap.servers": self.brokers} | self._kafka_security())
        await self._succeed(module_command("admin", settings, operation, *topics), operation)

    def participant_options(self, name: str) -> dict[str, Any]:
        """Return the arguments with which a member joins."""
        options: dict[str, Any] = {"address": self._found["address"]}
        if not self.encrypted:
            return options | {"insecure": True}
        security = self._kafka_security()
        return options | {"credentials": self._credentials(name), "broker_config": security}

    def _credentials(self, name: str) -> dict[str, str]:
        files = {"cert": f"{name}.pem", "key": f"{name}.key", "ca": "ca.pem"}
        return {kind: str(self._keys / file) for kind, file in files.items()}

    def _kafka_security(self) -> dict[str, str]:
        if not self.encrypted:
            return {}
        return {
            "security.protocol": "SASL_SSL",
            "ssl.ca.location": str(self._keys / "ca.pem"),
            "sasl.mechanism": "SCRAM-SHA-256",
            "sasl.username": "chaos",
            "sasl.password": self._password,
        }

    async def _succeed(self, command: Sequence[str], what: str = "certs") -> None:
        log = self.folder / "commands.log"
        status, _ = await self.run(command, log, _ADMIN_S)
        if status:
            raise ChaosFailed(f"{what} failed or took over {_ADMIN_S:g} s: {log_tail(log)[-300:]}")


class RoundProcesses:
    """The processes of one round, and their journals. Creates the round's folder."""

    def __init__(self, plan: msgspec.Struct, servers: ChaosServers, folder: Path) -> None:
        folder.mkdir()
        (folder / "plan.json").write_bytes(msgspec.json.encode(plan))
        self.servers = servers
        self.folder = folder
        self.journal = Journal(folder, "run")
        self.events = Journals(folder).read
        self._started: list[Process] = []

    def spawn(
        self, host: str, command: Sequence[str], log: Path, more: Mapping[str, str]
    ) -> Process:
        """Start a process on a host, with `more` variables and a pipe for its commands."""
        process = self.servers.spawn(host, command, log, more, stdin=subprocess.PIPE, bufsize=0)
        self._started.append(process)
        return process

    def destroy(self) -> None:
        """Kill all processes and their children."""
        while self._started:
            destroy(self._started.pop(0))
