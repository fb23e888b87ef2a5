"""Gives the rows of a tag table the header that a `Collector` takes its numbers from.

A row does not show how its stream was spread over partitions, so each stream counts as being in
one. An account that is rebuilt from such rows lists a sample as lost until it has been ingested.
"""

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from orderwire.base import NS_PER_MS
from orderwire.pipeline.log.arrays import distinct_rows
from orderwire.pipeline.log.arrow import HEADERS_TYPE
from orderwire.pipeline.log.trimmed_headers import filled
from orderwire.pipeline.sequences.spans import NO_OFFSET
from orderwire.records.records import HEADER, PARTITION, encode_header

_NAMES = "_stream_topic", "_topic", "_source"


def records_of(rows: pa.RecordBatch) -> pa.RecordBatch:
    """Return records with `numbering.COLUMNS`, given the metadata of some rows."""
    is_moved = pc.and_(rows["_stream"].is_valid(), pc.not_equal(rows["_partition"], PARTITION))
    return pa.record_batch(
        {
            "topic": rows["_topic"],
            "partition": pc.if_else(is_moved, pa.scalar(PARTITION, pa.int32()), rows["_partition"]),
            "offset": pc.if_else(is_moved, NO_OFFSET, rows["_offset"]),
            "timestamp_ms": rows["_timestamp_ms"],
            "key": rows["_key"],
            "headers": _as_lists(_own_headers(rows)),
        }
    )


def _own_headers(rows: pa.RecordBatch) -> pa.Array:
    examples, indexes = distinct_rows(rows.select(_NAMES).columns)
    distinct = rows.select(_NAMES).take(examples).to_pylist()
    names = pa.array((encode_header([*each.values()])[1:-1] for each in distinct), pa.binary())
    stamps = pc.multiply(rows["_timestamp_ms"].fill_null(0), NS_PER_MS)
    return filled("[1,%,%,%,%,[]]", rows["_stream"], rows["_sequence"], names.take(indexes), stamps)


def _as_lists(headers: pa.Array) -> pa.Array:
    """Return a list of headers for each row, which is empty where the given one is null."""
    values = headers.drop_null()
    keys = pa.repeat(HEADER, len(values))
    entries = pa.StructArray.from_arrays([keys, values], fields=list(HEADERS_TYPE.value_type))
    ends = np.cumsum(np.asarray(headers.is_valid()))
    return pa.ListArray.from_arrays(np.append(0, ends), entries, HEADERS_TYPE)
