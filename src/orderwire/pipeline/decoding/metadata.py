"""The metadata columns that follow a row's fields.

What depends only on the record is computed once, and then repeated for each of its rows.
"""

import pyarrow as pa
import pyarrow.compute as pc

from orderwire.pipeline.decoding.formats.base import DecodedRows
from orderwire.pipeline.decoding.kinds import DATE, NAME_COLUMNS, SOURCE_COLUMNS, Kind
from orderwire.pipeline.decoding.name_columns import name_columns
from orderwire.pipeline.decoding.notes import Notes
from orderwire.pipeline.decoding.plan import Decoding
from orderwire.pipeline.decoding.records import KEPT, RECORD
from orderwire.pipeline.decoding.source_columns import row_days, source_columns
from orderwire.pipeline.log.order_columns import order_columns


def with_metadata(decoding: Decoding, kind: Kind, decoded: DecodedRows, notes: Notes) -> pa.Table:
    """Return whole rows, given their fields of type `kind`. Unusable times are added to `notes`."""
    fields = decoded.fields
    of_records = _record_columns(decoding, decoded.records)
    sources = source_columns(
        decoded.records,
        fields,
        of_records["_stamp_ns"],
        of_records["_timestamp_ms"],
        decoded.sourced,
        kind,
        notes,
        decoded.record_of_row,
        shared=decoding.shared,
    )
    schema = decoding.schema(kind)
    if decoding.format.table_columns is not None:
        return _selected(schema, decoded, of_records, sources)

    *own, raw = fields.columns
    extra = [decoded.by_row(of_records.pop(column.name)) for column in decoding.extra]
    names = [name for name in schema.names[len(own) :] if name in of_records]
    copied = {name: decoded.by_row(of_records[name]) for name in names}
    values = decoded.by_row(decoded.records["value"])
    metadata = [*copied.values(), *decoded.types, *sources, values.is_null()]
    for name in set(decoding.partition_by) & set(fields.schema.names):
        if fields[name].type == pa.string():  # Delta reads an empty partition value as null
            empty = pc.fill_null(pc.equal(fields[name], ""), False)
            raw = pc.if_else(empty, values, raw)
    day = []
    if DATE.name in decoding.partition_by:
        day = [row_days(sources[0], copied["_timestamp_ms"], kind)]
    return pa.table([*own, *metadata, raw, *decoded.keys, *day, *extra], schema)


def _record_columns(decoding: Decoding, records: pa.RecordBatch) -> dict[str, pa.Array]:
    """Return the metadata that does not depend on the payload, with one value per record."""
    columns = {f"_{name}": records.column(at) for at, name in enumerate(KEPT)}
    if "_causes" not in records.schema.names:
        columns |= order_columns(records["topic"], records["partition"], records["headers"])
    given = {name: records[name] for name in records.schema.names[len(RECORD) :]}
    needs_names = NAME_COLUMNS[0] in decoding.extra or decoding.format.table_columns is not None
    if needs_names and NAME_COLUMNS[0].name not in given:
        columns |= name_columns(records, columns["_stream_topic"], shared=decoding.shared)
    return columns | given


def _selected(
    schema: pa.Schema,
    decoded: DecodedRows,
    of_records: dict[str, pa.Array],
    sources: list[pa.Array],
) -> pa.Table:
    """Return the rows of a format with `table_columns`, which have no headers and no causes.

    The names in the metadata are dictionary-encoded, which halves the time to write them.
    """
    of_records = of_records | {
        "_stream": pc.if_else(of_records["_causes"].is_valid(), of_records["_stream"], None),
        "_source": pc.coalesce(of_records["_robot"], of_records["_source"]),
    }
    columns = dict(zip(decoded.fields.schema.names, decoded.fields.columns, strict=True))
    columns.update(zip((column.name for column in SOURCE_COLUMNS), sources, strict=True))
    for name in set(schema.names) - columns.keys():
        values = of_records[name]
        is_name = values.type in (pa.string(), pa.binary())
        columns[name] = decoded.by_row(values.dictionary_encode() if is_name else values)
    return pa.table({name: columns[name] for name in schema.names})
