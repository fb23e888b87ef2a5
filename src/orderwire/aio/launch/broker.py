"""A broker as a child process: for the demo, tests and benchmarks.

with BrokerProcess.start(folder) as broker:
    Producer({"bootstrap.servers": broker.address})
"""

import os
import signal
import subprocess
import sys
import time
from pathlib import Path
from threading import Event
from types import TracebackType
from typing import IO

import msgspec

from orderwire.aio.child_process import log_tail, reap, spawn
from orderwire.kernel.errors import OrderwireError
from orderwire.kernel.parsing import UNREADABLE
from orderwire.kernel.pipes import wait_readable

START_SECONDS_MAX = 75.0
"""Longer than a broker seeks its cluster: then it says itself why it does not start."""
STOP_SECONDS_MAX = 15.0
_END_S = 5.0
_LOOK_S = 0.2


class BrokerDidNotStart(OrderwireError):
    """The process ended, or did not listen in time; the message carries what it wrote."""

    def __init__(self, message: str, status: int | None = None) -> None:
        """`status` is what the process ended with by itself."""
        super().__init__(message)
        self.status = status


class _Ended(TimeoutError):
    """Its output has."""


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
        self._asked = False
        self.address = address
        """HOST:PORT it listens on."""
        self.internal = internal
        """Where the other brokers of its cluster find it; empty when it is alone."""
        self.http = http
        """Where it serves metrics, if it was given `--http`."""
        self.log = log
        """What it wrote to standard error."""

    @classmethod
    def start(
        cls,
        data: Path,
        *options: str,
        listen: str = "127.0.0.1:0",
        log: Path | None = None,
        seconds: float = START_SECONDS_MAX,
        tied: bool = False,
        given_up: Event | None = None,
    ) -> "BrokerProcess":
        """Start a broker over this data directory and wait until it listens.

        `options` are further ones of `orderwire broker`; one that is `tied` ends with this process,
        however that ends.  Who sets `given_up` does not wait any longer.  Raises BrokerDidNotStart.
        """
        data.mkdir(parents=True, exist_ok=True)
        log = log if log is not None else data.with_name(data.name + ".log")
        order = [sys.executable, "-c", "from orderwire.cli.main import main; main()", "broker"]
        order += ["--data", str(data), "--listen", listen, "--json", *options]
        if tied:
            order.append("--end-with-input")
        before = log.stat().st_size if log.exists() else 0
        stdin = subprocess.PIPE if tied else subprocess.DEVNULL
        process = spawn(order, log, stdin=stdin, stdout=subprocess.PIPE)
        assert process.stdout is not None
        try:
            line = _first_line(process.stdout, seconds, given_up)
            told = msgspec.json.decode(line, type=_Listening)
        except (TimeoutError, *UNREADABLE) as error:
            status = reap(process, _END_S if isinstance(error, _Ended) else 0)
            raise BrokerDidNotStart(
                f"the broker did not start ({error}; see {log}): {log_tail(log, start=before)}",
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
        """Whether it has not ended."""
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
        """Have it begin to end properly; `stop` waits for that."""
        if self.is_running and not self._asked:
            self._asked = True  # a second signal would end it at once, at the very end
            self._process.send_signal(signal.SIGTERM)

    def stop(self, seconds: float = STOP_SECONDS_MAX) -> int:
        """Let it end properly; after `seconds` kill it.  Returns its exit status."""
        self.ask_to_end()
        return reap(self._process, seconds)

    def kill(self) -> int:
        """End it as a crash would: SIGKILL.  Returns its exit status."""
        return reap(self._process)

    def __enter__(self) -> "BrokerProcess":
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.stop()


def _first_line(pipe: IO[bytes], seconds: float, given_up: Event | None) -> bytes:
    """Read one line without waiting longer than `seconds`.  Raises TimeoutError."""
    until = time.monotonic() + seconds
    line = b""
    while not line.endswith(b"\n"):
        left = until - time.monotonic()
        if given_up is not None and given_up.is_set():
            raise TimeoutError("startup was cancelled")
        if left <= 0:
            raise TimeoutError(f"not listening after {seconds} s")
        if not wait_readable(pipe.fileno(), min(left, _LOOK_S)):
            continue
        piece = os.read(pipe.fileno(), 4_096)
        if not piece:
            raise _Ended("the process exited")
        line += piece
    return line
