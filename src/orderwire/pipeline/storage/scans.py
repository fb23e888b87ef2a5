"""A table version as a DataFrame that reads only the files and columns that a query needs.

Delta does that where the session has it. Otherwise LakeScan.java selects the files, because Spark
passes a query's columns only to sources in the JVM. Spark's own reader then reads local files, and
Arrow tasks read those that the JVM cannot open.
"""

import json
import logging
import zlib
from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache, partial
from pathlib import Path
from typing import Any

import pyarrow as pa
from py4j.protocol import Py4JJavaError  # type: ignore[import-untyped]
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F
from pyspark.sql.types import StructType

from orderwire.pipeline.spark import compat
from orderwire.pipeline.spark.janino import compiled_class
from orderwire.pipeline.spark.shipping import prepare_executors
from orderwire.pipeline.storage import delta_log, features
from orderwire.pipeline.storage.hadoop import hadoop_path
from orderwire.pipeline.storage.lake_files import read_parquet, spark_path
from orderwire.pipeline.storage.parts import PartitionValues
from orderwire.pipeline.storage.snapshot import Snapshot
from orderwire.pipeline.storage.statistics import partition_strings

_LOG = logging.getLogger(__name__)
_SCAN_SOURCE = Path(__file__).with_name("LakeScan.java")
_CATALOG = "spark.sql.catalog.spark_catalog"
_DELTA_CATALOGS = ("DeltaCatalog", "UCSingleCatalog")
_Partitions = Mapping[str, PartitionValues]


def has_delta(spark: SparkSession) -> bool:
    """Return whether a session, classic or through Spark Connect, is configured for Delta."""
    return (spark.conf.get(_CATALOG, None) or "").endswith(_DELTA_CATALOGS)


def read_table(
    spark: SparkSession, table: Snapshot | None, schema: pa.Schema, files: Sequence[str] | None
) -> DataFrame:
    """Return the rows of a version, or of some files. Raises LakeError; see `Lake.read`.

    A session with Delta may lack Hadoop's S3A connector or its credentials. On S3, Delta therefore
    reads only the tables that need it. The same holds while a checkpoint is corrupt.
    """
    if table is None:
        return read_parquet(spark, schema, files or ())
    suits_delta = isinstance(table.root, Path) and not table.corrupt
    if files is None and (suits_delta or features.needs_delta(table)) and has_delta(spark):
        return _read_with_delta(spark, table, schema)
    features.check_readable(table, files)
    chosen = sorted(table.files) if files is None else files
    partitions = {path: table.partition(path) for path in chosen if path in table.files}
    is_logged = bool(chosen) and len(partitions) == len(chosen)
    if (
        is_logged
        and compat.has_jvm(spark)
        and (source := _compiled(compat.jvm(spark), _SCAN_SOURCE))
    ):
        return _scan(spark, source.newInstance(), table, schema, partitions)
    ours = f"{table.root}/data/"  # these files hold their partition columns
    lacking = {path: at for path, at in partitions.items() if at and not path.startswith(ours)}
    return read_parquet(spark, schema, chosen, lacking)


def _read_with_delta(spark: SparkSession, table: Snapshot, schema: pa.Schema) -> DataFrame:
    reader = spark.read.format("delta").option("versionAsOf", table.version())
    rows = reader.load(hadoop_path(spark, table.root))
    if schema.names == table.columns.names:
        return rows
    # A built-in table may be older than some of its columns.
    wanted = compat.spark_schema(schema)
    lacking = [field for field in wanted if field.name not in table.columns.names]
    nulls = {field.name: F.lit(None).cast(field.dataType) for field in lacking}
    return rows.withColumns(nulls).select(*schema.names)


def _scan(
    spark: SparkSession, index: Any, table: Snapshot, schema: pa.Schema, files: _Partitions
) -> DataFrame:
    """Return the rows of these files through `index`, a new LakeScan."""
    prepare_executors(spark)
    jvm = compat.jvm(spark)
    session = compat.java_session(spark)
    columns = compat.spark_schema(schema).toNullable()
    utf8 = jvm.System.getProperty("sun.jnu.encoding") == "UTF-8"
    local = all(path.startswith("/") and (utf8 or path.isascii()) for path in files)
    root = table.root
    spelled, sizes, times = map(table.files.column, ("path", "size_bytes", "modification_time"))
    logged = delta_log.logged_field(
        root, table.version(), (spelled[path] for path in files), "stats"
    )
    listing = [
        (
            spark_path(path) if local else path,
            sizes[path],
            times[path],
            list(partition_strings(partition).values()),
            logged[spelled[path]] or "{}",
        )
        for path, partition in files.items()
    ]
    partition_columns = StructType([columns[name] for name in next(iter(files.values()))])
    index.open(
        spark_path(root) if isinstance(root, Path) else str(root),
        compat.java_type(spark, partition_columns),
        zlib.compress(json.dumps(listing).encode(), 1),  # Py4J passes long texts slowly
    )
    java_columns = compat.java_type(spark, columns)
    rows = table.files.column("num_records")
    total_rows = sum(rows[path] or 0 for path in files)
    index.estimateSize(total_rows, java_columns)
    if local:
        relation = index.parquet(session, java_columns)
    else:
        compat.start_callback_server(spark)
        reader = _Consumer(partial(_plan, spark, schema, files))
        relation = index.delegated(session, java_columns, reader)
    return compat.python_frame(spark, session.baseRelationToDataFrame(relation))


def _plan(spark: SparkSession, schema: pa.Schema, files: _Partitions, request: Any) -> None:
    """Add to a request of the JVM the rows of the columns and files that it lists."""
    columns, indexes = json.loads(request.get(0))
    # Arrow batches without a column lose their length, so a count reads one that no file has.
    fields = [schema.field(at).with_nullable(True) for at in columns] or [("\0", pa.bool_())]
    listed = list(files.items())
    chosen = dict(listed[at] for at in indexes)
    rows = read_parquet(spark, pa.schema(fields), list(chosen), chosen)
    request.add(compat.java_frame(rows))


class _Consumer:
    def __init__(self, accept: Callable[[Any], None]) -> None:
        self.accept = accept

    class Java:
        implements = ("java.util.function.Consumer",)


@lru_cache(maxsize=2)
def _compiled(jvm: Any, source: Path) -> Any:
    """Like `compiled_class`, but None if this version of Spark lacks something that it uses."""
    try:
        return compiled_class(jvm, source)
    except Py4JJavaError as error:
        _LOG.warning("this Spark cannot skip the rows of a table: %s", error.java_exception)
        return None
