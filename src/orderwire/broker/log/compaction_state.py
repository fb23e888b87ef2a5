"""The `compaction` file: how far a log is compacted, and the segment swap in progress.

A swap replaces adjacent segments by one compacted segment. It is committed when this file names
it, and is repeated at the next start until the file no longer does.

A replica that never receives a tombstone would keep the deleted value. Replication messages
therefore state how far the source is compacted, and how far its tombstones and markers are
*purged*. A replica continues only if its log reaches the purged offset, or was copied from a log
that was compacted that far. Otherwise it quarantines its log and copies the partition again.
"""

from threading import Lock
from typing import Any

import msgspec

from orderwire.broker.log.sealed import seal, unseal
from orderwire.broker.log.segment import INDEX, LOG, PRODUCERS, segment_name
from orderwire.broker.log.storage import LogDamaged, LogOutdated, Storage

COMPACTION = "compaction"
COMPACTING = "compacting"
"""The segment that is being written."""
_VERSION = 1


class CompactionState(msgspec.Struct, frozen=True, array_like=True):
    """Content of COMPACTION. Offsets are exclusive upper bounds."""

    version: int = _VERSION
    cleaned: int = 0
    """This replica's cleaner has processed all records below."""
    mapped: int = 0
    """Records were removed in favour of later ones below this offset."""
    passes: tuple[tuple[int, int], ...] = ()
    """End time and `cleaned` of the passes whose tombstones or markers have not expired."""
    expired: int = 0
    """Tombstones and markers below may be removed."""
    purged: int = 0
    """Tombstones or markers below are missing from the log."""
    copied: int = 0
    """The log was copied from replicas that had compacted this far."""
    incomplete: bool = False
    """A truncation removed records in favour of which others were compacted away."""
    swap: tuple[int, int] | None = None
    """The base and end offset of the segments that COMPACTING replaces."""
    swaps: int = 0
    """Completed swaps. A checkpoint with another count describes other files."""
    source_mapped: int = 0
    """Copied batches may lack records in favour of later ones below this offset."""


class CompactionFile:
    """A log's compaction state. Only `save` may run in another thread."""

    def __init__(self, storage: Storage) -> None:
        """Read the state and complete an interrupted swap. Raises LogDamaged, StorageError."""
        self._storage = storage
        self._lock = Lock()
        self._closed = False
        data = storage.read_file(COMPACTION)
        state = CompactionState() if data is None else unseal(data, CompactionState)
        if state is None:
            raise LogDamaged(f"{COMPACTION} fails its checksum: restore the log from a backup")
        if state.version != _VERSION:
            raise LogDamaged(f"{COMPACTION} has version {state.version}; expected {_VERSION}")
        self.state = self._saved = state
        if state.swap is not None:
            self.move_files()
            storage.sync_directory()
            self.update(swap=None, swaps=state.swaps + 1)
            self.save()

    def __getstate__(self) -> dict[str, Any]:  # the model checker pickles replicas
        return vars(self) | {"_lock": None}

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state, _lock=Lock())

    def update(self, **changes: Any) -> None:
        """Change the state in memory."""
        self.state = msgspec.structs.replace(self.state, **changes)

    def save(self) -> None:
        """Make the state durable, unless it is. Raises StorageError."""
        with self._lock:
            state = self.state
            if state != self._saved and not self._closed:
                self._storage.replace_file(COMPACTION, seal(state))
                self._saved = state

    def close(self) -> None:
        """Ignore a late `save`: the directory may belong to another log by then."""
        with self._lock:
            self._closed = True

    def move_files(self) -> None:
        """Put the compacted segment in place of those that it replaces. Repeatable."""
        assert self.state.swap is not None
        base, end = self.state.swap
        for name in self._storage.names():
            stem, _, suffix = name.partition(".")
            if name == COMPACTING:
                self._storage.rename(name, segment_name(base, LOG))
            elif f".{suffix}" in (LOG, INDEX, PRODUCERS) and base < int(stem) < end:
                self._storage.remove(name)
        self._storage.remove(segment_name(base, INDEX))

    def truncating(self, offset: int, *, everywhere: bool = False) -> None:
        """Record, durably, that this log, or every replica, loses all from this offset on."""
        state = self.state
        source = state.source_mapped if everywhere else 0
        if offset < max(state.cleaned, state.mapped, state.copied, state.purged, source):
            purged = min(state.purged, offset)
            self.state = CompactionState(
                purged=purged, incomplete=True, swap=state.swap, swaps=state.swaps
            )
            self.save()

    def require_complete(self) -> None:
        """Raise LogOutdated if the log lacks values that its leader may have."""
        if self.state.incomplete:
            raise LogOutdated("records that replaced compacted ones have been lost")

    def clear(self) -> None:
        """Record, durably, that the log is empty."""
        self.state = CompactionState(swaps=self.state.swaps)
        self.save()

    @property
    def marks(self) -> tuple[int, int]:
        """What a replica that copies this log passes to `accept_copy`."""
        state = self.state
        return max(state.cleaned, state.copied, state.purged), state.purged

    def accept_copy(self, position: int, compacted: int, purged: int, *, empty: bool) -> None:
        """Prepare to append, from `position` on, the batches of a replica with these marks.

        A tombstone that the source has purged never arrives. That is harmless only if this log
        already has it, or was itself copied after the deleted values were compacted away.
        Otherwise this raises LogOutdated.
        """
        state = self.state
        if compacted > position and compacted > state.source_mapped:
            self.update(source_mapped=compacted)
        if empty:
            self.update(copied=compacted, purged=purged, incomplete=False)
        elif state.incomplete:
            self.require_complete()
        elif position < state.copied or position < purged:
            position = max(position, state.cleaned)
            if purged > max(position, state.copied):
                raise LogOutdated(
                    f"it ends at offset {position}, and tombstones up to {purged - 1} have expired"
                )
            self.update(
                copied=min(state.copied, max(compacted, position)),
                purged=purged if purged > position else min(state.purged, position),
            )
        if self.state is not state:
            self.save()
