"""Prepares batches with the records of many Kafka topics for one decoder."""

from collections.abc import Iterable, Iterator
from itertools import groupby

import pyarrow as pa
import pyarrow.compute as pc

from orderwire.pipeline.decoding.name_columns import enrolled_names, name_columns
from orderwire.pipeline.decoding.records import RECORD
from orderwire.pipeline.log.order_columns import order_columns
from orderwire.records.names import topic_name


def for_decoder(
    batches: Iterable[pa.RecordBatch], shared: frozenset[str] | None, *, apart: bool
) -> Iterator[pa.RecordBatch]:
    """Yield batches that a `RowMaker` takes.

    Args:
        batches: Records with the columns of `RECORD`.
        shared: The Kafka topics that are keyed by name, if the records need `NAME_COLUMNS`.
        apart: See `Decoding.depends_on_topic`.
    """
    for batch in filter(len, batches):
        records = batch if shared is None else with_names(batch, shared)
        yield from _by_topic(records) if apart else [records]


def _by_topic(records: pa.RecordBatch) -> Iterator[pa.RecordBatch]:
    """Cut a batch wherever the topic changes."""
    if len(records["topic"].unique()) == 1:
        yield records
        return
    start = 0
    for _, run in groupby(records["topic"].to_pylist()):
        count = len(list(run))
        yield records.slice(start, count)
        start += count


def with_names(records: pa.RecordBatch, shared: frozenset[str]) -> pa.RecordBatch:
    """Add `NAME_COLUMNS`, given the Kafka topics that are keyed by name."""
    names = enrolled_names(records) or _names(records, shared)
    return pa.record_batch([*records.columns, *names.values()], [*RECORD.names, *names])


def _names(records: pa.RecordBatch, shared: frozenset[str]) -> dict[str, pa.Array]:
    order = order_columns(records["topic"], records["partition"], records["headers"])
    topics = records["topic"].dictionary_encode()
    plain = [None if t in shared else topic_name(t) or t for t in topics.dictionary.to_pylist()]
    known = pc.coalesce(order["_stream_topic"], pa.array(plain, pa.string()).take(topics.indices))
    return name_columns(records, known, shared=True)  # the keys name the rest
