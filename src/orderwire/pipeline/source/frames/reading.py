"""The source's reading with the option `decode`."""

import logging
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import replace

import pyarrow as pa
import pyarrow.compute as pc
from msgspec import structs
from pyspark.sql.types import StructType

from orderwire.base.tabular.locations import Location, locate
from orderwire.pipeline.decoding import assembly, kinds
from orderwire.pipeline.decoding.kinds import Kind
from orderwire.pipeline.decoding.records import RECORD
from orderwire.pipeline.errors import OptionError, PipelineError
from orderwire.pipeline.log.client import TopicClient
from orderwire.pipeline.log.names import TopicCatalog
from orderwire.pipeline.log.offsets import OffsetRange
from orderwire.pipeline.source.frames import columns
from orderwire.pipeline.source.frames.columns import ERROR
from orderwire.pipeline.source.frames.lookups import SchemaLookups
from orderwire.pipeline.source.frames.rows import FixedRows, Projection
from orderwire.pipeline.source.options import SourceOptions
from orderwire.pipeline.source.reading import Connect, SourceReading, Work, connect
from orderwire.pipeline.spark.compat import arrow_schema

_LOG = logging.getLogger(__name__)
_KEEP_MISFITS = (
    "To keep their bytes and reasons, add `_raw binary, _error string` to the schema, or pass it "
    "as the option schema, which adds all metadata columns"
)


class TypedReading(SourceReading):
    """Decodes the records that it reads.

    Args:
        options: The source's options, with `decode`.
        schema: The DataFrame's columns.
        connect: Returns a client.
        inferred: The type of the fields in `schema`, if `infer` has chosen them.
    """

    def __init__(
        self,
        options: SourceOptions,
        schema: StructType,
        connect: Connect = connect,
        inferred: Kind | None = None,
    ) -> None:
        super().__init__(options, schema=None, connect=connect)
        assert options.decode is not None
        self._decode = decode = options.decode
        fields = columns.declared_fields(schema, decode)
        fixed = columns.fixed_kind(decode, fields)
        inferred = fixed or inferred
        with closing(assembly.schema_sources(decode, dict(options.client))) as sources:
            declared = fields if inferred is None else None
            decoding = assembly.without_table(replace(decode, schema=declared), sources)
            self._lookups = SchemaLookups(sources)
        origins = {name: column for name, (column, _) in decoding.kind.fields.items()}
        if inferred is not None:
            decoding = replace(decoding, kind=inferred)
            origins = {n: n for n in fields.names}
            if fixed is None:
                self.inferred_columns = {field.name: columns.as_ddl([field]) for field in fields}
        names = tuple(origins.get(name, name.lower()) for name in schema.names)
        if any(column.name in names for column in kinds.NAME_COLUMNS):
            decoding = replace(decoding, extra=(*decoding.extra, *kinds.NAME_COLUMNS))
        if decoding.format.table_columns is not None:
            decoding = replace(decoding, extra=(columns.RAW,))
        if decode.bad_fields != "reject":
            decoding = replace(decoding, kind=_keeping_good_fields(decoding.kind))
        self._decoding = decoding
        self._projection = Projection(arrow_schema(schema), names)
        self._scratch: tempfile.TemporaryDirectory[str] | None = None

    def check_stream(self) -> None:
        """See `SourceReading.check_stream`."""
        if self.inferred_columns == {}:
            raise OptionError(
                "no record shows the topics' fields yet, and a running stream cannot gain columns; "
                "set the option schema, such as 'celsius double', or start after the first record"
            )

    def work(self, client: TopicClient, wanted: Sequence[OffsetRange]) -> Work:
        """Add each topic's context, if the format needs one."""
        work = super().work(client, wanted)
        chosen = self._decoding.format
        if not chosen.needs_context:
            return work
        shared = work.shared
        if not self.options.named:
            catalog = TopicCatalog(client)
            catalog.check_aliases((), work.topics)
            shared = frozenset(catalog.shared)
        if not any(chosen.may_need_context(topic, shared) for topic in work.topics):
            return replace(work, contexts=dict.fromkeys(work.topics))
        time.sleep(chosen.context_delay_s)
        contexts = chosen.read_contexts(client, self._context_folder(), work.topics, shared)
        return replace(work, contexts=contexts)

    def _context_folder(self) -> Location:
        if self._decode.births_location is not None:
            return locate(self._decode.births_location)
        self._scratch = self._scratch or tempfile.TemporaryDirectory(prefix="orderwire-births-")
        return locate(self._scratch.name)

    def release(self, client: TopicClient) -> None:
        """See `SourceReading.release`."""
        super().release(client)
        if self._scratch is not None:
            self._scratch.cleanup()
            self._scratch = None

    def batches(self, client: TopicClient, work: Work) -> Iterator[pa.RecordBatch]:
        """Yield the rows of a task."""
        self._lookups.forget_failures()
        is_shown = not {ERROR.name, "_raw"}.isdisjoint(self._projection.origins)
        hidden = 0
        first = ""
        rows = FixedRows(self._decoding, self._lookups, work)
        for table in rows.tables(self.records(client, work, RECORD)):
            if not is_shown and (count := len(table) - table[ERROR.name].null_count):
                hidden = hidden + count
                first = first or self._first_misfit(table)
            yield from self._projection.batches(table)
        if hidden:
            _LOG.warning(
                "%d records do not fit the schema, so their rows lack values; the first is %s. %s",
                *(hidden, first, _KEEP_MISFITS),
            )

    def _first_misfit(self, rows: pa.Table) -> str:
        """Describe the first row that does not fit the schema.

        Raises PipelineError if the options forbid such a row.
        """
        misfits = rows.select(["_topic", "_partition", "_offset", ERROR.name])
        (row,) = misfits.filter(pc.field(ERROR.name).is_valid()).slice(0, 1).to_pylist()
        described = "{_topic}/{_partition} at offset {_offset} ({_error!r})".format_map(row)
        if self._decode.bad_fields == "reject":
            raise PipelineError(
                f"the record in {described} does not fit the schema (badFields=reject). "
                f"{_KEEP_MISFITS}"
            )
        return described


def _keeping_good_fields(kind: Kind) -> Kind:
    """Return the type with which a value that does not fit becomes null, and its row stays.

    An ingest can retry a dead letter. A DataFrame has only the row, so it keeps what fits.
    """
    notation = structs.replace(kind.notation or kinds.Notation(), bad_fields=kinds.NULL_ANY_FIELD)
    return structs.replace(kind, notation=notation)
