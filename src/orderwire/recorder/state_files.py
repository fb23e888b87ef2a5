"""JSON files with a checksum, because a flipped bit in a number or a name would still parse."""

import zlib
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Generic, TypeVar

import msgspec

from orderwire.base.files import write_atomically
from orderwire.base.parsing import UNREADABLE


class CheckedFile(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The content of such a file."""

    crc32: int | None = None
    """Of the compact JSON without this key. Release 0.4.0 wrote none."""


_T = TypeVar("_T", bound=CheckedFile)


def read_state(path: Path, kind: type[_T]) -> _T:
    """Raises OSError, or one of `UNREADABLE`."""
    content = msgspec.json.decode(path.read_bytes(), type=kind)
    if content.crc32 not in (None, _checksum(content)):
        raise OSError("the checksum is wrong")
    return content


def write_state(path: Path, content: CheckedFile, *, sync: bool) -> None:
    """Replace the file. Raises OSError."""
    checked = msgspec.structs.replace(content, crc32=_checksum(content))
    write_atomically(path, msgspec.json.encode(checked), sync=sync)


class StateFile(Generic[_T]):
    """A file without which a bridge still works. A thread writes it, and errors become warnings."""

    def __init__(
        self, kind: type[_T], warn: Callable[[str], None], *, unread: str, unwritten: str
    ) -> None:
        """`unread` and `unwritten` state the consequences of the two failures."""
        self.path: Path | None = None
        """Without one, nothing is stored."""
        self.is_outdated = False
        """Whether it has to be written. The owner sets this too."""
        self._kind = kind
        self._warn = warn
        self._unread = unread
        self._unwritten = unwritten
        self._disk = ThreadPoolExecutor(1, "orderwire-state")

    def open(self, path: Path) -> _T | None:
        """Return the content, unless the file is absent or damaged, or has been opened before."""
        if self.path is not None:
            return None
        self.path = path
        try:
            return read_state(path, self._kind)
        except FileNotFoundError:
            return None
        except (OSError, *UNREADABLE) as error:
            self._warn(f"{self._unread}: {path}: {error}")
            self.is_outdated = True
            return None

    def save(self, content: Callable[[], _T]) -> None:
        """Begin to write the file, if it is outdated."""
        if self.path is not None and self.is_outdated:
            self.is_outdated = False
            self._disk.submit(self._write, self.path, content())

    def _write(self, path: Path, content: _T) -> None:
        try:
            write_state(path, content, sync=True)
        except OSError as error:
            self.is_outdated = True
            self._warn(f"{self._unwritten}: {error}")

    def close(self) -> None:
        """Wait for the last write."""
        self._disk.shutdown()


def _checksum(content: CheckedFile) -> int:
    return zlib.crc32(msgspec.json.encode(msgspec.structs.replace(content, crc32=None)))
