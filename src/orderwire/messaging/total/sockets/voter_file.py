"""The file in which a voter keeps its `Memory` of one group.

    "OWVT" · version (u8) · CRC-32 of the rest (u32, little-endian) · `_Stored` as MessagePack

A voter that resumed from an older copy could break a promise. The file therefore records the
identity of its lock file, and a copy yields no votes.
"""

import logging
import os
import struct
import zlib
from pathlib import Path
from urllib.parse import quote, unquote

import msgspec

from orderwire.base import LocalProtocolError
from orderwire.base.file_identity import file_identity
from orderwire.base.files import make_directories, write_atomically
from orderwire.base.locks import close_locked, open_locked
from orderwire.messaging.total.core.voting.service import Memory
from orderwire.net.fork import close_on_fork

_LOG = logging.getLogger(__name__)

_MAGIC = b"OWVT"
_VERSION = 1
_HEADER = struct.Struct("<4sBI")
_SUFFIX = ".voter"


class _Stored(msgspec.Struct, frozen=True):
    group: str
    name: str
    voters: tuple[str, ...]
    lock: str
    """The `file_identity` of the lock file. It differs in a copy of the directory."""
    memory: Memory


def groups_in(directory: Path) -> list[str]:
    """Return the groups for which a directory has a file."""
    return sorted(unquote(each.name[: -len(_SUFFIX)]) for each in directory.glob(f"*{_SUFFIX}"))


class VoterFile:
    """One group's file, locked until `close`."""

    def __init__(self, directory: Path, group: str, owner: tuple[str, tuple[str, ...]] | None):
        """Open or create the file of `owner`, a name and all voters; None accepts any owner.

        Raises LocalProtocolError.
        """
        self.path = directory / (quote(group, safe="") + _SUFFIX)
        self._lock: int | None = None
        """The descriptor of the lock file; None once closed."""
        try:
            make_directories(directory)
            lock = self._acquire()
            if owner is not None and not self.path.exists():
                stored = _Stored(group, *owner, lock, Memory())
            else:
                stored = self._read()
            self._check_owner(stored, group, owner or (stored.name, stored.voters))
            if stored.lock != lock:
                _LOG.warning("%s is a copy, so a majority must admit this voter again", self.path)
                memory = Memory(None, stored.memory.ancestry)
                stored = msgspec.structs.replace(stored, lock=lock, memory=memory)
            self._stored = stored
            self.save(stored.memory)  # an earlier process may have ended before its sync
        except BaseException as error:
            self.close()
            if isinstance(error, OSError):
                raise LocalProtocolError(self.explain(error)) from error
            raise

    @property
    def name(self) -> str:
        """The voter to which the file belongs."""
        return self._stored.name

    @property
    def memory(self) -> Memory:
        """The state that was saved last."""
        return self._stored.memory

    def save(self, memory: Memory) -> None:
        """Replace the state, and sync it. Raises OSError."""
        stored = msgspec.structs.replace(self._stored, memory=memory)
        body = msgspec.msgpack.encode(stored)
        write_atomically(
            self.path, _HEADER.pack(_MAGIC, _VERSION, zlib.crc32(body)) + body, sync=True
        )
        self._stored = stored

    def explain(self, error: OSError) -> str:
        """Describe a failure of the disk."""
        return (
            f"a voter cannot keep its promises in {self.path}: {error.strerror or error}; state= "
            "must be a writable directory with free space"
        )

    def close(self) -> None:
        """Let another process use the file."""
        if self._lock is not None:
            close_locked(self._lock)
            self._lock = None

    def _acquire(self) -> str:
        """Lock the file, and return the lock's identity."""
        path = self.path.with_name(self.path.name + ".lock")
        self._lock = open_locked(path)
        if self._lock is None:
            raise LocalProtocolError(
                f"a running voter uses {self.path}; stop it, or give each voter its own directory"
            )
        close_on_fork(self._lock)
        os.fsync(self._lock)
        return file_identity(path)

    def _read(self) -> _Stored:
        data = self.path.read_bytes()
        body = data[_HEADER.size :]
        magic, version, checksum = _HEADER.unpack(data[: _HEADER.size].ljust(_HEADER.size, b"\0"))
        if magic == _MAGIC and version > _VERSION:
            raise LocalProtocolError(
                f"{self.path} has format {version}, which needs a newer release of Orderwire"
            )
        if (magic, version, checksum) == (_MAGIC, _VERSION, zlib.crc32(body)) and body:
            return msgspec.msgpack.decode(body, type=_Stored)
        raise LocalProtocolError(
            f"{self.path} is corrupt; remove it, and a majority of the voters admits this one again"
        )

    def _check_owner(self, stored: _Stored, group: str, owner: tuple[str, tuple[str, ...]]) -> None:
        name, voters = owner
        if (stored.group, stored.name) != (group, name):
            raise LocalProtocolError(
                f"{self.path} belongs to voter {stored.name!r} of group {stored.group!r}, not to "
                f"{name!r} of {group!r}; give each voter its own directory"
            )
        if stored.voters != voters:
            raise LocalProtocolError(
                f"{self.path} belongs to a group with the voters {stored.voters}, not {voters}; to "
                "change them, stop all members and remove this file at every voter"
            )
