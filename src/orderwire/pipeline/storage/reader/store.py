"""Lets DuckDB read byte ranges of a lake's objects. Its own client is a separate download."""

import io
import os
import threading
from datetime import UTC, datetime
from typing import Any
from urllib.parse import quote, unquote

from fsspec import AbstractFileSystem  # type: ignore[import-untyped]

from orderwire.base.tabular.locations import S3Path
from orderwire.pipeline.storage.objects import read_range

PREFIX = "lake://objects/"


def object_url(path: str, size: int, written_ms: int) -> str:
    """Name an object to DuckDB. The size saves a request, and the time identifies its content."""
    return f"{PREFIX}{size}/{written_ms}/{quote(path.removeprefix('s3://'))}"


class LakeObjects(AbstractFileSystem):  # type: ignore[misc]
    """Opens the results of `object_url` below one prefix. It can neither list nor write."""

    protocol = "lake"
    cachable = False

    def __init__(self, root: S3Path) -> None:
        super().__init__()
        self._root = root

    def _located(self, url: str) -> tuple[S3Path, int]:
        _, size, _, key = url.removeprefix("lake://").split("/", 3)
        file = S3Path(unquote(key))
        if not file.key.startswith(f"{self._root.key}/") or ".." in file.key.split("/"):
            raise PermissionError(f"{file} is outside the lake {self._root}")
        return file, int(size)

    def info(self, path: str, **_: Any) -> dict[str, Any]:
        """Describe an object without a request."""
        return {"name": path, "type": "file", "size": self._located(path)[1]}

    def glob(self, path: str, *_: Any, **__: Any) -> list[str]:
        """Return the name itself, which is never a pattern."""
        return [path]

    def modified(self, path: str) -> datetime:
        """Return a constant, because the content of a URL never changes."""
        return datetime(2000, 1, 1, tzinfo=UTC)

    def open(self, path: str, mode: str = "rb", *_: Any, **__: Any) -> io.RawIOBase:
        """Open an object for reading."""
        if mode != "rb":
            raise PermissionError(f"the lake {self._root} is open only for reading")
        return _Object(*self._located(path))


class _Object(io.RawIOBase):
    """Each of DuckDB's threads has its own position, because they seek and read in two calls."""

    def __init__(self, file: S3Path, size: int) -> None:
        self._file = file
        self._size = size
        self._positions: dict[int, int] = {}

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        thread = threading.get_ident()
        self._positions[thread] = offset + (0, self._positions.get(thread, 0), self._size)[whence]
        return self._positions[thread]

    def read(self, size: int = -1) -> bytes:
        start = self.tell()
        end = self.seek(self._size if size < 0 else min(start + size, self._size))
        return read_range(self._file, start, end) if start < end else b""
