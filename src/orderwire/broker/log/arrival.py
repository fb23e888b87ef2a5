"""Keeps the time of a segment's last append across restarts, as its file's modification time."""

from contextlib import suppress

from orderwire.base.time import NS_PER_MS, UNSET_BEFORE_NS
from orderwire.broker.log.file import DiskFile
from orderwire.broker.log.model import LogConfig
from orderwire.broker.log.segment import Segment
from orderwire.broker.log.storage import StorageError


def load_arrival(segment: Segment, now_ms: int, config: LogConfig) -> None:
    """Read it from the file. One that an unset clock has dated counts as written now."""
    segment.written_ms = now_ms
    if not isinstance(file := segment.file, DiskFile):
        return
    if file.modified_ms * NS_PER_MS < UNSET_BEFORE_NS:
        store_arrival(segment, config)
    else:
        segment.modified_ms = file.modified_ms
        segment.written_ms = min(file.modified_ms, now_ms)


def store_arrival(segment: Segment, config: LogConfig) -> None:
    """Write it to the file, after a rewrite or a step of the system clock."""
    if isinstance(file := segment.file, DiskFile):
        with suppress(StorageError):  # only a file's owner may set its time
            file.set_modified(segment.modified_ms or segment.written_ms + config.clock_offset_ms)
