"""Paths given by users: a plain path or a file:// URL, and no other kind of URL."""

import os
import re
from pathlib import Path
from urllib.parse import unquote

from orderwire.base.errors import LocalProtocolError

# One slash is enough, because pathlib turns "s3://bucket" into "s3:/bucket".
_URL = re.compile(r"([A-Za-z][A-Za-z0-9+.-]+):(?=/)(?://([^/]*))?(.*)", re.DOTALL)


class UnsupportedLocationError(LocalProtocolError):
    """A URL was given where only the local file system is supported."""


def is_url(location: str | os.PathLike[str]) -> bool:
    """Return whether a location starts with a URL scheme."""
    return _URL.match(os.fspath(location)) is not None


def local_path(location: str | os.PathLike[str]) -> Path:
    """Return the path that a location names. Raises UnsupportedLocationError."""
    text = os.fspath(location)
    url = _URL.match(text)
    if url is None:
        path = Path(text)
        return path.absolute() if is_url(path) else path  # pathlib drops the "./" of "./a:/b"
    scheme, host, rest = url.groups()
    if scheme.lower() != "file":
        raise UnsupportedLocationError(
            f"{text}: {scheme}:// locations are not supported; "
            "use a path on a local or mounted file system"
        )
    if (host or "").lower() not in ("", "localhost") or not rest:
        raise UnsupportedLocationError(
            f"{text} is not a path on this host; use file:///absolute/path, with three slashes"
        )
    return Path(unquote(rest, errors="surrogateescape"))
