"""DataFrames from the driver's values."""

from collections.abc import Iterable
from typing import Any

import pyarrow as pa
from pyspark.sql import DataFrame, SparkSession

from orderwire.pipeline.spark.compat import spark_schema


def local_frame(
    spark: SparkSession, rows: Iterable[dict[str, Any]], columns: pa.Schema
) -> DataFrame:
    """Return any number of rows. Spark Connect needs the schema if there are none."""
    return spark.createDataFrame(pa.Table.from_pylist(list(rows), columns), spark_schema(columns))
