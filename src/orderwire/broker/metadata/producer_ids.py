"""The file `broker.json`: a standalone broker's cluster id and its reserved producer ids."""

from base64 import urlsafe_b64encode
from random import Random

import msgspec

from orderwire.base.errors import OrderwireError
from orderwire.base.parsing import UNREADABLE
from orderwire.broker.log.storage import Storage
from orderwire.broker.metadata import checked_json

_FILE = "broker.json"
_VERSION = 1
PRODUCER_ID_BLOCK = 1_000
"""Ids are reserved on disk by the block: after a crash the rest of a block is never used."""
REMEDY = (
    "A member of a cluster can start without that file. A standalone broker needs its cluster id,"
    ' or its groups lose their offsets: write {"version": 1, "cluster_id": "ID",'
    ' "next_producer_id": N} to it, with N above every producer id in use'
)


class StateDamaged(OrderwireError):
    """`broker.json` is corrupt or has an unknown version."""


class _Kept(msgspec.Struct):
    version: int
    cluster_id: str
    next_producer_id: int


class ProducerIds:
    """Allocates producer ids, each at most once per data directory."""

    def __init__(self, files: Storage, kept: _Kept) -> None:
        self._files = files
        self._kept = kept
        self._next = kept.next_producer_id
        self._end = kept.next_producer_id

    @classmethod
    def open(cls, files: Storage, chance: Random) -> tuple[str, "ProducerIds"]:
        """Return the cluster id and the allocator. The first start creates their file."""
        data = files.read_file(_FILE)
        if data is None:
            drawn = urlsafe_b64encode(chance.getrandbits(128).to_bytes(16, "big"))
            kept = _Kept(_VERSION, drawn.decode().rstrip("="), 0)
            files.replace_file(_FILE, checked_json.encode(kept))
        else:
            try:
                kept = msgspec.json.decode(checked_json.verified(data), type=_Kept)
            except (ValueError, *UNREADABLE) as error:
                raise StateDamaged(
                    f"{_FILE} in the data directory is corrupt: {error}. {REMEDY}"
                ) from error
            if kept.version != _VERSION:
                raise StateDamaged(f"{_FILE} has version {kept.version}; expected {_VERSION}")
        return kept.cluster_id, cls(files, kept)

    def take(self) -> int:
        """Return an id that was never returned before."""
        if self._next == self._end:
            self._kept.next_producer_id = self._end + PRODUCER_ID_BLOCK
            self._files.replace_file(_FILE, checked_json.encode(self._kept))
            self._end += PRODUCER_ID_BLOCK  # only once the block is on disk
        self._next += 1
        return self._next - 1
