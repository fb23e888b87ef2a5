"""Delta's own Spark connector, as another program that reads and rewrites our tables.

The connector fails on the installed PySpark, so it runs in a JVM with the Spark that it supports.
"""

import json
import os
import subprocess
import tempfile
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq
from maven import delta_jars

import orderwire.pipeline
from orderwire.aio.child_process import log_tail, reap, spawn
from orderwire.kernel.java import find_java
from orderwire.trace.locations import put

_OPENED = ("lang", "lang.invoke", "io", "net", "nio", "util", "util.concurrent")
_JVM = (
    *("-Xms1g", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-Duser.timezone=UTC"),
    *("-XX:+UnlockDiagnosticVMOptions", "-XX:-BytecodeVerificationRemote"),
    *(f"--add-opens=java.base/java.{package}=ALL-UNNAMED" for package in _OPENED),
    *(f"--add-opens=java.base/sun.{name}=ALL-UNNAMED" for name in ("nio.ch", "util.calendar")),
)
_SETTINGS = {
    "spark.master": "local[1]",
    "spark.driver.host": "127.0.0.1",
    "spark.driver.bindAddress": "127.0.0.1",
    "spark.ui.enabled": "false",
    "spark.sql.extensions": "io.delta.sql.DeltaSparkSessionExtension",
    "spark.sql.catalog.spark_catalog": "org.apache.spark.sql.delta.catalog.DeltaCatalog",
    "spark.sql.datetime.java8API.enabled": "true",
    "spark.databricks.delta.retentionDurationCheck.enabled": "false",
    # For tiny tables.
    "spark.sql.shuffle.partitions": "1",
    "spark.sql.sources.parallelPartitionDiscovery.parallelism": "1",
    "spark.databricks.delta.snapshotPartitions": "1",
    "spark.sql.adaptive.enabled": "false",
    "spark.sql.codegen.wholeStage": "false",
    "spark.sql.codegen.factoryMode": "NO_CODEGEN",
    "spark.sql.constraintPropagation.enabled": "false",
    "spark.sql.artifact.isolation.enabled": "false",
    "spark.sql.ui.explainMode": "simple",
    "spark.sql.maxPlanStringLength": "100",
    "spark.databricks.delta.optimize.maxThreads": "1",
    "log4j2.configurationFile": Path(orderwire.pipeline.__file__).with_name("log4j2.properties"),
}


class DeltaSparkError(Exception):
    """Spark refused a statement."""


@contextmanager
def delta_spark() -> Iterator[Callable[[str], list[dict[str, Any]]]]:
    """Yield a function that runs one statement and returns its rows, as `to_json` spells them.

    A table is named delta.`PATH`. Needs Maven and a JDK.
    """
    with tempfile.TemporaryDirectory(prefix="delta-spark-") as folder:
        settings, log = _SETTINGS | {"java.io.tmpdir": folder}, Path(folder, "log")
        command = [find_java("Spark")[0], *_JVM, *(f"-D{k}={v}" for k, v in settings.items())]
        command += ["-cp", os.pathsep.join(delta_jars())]
        process = spawn(
            [*command, str(Path(__file__).with_name("DeltaSpark.java"))],
            log,
            cwd=folder,
            env={"LC_ALL": "C.UTF-8", "SPARK_LOCAL_IP": "127.0.0.1", "PATH": os.environ["PATH"]},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )

        def sql(statement: str) -> list[dict[str, Any]]:
            process.stdin.write(f"{json.dumps(statement)}\n".encode())
            process.stdin.flush()
            line = process.stdout.readline()
            assert line, log_tail(log)
            if isinstance(rows := json.loads(line), dict):
                raise DeltaSparkError(f"{statement}: {rows['error']}")
            return rows

        try:
            yield sql
        finally:
            reap(process)


def optimize_as_spark(lake, name, *, statistics=True):
    """Write the files and the commit of the connector's OPTIMIZE, without a JVM.

    Files lie in folders named after their partition, lack its columns, and have INT96 timestamps.
    """
    table, rows, now = lake.delta(name), lake.read_arrow(name), time.time_ns() // 1_000_000
    columns = table.metadata().partition_columns
    actions = [{"commitInfo": {"timestamp": now, "operation": "OPTIMIZE"}}]
    for path in pa.table(table.get_add_actions())["path"].to_pylist():
        actions.append({"remove": {"path": path, "deletionTimestamp": now, "dataChange": False}})
    partitions = [tuple(row[column] for column in columns) for row in rows.to_pylist()]
    for partition in dict.fromkeys(partitions):
        part = rows.filter([each == partition for each in partitions]).drop_columns(columns)
        output = pa.BufferOutputStream()
        pq.write_table(part, output, use_deprecated_int96_timestamps=True, store_schema=False)
        values = dict(zip(columns, partition, strict=True))
        path = "/".join([*map(_folder, values.items()), f"part-{uuid.uuid4()}.snappy.parquet"])
        put(lake.path(name) / path, content := output.getvalue().to_pybytes(), sync=False)
        add = {
            # java.net.URI leaves letters of other scripts as they are.
            "path": "".join(quote(c, "/=+,;:@&$!~()*'") if c.isascii() else c for c in path),
            "partitionValues": values,
            "size": len(content),
            "modificationTime": now,
            "dataChange": False,
        }
        actions.append({"add": add | ({"stats": _statistics(part)} if statistics else {})})
    lines = "".join(f"{json.dumps(action, ensure_ascii=False)}\n" for action in actions)
    put(lake.path(name) / f"_delta_log/{table.version() + 1:020}.json", lines.encode(), sync=False)


def _folder(partition):
    column, value = partition
    escaped = (f"%{ord(c):02X}" if c in "\"#%'*/:=?\\{[]^" or c < " " else c for c in value or "")
    return f"{column}={''.join(escaped) or '__HIVE_DEFAULT_PARTITION__'}"


def _statistics(rows):
    """Times are truncated to milliseconds."""
    found = {"numRecords": len(rows), "minValues": {}, "maxValues": {}, "nullCount": {}}
    for name, values in zip(rows.column_names, rows.columns, strict=True):
        if pa.types.is_integer(values.type) or pa.types.is_timestamp(values.type):
            found["nullCount"][name] = values.null_count
            for key, bound in pc.min_max(values).as_py().items():
                found[f"{key}Values"][name] = bound
    return json.dumps(found, default=lambda moment: moment.isoformat(timespec="milliseconds"))
