"""The protocol between the demo and its child processes.

A child reads its settings from the first line of its standard input, and then commands, one JSON
object per line. It responds in the same format on standard output, and exits when its standard
input closes.
"""

import asyncio
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec

from orderwire.server.service import LINE_BYTES_MAX, ChildProcess

STOP_SECONDS_MAX = 5.0


class Child(ChildProcess):
    """A process of the demo. It is not restarted, because the demo kills some on purpose."""

    def __init__(self, name: str, folder: Path) -> None:
        super().__init__(name, folder / f"{name}.log", STOP_SECONDS_MAX)

    @classmethod
    async def start(cls, name: str, module: str, settings: Any, folder: Path) -> "Child":
        """Start `python -m module`. Its standard error goes to a log in `folder`."""
        child = cls(name, folder)
        await child.spawn([sys.executable, "-m", module])
        try:
            await child.send(settings)
        except BaseException:
            child.kill()
            raise
        return child

    async def wait_for(
        self, what: str, seconds: float, meanwhile: Callable[[dict[str, Any]], object] | None = None
    ) -> dict[str, Any]:
        """Return the first line whose `is` equals `what`; give those before it to `meanwhile`.

        Each line counts as progress and restarts the timeout. Raises ChildError if the process
        exits, or reports nothing for `seconds`.
        """
        while (answer := await self.receive(seconds, repr(what)))["is"] != what:
            if meanwhile is not None:
                meanwhile(answer)
        return answer


class Parent:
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
