"""The demo's child processes. Each has its own process group and never outlives the demo.

A child reads its settings from the first line of its standard input, and then commands, one JSON
object per line. It responds in the same format on standard output, and exits when its standard
input closes. An `orderwire` command that runs as a child exits likewise, but takes its settings as
options.
"""

import asyncio
import sys
from asyncio.subprocess import PIPE
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import msgspec

from orderwire.aio.child_process import kill_group, log_tail, reap_async, spawn_async
from orderwire.kernel.parsing import UNREADABLE

STOP_SECONDS_MAX = 5.0
LINE_BYTES_MAX = 8 * 1024 * 1024


class ChildError(Exception):
    """A process of the demo exited early or did not respond in time."""


class Child:
    """The parent's handle on one process, which it controls with JSON lines."""

    def __init__(self, name: str, process: asyncio.subprocess.Process, log: Path) -> None:
        self.name = name
        self._process = process
        self._log = log
        self._reaped = False

    @classmethod
    async def start(cls, name: str, module: str, settings: Any, folder: Path) -> "Child":
        """Start `python -m module`. Its standard error goes to a log in `folder`."""
        child = await cls._run(name, (module,), folder)
        try:
            await child.tell(settings)
        except BaseException:
            child.kill()
            raise
        return child

    @classmethod
    async def command(cls, name: str, *words: str, folder: Path) -> "Child":
        """Start an `orderwire` command that prints one line of JSON once it is running."""
        return await cls._run(name, ("orderwire", *words, "--json", "--end-with-input"), folder)

    @classmethod
    async def _run(cls, name: str, module: Sequence[str], folder: Path) -> "Child":
        log = folder / f"{name}.log"
        command = [sys.executable, "-m", *module]
        process = await spawn_async(command, log, stdin=PIPE, stdout=PIPE, limit=LINE_BYTES_MAX)
        return cls(name, process, log)

    async def tell(self, order: Any) -> None:
        """Send one JSON line."""
        stdin = self._process.stdin
        assert stdin is not None
        try:
            stdin.write(msgspec.json.encode(order) + b"\n")
            await stdin.drain()
        except (BrokenPipeError, ConnectionResetError):
            raise await self._ended() from None

    async def hear(self) -> dict[str, Any]:
        """Return the next JSON line. Raises ChildError if the process has exited instead."""
        stdout = self._process.stdout
        assert stdout is not None
        while line := await stdout.readline():
            try:
                return msgspec.json.decode(line, type=dict[str, Any])
            except UNREADABLE:  # The JVM prints its warnings on standard output.
                with self._log.open("ab") as log:
                    log.write(line)
        raise await self._ended()

    async def wait_for(
        self, what: str, seconds: float, meanwhile: Callable[[dict[str, Any]], object] | None = None
    ) -> dict[str, Any]:
        """Return the first line whose `is` equals `what`; give those before it to `meanwhile`.

        Each line counts as progress and restarts the timeout. Raises ChildError if the process
        exits, or reports nothing for `seconds`.
        """
        while (answer := await self._receive_within(seconds, what))["is"] != what:
            if meanwhile is not None:
                meanwhile(answer)
        return answer

    async def wait_until_running(self, seconds: float) -> None:
        """Wait for a command's first line. Raises ChildError like `wait_for`."""
        await self._receive_within(seconds, "running")

    async def _receive_within(self, seconds: float, what: str) -> dict[str, Any]:
        try:
            async with asyncio.timeout(seconds):
                return await self.hear()
        except TimeoutError:
            raise self._error(f"made no progress for {seconds:g} s (expected {what!r})") from None

    async def stop(self) -> None:
        """Close its standard input, wait, then kill its whole process group."""
        if self._process.stdin is not None:
            self._process.stdin.close()
        if not self._reaped:
            await reap_async(self._process, STOP_SECONDS_MAX)
            self._reaped = True

    def kill(self) -> None:
        """Kill the process group at once."""
        if not self._reaped:
            kill_group(self._process.pid)

    async def _ended(self) -> ChildError:
        await self.stop()
        return self._error(f"exited with status {self._process.returncode}")

    def _error(self, problem: str) -> ChildError:
        return ChildError(f"process {self.name} {problem}; see {self._log}:\n{log_tail(self._log)}")


class Leader:
    """A child's connection to the parent process: reads settings and commands, writes responses."""

    def __init__(self) -> None:
        self._reader: asyncio.StreamReader | None = None

    async def settings(self) -> bytes:
        """Return the first line: the settings as JSON."""
        loop = asyncio.get_running_loop()
        reader = asyncio.StreamReader(limit=LINE_BYTES_MAX)
        await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), sys.stdin)
        self._reader = reader
        return await reader.readline()

    async def order(self) -> dict[str, Any] | None:
        """Return the next command, or None when the parent is gone."""
        assert self._reader is not None
        line = await self._reader.readline()
        if not line:
            return None
        order: dict[str, Any] = msgspec.json.decode(line, type=dict[str, Any])
        return order

    @staticmethod
    def say(what: str, **fields: Any) -> None:
        """Send one JSON line to the parent."""
        sys.stdout.buffer.write(msgspec.json.encode({"is": what, **fields}) + b"\n")
        sys.stdout.buffer.flush()


__all__ = ["Child", "ChildError", "Leader"]
