"""Brings a result of any size to the driver, in order, with each value as JSON.

Spark writes the JSON, because Python lacks some of its types and years, and would convert
timestamps to the local zone.
"""

from collections.abc import Iterable, Iterator
from decimal import Decimal

import msgspec
import pyarrow as pa
from pyspark import StorageLevel
from pyspark.sql import Column, DataFrame, Window
from pyspark.sql import functions as F
from pyspark.sql.types import (
    ArrayType,
    DataType,
    DecimalType,
    MapType,
    StringType,
    StructField,
    StructType,
)

CHUNK_BYTES = 16 << 20
"""The driver holds about this much of a result at a time, or one larger row."""
_ROW_BYTES = 64
"""The JVM's overhead for a row."""
_JSON_OPTIONS = {
    "ignoreNullFields": "false",
    "timeZone": "UTC",
    "timestampFormat": "yyyy-MM-dd'T'HH:mm:ss.SSSSSSXXX",
    "timestampNTZFormat": "yyyy-MM-dd'T'HH:mm:ss.SSSSSS",
}
_values_of = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode


def json_rows(result: DataFrame) -> Iterator[list[str]]:
    """Run a query, and return an iterator over its rows.

    The rows wait on the executors' disks, so a query that fails does so before its first row.
    """
    types = [field.dataType for field in result.schema]
    names = [f"c{at}" for at in range(len(types))]
    values = [(name, F.col(name), given) for name, given in zip(names, types, strict=True)]
    lines = result.toDF(*names).select(
        json_object(values).alias("line"),
        F.spark_partition_id().alias("part"),
        F.monotonically_increasing_id().alias("position"),
    )
    stored = lines.localCheckpoint(eager=True, storageLevel=StorageLevel.DISK_ONLY)
    decimals = [at for at, each in enumerate(types) if isinstance(each, DecimalType)]
    return (_split(line, decimals) for (line,) in _in_chunks(stored).toLocalIterator())


def json_object(values: Iterable[tuple[str, Column, DataType]]) -> Column:
    """Return the JSON text of an object, given each key with its value and that value's type."""
    fields = []
    for name, value, given in values:
        wanted = _with_text_keys(given)
        fields.append((value if wanted == given else value.cast(wanted)).alias(name))
    return F.to_json(F.struct(*fields), _JSON_OPTIONS)


def _with_text_keys(given: DataType) -> DataType:
    """`to_json` would write a map's keys in their internal form, such as a date as a number."""
    if isinstance(given, MapType):
        return MapType(StringType(), _with_text_keys(given.valueType), given.valueContainsNull)
    if isinstance(given, ArrayType):
        return ArrayType(_with_text_keys(given.elementType), given.containsNull)
    if isinstance(given, StructType):
        return StructType(
            [
                StructField(f.name, _with_text_keys(f.dataType), f.nullable, f.metadata)
                for f in given
            ]
        )
    return given


def _in_chunks(lines: DataFrame) -> DataFrame:
    """Divide large partitions, because the driver fetches a whole one at a time."""
    size = F.octet_length("line") + _ROW_BYTES
    sizes = sorted(lines.groupBy("part").agg(F.sum(size)).collect())
    if all(part_bytes <= CHUNK_BYTES for _, part_bytes in sizes):
        return lines.select("line")
    starts, total = [], 0
    for part, part_bytes in sizes:
        starts.append({"part": part, "start": total})
        total += part_bytes
    # A list would need Python workers, which can print tracebacks when Spark closes them.
    parts = lines.sparkSession.createDataFrame(pa.Table.from_pylist(starts), "part int, start long")
    # The window buffers thousands of rows in memory, so it receives only their sizes.
    sized = lines.select("part", "position", size.alias("size")).join(F.broadcast(parts), "part")
    end = F.col("start") + F.sum("size").over(Window.partitionBy("part").orderBy("position"))
    chunks = sized.select("position", (end / CHUNK_BYTES).cast("int").alias("chunk"))
    return (
        lines.join(chunks.hint("merge"), "position")
        .repartitionById(total // CHUNK_BYTES + 1, "chunk")
        .sortWithinPartitions("position")
        .select("line")
    )


def _split(line: str, decimals: list[int]) -> list[str]:
    values = [str(each, "utf-8") for each in _values_of(line).values()]
    for at in decimals:
        if "E" in values[at]:
            values[at] = format(Decimal(values[at]), "f")
    return values
