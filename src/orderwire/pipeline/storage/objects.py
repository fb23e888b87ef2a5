"""The driver's requests to an object store that Arrow's client cannot send, or sends wastefully.

Arrow has no conditional write, and its listings have neither a start nor entity tags. It also adds
one request to each download, and two to each deletion. Every function raises OSError.
"""

import io
import os
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import lru_cache
from pathlib import Path
from typing import Any, NamedTuple

import pyarrow as pa

from orderwire.base.tabular.locations import Location, S3Access, S3Path, open_input

TAIL_BYTES = 64 << 10
"""What Arrow reads to get the footer of a Parquet file."""
_KEYS_PER_REQUEST = 1_000


class Tag(NamedTuple):
    """Identifies the content of an object."""

    size: int
    entity_tag: str | None


@lru_cache(maxsize=16)
def _connect(access: S3Access, bucket: str, _pid: int) -> Any:
    from obstore.store import S3Store  # executors do not have it

    options: Any = access.store_options()
    plain = options.pop("AWS_ALLOW_HTTP", "") == "true"
    options.pop("AWS_EC2_METADATA_DISABLED", None)  # only deltalake knows it
    return S3Store(bucket, config=options, client_options={"allow_http": plain})


def _key(file: S3Path) -> str:
    return file.key.partition("/")[2]


@contextmanager
def _store(file: S3Path, outcome: str) -> Iterator[Any]:
    """Yield the client for a file's bucket, and translate its errors."""
    from obstore.exceptions import AlreadyExistsError, BaseError, PermissionDeniedError

    try:
        yield _connect(S3Access.from_environment(), file.key.partition("/")[0], os.getpid())
    except (BaseError, FileNotFoundError) as error:
        cause = str(error).partition("\n\nDebug source")[0].replace("\n", " ")
        message = f"{file} was not {outcome}: {cause}"
        if isinstance(error, AlreadyExistsError):
            raise FileExistsError(message) from None
        if isinstance(error, FileNotFoundError) or "NoSuchBucket" in cause:
            raise FileNotFoundError(message) from None
        if isinstance(error, PermissionDeniedError) or "403 Forbidden" in cause:
            raise PermissionError(message) from None
        raise OSError(message) from None


def create(file: S3Path, content: bytes) -> None:
    """Upload an object. Raises FileExistsError if its name is taken."""
    with _store(file, "written") as store:
        store.put(_key(file), content, mode="create")


def read_file(file: Location) -> bytes:
    """Like `read_bytes`."""
    if isinstance(file, Path):
        return file.read_bytes()
    with _store(file, "read") as store:
        return bytes(store.get(_key(file)).bytes())


def read_range(file: S3Path, start: int, end: int) -> bytes:
    """Download a part of an object."""
    with _store(file, "read") as store:
        return bytes(store.get_range(_key(file), start=start, end=end))


def tags_under(folder: S3Path, after: str = "") -> dict[str, Tag]:
    """List the objects below a folder whose relative names sort after a text."""
    prefix = f"{_key(folder)}/"
    try:
        with _store(folder, "listed") as store:
            found = store.list(prefix, offset=prefix + after if after else None).collect()
    except FileNotFoundError:
        return {}
    return {each["path"].removeprefix(prefix): Tag(each["size"], each["e_tag"]) for each in found}


def delete_files(files: Iterable[Location]) -> None:
    """Delete files of one table. Those of one request to a store may disappear in any order."""
    keys = []
    for file in files:
        if isinstance(file, Path):
            file.unlink(missing_ok=True)
        else:
            keys.append(file)
    for at in range(0, len(keys), _KEYS_PER_REQUEST):
        with _store(keys[at], "deleted") as store:
            store.delete([_key(file) for file in keys[at : at + _KEYS_PER_REQUEST]])


def open_at_footer(file: Location) -> pa.NativeFile:
    """Like `open_input`, for a Parquet file of which little but the footer is read."""
    return open_input(file) if isinstance(file, Path) else pa.PythonFile(_Object(file), "r")


class _Object(io.RawIOBase):
    """An object whose size and last bytes come from a single request."""

    def __init__(self, file: S3Path) -> None:
        self._file = file
        self._position = 0
        with _store(file, "read") as store:
            response = store.get(_key(file), options={"range": {"suffix": TAIL_BYTES}})
            self._size: int = response.meta["size"]
            self._tail = bytes(response.bytes())

    def readable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        self._position = offset + (0, self._position, self._size)[whence]
        return self._position

    def read(self, size: int = -1) -> bytes:
        start = self._position
        end = self._position = self._size if size < 0 else min(start + size, self._size)
        tail_start = self._size - len(self._tail)
        if start >= min(tail_start, end):
            return self._tail[start - tail_start : end - tail_start]
        return read_range(self._file, start, end)
