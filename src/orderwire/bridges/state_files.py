"""JSON files with a checksum, because a flipped bit in a number or a name would still parse."""

import zlib
from pathlib import Path
from typing import TypeVar

import msgspec

from orderwire.kernel.files import write_atomically


class Checked(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The content of such a file."""

    crc32: int | None = None
    """Of the compact JSON without this key. Release 0.4.0 writes none, and ignores it."""


_T = TypeVar("_T", bound=Checked)


def read_state(path: Path, kind: type[_T]) -> _T:
    """Raises OSError, or one of `UNREADABLE`."""
    content = msgspec.json.decode(path.read_bytes(), type=kind)
    if content.crc32 not in (None, _checksum(content)):
        raise OSError("the checksum is wrong")
    return content


def write_state(path: Path, content: Checked, *, sync: bool) -> None:
    """Replace the file. Raises OSError."""
    checked = msgspec.structs.replace(content, crc32=_checksum(content))
    write_atomically(path, msgspec.json.encode(checked), sync=sync)


def _checksum(content: Checked) -> int:
    return zlib.crc32(msgspec.json.encode(msgspec.structs.replace(content, crc32=None)))
