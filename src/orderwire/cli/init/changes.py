"""Creates files and folders that an error or a signal removes again."""

import logging
import os
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from types import FrameType

from orderwire.base.files import sync_data, sync_directory

_LOG = logging.getLogger(__name__)

_SIGNALS = signal.SIGINT, signal.SIGTERM, signal.SIGHUP


class InitChanges:
    """The changes so far, each with the step that undoes it. Its methods raise OSError."""

    def __init__(self) -> None:
        self._undo: list[Callable[[], object]] = []

    def on_failure(self, undo: Callable[[], object]) -> None:
        """Add a step, which runs before those that were added earlier."""
        self._undo.append(undo)

    def create_folder(self, path: Path) -> None:
        """Create a folder and its parents, with mode 0755, unless they exist."""
        if path.is_dir():
            return
        self.create_folder(path.parent)
        with _uninterrupted():
            path.mkdir()
            self.on_failure(path.rmdir)
        path.chmod(0o755)  # whatever the umask, because a service may have another user
        sync_directory(path.parent)

    def create_file(self, path: Path, data: bytes, mode: int = 0o644) -> None:
        """Create a file that does not exist, and its folder."""
        self.create_folder(path.parent)
        with _uninterrupted():
            descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
            self.on_failure(path.unlink)
        with open(descriptor, "wb") as file:
            os.fchmod(descriptor, mode)
            file.write(data)
            file.flush()
            sync_data(descriptor)
        sync_directory(path.parent)

    def undo(self) -> None:
        """Run every step, and log those that fail."""
        with _uninterrupted():
            for step in reversed(self._undo):
                try:
                    step()
                except OSError as error:
                    _LOG.warning("cannot undo a change: %s", error)


@contextmanager
def all_or_nothing() -> Iterator[InitChanges]:
    """Undo the changes if the block raises, or if Ctrl-C, SIGTERM or a hang-up ends it."""

    def interrupt(_number: int, _frame: FrameType | None) -> None:
        raise KeyboardInterrupt

    changes = InitChanges()
    is_main = threading.current_thread() is threading.main_thread()
    before = {each: signal.signal(each, interrupt) for each in _SIGNALS if is_main}
    try:
        yield changes
    except BaseException:
        changes.undo()
        raise
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


@contextmanager
def _uninterrupted() -> Iterator[None]:
    before = signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)
