"""Decodes MQTT messages as a task of `--format tags` does, without a broker."""

from collections import defaultdict
from dataclasses import replace
from datetime import UTC, datetime

import pyarrow as pa

from lake_harness.reference_plant import Row
from orderwire.base.names import topic_name
from orderwire.pipeline.decoding import assembly
from orderwire.pipeline.decoding.formats.sparkplug.births import BirthHistory
from orderwire.pipeline.decoding.formats.sparkplug.rows import MetricRows
from orderwire.pipeline.decoding.options import PayloadOptions
from orderwire.pipeline.decoding.records import RECORD
from orderwire.pipeline.decoding.rows import RowMaker

RECORDED = datetime(2026, 3, 2, 9, tzinfo=UTC)


def records_of(messages, headers=None, recorded=RECORDED):
    """Return topics and payloads as the records of a shared Kafka topic."""
    shared = {"topic": "plant", "partition": 0, "timestamp_ms": int(recorded.timestamp() * 1_000)}
    shared["headers"] = headers and [{"key": k, "value": v} for k, v in headers.items()]
    rows = [
        shared | {"offset": offset, "key": topic_name(topic).encode(), "value": payload}
        for offset, (topic, payload, *_) in enumerate(messages)
    ]
    return pa.RecordBatch.from_pylist(rows, RECORD)


def row_maker(records, schemas=None, **options):
    """Return a decoder that knows the births among these records."""
    births = defaultdict(BirthHistory)
    for record in records.to_pylist():
        if b"BIRTH/" in record["key"] and record["value"]:
            history = births[record["key"].decode()]
            history.events.append(history.event_of(record["value"], (), record["timestamp_ms"] - 1))
    chosen = PayloadOptions(payload_format="tags", **options)
    chosen.check()
    decoding = assembly.without_table(chosen, assembly.schema_sources(chosen, {}))
    contexts = {"plant": MetricRows(None, dict(births))}
    return RowMaker(replace(decoding, shared=True, contexts=contexts, schemas=schemas or {}))


def as_row(stored):
    """Convert a table's row. The record's time becomes None."""
    at = stored["_time"]
    if at and at.timestamp() == stored["_timestamp_ms"] / 1_000:
        at = None
    return Row(
        stored["tag"], stored["number"], stored["text"], at, stored["quality"], stored["bytes"]
    )


def rows_by_offset(maker, batches):
    """Decode records, none of which may become a dead letter."""
    found = defaultdict(list)
    for batch in batches:
        (table,) = maker.decode(batch)
        table.validate(full=True)
        for stored in table.to_pylist():
            found[stored["_offset"]].append(as_row(stored))
    return dict(found)
