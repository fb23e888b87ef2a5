"""The default format: a record is decoded with the schema that it names, or else as JSON."""

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from orderwire.pipeline.decoding.encodings.framing import Framing, Grouper, type_columns
from orderwire.pipeline.decoding.encodings.keys import key_columns
from orderwire.pipeline.decoding.encodings.payloads import SchemaGroup
from orderwire.pipeline.decoding.formats.base import DecodedRows, PayloadFormat
from orderwire.pipeline.decoding.inference.places import Places
from orderwire.pipeline.decoding.name_columns import header_arrays, topic_keys
from orderwire.pipeline.decoding.records import header_values
from orderwire.pipeline.decoding.source_columns import header_texts
from orderwire.pipeline.log.arrow import UNREADABLE_HEADERS
from orderwire.records.records import SCHEMA_HEADER, TYPE_HASH_HEADER, TYPE_VERIFIED
from orderwire.records.schema_topic import AWAITED_PATTERN

_TYPE_HASH_VALUE = f"^({TYPE_VERIFIED.decode()}|{AWAITED_PATTERN})$"


class BySchema(PayloadFormat):
    """Decodes each record to one row, with the schema that it names or else as JSON.

    The package `encodings` has the readers for each kind of schema.
    """

    def decode(self, records: pa.RecordBatch) -> DecodedRows | None:
        """See `PayloadFormat.decode`."""
        groups = value_groups(self.grouper, records, self.value_framing)
        keys = self._key_groups(records) if self.key_framing else []
        if self.grouper.missing:
            return None
        fields, reasons = self._fields(records, groups)
        rows = DecodedRows(
            fields=fields,
            records=records,
            types=type_columns(records["value"], groups),
            keys=key_columns(records["key"], keys, self.key_defaults) if self.key_framing else [],
        )
        return rows.refusing(reasons)

    def _key_groups(self, records: pa.RecordBatch) -> list[SchemaGroup]:
        in_headers = dict(header_values(records, "__key_schema_id"))
        return self.grouper.groups(records["key"], "key", self.key_framing, {}, in_headers)

    def _fields(
        self, records: pa.RecordBatch, groups: list[SchemaGroup]
    ) -> tuple[pa.Table, dict[int, str]]:
        """Return the fields of the decodable records, and the others' reasons by index."""
        unreadable = header_values(records, UNREADABLE_HEADERS)
        refused = {row: "a header's name is not UTF-8" for row, _ in unreadable}
        if self.upsert:
            keyless = pc.indices_nonzero(records["key"].is_null()).to_pylist()
            refused |= dict.fromkeys(keyless, "an upsert needs a record with a key")
        if refused:
            others = [each._replace(rows=np.setdiff1d(each.rows, list(refused))) for each in groups]
            groups = [each for each in others if len(each.rows)]
        places = Places.of(records, topic_keys(records, shared=self.shared))
        fields, reasons = self.decoder.decode_groups(records["value"], groups, places)
        return fields, reasons | refused


def value_groups(grouper: Grouper, records: pa.RecordBatch, framing: Framing) -> list[SchemaGroup]:
    """Divide records by the schemas of their values."""
    rows, names = header_arrays(records, SCHEMA_HEADER)
    named = {
        name.as_py(): rows.filter(pc.equal(names, name)).unique().to_numpy()
        for name in names.unique()
    }
    in_headers = dict(header_values(records, "__value_schema_id")) if framing else {}
    type_hashes = header_texts(records, TYPE_HASH_HEADER, _TYPE_HASH_VALUE)
    return grouper.groups(records["value"], "value", framing, named, in_headers, type_hashes)
