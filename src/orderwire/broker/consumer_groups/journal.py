"""Standalone groups in the format of release 0.1.0, which a broker imports at startup.

Every record is framed as length (u32), CRC-32C (u32), MessagePack bytes. A snapshot replaces its
file atomically; journal `n` continues snapshot `n`. A torn or corrupt tail of the journal is
truncated, as a write that was never acknowledged.
"""

import msgspec

from orderwire.base.errors import OrderwireError
from orderwire.broker.consumer_groups.group_model import DurableRecord
from orderwire.broker.log.frames import read_frames
from orderwire.broker.log.storage import Storage

_SNAPSHOT = "groups.snapshot"


class SnapshotDamaged(OrderwireError):
    """The snapshot is corrupt. It is replaced atomically, so this cannot be a torn write."""


class _Head(msgspec.Struct, frozen=True, tag="head"):
    """First record of a snapshot."""

    number: int
    version: int = 1


_decoder = msgspec.msgpack.Decoder(DurableRecord)
_head_decoder = msgspec.msgpack.Decoder(_Head)


class GroupJournal:
    """Reads and removes the files of one coordinator."""

    def __init__(self, files: Storage) -> None:
        self._files = files
        self._number = 0

    @property
    def exists(self) -> bool:
        """Whether there are files to import."""
        return not {_SNAPSHOT, _journal_name(0)}.isdisjoint(self._files.names())

    def remove(self) -> None:
        """Delete the files after `recover`, without needing disk space.

        An interrupted call leaves all records or none: only journal 0 counts without a snapshot.
        """
        self._files.sync_directory()  # `recover` removed the previous journal
        for name in (_SNAPSHOT, _journal_name(self._number)):
            self._files.remove(name)
            self._files.sync_directory()

    def recover(self) -> list[DurableRecord]:
        """Return every record in order, and cut off a torn tail.  Raises SnapshotDamaged."""
        records: list[DurableRecord] = []
        snapshot = self._files.read_file(_SNAPSHOT)
        if snapshot is not None:
            frames = list(read_frames(snapshot))
            if not frames or frames[-1][1] != len(snapshot):
                raise SnapshotDamaged(
                    f"{_SNAPSHOT} ({len(snapshot)} bytes) fails its checksum after byte "
                    f"{frames[-1][1] if frames else 0}: restore it from a backup"
                )
            self._number = _head_decoder.decode(frames[0][0]).number
            records += [_decoder.decode(payload) for payload, _ in frames[1:]]
        names = self._files.names()
        if _journal_name(self._number) in names:
            file = self._files.open(_journal_name(self._number))
            journal = file.read(0, file.size)
            whole = list(read_frames(journal))
            records += [_decoder.decode(payload) for payload, _ in whole]
            end = whole[-1][1] if whole else 0
            if end < len(journal):
                file.truncate(end)
            file.sync()
        self._files.remove(_journal_name(self._number - 1))
        return records


def _journal_name(number: int) -> str:
    return f"groups-{number}.journal"
