"""Suspends, kills and awaits processes. `net.child_process` starts and reaps them."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

import psutil

from orderwire.net.child_process import kill_group, reap
from orderwire_lab.chaos.waiting import until


def module_command(module: str, *arguments: str) -> list[str]:
    """Return the command that runs a module of this package."""
    return [sys.executable, "-P", "-m", f"{__package__}.{module}", *arguments]


def send_signal(number: int, *pids: int) -> None:
    """Signal processes that may have exited."""
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, number)


@contextmanager
def suspended(*pids: int) -> Iterator[None]:
    """Keep processes from running during the block."""
    try:
        send_signal(signal.SIGSTOP, *pids)
        yield
    finally:
        send_signal(signal.SIGCONT, *pids)


async def exited(process: subprocess.Popen[Any], seconds: float) -> bool:
    """Return whether a child exits in time."""
    return bool(await until(lambda: process.poll() is not None, seconds))


def destroy(process: subprocess.Popen[Any]) -> int:
    """Kill a child with its process group, and return its exit status."""
    kill_group(process.pid)
    return reap(process)


def cut_power(pid: int) -> None:
    """Kill a process and its descendants, before any of them can react to another's end."""
    parent = psutil.Process(pid)
    parent.suspend()
    send_signal(signal.SIGKILL, *(each.pid for each in parent.children(recursive=True)), pid)


def command_of(pid: int) -> list[str]:
    """Return a process's arguments, or none if it has exited."""
    with suppress(psutil.Error):
        return psutil.Process(pid).cmdline()
    return []
