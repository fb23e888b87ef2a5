"""Turns batches of records into Arrow tables of rows, for an ingest or a DataFrame."""

from collections.abc import Iterable, Iterator
from itertools import groupby

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from orderwire.pipeline.decoding import unexpected
from orderwire.pipeline.decoding.decoder import PIECES
from orderwire.pipeline.decoding.encodings.framing import Grouper
from orderwire.pipeline.decoding.encodings.payloads import PayloadDecoder
from orderwire.pipeline.decoding.formats.base import DecodedRows, RefusedRecords
from orderwire.pipeline.decoding.metadata import with_metadata
from orderwire.pipeline.decoding.name_columns import forbidden_names, header_arrays, topic_keys
from orderwire.pipeline.decoding.notes import Notes
from orderwire.pipeline.decoding.plan import Decoding
from orderwire.pipeline.decoding.records import RECORD, REFUSAL, header_values, with_values
from orderwire.pipeline.log.arrow import sliced
from orderwire.pipeline.spark.sizes import BATCH_BYTES, groups_of
from orderwire.records.bridged import VIA, tombstone_pattern
from orderwire.records.enrolled import FORBIDDEN_NAME
from orderwire.records.names import split_key
from orderwire.records.records import SCHEMA_HEADER


class RowMaker:
    """Decodes batches of records to Arrow tables, and keeps what it learns about their types."""

    def __init__(self, decoding: Decoding) -> None:
        self.decoding = decoding
        self.grouper = Grouper(decoding.schemas)
        self.decoder = PayloadDecoder(decoding.kind, declared_only=decoding.declared_only)
        self._format = decoding.format(
            decoder=self.decoder,
            grouper=self.grouper,
            upsert=decoding.upsert,
            value_framing=decoding.value_framing,
            key_framing=decoding.key_framing,
            key_defaults=decoding.key_defaults,
            contexts=decoding.contexts,
            shared=decoding.shared,
        )
        self.kinds = [decoding.kind]
        self._notes = Notes()

    def sliced(self, batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        """Cut batches to the size that `decode` takes."""
        for batch in batches:
            for records in sliced(batch):
                start = 0
                for values in sliced(records["value"], self._format.batch_bytes):
                    yield records.slice(start, len(values))
                    start += len(values)

    def decode(self, batch: pa.RecordBatch) -> list[pa.Table | RefusedRecords]:
        """Return the rows and the refused records. They are incomplete if `grouper.missing`."""
        return list(self.pieces(batch))

    def pieces(self, batch: pa.RecordBatch) -> Iterator[pa.Table | RefusedRecords]:
        """Like `decode`, without holding all rows, which can be far larger than their records."""
        if REFUSAL in batch.schema.names:
            yield RefusedRecords(batch, batch[REFUSAL].to_pylist())
            return
        if (forbidden := forbidden_names(batch)).true_count:
            yield RefusedRecords(batch.filter(forbidden), [FORBIDDEN_NAME] * forbidden.true_count)
            batch = batch.filter(pc.invert(forbidden))
        if len(batch):
            for group in in_groups(self._isolating(batch)):
                yield from _joined(group)

    @property
    def notes(self) -> Notes:
        """The notes that the decoder and the format have counted so far."""
        return self._notes + self.decoder.notes

    def _isolating(self, records: pa.RecordBatch) -> Iterator[pa.Table | RefusedRecords]:
        """Decode records, and after an unexpected error narrow down which of them cause it.

        A record is decoded once per level of the division, so at most 8 times in a million.
        `TooManyCellsError` divides the records in the same way.
        """
        pieces: list[pa.Table | RefusedRecords] | None
        try:
            pieces = self._attempt(records)
        except Exception as error:
            if unexpected.fails_the_task(error):
                raise
            pieces = [self._refusal(records, error)] if len(records) == 1 else None
        if pieces is not None:
            yield from pieces
            return
        step = -(-len(records) // PIECES)
        for at in range(0, len(records), step):
            yield from self._isolating(records.slice(at, step))

    def _refusal(self, record: pa.RecordBatch, error: Exception) -> RefusedRecords:
        name, _ = split_key(topic_keys(record, shared=self.decoding.shared)[0].as_py())
        return RefusedRecords(record, [unexpected.reason_for(error, name or self.grouper.topic)])

    def _attempt(self, records: pa.RecordBatch) -> list[pa.Table | RefusedRecords]:
        """Decode all of these records, or raise and remember nothing about them."""
        self.grouper.topic = records["topic"][0].as_py() or ""
        with self.decoder.transaction():
            decoded = self._format.decode(self._with_tombstones(records))
            if decoded is None:
                return []
            rows = self.rows(decoded)
        self._notes += decoded.notes
        if self.decoder.kind is not self.kinds[-1]:
            self.kinds.append(self.decoder.kind)
        return [decoded.refused, rows] if decoded.refused else [rows]

    def rows(self, decoded: DecodedRows) -> pa.Table:
        """Add the metadata columns."""
        return with_metadata(self.decoding, self.decoder.kind, decoded, self.decoder.notes)

    def _with_tombstones(self, records: pa.RecordBatch) -> pa.RecordBatch:
        """Make empty values without a schema null, as MQTT clears a retained message with one.

        They delete an upserted row, or replace a record with a schema id, only if they come from
        a system in which an empty payload is a tombstone.
        """
        decoding = self.decoding
        empty = pc.equal(pc.binary_length(records["value"]), 0).fill_null(False)
        if decoding.value_framing == "unframed" or not empty.true_count:
            return records
        deletes = decoding.upsert or decoding.format.is_change_feed
        cleared = np.full(len(records), not deletes and decoding.value_framing != "confluent")
        rows, systems = header_arrays(records, VIA)
        is_tombstone = pc.match_substring_regex(systems, tombstone_pattern())
        cleared[rows.filter(is_tombstone).to_numpy()] = True
        for name in (SCHEMA_HEADER, "__value_schema_id"):
            cleared[[row for row, _ in header_values(records, name)]] = False
        return with_values(records, pc.if_else(pc.and_(empty, cleared), None, records["value"]))


def in_groups(
    pieces: Iterable[pa.Table | RefusedRecords],
) -> Iterator[tuple[pa.Table | RefusedRecords, ...]]:
    """End a group once its rows have `BATCH_BYTES`."""

    def size_of(piece: pa.Table | RefusedRecords) -> int:
        return 0 if isinstance(piece, RefusedRecords) else int(piece.get_total_buffer_size())

    return groups_of(pieces, size_of, BATCH_BYTES)


def _joined(pieces: Iterable[pa.Table | RefusedRecords]) -> Iterator[pa.Table | RefusedRecords]:
    """Join the neighbouring pieces of each sort that have the same columns."""
    refusals = []
    tables = []
    for piece in pieces:
        if isinstance(piece, RefusedRecords):
            refusals.append(piece)
        else:
            tables.append(piece)
    if len(refusals) > 1:
        records = [each.records.select(range(len(RECORD))) for each in refusals]
        reasons = [reason for each in refusals for reason in each.reasons]
        refusals = [RefusedRecords(pa.concat_batches(records), reasons)]
    yield from refusals
    for _, (first, *others) in groupby(tables, lambda table: table.schema):
        yield pa.concat_tables([first, *others]).combine_chunks() if others else first
