"""Locations of traces and tables: local paths, and S3 objects with the same interface.

S3 is configured with the standard `AWS_*` environment variables.
"""

import os
import re
import shutil
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path, PurePosixPath
from typing import Any, NamedTuple, TypeAlias

import pyarrow as pa

from orderwire.base.files import make_directories, write_atomically
from orderwire.base.paths import UnsupportedLocationError, is_url, local_path

S3_VARIABLES = (
    "AWS_ENDPOINT_URL",
    "AWS_ENDPOINT_URL_S3",
    "AWS_REGION",
    "AWS_DEFAULT_REGION",
    "AWS_ACCESS_KEY_ID",
    "AWS_SECRET_ACCESS_KEY",
    "AWS_SESSION_TOKEN",
    "AWS_EC2_METADATA_DISABLED",
)
REQUEST_SECONDS_MAX = 60.0
INT96_UNIT = "us"
"""For the timestamps that Spark writes. Arrow's nanoseconds overflow outside 1677 to 2262."""
_S3 = re.compile(r"s3a?://?(.*)", re.IGNORECASE | re.DOTALL)  # pathlib drops the second slash


class S3Access(NamedTuple):
    """The endpoint and credentials that all S3 clients of this process use."""

    endpoint: str | None
    region: str
    key: str | None
    secret: str | None
    token: str | None

    @classmethod
    def from_environment(cls) -> "S3Access":
        """Read the environment. Raises UnsupportedLocationError if it names no store."""
        get = {name: value for name in S3_VARIABLES if (value := os.environ.get(name))}.get
        endpoint = get("AWS_ENDPOINT_URL_S3") or get("AWS_ENDPOINT_URL")
        region = get("AWS_REGION") or get("AWS_DEFAULT_REGION")
        key, secret = get("AWS_ACCESS_KEY_ID"), get("AWS_SECRET_ACCESS_KEY")
        if not endpoint and not region:
            raise UnsupportedLocationError(
                "s3:// locations are not supported until a store is configured; set AWS_REGION "
                "for Amazon S3, or AWS_ENDPOINT_URL for another store"
            )
        if endpoint and not endpoint.startswith(("http://", "https://")):
            raise UnsupportedLocationError(
                f"AWS_ENDPOINT_URL={endpoint!r} must start with http:// or https://"
            )
        if (endpoint or key or secret) and not (key and secret):
            raise UnsupportedLocationError(
                "the S3 credentials are incomplete; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
            )
        endpoint = endpoint and endpoint.rstrip("/")
        return cls(endpoint, region or "us-east-1", key, secret, get("AWS_SESSION_TOKEN"))

    def store_options(self) -> dict[str, str]:
        """Return the settings of Rust's `object_store`, which deltalake and obstore use."""
        options = {
            "AWS_ENDPOINT_URL": self.endpoint,
            "AWS_ALLOW_HTTP": self.endpoint and str(self.endpoint.startswith("http:")).lower(),
            "AWS_REGION": self.region,
            "AWS_ACCESS_KEY_ID": self.key,
            "AWS_SECRET_ACCESS_KEY": self.secret,
            "AWS_SESSION_TOKEN": self.token,
            "AWS_EC2_METADATA_DISABLED": self.key and "true",
            "AWS_CONDITIONAL_PUT": "etag",
        }
        return {name: value for name, value in options.items() if value}


@lru_cache(maxsize=4)
def _connect(access: S3Access, small: bool, _pid: int) -> Any:
    from pyarrow.fs import S3FileSystem  # slow to import

    return S3FileSystem(
        endpoint_override=access.endpoint,
        region=access.region,
        access_key=access.key,
        secret_key=access.secret,
        session_token=access.token,
        request_timeout=REQUEST_SECONDS_MAX,
        allow_delayed_open=small,  # one request per object, but errors appear only on closing
    )


def _store(*, small: bool = False) -> Any:
    return _connect(S3Access.from_environment(), small, os.getpid())


@dataclass(frozen=True, order=True)
class S3Path:
    """An object or a prefix, with the methods of `pathlib.Path` that the pipeline uses."""

    key: str
    """`bucket/prefix/name`."""

    def __str__(self) -> str:
        return f"s3://{self.key}"

    def __truediv__(self, name: str | Path) -> "S3Path":
        return S3Path(f"{self.key}/{name}")

    @property
    def name(self) -> str:
        """The last component."""
        return PurePosixPath(self.key).name

    @property
    def stem(self) -> str:
        """The name without its suffix."""
        return PurePosixPath(self.key).stem

    @property
    def suffix(self) -> str:
        """The extension of the name, with its dot."""
        return PurePosixPath(self.key).suffix

    @property
    def parent(self) -> "S3Path":
        """The enclosing prefix."""
        return S3Path(self.key.rpartition("/")[0])

    def absolute(self) -> "S3Path":
        """Return this location."""
        return self

    def exists(self) -> bool:
        """Return whether this is an object or a prefix in use."""
        return bool(_store().get_file_info(self.key).type.name != "NotFound")

    def is_dir(self) -> bool:
        """Return whether this is a prefix in use."""
        return bool(_store().get_file_info(self.key).type.name == "Directory")

    def glob(self, pattern: str) -> Iterator["S3Path"]:
        """Yield the direct children whose names match."""
        children = (S3Path(info.path) for info in _listing(self, recursive=False))
        return (child for child in children if PurePosixPath(child.name).match(pattern))

    def read_bytes(self) -> bytes:
        """Download the object."""
        with open_input(self) as file:
            return bytes(file.read())

    def unlink(self, missing_ok: bool = False) -> None:
        """Delete the object."""
        try:
            _store().delete_file(self.key)
        except FileNotFoundError:
            if not missing_ok:
                raise


Location: TypeAlias = Path | S3Path


def locate(location: Location | str) -> Location:
    """Interpret a path, a file:// URL or an s3:// URL. Raises UnsupportedLocationError."""
    if isinstance(location, S3Path):
        return location
    text = os.fspath(location)
    if found := _S3.match(text):
        key = found[1].rstrip("/")
        if {"", ".", ".."} & set(key.split("/")):
            raise UnsupportedLocationError(f"{text} is invalid; expected s3://BUCKET/PATH")
        S3Access.from_environment()
        return S3Path(key)
    if is_url(text) and (scheme := text.partition(":")[0].lower()) != "file":
        raise UnsupportedLocationError(
            f"{text}: {scheme}:// locations are not supported; use a path, file:// or s3://"
        )
    return local_path(text)


def open_input(file: Location) -> pa.NativeFile:
    """Open a file for random access."""
    if isinstance(file, S3Path):
        return _store().open_input_file(file.key)
    return pa.OSFile(str(file), "rb")


def open_output(file: Location, *, lazily: bool = False) -> pa.NativeFile:
    """Create or replace a file. An object appears only when it is closed.

    With `lazily`, a small object takes one request instead of three, and fails only on closing.
    """
    if isinstance(file, S3Path):
        return _store(small=lazily).open_output_stream(file.key, compression=None)
    return pa.OSFile(str(file), "wb")


def put(file: Location, content: bytes, *, sync: bool) -> None:
    """Create or replace a file atomically, creating its folder if necessary."""
    if isinstance(file, S3Path):
        with open_output(file, lazily=True) as output:
            output.write(content)
    else:
        make_directories(file.parent)
        write_atomically(file, content, sync=sync)


def remove_folder(folder: Location) -> None:
    """Remove a folder and its content, if it exists."""
    with suppress(FileNotFoundError):
        if isinstance(folder, S3Path):
            _store().delete_dir(folder.key)
        else:
            shutil.rmtree(folder)


class FileInfo(NamedTuple):
    """Size in bytes, and modification time in seconds on the store's clock."""

    size: int
    modified: float


def files_under(folder: Location) -> dict[Location, FileInfo]:
    """List the files below a folder recursively, sorted by path. The folder may be missing."""
    if isinstance(folder, S3Path):
        return {locate(path): info for path, info in sorted(walk_files(folder))}
    return dict(sorted((Path(path), info) for path, info in walk_files(folder)))


def walk_files(folder: Location, skip: str | None = None) -> Iterator[tuple[str, FileInfo]]:
    """Yield the files below a folder in any order, except those in its subfolder `skip`.

    Paths are text, which takes far less time and memory in a folder with a million files.
    """
    if isinstance(folder, S3Path):
        for info in _listing(folder, recursive=skip is None):
            if info.is_file:
                yield str(S3Path(info.path)), FileInfo(info.size, info.mtime_ns / 1e9)
            elif skip not in (None, info.base_name):
                yield from walk_files(S3Path(info.path))
        return
    with suppress(FileNotFoundError, NotADirectoryError, PermissionError), os.scandir(folder) as it:
        for entry in it:
            if not entry.is_dir():
                with suppress(FileNotFoundError):
                    status = entry.stat()
                    yield entry.path, FileInfo(status.st_size, status.st_mtime)
            elif entry.name != skip and not entry.is_symlink():
                yield from walk_files(Path(entry.path))


def parquet_dataset(files: Sequence[str], schema: pa.Schema) -> Any:
    """Open Parquet files of one store as an Arrow dataset. Columns that a file lacks are null."""
    import pyarrow.dataset as ds  # slow to import

    located = [locate(file) for file in files]
    paths = [file.key if isinstance(file, S3Path) else str(file.absolute()) for file in located]
    store = _store() if located and isinstance(located[0], S3Path) else None
    parquet = ds.ParquetFileFormat(coerce_int96_timestamp_unit=INT96_UNIT)
    return ds.dataset(paths, schema=schema, format=parquet, filesystem=store)


def _listing(folder: S3Path, *, recursive: bool) -> Any:
    from pyarrow.fs import FileSelector

    return _store().get_file_info(FileSelector(folder.key, True, recursive))
