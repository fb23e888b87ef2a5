"""The differences between PySpark's versions, and every use of its private interfaces."""

from typing import TYPE_CHECKING, Any

import pyspark
from pyspark.sql import SparkSession
from pyspark.sql.pandas import types as arrow_types
from pyspark.sql.types import StructType

if TYPE_CHECKING:
    import pyarrow as pa

VERSION = tuple(int(each) for each in pyspark.__version__.split(".")[:2])

HAS_ADMISSION_CONTROL = VERSION >= (4, 2)
"""Whether Spark passes a Python stream reader its position and a limit in `latestOffset`."""

if TYPE_CHECKING or HAS_ADMISSION_CONTROL:
    from pyspark.sql.streaming.datasource import ReadAllAvailable as ReadAllAvailable
    from pyspark.sql.streaming.datasource import ReadLimit as ReadLimit
    from pyspark.sql.streaming.datasource import ReadMaxRows as ReadMaxRows
    from pyspark.sql.streaming.datasource import (
        SupportsTriggerAvailableNow as SupportsTriggerAvailableNow,
    )
else:

    class _Unavailable:
        """Stands in for the classes that this Spark neither passes nor looks for."""

    ReadAllAvailable = ReadLimit = ReadMaxRows = SupportsTriggerAvailableNow = _Unavailable

_IN_UTC: dict[str, Any] = {"timezone": "UTC"} if VERSION >= (4, 2) else {"timestamp_utc": True}


def has_jvm(spark: SparkSession) -> bool:
    """Return False for Spark Connect, which has neither a JVM nor a Spark context."""
    return hasattr(spark, "_jsc")


def arrow_schema(schema: StructType) -> "pa.Schema":
    """Convert Spark's columns to Arrow's, with instants in UTC."""
    return arrow_types.to_arrow_schema(schema, **_IN_UTC)


def spark_schema(schema: "pa.Schema") -> StructType:
    """Convert Arrow's columns to Spark's. A timestamp without a zone becomes `timestamp_ntz`."""
    return arrow_types.from_arrow_schema(schema, prefer_timestamp_ntz=True)
