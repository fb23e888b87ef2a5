"""Makes the JVMs of Spark and ZooKeeper cheaper for runs as short as those of the tests.

`python -m process_harness.jvms` writes class data sharing archives into the virtual environment.
The tests' JVMs then map their classes instead of parsing them. A JVM ignores an archive if Java
or the jars have changed, or if its class path does not begin with the archive's jars.
"""

import os
import shlex
import signal
import sys
import tempfile
import time
from collections.abc import Iterable
from importlib.metadata import distribution
from pathlib import Path
from unittest import mock

ARCHIVES = Path(sys.prefix, "class-archives")
_COMMON = (
    *("-XX:+UnlockDiagnosticVMOptions", "-XX:-BytecodeVerificationRemote"),
    "-Xlog:cds*=off",  # the warning about an ignored archive would go to standard output
)
_SPARK = (
    *_COMMON,
    *("-XX:TieredStopAtLevel=1", "-XX:ReservedCodeCacheSize=192m"),
    # Each step by which the heap or the metaspace grows costs a full collection.
    *("-XX:+UseSerialGC", "-XX:MetaspaceSize=512m"),
    *("-XX:MinHeapDeltaBytes=256m", "-XX:MaxHeapFreeRatio=100"),
)
_JAVA = """#!/bin/sh
case $* in *QuorumPeerMain*) set -- {options} "$@" ;; esac
exec {java} "$@"
"""
"""Passes options to ZooKeeper only. JAVA_TOOL_OPTIONS would apply to every JVM."""


def set_environment() -> None:
    """Configure the JVMs that this process and its children start."""
    archive = ARCHIVES / "spark.jsa"
    shared = [f'"-XX:SharedArchiveFile={archive}"'] if archive.exists() else []
    os.environ.setdefault("SPARK_SUBMIT_OPTS", " ".join([*_SPARK, *shared, *_huge_pages()]))
    os.environ.setdefault("SPARK_LAUNCHER_OPTS", "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC")
    if (ARCHIVES / "java").exists():
        os.environ["PATH"] = os.pathsep.join(dict.fromkeys([str(ARCHIVES), *os.get_exec_path()]))


def _huge_pages() -> list[str]:
    """Request huge pages where the kernel gives them only on request. They save CPU time."""
    mode = Path("/sys/kernel/mm/transparent_hugepage/enabled")
    is_on_request = mode.exists() and "[madvise]" in mode.read_text()
    return ["-XX:+UseTransparentHugePages"] if is_on_request else []


def extra_class_path(jars: Iterable[str]) -> str:
    """Return an `extraClassPath` that begins as Spark's own does, so that the archive applies."""
    own = _spark_home() / "jars"
    return os.pathsep.join(map(str, [*own.glob("slf4j-api-*.jar"), own / "*", *jars]))


def _spark_home() -> Path:
    return Path(distribution("pyspark").locate_file("pyspark"))


def _archive_spark(scratch: Path) -> None:
    from orderwire.pipeline.spark.session import spark_session

    archive, table = scratch / "spark.jsa", str(scratch / "table")
    options = " ".join([*_SPARK, f'"-XX:ArchiveClassesAtExit={archive}"'])
    # The archive records the jars' paths, so the home must not be a temporary one.
    with (
        mock.patch.dict(os.environ, SPARK_HOME=str(_spark_home()), SPARK_SUBMIT_OPTS=options),
        spark_session() as spark,
    ):
        jvm = spark.sparkContext._gateway.proc
        spark.sql("SELECT id, id % 3 AS key FROM range(9)").write.parquet(table)
        rows = spark.read.parquet(table)
        rows.groupBy("key").count().join(rows, "key").orderBy("id").toArrow()
        rows.mapInArrow(lambda batches: batches, rows.schema).collect()
        spark.sparkContext.parallelize([1]).map(str).collect()
    jvm.communicate()  # it exits at the end of its input
    archive.replace(ARCHIVES / archive.name)


def _archive_zookeeper(scratch: Path) -> None:
    from orderwire.base.java import find_java
    from orderwire.net.zookeeper.server import managed_zookeeper

    archive, script = scratch / "zookeeper.jsa", scratch / "java"
    with (
        mock.patch.dict(os.environ, JAVA_TOOL_OPTIONS=f'"-XX:ArchiveClassesAtExit={archive}"'),
        managed_zookeeper(scratch / "data") as server,
    ):
        os.kill(server.pid, signal.SIGTERM)  # `stop` would kill a server that is slow to exit
        while server.is_running:
            time.sleep(0.1)
    archive = archive.replace(ARCHIVES / archive.name)
    options = shlex.join([*_COMMON, f"-XX:SharedArchiveFile={archive}"])
    java, keytool = Path(find_java("ZooKeeper")[0]).resolve(), scratch / "keytool"
    keytool.symlink_to(java.with_name(keytool.name))  # Orderwire looks for it next to `java`
    keytool.replace(ARCHIVES / keytool.name)
    script.write_text(_JAVA.format(options=options, java=shlex.quote(str(java))))
    script.chmod(0o755)
    script.replace(ARCHIVES / script.name)


if __name__ == "__main__":
    ARCHIVES.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(dir=ARCHIVES) as folder:
        _archive_zookeeper(Path(folder))
        _archive_spark(Path(folder))
