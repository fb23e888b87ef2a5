"""Makes a running process see a slow, hung or full disk, by tampering with its system calls."""

import shutil
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from struct import pack

from orderwire.base import OrderwireError
from orderwire_lab.chaos.waiting import block_until

HUNG_SYNCS = "fsync,fdatasync:delay_enter=600s"
FAILED_WRITES = "pwrite64,fallocate:error=ENOSPC"
_STATFS = pack("=5q", 0xEF53, 4_096, 1 << 18, 0, 0)
"""The start of a 64-bit `struct statfs`: type, block size, and total, free and available blocks."""
NO_FREE_BLOCKS = f"statfs,fstatfs:poke_exit=@arg2={_STATFS.hex()}"
_ATTACH_SECONDS_MAX = 20.0
_POLL_S = 0.02


class CannotTrace(OrderwireError):
    """strace did not attach to a broker."""


def strace_obstacle() -> str | None:
    """Return why `tampering` is unavailable, if it is."""
    if not shutil.which("strace"):
        return "it needs strace, which is missing: apt-get install strace"
    return None


@contextmanager
def tampering(pid: int, *injections: str) -> Iterator[None]:
    """Apply these `inject` expressions of strace to every thread. Raises CannotTrace."""
    calls = ",".join(each.partition(":")[0] for each in injections)
    command = ["strace", "-f", "-qq", "-o", "/dev/null", f"--trace={calls}", f"--attach={pid}"]
    command += [f"--inject={each}" for each in injections]
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stderr=subprocess.PIPE) as tracer:
        try:
            settled = block_until(
                lambda: _is_traced(pid) or tracer.poll() is not None, _ATTACH_SECONDS_MAX, _POLL_S
            )
            if not settled or tracer.poll() is not None:
                tracer.kill()
                raise CannotTrace(
                    f"strace did not attach to process {pid}; it needs version 5.11 and"
                    f" permission to use ptrace: {tracer.communicate()[1].decode().strip()}"
                )
            yield
        finally:
            tracer.send_signal(signal.SIGINT)
            tracer.communicate()


def _is_traced(pid: int) -> bool:
    with suppress(FileNotFoundError, ProcessLookupError):  # A thread has just ended.
        threads = Path(f"/proc/{pid}/task").iterdir()
        return all("TracerPid:\t0\n" not in (each / "status").read_text() for each in threads)
    return False
