"""The history of a round or a test: one file of JSON lines per process."""

import json
import logging
import os
import time
import weakref
from collections.abc import Callable
from pathlib import Path
from typing import Any


class Journal:
    """Appends events without buffering, so that a killed process loses none."""

    def __init__(self, folder: Path, process: str) -> None:
        self.process = process
        path = folder / f"{process}.jsonl"
        self._file = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)
        weakref.finalize(self, os.close, self._file).atexit = False

    def record(self, kind: str, **fields: Any) -> None:
        """Append one event. Any thread may call this."""
        event = {"kind": kind, "at": time.monotonic(), "process": self.process, **fields}
        os.write(self._file, json.dumps(event).encode() + b"\n")


class Journals:
    """Follows the files of all processes."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._offsets: dict[Path, int] = {}
        self._events: list[dict[str, Any]] = []

    def read(self) -> list[dict[str, Any]]:
        """Return the events up to now. Every event's causes are among them."""
        now = time.monotonic()
        for path in self._folder.glob("*.jsonl"):
            lines, self._offsets[path] = whole_lines(path, self._offsets.get(path, 0))
            self._events += map(json.loads, lines)
        return [each for each in self._events if each["at"] < now]


def whole_lines(path: Path, offset: int = 0) -> tuple[list[bytes], int]:
    """Return the complete lines of a growing file from an offset, and the offset after them."""
    with path.open("rb") as file:
        file.seek(offset)
        *lines, partial = file.read().split(b"\n")
        return lines, file.tell() - len(partial)


class LogListener(logging.Handler):
    """Passes the text of each log record to a function."""

    def __init__(self, receive: Callable[[str], object], level: int = logging.NOTSET) -> None:
        super().__init__(level)
        self._receive = receive

    def emit(self, record: logging.LogRecord) -> None:
        """Pass one record."""
        self._receive(record.getMessage())
