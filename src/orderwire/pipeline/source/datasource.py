"""The Spark data source `orderwire`: topics over the Kafka protocol, without a jar.

Its columns and options are those of Spark's Kafka connector, so a job switches between the two by
changing the format name. It needs no `register` call, because Spark finds `pyspark_orderwire`.

Spark starts two processes only to find and instantiate this class, so numpy, Arrow and the Kafka
client are imported lazily.
"""

from functools import partial
from typing import TYPE_CHECKING

from pyspark.sql.datasource import DataSource
from pyspark.sql.types import StructType

from orderwire.pipeline.errors import OptionError
from orderwire.pipeline.source.options import parse_options

if TYPE_CHECKING:
    from orderwire.pipeline.decoding.kinds import Kind
    from orderwire.pipeline.source.readers import (
        MakeReading,
        OrderwireReader,
        OrderwireStreamReader,
    )
    from orderwire.pipeline.source.sink import OrderwireStreamWriter, OrderwireWriter

SCHEMA = (
    "key binary, value binary, topic string, partition int, offset long, timestamp timestamp, "
    "timestampType int"
)
HEADERS_SCHEMA = ", headers array<struct<key: string, value: binary>>"
ORDER_SCHEMA = (
    ", _source string, _stream long, _sequence long, _stamp_ns long, _stream_topic string, "
    "_causes array<struct<stream: long, sequence: long, topic: string, stamp_ns: long>>"
)


class OrderwireDataSource(DataSource):
    """Topics of a broker that speaks the Kafka protocol.

    The Spark guide lists the options for reading and writing.

    A user schema chooses columns: `.schema("partition int, offset long")` builds only those. It
    may also name `timestampMs long`, the record's exact timestamp: `timestamp` is null when the
    value is beyond Spark's range, for example because the producer sent nanoseconds.

    With the option `decode`, the columns are the records' fields and the metadata of a typed table.
    Spark takes a user schema as it is, without calling the source, so only the option `schema` can
    declare fields and still have the metadata added.
    """

    _inferred: "Kind | None" = None
    """What `schema` has inferred. Spark sends this object to the readers afterwards."""

    @classmethod
    def name(cls) -> str:
        """Return the name to pass to `format(…)`."""
        return "orderwire"

    def schema(self) -> str:
        """All columns."""
        options = parse_options(self.options)
        if options.decode is None:
            return SCHEMA + HEADERS_SCHEMA * options.headers + ORDER_SCHEMA * options.order
        from orderwire.pipeline.source.frames import columns, inference

        fields = options.decode.schema
        if not isinstance(fields, str):
            self._inferred = inference.infer(options, options.decode)
            fields = columns.as_ddl(columns.fields_of(self._inferred))
        return columns.all_columns(fields, options.decode)

    def _reading(self) -> "MakeReading":
        from orderwire.pipeline.source.reading import SourceReading

        if parse_options(self.options).decode is None:
            return SourceReading
        from orderwire.pipeline.source.frames.reading import TypedReading

        return partial(TypedReading, inferred=self._inferred)

    def reader(self, schema: StructType) -> "OrderwireReader":
        """Make the batch reader."""
        from orderwire.pipeline.source.readers import OrderwireReader

        return OrderwireReader(parse_options(self.options), schema, reading=self._reading())

    def streamReader(self, schema: StructType) -> "OrderwireStreamReader":
        """Make the stream reader."""
        from orderwire.pipeline.source.readers import OrderwireStreamReader

        return OrderwireStreamReader(parse_options(self.options), schema, reading=self._reading())

    def writer(self, schema: StructType, overwrite: bool) -> "OrderwireWriter":
        """Make the batch writer."""
        from orderwire.pipeline.source.sink import OrderwireWriter

        if overwrite:
            raise OptionError('a topic cannot be overwritten; use .mode("append")')
        return OrderwireWriter(self.options, schema)

    def streamWriter(self, schema: StructType, overwrite: bool) -> "OrderwireStreamWriter":
        """Make the stream writer. Every output mode appends, as with Spark's Kafka sink."""
        from orderwire.pipeline.source.sink import OrderwireStreamWriter

        return OrderwireStreamWriter(self.options, schema)
