"""Recognises the records that a table has already, when a part of the log is read again.

Tasks use it.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from orderwire.pipeline.log.exclusion import RecordFilter
from orderwire.pipeline.log.offsets import OffsetRange, TopicPartition
from orderwire.pipeline.sequences.scans import DataFile, record_columns
from orderwire.pipeline.storage.parts import file_batches

_ORIGIN = ["topic", "partition", "offset"]
StoredOffsets = Mapping[TopicPartition, np.ndarray]


def find_offsets(ranges: Sequence[OffsetRange], file: DataFile) -> StoredOffsets:
    """Return the offsets within these ranges that a file of rows or dead letters has."""
    columns = pa.schema(list(record_columns(is_typed=file.is_typed))[: len(_ORIGIN)])
    found = []
    for batch in file_batches(file.path, columns, file.partition):
        rows = batch.rename_columns(_ORIGIN).drop_null()
        for each in ranges:
            offsets = rows["offset"].to_numpy()[_is_from(rows, each.where)]
            found.append({each.where: offsets[(each.start <= offsets) & (offsets < each.end)]})
    return joined(found)


def joined(parts: Iterable[StoredOffsets]) -> StoredOffsets:
    """Combine results of `find_offsets`."""
    arrays = defaultdict(list)
    for part in parts:
        for where, offsets in part.items():
            if len(offsets):
                arrays[where].append(offsets)
    return {where: np.concatenate(own) for where, own in arrays.items()}


def without_stored(
    stored: StoredOffsets, kept: RecordFilter, records: pa.RecordBatch
) -> pa.RecordBatch:
    """Return the records that are `kept`, and not stored."""
    for where, offsets in stored.items():
        is_stored = _is_from(records, where) & np.isin(records["offset"].to_numpy(), offsets)
        records = records.filter(~is_stored)
    return kept(records)


def _is_from(records: pa.RecordBatch, where: TopicPartition) -> np.ndarray:
    has_topic = pc.equal(records["topic"], where.topic)
    return np.asarray(pc.and_(has_topic, pc.equal(records["partition"], where.partition)))
