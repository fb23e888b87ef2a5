"""Debezium's change events as a payload format."""

from dataclasses import dataclass

import pyarrow as pa

from orderwire.pipeline.decoding import kinds
from orderwire.pipeline.decoding.formats.base import DecodedRows, PayloadFormat
from orderwire.pipeline.decoding.formats.debezium.events import ChangeDecoder
from orderwire.pipeline.decoding.formats.debezium.marks import CHANGE, INEXACT


@dataclass(kw_only=True)
class Debezium(PayloadFormat):
    """The row that each event leaves in the source table. A delete becomes a tombstone."""

    extra_columns = (INEXACT, CHANGE)
    is_change_feed = True

    def __post_init__(self) -> None:
        if not self.key_framing and self.value_framing == "confluent":
            self.key_framing = "confluent"
        declared = kinds.declared_part(kinds.as_frozen(self.decoder.kind, frozen=False))
        self._changes = ChangeDecoder(
            declared, self.value_framing, self.key_framing, mirrors=self.upsert
        )

    def decode(self, records: pa.RecordBatch) -> DecodedRows | None:
        """See `PayloadFormat.decode`. Raises LakeError if an upsert is a truncation."""
        return self._changes(records, self.grouper, self.decoder)
