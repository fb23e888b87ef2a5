"""Reads a replica's files, relying only on the record batch format.

This keeps the checks independent of the code under test.
"""

import re
from collections.abc import Iterator
from itertools import pairwise

from orderwire.trace import kafka_batches
from orderwire.trace.replication_events import Batch
from orderwire_lab.sim.faulty_storage import FaultyStorage

_SEGMENT = re.compile(r"\d{20}\.log")


def message_bytes(name: str) -> bytes:
    """Return the record value that represents the message `name`."""
    return f"<{name}>".encode()


def batches_of(data: bytes) -> Iterator[Batch]:
    """Yield the batches in `data`, up to the first incomplete or invalid one."""
    for _, _, batch, _ in kafka_batches.batches_of(data):
        yield batch


def is_segment(name: str) -> bool:
    """Whether the file is a segment of the main log."""
    return _SEGMENT.fullmatch(name) is not None


def main_log(storage: FaultyStorage) -> tuple[Batch, ...]:
    """Return the batches of all segments, in order."""
    found: list[Batch] = []
    for name, file in sorted(storage.disk.files.items()):
        if is_segment(name):
            found += batches_of(bytes(file.content))
    return tuple(found)


def before_gap(batches: tuple[Batch, ...], log_start: int) -> tuple[Batch, ...]:
    """Return the batches before the first offset gap, which a power failure can leave.

    Gaps below `log_start` are ignored, since those records may be partly deleted.
    """
    for number, (one, other) in enumerate(pairwise(batches), 1):
        if other.first != one.last + 1 and other.first > log_start:
            return batches[:number]
    return batches


def messages_on(storage: FaultyStorage) -> Iterator[str]:
    """Yield the name of every message found in any file, whatever its format."""
    for file in storage.disk.files.values():
        yield from kafka_batches.names_in(bytes(file.content))
