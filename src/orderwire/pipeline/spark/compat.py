"""The differences between PySpark's versions, and every use of its private interfaces."""

import gc
import socket
import subprocess
import sys
import threading
from typing import TYPE_CHECKING, Any

import pyspark
from pyspark.sql import Column, DataFrame, SparkSession
from pyspark.sql import functions as F
from pyspark.sql.pandas import types as arrow_types
from pyspark.sql.types import StructType

from orderwire.base.extras import outdated_pyspark
from orderwire.pipeline.errors import OptionError

if TYPE_CHECKING:
    import pyarrow as pa

if _problem := outdated_pyspark():
    raise ImportError(_problem, name="pyspark")

VERSION = tuple(int(each) for each in pyspark.__version__.split(".")[:2])

HAS_ADMISSION_CONTROL = VERSION >= (4, 2)
"""Whether Spark passes a Python stream reader its position and a limit in `latestOffset`."""
HAS_ARROW_FUNCTIONS = VERSION >= (4, 1)
"""Whether PySpark has `arrow_udf`."""
HAS_SKETCHES = VERSION >= (4, 1)
"""Whether Spark SQL has the functions for KLL sketches."""
JAVA_MAJOR_MAX = None if VERSION >= (4, 2) else 22
"""Older versions fail at their start on a later Java, which refuses Hadoop's `getSubject`."""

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

if TYPE_CHECKING or VERSION >= (4, 1):
    from pyspark.sql.datasource import DataSourceStreamArrowWriter as DataSourceStreamArrowWriter
else:
    from pyspark.sql.datasource import DataSourceArrowWriter, DataSourceStreamWriter

    class DataSourceStreamArrowWriter(DataSourceStreamWriter, DataSourceArrowWriter):
        """A stream writer that receives Arrow batches.

        Spark 4.0 passes Arrow batches to any writer that has the second base class.
        """


_AVAILABLE_NOW_WRAPPER = "spark.sql.streaming.triggerAvailableNowWrapper.enabled"
SESSION_SETTINGS = {} if HAS_ADMISSION_CONTROL else {_AVAILABLE_NOW_WRAPPER: "true"}
"""What Orderwire's own sessions need on this version."""

_IN_UTC: dict[str, Any] = {"timezone": "UTC"} if VERSION >= (4, 2) else {"timestamp_utc": True}
_starting_callbacks = threading.Lock()


def has_jvm(spark: SparkSession) -> bool:
    """Return False for Spark Connect, which has neither a JVM nor a Spark context."""
    return hasattr(spark, "_jsc")


def arrow_schema(schema: StructType) -> "pa.Schema":
    """Convert Spark's columns to Arrow's, with instants in UTC."""
    return arrow_types.to_arrow_schema(schema, **_IN_UTC)


def spark_schema(schema: "pa.Schema") -> StructType:
    """Convert Arrow's columns to Spark's. A timestamp without a zone becomes `timestamp_ntz`."""
    return arrow_types.from_arrow_schema(schema, prefer_timestamp_ntz=True)


def quantile_aggregates(column: str, ranks: dict[str, float]) -> list[Column]:
    """Aggregate a bigint column for `quantile`. The column `sketch` is null without sketches."""
    if HAS_SKETCHES:
        return [F.kll_sketch_agg_bigint(column).alias("sketch")]
    estimates = [F.percentile_approx(column, rank).alias(name) for name, rank in ranks.items()]
    return [F.lit(None).cast("binary").alias("sketch"), *estimates]


def quantile(name: str, rank: float) -> Column:
    """Return the estimate for one of the ranks of `quantile_aggregates`."""
    return F.kll_sketch_get_quantile_bigint("sketch", F.lit(rank)) if HAS_SKETCHES else F.col(name)


def require_sketches(feature: str) -> None:
    """Raise OptionError if this Spark has no KLL sketches."""
    if not HAS_SKETCHES:
        raise OptionError(
            f"{feature} needs the KLL sketches of Spark 4.1 or later, and this is PySpark "
            f"{pyspark.__version__}"
        )


def require_arrow_functions(feature: str) -> None:
    """Raise OptionError if this PySpark has no functions of Arrow arrays."""
    if not HAS_ARROW_FUNCTIONS:
        raise OptionError(
            f"{feature} needs PySpark 4.1 or later, and this is {pyspark.__version__}; upgrade it, "
            "or use `orderwire lake sql --dialect mysql`"
        )


def require_available_now(spark: SparkSession) -> None:
    """Raise OptionError if Spark would replace that trigger of a Python source with one batch.

    One batch closes no windows, and after a crash it only repeats the unfinished batch.
    """
    if not HAS_ADMISSION_CONTROL and str(spark.conf.get(_AVAILABLE_NOW_WRAPPER)).lower() != "true":
        raise OptionError(
            f"on PySpark {pyspark.__version__}, the trigger availableNow needs the setting "
            f"{_AVAILABLE_NOW_WRAPPER}=true; set it, or use Spark 4.2 or later"
        )


def repartition_by_id(frame: DataFrame, count: int, ids: Column) -> DataFrame:
    """Move each row to the partition that has its id, modulo `count`."""
    if VERSION >= (4, 1):
        return frame.repartitionById(count, ids)
    # Hashing the ids themselves would put several in one task, and leave a third of the tasks idle.
    keys = ", ".join(str(_key_with_hash(partition)) for partition in range(count))
    return frame.repartition(count, F.expr(f"array({keys})")[F.pmod(ids, count)])


def _key_with_hash(value: int) -> int:
    """Invert Spark's `hash` of an int, by undoing each step of 32-bit Murmur3 with the seed 42."""
    modulus = 1 << 32
    seed = 42
    key_bytes = 4

    def divide(number: int, factor: int) -> int:
        return number * pow(factor, -1, modulus) % modulus

    def rotate_right(number: int, bits: int) -> int:
        return (number >> bits | number << (32 - bits)) % modulus

    value = divide(value ^ value >> 16, 0xC2B2AE35)
    value = divide(value ^ value >> 13 ^ value >> 26, 0x85EBCA6B)
    value ^= value >> 16 ^ key_bytes
    value = rotate_right(divide(value - 0xE6546B64, 5), 13) ^ seed
    value = divide(rotate_right(divide(value, 0x1B873593), 15), 0xCC9E2D51)
    return int.from_bytes(value.to_bytes(key_bytes), signed=True)


def jvm(spark: SparkSession) -> Any:
    """Return Py4J's view of the driver's Java packages."""
    return spark._jvm


def java_session(spark: SparkSession) -> Any:
    """Return the JVM's SparkSession."""
    return spark._jsparkSession


def java_context(spark: SparkSession) -> Any:
    """Return the JVM's SparkContext."""
    return spark._jsc.sc()


def java_frame(frame: DataFrame) -> Any:
    """Return the JVM's Dataset."""
    return frame._jdf


def python_frame(spark: SparkSession, dataset: Any) -> DataFrame:
    """Wrap a Dataset of the JVM."""
    return DataFrame(dataset, spark)


def java_type(spark: SparkSession, columns: StructType) -> Any:
    """Return the JVM's StructType."""
    return java_session(spark).parseDataType(columns.json())


def has_class(spark: SparkSession, name: str) -> bool:
    """Return whether the driver can load a Java class."""
    return bool(jvm(spark).org.apache.spark.util.Utils.classIsLoadable(name))


def explanation(frame: DataFrame, mode: str) -> str:
    """Return the text that `DataFrame.explain` prints."""
    execution = java_frame(frame).queryExecution()
    return str(jvm(frame.sparkSession).PythonSQLUtils.explainString(execution, mode))


def was_stopped_by_caller(spark: SparkSession) -> bool:
    """Return whether this process has called the session's `stop`."""
    return spark.sparkContext._jsc is None


def should_be_running(spark: SparkSession) -> bool:
    """Return whether the session has a JVM, and this process has not stopped it."""
    return getattr(spark, "_jsc", None) is not None and not was_stopped_by_caller(spark)


def connect_to_jvm() -> None:
    """Connect to the JVM of spark-submit, so that `SparkConf` has its settings."""
    pyspark.SparkContext._ensure_initialized()


def jvm_process() -> subprocess.Popen[bytes] | None:
    """Return the JVM that this process has started. There is none under spark-submit."""
    return getattr(pyspark.SparkContext._gateway, "proc", None)


def start_callback_server(spark: SparkSession) -> None:
    """Let the JVM call Python objects."""
    from pyspark.java_gateway import ensure_callback_server_started  # needs Py4J

    with _starting_callbacks:  # PySpark would let another thread use a half-started server
        ensure_callback_server_started(spark.sparkContext._gateway)  # type: ignore[no-untyped-call]


def worker_python(context: "pyspark.SparkContext") -> str:
    """Return the command that starts a Python worker."""
    return context.pythonExec


def set_worker_python(context: "pyspark.SparkContext", command: str) -> None:
    """Set the command that starts Python workers, for the DataFrames created afterwards."""
    context.pythonExec = command


def set_worker_variables(context: "pyspark.SparkContext", variables: dict[str, str]) -> None:
    """Add to the environment of Python workers."""
    context.environment.update(variables)


def extend_worker_path(context: Any, archive: str) -> None:
    """Let Python workers import from an archive that `addArchive` has sent."""
    context._python_includes.append(archive)


def run_worker_daemon() -> None:
    """Run the daemon that forks Python workers.

    Spark closes the socket of a worker that is idle or has reached a LIMIT, which needs no
    traceback in the log.
    """
    from pyspark import daemon

    run_task = daemon.worker

    def run_quietly(sock: socket.socket, authenticated: bool) -> int:
        try:
            return run_task(sock, authenticated)
        except ConnectionError:
            return 1

    def report_unraisable(failure: "sys.UnraisableHookArgs") -> None:
        if not isinstance(failure.exc_value, ConnectionError):  # from the worker's unflushed output
            sys.__unraisablehook__(failure)

    daemon.worker = run_quietly
    sys.unraisablehook = report_unraisable
    gc.freeze()
    daemon.manager()
