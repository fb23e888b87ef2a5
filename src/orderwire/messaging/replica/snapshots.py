"""A replica's snapshot file.

Its first line has the format's name, its version and the CRC-32 of the rest. The second line is a
`SnapshotProgress` as JSON. The state follows, encoded like a payload of `Topic(type=...)`.
"""

import re
import zlib
from pathlib import Path
from threading import Lock
from typing import Any

import msgspec

from orderwire.base import PersistenceError
from orderwire.base.files import make_directories, write_atomically
from orderwire.messaging.replica.repeats import Repeats
from orderwire.messaging.serialization import codec_for

VERSION = 1
_FIRST_LINE = re.compile(rb"orderwire-snapshot (\d{1,9}) (.*)")
_REMEDY = "copy another replica's snapshot there, or delete it to replay the whole log"


class SnapshotProgress(msgspec.Struct, frozen=True):
    """Which commands a snapshot includes."""

    topic: str
    token: str | None
    """That of the last command, or `None` if there was none."""
    repeats: Repeats


def encode_snapshot(progress: SnapshotProgress, state: Any) -> bytes:
    """Raises PayloadTypeError for a state that would not be loaded whole."""
    encode, _ = codec_for(type(state))
    rest = msgspec.json.encode(progress) + b"\n" + encode(state)
    return b"orderwire-snapshot %d %08x\n%b" % (VERSION, zlib.crc32(rest), rest)


class SnapshotFile:
    """Stores the snapshots of one topic's state. Its methods block."""

    def __init__(self, path: Path | str, topic: str, kind: type) -> None:
        self.path = Path(path)
        self._topic = topic
        self._kind = kind
        _, self._decode = codec_for(kind)
        self._writing = Lock()
        """A cancelled save may still be running in its thread."""

    def write(self, snapshot: bytes) -> None:
        """Replace the file atomically and durably."""
        with self._writing:
            make_directories(self.path.parent)
            write_atomically(self.path, snapshot, sync=True)

    def read(self) -> tuple[SnapshotProgress, Any] | None:
        """Return the progress and the state, or `None` if there is no file."""
        try:
            first, _, rest = self.path.read_bytes().partition(b"\n")
        except FileNotFoundError:
            return None
        if (found := _FIRST_LINE.fullmatch(first)) is None:
            raise self._unusable("is corrupt, or was not saved by a Replica")
        if int(found[1]) != VERSION:
            raise self._unusable(f"has version {int(found[1])}, but this release reads {VERSION}")
        if found[2] != b"%08x" % zlib.crc32(rest):
            raise self._unusable("is corrupt: its checksum is wrong")
        line, _, encoded = rest.partition(b"\n")
        try:
            progress = msgspec.json.decode(line, type=SnapshotProgress)
            state = self._decode(encoded)
        except Exception as error:  # the state's class may raise anything
            raise self._unusable(f"does not fit {self._kind.__name__}: {error}") from error
        if progress.topic != self._topic:
            raise self._unusable(f"belongs to the topic {progress.topic!r}, not {self._topic!r}")
        return progress, state

    def _unusable(self, why: str) -> PersistenceError:
        return PersistenceError(f"the snapshot {self.path} {why}; {_REMEDY}")
