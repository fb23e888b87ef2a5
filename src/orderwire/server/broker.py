"""A broker as a child process with a blocking API and no restarts: for tests and tools.

with BrokerProcess.start(folder) as broker:
    Producer({"bootstrap.servers": broker.address})
"""

import os
import signal
import subprocess
import time
from pathlib import Path
from typing import IO

import msgspec

from orderwire.base.errors import OrderwireError
from orderwire.base.parsing import UNREADABLE
from orderwire.base.pipes import wait_readable
from orderwire.net.child_process import log_tail, reap, spawn
from orderwire.server.service import ORDERWIRE, STOP_SECONDS_MAX

START_SECONDS_MAX = 75.0
"""Longer than a broker waits for its cluster, so that the error has the broker's own reason."""
_END_S = 5.0


class BrokerDidNotStart(OrderwireError):
    """The process exited, or did not listen in time. The message includes the end of its log."""

    def __init__(self, message: str, status: int | None = None) -> None:
        """`status` is the exit status, or None if the process had to be killed."""
        super().__init__(message)
        self.status = status


class _Ended(TimeoutError):
    """The process closed its standard output."""


class _Listening(msgspec.Struct):
    listen: str
    internal: str = ""
    http: str | None = None


class BrokerProcess:
    """One `orderwire broker`, in a session of its own; it ends with `stop` or `kill`."""

    def __init__(
        self,
        process: "subprocess.Popen[bytes]",
        address: str,
        log: Path,
        internal: str = "",
        http: str | None = None,
    ) -> None:
        self._process = process
        self._stop_requested = False
        self.address = address
        """HOST:PORT it listens on."""
        self.internal = internal
        """Its address for the other brokers of its cluster; empty if it is standalone."""
        self.http = http
        """Where it serves metrics, if it was given `--http`."""
        self.log = log
        """The file that receives its standard error."""

    @classmethod
    def start(
        cls,
        data: Path,
        *options: str,
        listen: str = "127.0.0.1:0",
        log: Path | None = None,
        seconds: float = START_SECONDS_MAX,
        tied: bool = False,
    ) -> "BrokerProcess":
        """Start a broker over this data directory and wait until it listens.

        `options` go to `orderwire broker`. A `tied` broker exits with this process, even if that is
        killed. Raises BrokerDidNotStart.
        """
        data.mkdir(parents=True, exist_ok=True)
        log = log if log is not None else data.with_name(data.name + ".log")
        log_start = log.stat().st_size if log.exists() else 0
        command = [
            *ORDERWIRE,
            "broker",
            "--data",
            str(data),
            "--listen",
            listen,
            "--json",
            *options,
        ]
        if tied:
            command.append("--end-with-input")
        stdin = subprocess.PIPE if tied else subprocess.DEVNULL
        process = spawn(command, log, stdin=stdin, stdout=subprocess.PIPE)
        assert process.stdout is not None
        try:
            line = _first_line(process.stdout, seconds)
            told = msgspec.json.decode(line, type=_Listening)
        except (TimeoutError, *UNREADABLE) as error:
            status = reap(process, _END_S if isinstance(error, _Ended) else 0)
            raise BrokerDidNotStart(
                f"the broker did not start ({error}; see {log}): {log_tail(log, start=log_start)}",
                None if status == -signal.SIGKILL else status,
            ) from error
        except BaseException:
            reap(process)
            raise
        return cls(process, told.listen, log, told.internal, told.http)

    @property
    def pid(self) -> int:
        """Its process id."""
        return self._process.pid

    @property
    def is_running(self) -> bool:
        """Whether the process is still running."""
        return self._process.poll() is None

    def cpu_seconds(self) -> float:
        """User and system time of the process so far, in ticks of usually 10 ms."""
        import psutil

        times = psutil.Process(self.pid).cpu_times()
        return times.user + times.system

    def resident_bytes(self) -> int:
        """Memory of the process that is in RAM."""
        import psutil

        return psutil.Process(self.pid).memory_info().rss

    def ask_to_end(self) -> None:
        """Begin a clean shutdown; `stop` waits for it."""
        if self.is_running and not self._stop_requested:
            self._stop_requested = True  # a second SIGTERM would kill it
            self._process.send_signal(signal.SIGTERM)

    def stop(self, seconds: float = STOP_SECONDS_MAX) -> int:
        """Shut it down, and kill it after `seconds`. Returns its exit status."""
        self.ask_to_end()
        return reap(self._process, seconds)

    def kill(self) -> int:
        """End it as a crash would: SIGKILL.  Returns its exit status."""
        return reap(self._process)

    def __enter__(self) -> "BrokerProcess":
        return self

    def __exit__(self, kind: object, error: object, traceback: object) -> None:
        self.stop()


def _first_line(pipe: IO[bytes], seconds: float) -> bytes:
    """Read one line without waiting longer than `seconds`.  Raises TimeoutError."""
    until = time.monotonic() + seconds
    line = b""
    while not line.endswith(b"\n"):
        left = until - time.monotonic()
        if left <= 0:
            raise TimeoutError(f"not listening after {seconds} s")
        if not wait_readable(pipe.fileno(), left):
            continue
        piece = os.read(pipe.fileno(), 4_096)
        if not piece:
            raise _Ended("the process exited")
        line += piece
    return line
