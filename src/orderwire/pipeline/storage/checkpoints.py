"""Write the checkpoints of a Delta log durably, and replace corrupt ones.

A checkpoint is synced before it gets its name, and only then does `_last_checkpoint` refer to it.
A power cut at any point therefore leaves a log that every reader can open.
"""

import logging
import uuid
from pathlib import Path

import msgspec
import pyarrow as pa
import pyarrow.parquet as pq
from deltalake import DeltaTable

from orderwire.base.files import sync_directory
from orderwire.base.tabular.locations import Location, put
from orderwire.pipeline.storage.delta_log import CHECKPOINT, HINT, LOG, log_file, log_names
from orderwire.pipeline.storage.log_segment import (
    CheckpointHint,
    LogSegment,
    checkpoints_among,
    find_segment,
    read_checkpoint,
    read_hint,
)

_LOG = logging.getLogger(__name__)


def checkpoint(root: Location, version: int) -> None:
    """Write the checkpoint of a version. Raises LakeError or DeltaError."""
    segment = find_segment(root, version)
    _write(segment)
    if segment.corrupt:
        repair_log(root)


def repair_log(root: Location) -> None:
    """Replace all corrupt checkpoints by one of the newest version, and correct the hint.

    Raises LakeError, and changes nothing, if the commits no longer define that version.
    """
    segment = find_segment(root, thorough=True)
    corrupt = set(segment.corrupt)
    for version, names in checkpoints_among(log_names(root)):
        if read_checkpoint(root, version, names, thorough=True) is None:
            corrupt.update(names)
    if not corrupt:
        return
    _write(segment)
    for name in corrupt - {HINT, log_file(root, segment.version, CHECKPOINT).name}:
        (root / LOG / name).unlink(missing_ok=True)
    _LOG.warning("repaired the log of %s, which could not use %s", root, ", ".join(sorted(corrupt)))


def publish(root: Location, version: int, content: bytes) -> None:
    """Store a checkpoint, and refer to it unless the log has a later one."""
    _replace(log_file(root, version, CHECKPOINT), content)
    _refer_to(root, CheckpointHint(version, pq.read_metadata(pa.BufferReader(content)).num_rows))


def _write(segment: LogSegment) -> None:
    with segment.copied() as copy:
        DeltaTable(copy).create_checkpoint()
        written = log_file(copy, segment.version, CHECKPOINT)
        if written.exists():
            publish(segment.root, segment.version, written.read_bytes())
        elif segment.corrupt:  # this version has another writer's checkpoint, which a listing finds
            for name in (HINT, written.name):
                (segment.root / LOG / name).unlink(missing_ok=True)


def _refer_to(root: Location, hint: CheckpointHint) -> None:
    present = read_hint(root)
    if present is None or present.version <= hint.version:
        _replace(root / LOG / HINT, msgspec.json.encode(hint))


def _replace(file: Location, content: bytes) -> None:
    """Write or replace a file atomically and durably.

    Unlike `put`, it allows several writers, and uses a temporary name that readers ignore.
    """
    if not isinstance(file, Path):
        put(file, content, sync=True)
        return
    temporary = file.with_name(f".{uuid.uuid4().hex}.tmp")
    put(temporary, content, sync=True)
    temporary.replace(file)
    sync_directory(file.parent)
