"""Gives the rows of a tag table the headers that a `Collector` takes its numbers from.

A row does not show how its stream was spread over partitions, so each stream counts as being in
one. An account that is rebuilt from such rows lists a sample as lost until it has been ingested.
"""

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from orderwire.kernel import NS_PER_MS
from orderwire.persistence.bridged import number_headers
from orderwire.persistence.records import HEADER, PARTITION, encode_header
from orderwire.pipeline.log.arrays import distinct_rows
from orderwire.pipeline.log.arrow import HEADERS_TYPE
from orderwire.pipeline.log.trimmed_headers import PUBLISHER_PATTERN, filled, matching
from orderwire.pipeline.sequences.spans import NO_OFFSET

_NAMES = "_stream_topic", "_topic", "_source"


def records_of(rows: pa.RecordBatch) -> pa.RecordBatch:
    """Return records with `numbering.COLUMNS`, given the metadata of some rows."""
    is_moved = pc.and_(rows["_stream"].is_valid(), pc.not_equal(rows["_partition"], PARTITION))
    publishers = matching(rows["_publisher"], PUBLISHER_PATTERN)
    headers = {
        HEADER: _own_headers(rows),
        number_headers()[0]: filled("%:%", publishers, rows["_publisher_sequence"]),
    }
    return pa.record_batch(
        {
            "topic": rows["_topic"],
            "partition": pc.if_else(is_moved, pa.scalar(PARTITION, pa.int32()), rows["_partition"]),
            "offset": pc.if_else(is_moved, NO_OFFSET, rows["_offset"]),
            "timestamp_ms": rows["_timestamp_ms"],
            "key": rows["_key"],
            "headers": _as_lists(headers, len(rows)),
        }
    )


def _own_headers(rows: pa.RecordBatch) -> pa.Array:
    examples, indexes = distinct_rows(rows.select(_NAMES).columns)
    distinct = rows.select(_NAMES).take(examples).to_pylist()
    names = pa.array((encode_header([*each.values()])[1:-1] for each in distinct), pa.binary())
    stamps = pc.multiply(rows["_timestamp_ms"].fill_null(0), NS_PER_MS)
    return filled("[1,%,%,%,%,[]]", rows["_stream"], rows["_sequence"], names.take(indexes), stamps)


def _as_lists(headers: dict[str, pa.Array], count: int) -> pa.Array:
    """Return each row's list of the headers for which it has a value."""
    is_present = np.column_stack([values.is_valid() for values in headers.values()])
    rows, names = np.nonzero(is_present)
    keys = pa.array(list(headers)).take(names)
    values = pa.concat_arrays(headers.values()).take(names * count + rows)
    entries = pa.StructArray.from_arrays([keys, values], fields=list(HEADERS_TYPE.value_type))
    return pa.ListArray.from_arrays(rows.searchsorted(np.arange(count + 1)), entries, HEADERS_TYPE)
