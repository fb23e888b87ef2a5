"""The Spark data source `orderwire`: topics over the Kafka protocol, without a jar.

Its columns and options are those of Spark's Kafka connector, so a job switches between the two by
changing the format name. It needs no `register` call, because Spark finds `pyspark_orderwire`.

Spark starts two processes only to find and instantiate this class, so numpy, Arrow and the Kafka
client are imported lazily.
"""

from typing import TYPE_CHECKING

from pyspark.sql.datasource import DataSource
from pyspark.sql.types import StructType

from orderwire.pipeline.errors import OptionError
from orderwire.pipeline.source.options import parse_options

if TYPE_CHECKING:
    from orderwire.pipeline.source.readers import OrderwireReader, OrderwireStreamReader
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
    """

    @classmethod
    def name(cls) -> str:
        """Return the name to pass to `format(…)`."""
        return "orderwire"

    def schema(self) -> str:
        """All columns."""
        options = parse_options(self.options)
        return SCHEMA + HEADERS_SCHEMA * options.headers + ORDER_SCHEMA * options.order

    def reader(self, schema: StructType) -> "OrderwireReader":
        """Make the batch reader."""
        from orderwire.pipeline.source.readers import OrderwireReader

        return OrderwireReader(parse_options(self.options), schema)

    def streamReader(self, schema: StructType) -> "OrderwireStreamReader":
        """Make the stream reader."""
        from orderwire.pipeline.source.readers import OrderwireStreamReader

        return OrderwireStreamReader(parse_options(self.options), schema)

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
