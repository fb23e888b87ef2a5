"""The lake's files: Parquet writes that are checked against the tasks' reports, and locks."""

import json
import os
import re
import socket
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import pyarrow as pa
import pyarrow.parquet as pq

from orderwire.base.files import make_directories, sync_data, sync_directory
from orderwire.base.locks import try_lock
from orderwire.base.tabular.locations import Location, S3Path, locate, remove_folder
from orderwire.pipeline.errors import LakeError, WriterConflictError
from orderwire.pipeline.spark.sizes import TASKS_PER_CORE
from orderwire.pipeline.storage.encodings import COMPRESSION
from orderwire.pipeline.storage.objects import open_at_footer
from orderwire.pipeline.storage.parts import (
    ROW_GROUP_ROWS,
    PartitionValues,
    read_batches,
    write_batches,
)

if TYPE_CHECKING:
    from pyspark.sql import DataFrame, SparkSession

NOT_SHARED = (
    "Nothing was committed. The lake must be shared by the driver and all executors, on s3:// or "
    "under the same path, and no other process may change it; fix that and run again"
)
LOCK_POLL_SECONDS = 0.05


def spark_path(path: Path | str) -> str:
    """Name a local path to Spark, whatever its default file system is. Hadoop decodes nothing."""
    return f"file://{Path(path).absolute()}"


def read_parquet(
    spark: "SparkSession",
    schema: pa.Schema,
    files: Sequence[str],
    partitions: Mapping[str, PartitionValues] | None = None,
) -> "DataFrame":
    """Read exactly these files: brackets, braces and stars in their names are not patterns.

    `partitions` supplies the partition columns of files that lack them.
    """
    from orderwire.pipeline.spark import compat
    from orderwire.pipeline.spark.shipping import prepare_executors

    prepare_executors(spark)
    columns = compat.spark_schema(schema)
    if not files:
        return spark.createDataFrame([], columns)
    if partitions or isinstance(locate(files[0]), S3Path):
        tasks = len(files)
        if compat.has_jvm(spark):
            tasks = min(tasks, TASKS_PER_CORE * spark.sparkContext.defaultParallelism)
        read = partial(
            read_batches,
            files=files,
            schema=compat.arrow_schema(columns),
            partitions=partitions,
        )
        return spark.range(len(files), numPartitions=tasks).mapInArrow(read, columns)
    literal = (re.sub(r"[\\*?\[\]{}]", r"\\\g<0>", spark_path(file)) for file in files)
    return spark.read.schema(columns).parquet(*literal)


def arrow_columns(frame: "DataFrame") -> pa.Schema:
    """Return the schema with which a DataFrame is stored: every field is nullable."""
    from orderwire.pipeline.spark import compat

    return compat.arrow_schema(frame.schema.toNullable())


def check_shared(folder: Location) -> None:
    """Raise LakeError unless this executor sees a folder that the driver has made."""
    if isinstance(folder, Path) and not folder.is_dir():
        raise LakeError(f"an executor cannot see {folder}. {NOT_SHARED}")


def reset_folder(folder: Location) -> None:
    """Create an empty local folder, removing the output of an earlier attempt.

    In an object store that output is left to vacuum, because its writer may still commit it.
    """
    if isinstance(folder, Path):
        remove_folder(folder)
        make_directories(folder)


def write_parquet(
    frame: "DataFrame",
    folder: Location,
    partition_by: Sequence[str] = (),
    *,
    small_rows: bool = False,
    file_rows: int | None = None,
) -> Sequence[Location]:
    """Write a DataFrame durably and return its non-empty files.

    The JVM writes only `small_rows`: it limits row groups by their compressed size, and buffers at
    least 100 rows. Raises LakeError unless the driver finds what the tasks report to have
    written.
    """
    from pyspark.sql import Observation
    from pyspark.sql import functions as F

    from orderwire.pipeline.spark.shipping import prepare_executors

    reset_folder(folder)
    if isinstance(folder, S3Path) or partition_by or file_rows or not small_rows:
        prepare_executors(frame.sparkSession)
        write = partial(
            write_batches,
            folder=folder,
            schema=arrow_columns(frame),
            partition_by=partition_by,
            file_rows=file_rows,
        )
        # mapInArrow would parse the dots and backquotes in column names.
        numbered = frame.toDF(*(f"c{number}" for number in range(len(frame.columns))))
        reports = numbered.mapInArrow(write, "name string, rows long").collect()
        return reported_files(folder, {report.name: report.rows for report in reports})
    observation = Observation()
    # As text, because older versions of PySpark return an observed array as a Java object.
    rows = F.count(F.lit(1))
    tasks = F.to_json(F.collect_set("_task"))
    (
        frame.withColumn("_task", F.spark_partition_id())
        .observe(observation, rows.alias("rows"), tasks.alias("tasks"))
        .drop("_task")
        .write.mode("append")
        .option("compression", COMPRESSION)
        .option("parquet.block.row.count.limit", ROW_GROUP_ROWS)
        .option("mapreduce.fileoutputcommitter.marksuccessfuljobs", "false")
        .parquet(spark_path(folder))
    )
    report = observation.get
    return checked_files(folder, report["rows"], json.loads(report["tasks"]))


def reported_files(folder: Location, rows: Mapping[str, int]) -> list[Location]:
    """Sync and return the named files, which must hold these rows. Raises LakeError."""
    files = [folder / name for name in rows]
    for file in files:
        try:
            with open_at_footer(file) as opened:
                found = f"{pq.read_metadata(opened).num_rows} rows"
        except (pa.ArrowException, OSError) as error:
            found = f"it unreadable ({error})"
        if found != (written := f"{rows[file.name]} rows"):
            raise LakeError(
                f"a task wrote {written} to {file}, but the driver finds {found}. {NOT_SHARED}"
            )
    sync_files([file for file in files if isinstance(file, Path)])
    return files


def checked_files(folder: Path, rows: int, tasks: Iterable[int]) -> list[Path]:
    """Sync and return the non-empty files, which must hold `rows` rows written by `tasks`.

    The files of task N are named `part-N…`. Raises LakeError.
    """
    files = []
    found = 0
    for file in sorted(folder.glob("part-*.parquet")):
        try:
            count = pq.read_metadata(file).num_rows
        except (pa.ArrowException, OSError) as error:
            raise LakeError(
                f"{file} is unreadable ({error}). Nothing was committed; check the disk and retry"
            ) from None
        if count:
            files.append(file)
            found += count
        else:
            file.unlink()
    expected = set(tasks)
    present = {int(file.stem.split("-")[1]) for file in files}
    if (found, present) != (rows, expected):
        raise LakeError(
            f"{len(expected)} tasks wrote {rows} rows, but the driver finds {found} rows from "
            f"{len(present)} tasks in {folder}. {NOT_SHARED}"
        )
    sync_files(files)
    return files


def sync_files(files: Sequence[Path]) -> None:
    """Flush files and their directory entries to stable storage."""
    for file in files:
        with file.open("rb") as opened:
            sync_data(opened.fileno())
    for folder in {file.parent for file in files}:
        sync_directory(folder)


@contextmanager
def exclusive(path: Path, activity: str, wait_seconds: float) -> Iterator[None]:
    """Hold a lock file, which the kernel releases if the process dies.

    Raises WriterConflictError if another holder keeps it for `wait_seconds`.
    """
    make_directories(path.parent)
    deadline = time.monotonic() + wait_seconds
    with path.open("a+") as file:
        while not try_lock(file):
            if time.monotonic() >= deadline:
                file.seek(0)
                raise WriterConflictError(
                    f"another {activity} is running ({file.read()} holds the lock {path}); "
                    "stop it or wait for it to finish"
                )
            time.sleep(LOCK_POLL_SECONDS)
        file.truncate(0)
        file.write(f"process {os.getpid()} on {socket.gethostname()}")
        file.flush()
        yield
