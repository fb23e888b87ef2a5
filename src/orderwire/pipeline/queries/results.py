"""Brings a result of any size to the driver, in order, with each value as JSON.

Spark writes the JSON, because Python lacks some of its types and years, and would convert
timestamps to the local zone.
"""

import tempfile
from collections.abc import Iterable, Iterator
from contextlib import closing
from pathlib import Path

from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F
from pyspark.sql.types import ArrayType, DataType, MapType, StringType, StructField, StructType

from orderwire.pipeline.queries.rows import Rows
from orderwire.pipeline.spark import compat
from orderwire.pipeline.spark.janino import compiled_class

_SOURCE = Path(__file__).with_name("ResultFile.java")
_JSON_OPTIONS = {
    "ignoreNullFields": "false",
    "timestampFormat": "yyyy-MM-dd'T'HH:mm:ss.SSSSSSXXXXX",
    "timestampNTZFormat": "yyyy-MM-dd'T'HH:mm:ss.SSSSSS",
}


def json_rows(result: DataFrame) -> Iterator[list[str]]:
    """Run a query, and yield its rows. A query that fails does so before its first row."""
    with closing(stored_rows(result)) as rows:
        yield from rows


def stored_rows(result: DataFrame, time_zone: str = "UTC") -> Rows:
    """Run a query to its end. No process holds its rows in memory."""
    types = [field.dataType for field in result.schema]
    names = [f"c{at}" for at in range(len(types))]
    values = [(name, F.col(name), given) for name, given in zip(names, types, strict=True)]
    line = json_object(values, time_zone).cast("binary")
    lines = result.toDF(*names).select(line.alias("line"))
    writer = compiled_class(compat.jvm(result.sparkSession), _SOURCE).newInstance()
    with tempfile.NamedTemporaryFile(prefix="orderwire-result-") as file:
        writer.write(compat.java_frame(lines), file.name)
        return Rows(result.dtypes, Path(file.name).open("rb"))


def json_object(values: Iterable[tuple[str, Column, DataType]], time_zone: str = "UTC") -> Column:
    """Return the JSON text of an object, given each key with its value and that value's type."""
    fields = []
    for name, value, given in values:
        wanted = _with_text_keys(given)
        fields.append((value if wanted == given else value.cast(wanted)).alias(name))
    return F.to_json(F.struct(*fields), _JSON_OPTIONS | {"timeZone": time_zone})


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
