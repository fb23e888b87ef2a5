"""Payloads that are lines of CSV."""

from collections.abc import Iterator

import pyarrow as pa
from msgspec.structs import replace

from orderwire.pipeline.decoding.csv_header import CSV_HEADER
from orderwire.pipeline.decoding.csv_lines import REORDERED
from orderwire.pipeline.decoding.formats.base import EXPANDED_BYTES, DecodedRows, RefusedRecords
from orderwire.pipeline.decoding.formats.by_schema import BySchema
from orderwire.pipeline.decoding.kinds import Kind, Notation
from orderwire.pipeline.decoding.notes import NoteKind, Remark
from orderwire.pipeline.decoding.options import PayloadOptions
from orderwire.pipeline.decoding.records import header_values, with_values
from orderwire.pipeline.decoding.text_values import csv_payloads, with_first_line
from orderwire.pipeline.errors import OptionError
from orderwire.records.records import SCHEMA_HEADER


class Csv(BySchema):
    """Decodes CSV payloads to one row per line.

    The decoder reads a single line as its `Notation` describes it.
    """

    batch_bytes = EXPANDED_BYTES

    @classmethod
    def with_options(cls, declared: Kind, options: PayloadOptions) -> Kind:
        """Add the delimiter and the order of the fields to the notation."""
        notation = replace(
            declared.notation or Notation(),
            csv_delimiter=delimiter_of(options.csv_delimiter, decimal_comma=options.decimal_comma),
            csv_fields=_csv_fields(declared),
        )
        return replace(declared, notation=notation)

    def decode(self, records: pa.RecordBatch) -> DecodedRows | None:
        """See `PayloadFormat.decode`. An upsert has one row per key, so it must have one line."""
        notation = self.decoder.kind.notation
        assert notation is not None
        records = _with_first_lines(records, notation)
        if not self.upsert:
            records = _one_per_line(records, notation)
        rows = super().decode(records)
        if rows is not None and rows.refused is not None:
            rows.notes.update(
                Remark(NoteKind.LONE_HEADER, each) for each in _lone_headers(rows.refused)
            )
        return rows


def delimiter_of(given: str | None, *, decimal_comma: bool = False) -> str:
    """Return the character that the option `csv_delimiter` names. Raises OptionError."""
    if given is None:
        return ";" if decimal_comma else ","
    if given in ("tab", "\\t"):
        return "\t"
    if len(given) != 1 or given in '"\r\n':
        raise OptionError(f"CSV delimiter {given!r}; expected one character such as ';', or 'tab'")
    return given


def _csv_fields(kind: Kind) -> tuple[str, ...]:
    if not kind.fields or any(each.fields or each.element for _, each in kind.fields.values()):
        raise OptionError(
            "format csv needs a schema with the fields of a line in their order, and without "
            "nested types, such as 'at timestamp, temp double'"
        )
    return tuple(kind.fields)


def _with_first_lines(records: pa.RecordBatch, notation: Notation) -> pa.RecordBatch:
    """Put the file's first line, from `CSV_HEADER`, before each payload that needs it."""
    if not (first_lines := dict(header_values(records, CSV_HEADER))):
        return records
    values = records["value"].to_pylist()
    for row, first_line in first_lines.items():
        values[row] = with_first_line(values[row], first_line, notation)
    return with_values(records, pa.array(values, pa.binary()))


def _lone_headers(refused: RefusedRecords) -> Iterator[str]:
    """Yield the headers in another order, except those that their files' other lines carry."""
    first_lines = dict(header_values(refused.records, CSV_HEADER))
    for row, reason in enumerate(refused.reasons):
        if reason.startswith(REORDERED):
            value = refused.records["value"][row].as_py()
            if value.rstrip(b"\r\n") != first_lines.get(row):
                yield reason.removeprefix(REORDERED)


def _one_per_line(records: pa.RecordBatch, notation: Notation) -> pa.RecordBatch:
    """Repeat each record without a schema for its lines of CSV."""
    described = {row for row, _ in header_values(records, SCHEMA_HEADER)}
    payloads = [
        [value] if row in described else csv_payloads(value, notation)
        for row, value in enumerate(records["value"].to_pylist())
    ]
    lines = pa.array(payloads, pa.list_(pa.binary()))
    without_values = with_values(records, pa.nulls(len(records), pa.binary()))
    return with_values(without_values.take(lines.value_parent_indices()), lines.flatten())
