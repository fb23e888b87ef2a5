"""Payloads that are lines of CSV."""

import pyarrow as pa
from msgspec.structs import replace

from orderwire.persistence.records import SCHEMA_HEADER
from orderwire.pipeline.decoding.advice import LONE_HEADER
from orderwire.pipeline.decoding.csv_lines import REORDERED
from orderwire.pipeline.decoding.formats.base import EXPANDED_BYTES, Rows
from orderwire.pipeline.decoding.formats.by_schema import BySchema
from orderwire.pipeline.decoding.kinds import Kind, Notation
from orderwire.pipeline.decoding.options import PayloadOptions
from orderwire.pipeline.decoding.records import header_values, with_values
from orderwire.pipeline.decoding.text_values import csv_payloads
from orderwire.pipeline.errors import OptionError


class Csv(BySchema):
    """A row per line. The decoder reads a single line as its `Notation` describes it."""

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

    def decode(self, records: pa.RecordBatch) -> Rows | None:
        """See `PayloadFormat.decode`. An upsert has one row per key, so it must have one line."""
        if not self.upsert:
            assert self.decoder.kind.notation is not None
            records = _one_per_line(records, self.decoder.kind.notation)
        rows = super().decode(records)
        if rows is not None and rows.refused is not None:
            for reason in rows.refused.reasons:
                if reason.startswith(REORDERED):
                    rows.notes[LONE_HEADER + reason.removeprefix(REORDERED)] += 1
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
