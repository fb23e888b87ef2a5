"""Start and stop child processes.

Each child runs in its own session, so Ctrl-C reaches only the parent, which stops its children in
order. A child's standard error is appended to a log file.
"""

import asyncio
import os
import signal
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

LOG_TAIL_BYTES = 2_000
_SERVER_SETTINGS = tuple(
    f"ORDERWIRE_{name}_" for name in ("BOOTSTRAP", "BROKER", "CHANNEL", "WEB", "ZOOKEEPER")
)
"""Not inherited: they describe the operator's own server, and could join a child to its cluster."""


@contextmanager
def _defaults(log: Path) -> Iterator[dict[str, Any]]:
    env = {key: value for key, value in os.environ.items() if not key.startswith(_SERVER_SETTINGS)}
    with log.open("ab") as out:
        streams = {"stdin": subprocess.DEVNULL, "stdout": out, "stderr": out}
        yield streams | {"start_new_session": True, "env": env}


def spawn(command: Sequence[str], log: Path, **options: Any) -> subprocess.Popen[bytes]:
    """Start a child. `options` go to `Popen`; output that they do not redirect goes to `log`."""
    with _defaults(log) as defaults:
        return subprocess.Popen(command, **defaults | options)


async def spawn_async(
    command: Sequence[str], log: Path, **options: Any
) -> asyncio.subprocess.Process:
    """Like `spawn`, with pipes that belong to the running event loop."""
    with _defaults(log) as defaults:
        return await asyncio.create_subprocess_exec(*command, **defaults | options)


def reap(process: subprocess.Popen[bytes], grace_s: float = 0.0) -> int:
    """Give a child `grace_s` to exit, then kill it. Close its pipes and return its exit status."""
    with process:
        try:
            with suppress(subprocess.TimeoutExpired):
                process.wait(grace_s)
        finally:
            process.kill()
    return process.wait()


async def reap_async(process: asyncio.subprocess.Process, grace_s: float = 0.0) -> int:
    """Like `reap`, and also kill the processes that the child started."""
    try:
        with suppress(TimeoutError):
            await asyncio.wait_for(process.wait(), grace_s)
    finally:
        kill_group(process.pid)
    return await process.wait()


def kill_group(pid: int) -> None:
    """Send SIGKILL to a child's process group, if it still exists."""
    with suppress(ProcessLookupError, PermissionError):
        os.killpg(pid, signal.SIGKILL)


def log_tail(*logs: Path, start: int = 0) -> str:
    """Return the end of these log files for an error message, ignoring bytes before `start`."""
    tails = []
    for log in logs:
        with suppress(FileNotFoundError), log.open("rb") as file:
            offset = file.seek(max(start, log.stat().st_size - LOG_TAIL_BYTES))
            tail = file.read().decode(errors="replace").rstrip()
            if offset > start:  # its first line may be incomplete
                tail = tail.split("\n", 1)[-1]
            tails.append(tail)
    return "\n".join(tails).strip() or "(no output)"
