"""delta-spark, as the platform that reads and changes our tables."""

import json
import time
import uuid
from urllib.parse import quote

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq
from process_harness.jvms import extra_class_path

from orderwire.base.tabular.locations import put

SESSION_SETTINGS = {
    "spark.sql.catalog.spark_catalog": "org.apache.spark.sql.delta.catalog.DeltaCatalog",
    "spark.databricks.delta.retentionDurationCheck.enabled": "false",
    # For tiny tables.
    "spark.sql.shuffle.partitions": "1",
    "spark.sql.sources.parallelPartitionDiscovery.parallelism": "1",
    "spark.databricks.delta.snapshotPartitions": "1",
    "spark.databricks.delta.optimize.maxThreads": "1",
    "spark.sql.codegen.wholeStage": "false",
    "spark.sql.codegen.factoryMode": "NO_CODEGEN",
    "spark.sql.constraintPropagation.enabled": "false",
    "spark.sql.ui.explainMode": "simple",
    "spark.sql.maxPlanStringLength": "100",
}
"""These give a session Delta, if its JVM was started with `jvm_settings`."""
_AS_JSON = """to_json(struct(*), map(
    'ignoreNullFields', 'false',
    'timestampFormat', 'yyyy-MM-dd HH:mm:ss.SSSSSSxxx',
    'timestampNTZFormat', 'yyyy-MM-dd HH:mm:ss.SSSSSS'))"""


def jvm_settings(jars):
    """Return the settings that a local Spark needs at its start."""
    return {
        "spark.driver.extraClassPath": extra_class_path(jars),
        "spark.sql.extensions": "io.delta.sql.DeltaSparkSessionExtension",
    }


def with_delta(spark):
    """Return a new session that has Delta's catalog."""
    session = spark.newSession()
    for name, value in SESSION_SETTINGS.items():
        session.conf.set(name, value)
    return session


def run_sql(session, statement):
    """Run one statement, and return its rows as `to_json` spells them."""
    return [json.loads(row[0]) for row in session.sql(statement).selectExpr(_AS_JSON).collect()]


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
