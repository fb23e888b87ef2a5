"""Child processes that speak JSON lines, and `orderwire` servers that are restarted.

A `ChildProcess` is one process. It exits when its standard input closes, so it ends even if its
parent is killed. A `Supervised` keeps a server running as a series of such processes, for `up`,
`cluster up` and the demo.

`Supervised.start` raises if the first launch fails, so that a bad configuration is reported at
once. After that, every exit and failed launch is retried with exponential backoff, indefinitely. A
server that hangs is not restarted.
"""

import asyncio
import logging
import os
import shutil
import socket
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from subprocess import PIPE
from typing import Any

import msgspec

from orderwire.base.backoff import Backoff
from orderwire.base.parsing import UNREADABLE
from orderwire.net.addresses import family_of
from orderwire.net.child_process import kill_group, log_tail, reap_async, spawn_async

_LOG = logging.getLogger(__name__)

ORDERWIRE = (sys.executable, "-P", "-m", "orderwire")
START_S = 600.0
"""Long enough for a broker to recover large logs."""
STOP_SECONDS_MAX = 15.0
INGEST_STOP_SECONDS_MAX = 30.0
"""An ingest finishes its batch, and then commits the records that wait."""
_STOP_SECONDS_MAX = {"ingest": INGEST_STOP_SECONDS_MAX, "bridge": 35.0}
"""By command. The timeouts of a bridge's orderly stop add up to about 30 s."""
_EXIT_USAGE = 2
BACKOFF_MIN_S = 0.25
BACKOFF_MAX_S = 30.0
"""The longest pause before a restart. A service that ran for this long resets the backoff."""
LINE_BYTES_MAX = 8 << 20
LOG_BYTES_MAX = 16 << 20
LOG_CHECK_S = 1.0
INGEST_OOM_SCORE = 800
"""Out of memory, Linux kills an ingest or its JVM first. Their records stay in the log."""
_OOM_SCORES = {"bridge": 500, "ingest": INGEST_OOM_SCORE, "lake": 1_000}
"""The SQL service goes even before an ingest. A bridge has the score of its systemd unit."""


def rotate(log: Path) -> None:
    """Copy a log that is too large to `NAME.log.1` and truncate it; its writer keeps it open."""
    with suppress(OSError):
        if log.stat().st_size > LOG_BYTES_MAX:
            try:
                shutil.copyfile(log, f"{log}.1")
            finally:  # also if the disk is full
                os.truncate(log, 0)


def server_command(arguments: Sequence[str]) -> list[str]:
    """Return the command line of a server that prints JSON and exits when its input closes."""
    return [*ORDERWIRE, *arguments, "--json", "--end-with-input"]


class ChildError(OSError):
    """A child process exited early, or did not respond in time."""

    def __init__(self, message: str, status: int | None = None) -> None:
        super().__init__(message)
        self.status = status
        """Its exit status, if it has exited."""

    @property
    def is_usage_error(self) -> bool:
        """Whether the child rejected its command line, so that another start cannot succeed."""
        return self.status == _EXIT_USAGE


class ChildProcess:
    """A process in its own group, whose standard error is appended to `log`."""

    def __init__(self, name: str, log: Path, stop_s: float = STOP_SECONDS_MAX) -> None:
        self.name = name
        self._log = log
        self._log_start = log.stat().st_size if log.exists() else 0
        self._stop_s = stop_s
        self._is_reaped = False

    async def spawn(self, command: Sequence[str], pass_fds: Sequence[int] = ()) -> None:
        """Start the process. Call this once, before any other method. Raises OSError."""
        self.process = await spawn_async(
            command, self._log, stdin=PIPE, stdout=PIPE, limit=LINE_BYTES_MAX, pass_fds=pass_fds
        )

    async def send(self, message: object) -> None:
        """Write one JSON line. Raises ChildError if the process has exited."""
        stdin = self.process.stdin
        assert stdin is not None
        try:
            stdin.write(msgspec.json.encode(message) + b"\n")
            await stdin.drain()
        except (BrokenPipeError, ConnectionResetError):
            raise await self._exit_error() from None

    async def read(self) -> dict[str, Any] | None:
        """Return the next JSON object, or None at the end of the output.

        Other lines go to the log. The JVM, for example, prints its warnings on standard output.
        """
        stdout = self.process.stdout
        assert stdout is not None
        while True:
            with suppress(ValueError):  # a very long line
                if not (line := await stdout.readline()):
                    return None
                with suppress(*UNREADABLE):
                    return msgspec.json.decode(line, type=dict[str, Any])
                with suppress(OSError), self._log.open("ab") as log:
                    log.write(line)

    async def receive(self, seconds: float, expected: str) -> dict[str, Any]:
        """Like `read`, but raise ChildError if the process exits or `seconds` pass."""
        try:
            async with asyncio.timeout(seconds):
                message = await self.read()
        except TimeoutError:
            raise self._error(f"made no progress for {seconds:g} s (expected {expected})") from None
        if message is None:
            raise await self._exit_error()
        return message

    async def stop(self) -> None:
        """Close its standard input, wait up to `stop_s`, then kill its whole process group."""
        assert self.process.stdin is not None
        self.process.stdin.close()
        if not self._is_reaped:
            await reap_async(self.process, self._stop_s)
            self._is_reaped = True

    def kill(self) -> None:
        """Kill the process group at once."""
        if not self._is_reaped:
            kill_group(self.process.pid)

    async def _exit_error(self) -> ChildError:
        await self.stop()
        return self._error(f"exited with status {self.process.returncode}")

    def _error(self, problem: str) -> ChildError:
        tail = log_tail(self._log, start=self._log_start)
        message = f"{self.name} {problem}; see {self._log}:\n{tail}"
        return ChildError(message, self.process.returncode)


class Supervised:
    """A supervised server. It also exits if this process is killed."""

    def __init__(
        self,
        name: str,
        arguments: Sequence[str],
        directory: Path,
        lock: int | None = None,
        prepare: Callable[[], object] = lambda: None,
    ) -> None:
        """Define a service, which logs to `directory`.

        It inherits the descriptor `lock`, which keeps a second `up` out of the directory until
        every child has exited. `prepare` runs in a thread before each start.
        """
        self.name = name
        self.listening: dict[str, Any] = {}
        """The JSON line that it printed at its latest start."""
        self.starts = 0
        self.pid = 0
        """The process id of its latest start."""
        self._arguments = [*arguments]
        self.log = directory / f"{name}.log"
        self._inherited = () if lock is None else (lock,)
        self._prepare = prepare
        self._relaying: asyncio.Task[None] | None = None
        self._child: ChildProcess | None = None
        self._supervising: asyncio.Task[None] | None = None

    @property
    def is_supervised(self) -> bool:
        """Whether the service should be running."""
        return self._supervising is not None and not self._supervising.done()

    @property
    def internal(self) -> str:
        """A broker's address for its peers; empty while it restarts."""
        return str(self.listening.get("internal", ""))

    async def start(self) -> None:
        """Start the server, wait until it listens, then supervise it.

        Raises OSError. Call `stop` in any case.
        """
        await self._launch()
        self.supervise()

    async def start_or_retry(self) -> None:
        """Like `start`, but raise only for a usage error, and retry any other failed launch."""
        try:
            await self._launch()
        except ChildError as error:
            await self._reap()
            if error.is_usage_error:
                raise
            _LOG.warning("%s; starting it again", error)
        self.supervise()

    def supervise(self) -> None:
        """Keep the server running in the background, starting it if necessary."""
        self._supervising = asyncio.create_task(self._keep_running())

    async def kill(self) -> None:
        """End the server as a crash would, but do not restart it until the next `start`."""
        if self._child is not None:
            self._child.kill()
        await self.stop()

    async def stop(self) -> None:
        """Shut the server down, and kill it if that takes too long."""
        if self._supervising is not None:
            self._supervising.cancel()
            await asyncio.wait([self._supervising])
        await self._reap()

    async def _launch(self) -> None:
        await asyncio.to_thread(self._prepare)
        rotate(self.log)
        self.listening = {}
        self.starts += 1
        command = self._arguments[0]
        child = ChildProcess(self.name, self.log, _STOP_SECONDS_MAX.get(command, STOP_SECONDS_MAX))
        await child.spawn(server_command(self._arguments), self._inherited)
        self._child = child
        self.pid = child.process.pid
        if score := _OOM_SCORES.get(command):
            with suppress(OSError):
                Path(f"/proc/{self.pid}/oom_score_adj").write_text(str(score))
        self.listening = await child.receive(START_S, "its start")
        state = f"listens on {self.listening['listen']}" if "listen" in self.listening else "runs"
        _LOG.info("%s %s (pid %d)", self.name, state, self.pid)
        for warning in self.listening.get("warnings", ()):
            _LOG.warning("%s: %s", self.name, warning)
        self._relaying = asyncio.create_task(self._relay_warnings(child))

    async def _relay_warnings(self, child: ChildProcess) -> None:
        """Log each later line of the form `{"warning": TEXT}`, until the process exits."""
        while (message := await child.read()) is not None:
            if "warning" in message:
                _LOG.warning("%s: %s", self.name, message["warning"])

    async def _keep_running(self) -> None:
        backoff = Backoff(BACKOFF_MIN_S, BACKOFF_MAX_S)
        while True:
            try:
                if self._child is None:
                    await self._launch()
                assert self._child is not None
                process = self._child.process
                started = time.monotonic()
                while (status := process.returncode) is None:
                    rotate(self.log)
                    with suppress(TimeoutError):
                        async with asyncio.timeout(LOG_CHECK_S):
                            await process.wait()
                reason = f"{self.name} exited with status {status} (see {self.log})"
                if time.monotonic() - started > BACKOFF_MAX_S:
                    backoff.reset()
            except OSError as error:
                reason = str(error)
            await self._reap()
            _LOG.warning("%s; restarting it in %g s", reason, backoff.delay)
            await asyncio.sleep(backoff.next())

    async def _reap(self) -> None:
        if (child := self._child) is None:
            return
        if not self.listening:
            with suppress(ProcessLookupError):
                child.process.terminate()  # it does not watch its input yet
        await child.stop()
        self._child = None
        if self._relaying is not None:
            self._relaying.cancel()


async def start_together(services: Sequence[Supervised], stack: AsyncExitStack) -> None:
    """Start services concurrently, and raise the first failure. Closing `stack` stops them."""
    stack.push_async_callback(lambda: asyncio.gather(*(each.stop() for each in services)))
    try:
        async with asyncio.TaskGroup() as starting:
            for service in services:
                starting.create_task(service.start())
    except ExceptionGroup as failures:
        raise failures.exceptions[0] from None


def hold_port(host: str, port: int, stack: AsyncExitStack) -> int:
    """Bind without listening, so that Linux keeps the port free for a service that restarts."""
    held = stack.enter_context(socket.socket(family_of(host)))
    held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    held.bind((host, port))
    port = int(held.getsockname()[1])
    if sys.platform != "linux":
        held.close()
    return port
