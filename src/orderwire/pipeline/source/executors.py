"""Makes the data source run on a session's executors."""

import os
from contextlib import suppress

from pyspark.errors import AnalysisException
from pyspark.sql import SparkSession

from orderwire.pipeline.source.datasource import OrderwireDataSource
from orderwire.pipeline.spark import compat
from orderwire.pipeline.spark.shipping import prepare_executors


class _ShippedSource(OrderwireDataSource):
    """Spark runs an auto-discovered source without shipped files, and refuses to replace it."""

    @classmethod
    def name(cls) -> str:
        return "orderwire-shipped"


def source_format(spark: SparkSession) -> str:
    """Return the format name under which the data source runs on this session's executors."""
    if prepare_executors(spark):
        spark.dataSource.register(_ShippedSource)
        return _ShippedSource.name()
    if compat.has_jvm(spark) and "PYSPARK_PYTHON" not in os.environ:
        # Spark has looked in the `python3` on the PATH, which may be of another environment.
        with suppress(AnalysisException):  # it has found the source there
            spark.dataSource.register(OrderwireDataSource)
    return OrderwireDataSource.name()
