"""Temporary files that must last as long as their process, which may run for years.

systemd-tmpfiles removes what has been unused in /tmp for ten days, unless its folder is locked, and
an operator may remove everything. A service therefore has its own temporary folder elsewhere.

These folders are numbered. Each has a lock file, which is never removed, and a service that starts
removes every folder whose lock is free. Killed services thus leave no growing number of them.
"""

import atexit
import logging
import os
import shutil
import stat
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from itertools import count
from pathlib import Path

from orderwire.base.files import SCRATCH
from orderwire.base.locks import try_lock, wait_for_lock
from orderwire.base.state import state_directories

_LOG = logging.getLogger(__name__)


@contextmanager
def temporary_folder(prefix: str) -> Iterator[Path]:
    """Yield a private temporary folder that systemd-tmpfiles leaves alone."""
    with (
        tempfile.TemporaryDirectory(prefix=prefix, ignore_cleanup_errors=True) as folder,
        _never_aged(Path(folder)),
    ):
        yield Path(folder)


def until_exit() -> ExitStack:
    """Return a stack that is closed when the process exits."""
    stack = ExitStack()
    atexit.register(stack.close)
    return stack


def scratch_home() -> Path:
    """Create and return the folder for the files of this user's running services.

    It is in the state directory if that can be written. Raises OSError.
    """
    shared = f"orderwire-scratch-{os.geteuid()}"
    homes = [each / SCRATCH for each in state_directories() if each.is_absolute()]
    for home in (*homes, Path("/var/tmp", shared)):
        with suppress(OSError):
            # Spark unpacks native libraries there.
            if not os.statvfs(_private(home)).f_flag & getattr(os, "ST_NOEXEC", 0):
                return home
    home = _private(Path(tempfile.gettempdir(), shared))
    _LOG.warning(
        "this service needs its files in %s while it runs; to keep them safe from cleaning, set "
        "STATE_DIRECTORY to a writable folder that is not mounted noexec",
        home,
    )
    return home


def leave_shared_temporary_folder() -> None:
    """Give this process and its children their own TMPDIR in `scratch_home`. Raises OSError."""
    home = scratch_home()
    held = until_exit()
    held.enter_context(_never_aged(home))
    for lock in home.glob("*.lock"):
        with suppress(BlockingIOError), _emptied(lock):
            pass
    for number in count():
        with suppress(BlockingIOError):
            folder = held.enter_context(_emptied(home / f"{number}.lock"))
            break
    folder.mkdir(mode=0o700, exist_ok=True)
    held.callback(shutil.rmtree, folder, ignore_errors=True)
    os.environ["TMPDIR"] = tempfile.tempdir = str(folder)


def is_lost() -> bool:
    """Return whether this process's temporary folder has been removed."""
    return not os.path.isdir(tempfile.gettempdir())


def _private(folder: Path) -> Path:
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    found = folder.lstat()
    is_own = stat.S_ISDIR(found.st_mode) and found.st_uid == os.geteuid()
    if not is_own or not os.access(folder, os.W_OK):
        raise PermissionError(f"{folder} is not a writable directory of this user; remove it")
    return folder


@contextmanager
def _emptied(lock: Path) -> Iterator[Path]:
    """Take a lock, remove its folder and yield that path. Raises BlockingIOError if it is held."""
    with lock.open("ab") as file:
        if not try_lock(file):
            raise BlockingIOError(f"{lock} is locked")
        shutil.rmtree(lock.with_suffix(""), ignore_errors=True)
        yield lock.with_suffix("")


@contextmanager
def _never_aged(folder: Path) -> Iterator[None]:
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        with suppress(OSError):  # not every file system can lock a directory
            wait_for_lock(descriptor, shared=True)
        yield
    finally:
        os.close(descriptor)
