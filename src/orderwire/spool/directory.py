"""The directory of a spool: its lock, the names of its segments, and the id of its cluster."""

import contextlib
import logging
import os
import re
import time
from pathlib import Path

from orderwire.base.files import make_directories, write_atomically
from orderwire.base.locks import close_locked, try_lock
from orderwire.net.fork import close_on_fork
from orderwire.spool.frames import FrameReader
from orderwire.spool.segment import FrameSegment, Name, SpoolSegment
from orderwire.spool.version1 import (
    DatabaseSegment,
    is_version_1,
    move_database,
)

_LOG = logging.getLogger(__name__)

NEWEST = "spool.db"
"""The newest segment has the name of format 1, so that release 0.4.0 refuses the spool."""
CLUSTER = "cluster"
_LOCK_RETRY_S = 0.05
_SEGMENT_FILE = re.compile(r"(\d{10})-(\d+)\.(db|index|sqlite)")
_CLUSTER_LINES = re.compile(rb"([!-~]+)\n\1\n|([!-~]+)\n")
"""The id is stored twice, which shows corruption. Format 1 has it once."""


class Directory:
    """Its methods block and raise OSError."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._lock: int | None = None
        self._cluster = ""

    def acquire(self, wait_s: float) -> None:
        """Create the directory if necessary, and become its owner."""
        deadline = time.monotonic() + wait_s
        while self._lock is None:
            if not self.path.is_dir():
                make_directories(self.path)
                self.path.chmod(0o700)
            descriptor = os.open(self.path, os.O_RDONLY | os.O_DIRECTORY)
            try:
                if try_lock(descriptor):
                    self._lock = os.dup(descriptor)
                elif time.monotonic() >= deadline:
                    raise OSError("another participant is using it; give each its own directory")
                else:
                    time.sleep(_LOCK_RETRY_S)
            finally:
                os.close(descriptor)
        close_on_fork(self._lock)
        if not os.access(self.path, os.W_OK):
            raise OSError("it is not writable")

    def release(self) -> None:
        """Let another process become the owner."""
        if self._lock is not None:
            close_locked(self._lock)
            self._lock = None

    @property
    def is_owned(self) -> bool:
        """Whether the path still leads to the directory that was locked."""
        try:
            return self._lock is not None and os.path.samestat(
                os.fstat(self._lock), self.path.stat()
            )
        except FileNotFoundError:
            return False

    def recreate(self) -> None:
        """Replace a directory that was deleted. One that was moved or unmounted may come back."""
        if self._lock is not None and os.fstat(self._lock).st_nlink:
            raise OSError("it was moved or unmounted; bring it back, or restart")
        if self.path.is_dir() and self._files():
            raise OSError("it was replaced by another spool; restart to upload that one")
        self.release()
        self.acquire(0)
        if self._cluster:
            self.bind(self._cluster)

    def _files(self) -> dict[Name, set[str]]:
        suffixes: dict[Name, set[str]] = {}
        for file in os.listdir(self.path):
            if match := _SEGMENT_FILE.fullmatch(file):
                suffixes.setdefault(Name(int(match[1]), int(match[2])), set()).add(match[3])
        return suffixes

    def segments(self) -> list[SpoolSegment]:
        """Return the segments, oldest first. They have not been read yet."""
        files, newest = self._files(), self.path / NEWEST
        last = max(files, default=Name(0))
        following = Name(last.number + 1)
        paths = {name: name.path(self.path, ".db") for name in files}
        if is_version_1(newest):
            move_database(newest, following.path(self.path, ".sqlite"))
            files[following] = {"sqlite"}
        elif newest.exists():
            name = last if files.get(last) == {"index"} else following
            files[name], paths[name] = {"db"}, newest
        return [
            DatabaseSegment(name, name.path(self.path, ".sqlite"))
            if "sqlite" in files[name]
            else FrameSegment(name, paths[name])
            for name in sorted(files)
        ]

    def cluster(self) -> str:
        """Return the id of the cluster that was last reached, if it is known."""
        with contextlib.closing(FrameReader(self.path / CLUSTER)) as reader:
            content = reader.read(0, reader.size)
        match = _CLUSTER_LINES.fullmatch(content)
        if match is None and content.strip():
            _LOG.warning("%s is corrupt; adopting the cluster that responds", self.path / CLUSTER)
        self._cluster = (match[1] or match[2]).decode() if match else ""
        return self._cluster

    def bind(self, cluster: str) -> None:
        """Record the cluster that the samples are for."""
        self._cluster = cluster
        write_atomically(self.path / CLUSTER, 2 * f"{cluster}\n".encode(), sync=True)
