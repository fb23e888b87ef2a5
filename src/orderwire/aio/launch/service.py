"""An `orderwire` server as a child process: one launch, and a service that is restarted.

`Service.start` raises if the first launch fails, so that `up` reports a bad configuration at once.
After that, every exit and failed launch is retried with exponential backoff, indefinitely. A server
that hangs is not restarted.

The child exits when its standard input closes, so it ends even if `up` is killed. It also inherits
the data directory's lock, which keeps a second `up` out until every child has exited.
"""

import asyncio
import logging
import os
import shutil
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from subprocess import DEVNULL, PIPE
from typing import Any

import msgspec

from orderwire.aio.child_process import log_tail, reap_async, spawn_async
from orderwire.kernel.backoff import Backoff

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


class Launch:
    """One start of a server, which prints a JSON line once it listens and appends to `log`."""

    def __init__(self, arguments: Sequence[str], log: Path, *, tied: bool = True) -> None:
        """Prepare a server's command line and standard streams.

        A `tied` server exits when its standard input closes, as it does if this process dies.
        """
        self.command = [*ORDERWIRE, *arguments, "--json"]
        if tied:
            self.command.append("--end-with-input")
        self.streams: dict[str, Any] = {"stdin": PIPE if tied else DEVNULL, "stdout": PIPE}
        self._log = log
        self._offset = log.stat().st_size if log.exists() else 0

    def failure(self, name: str, reason: str = "") -> str:
        """Return the message for a failed start, with what this launch logged."""
        tail = log_tail(self._log, start=self._offset)
        return f"{name} did not start ({reason and f'{reason}; '}see {self._log}): {tail}"


class _Warning(msgspec.Struct):
    warning: str


class Service:
    """A supervised server. It also exits if this process is killed."""

    def __init__(
        self,
        name: str,
        arguments: Sequence[str],
        directory: Path,
        lock: int,
        prepare: Callable[[], object] = lambda: None,
    ) -> None:
        """Define a service, which inherits the descriptor `lock` and logs to `directory`.

        `prepare` runs in a thread before each start.
        """
        self.name = name
        self.listening: dict[str, Any] = {}
        """The JSON line that it printed at its latest start."""
        self.starts = 0
        self._arguments = [*arguments]
        self._log = directory / f"{name}.log"
        self._lock = lock
        self._prepare = prepare
        self._relaying: asyncio.Task[None] | None = None
        self._process: asyncio.subprocess.Process | None = None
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
        except OSError as error:
            process = self._process
            await self._reap()
            if process is None or process.returncode == _EXIT_USAGE:
                raise
            _LOG.warning("%s; starting it again", error)
        self.supervise()

    def supervise(self) -> None:
        """Keep the server running in the background, starting it if necessary."""
        self._supervising = asyncio.create_task(self._keep_running())

    async def stop(self) -> None:
        """Shut the server down, and kill it if that takes too long."""
        if self._supervising is not None:
            self._supervising.cancel()
            await asyncio.wait([self._supervising])
        await self._reap()

    async def _launch(self) -> None:
        await asyncio.to_thread(self._prepare)
        rotate(self._log)
        launch = Launch(self._arguments, self._log)
        self.listening = {}
        self.starts += 1
        self._process = process = await spawn_async(
            launch.command, self._log, pass_fds=(self._lock,), **launch.streams
        )
        if score := _OOM_SCORES.get(self._arguments[0]):
            with suppress(OSError):
                Path(f"/proc/{process.pid}/oom_score_adj").write_text(str(score))
        assert process.stdout is not None
        try:
            async with asyncio.timeout(START_S):
                self.listening = msgspec.json.decode(await process.stdout.readline())
        except (TimeoutError, ValueError):
            raise OSError(launch.failure(self.name)) from None
        state = f"listens on {self.listening['listen']}" if "listen" in self.listening else "runs"
        _LOG.info("%s %s (pid %d)", self.name, state, process.pid)
        for warning in self.listening.get("warnings", ()):
            _LOG.warning("%s: %s", self.name, warning)
        self._relaying = asyncio.create_task(self._relay_warnings(process.stdout))

    async def _relay_warnings(self, output: asyncio.StreamReader) -> None:
        """Log each later line of the form `{"warning": TEXT}`, until the process exits."""
        while True:
            with suppress(ValueError):  # another kind of line, or a very long one
                if not (line := await output.readline()):
                    return
                warning = msgspec.json.decode(line, type=_Warning).warning
                _LOG.warning("%s: %s", self.name, warning)

    async def _keep_running(self) -> None:
        backoff = Backoff(BACKOFF_MIN_S, BACKOFF_MAX_S)
        while True:
            try:
                if self._process is None:
                    await self._launch()
                assert self._process is not None
                started = time.monotonic()
                while (status := self._process.returncode) is None:
                    rotate(self._log)
                    with suppress(TimeoutError):
                        async with asyncio.timeout(LOG_CHECK_S):
                            await self._process.wait()
                reason = f"{self.name} exited with status {status} (see {self._log})"
                if time.monotonic() - started > BACKOFF_MAX_S:
                    backoff.reset()
            except OSError as error:
                reason = str(error)
            await self._reap()
            _LOG.warning("%s; restarting it in %g s", reason, backoff.delay)
            await asyncio.sleep(backoff.next())

    async def _reap(self) -> None:
        if (process := self._process) is None:
            return
        assert process.stdin is not None
        process.stdin.close()
        if not self.listening and not (process.stdout and process.stdout.at_eof()):
            with suppress(ProcessLookupError):
                process.terminate()  # it does not watch its input yet
        await reap_async(process, _STOP_SECONDS_MAX.get(self._arguments[0], STOP_SECONDS_MAX))
        self._process = None
        if self._relaying is not None:
            self._relaying.cancel()
