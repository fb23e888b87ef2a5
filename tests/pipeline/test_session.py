"""The session: what it starts, what it refuses, what it leaves behind."""

import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pyarrow as pa
import pytest
from pyspark.sql import SparkSession

from orderwire.base.java import JavaMissingError, java_major
from orderwire.pipeline.spark.session import (
    SessionSettings,
    _merged_settings,
    check_java,
    choose_master,
    spark_settings,
)
from orderwire.pipeline.spark.user_settings import user_settings


@pytest.mark.parametrize(
    ("told", "major"),
    [
        ('openjdk version "17.0.15" 2025-04-15', 17),
        ('java version "1.8.0_392"', 8),
        ('openjdk version "21" 2023-09-19', 21),
        ("no such thing", None),
    ],
)
def test_java_version_is_read(told: str, major: int | None) -> None:
    assert java_major(told) == major


def test_missing_java_is_named_with_the_command_that_installs_it(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.delenv("JAVA_HOME", raising=False)
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(JavaMissingError, match="apt-get install openjdk-25"):
        check_java()


def test_old_java_is_refused(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    program = tmp_path / "bin" / "java"
    program.parent.mkdir()
    program.write_text("#!/bin/sh\necho 'openjdk version \"11.0.2\"' >&2\n")
    program.chmod(0o755)
    monkeypatch.setenv("JAVA_HOME", str(tmp_path))
    with pytest.raises(JavaMissingError, match="is Java 11"):
        check_java()


def test_callers_settings_override_ours(tmp_path: Path) -> None:
    settings = SessionSettings(more={"spark.ui.enabled": "true"}, memory_mib=512)
    made = spark_settings(settings, tmp_path)
    assert made["spark.ui.enabled"] == "true"
    assert made["spark.driver.memory"] == "512m"


def test_cluster_session_is_not_bound_to_loopback(tmp_path: Path) -> None:
    made = spark_settings(SessionSettings(master="spark://h:7077"), tmp_path)
    assert "spark.driver.bindAddress" not in made
    assert made["spark.executor.memory"] == "768m"


@pytest.mark.parametrize(("master", "has_ui"), [("spark://h:7077", "true"), ("local[4]", "false")])
def test_only_a_cluster_has_a_ui(tmp_path: Path, master: str, has_ui: str) -> None:
    assert spark_settings(SessionSettings(master=master), tmp_path)["spark.ui.enabled"] == has_ui


@pytest.fixture
def conf(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Path:
    monkeypatch.setenv("SPARK_CONF_DIR", str(tmp_path))
    monkeypatch.delenv("PYSPARK_SUBMIT_ARGS", raising=False)
    return tmp_path / "spark-defaults.conf"


@pytest.mark.parametrize("master", ["local[2]", "spark://h:7077"])
def test_every_default_yields_to_the_users_setting(conf: Path, master: str) -> None:
    settings = SessionSettings(master=master)
    conf.write_text("".join(f"{name} own\n" for name in spark_settings(settings, conf.parent)))
    (conf.parent / "log4j2.properties").touch()
    ((name, options),) = _merged_settings(settings, conf.parent, {}).items()
    assert (name, options.split()[-1]) == ("spark.driver.extraJavaOptions", "own")
    assert "log4j" not in options


def test_a_chosen_value_replaces_the_users_default(conf: Path) -> None:
    conf.write_text("spark.driver.memory 2g\nspark.master spark://h:7077\nspark.cores.max 8")
    settings = SessionSettings(memory_mib=900, more={"spark.cores.max": "2"})
    merged = _merged_settings(settings, conf.parent, {})
    assert (merged["spark.driver.memory"], merged["spark.cores.max"]) == ("900m", "2")
    assert choose_master("local[2]", is_default=False) == "local[2]"
    assert choose_master("local[2]", is_default=True) == "spark://h:7077"


def test_the_users_settings_come_from_all_of_sparks_sources(
    conf: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    conf.write_text("# spark.a 0\nspark.b = 1\n  spark.c:x\\:y \\\n    z\nspark.d\t2\nspark.e 3")
    (conf.parent / "spark-env.sh").write_text("export SPARK_DRIVER_MEMORY=3g")
    (other := conf.parent / "other").write_text("spark.d 4")
    arguments = f"--conf spark.e=5 --conf=spark.f=a=b --master local --properties-file {other}"
    monkeypatch.setenv("PYSPARK_SUBMIT_ARGS", f"{arguments} pyspark-shell")
    given = {"spark.d": "4", "spark.e": "5", "spark.f": "a=b", "spark.master": "local"}
    given["spark.driver.memory"] = "3g"
    assert user_settings() == given
    monkeypatch.setenv("PYSPARK_SUBMIT_ARGS", f"{arguments} --load-spark-defaults pyspark-shell")
    assert user_settings() == given | {"spark.b": "1", "spark.c": "x:y z"}


@pytest.mark.spark
def test_the_jvm_starts_with_the_users_settings(
    conf: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    conf.write_text("spark.driver.memory 600m\nspark.driver.extraJavaOptions -XX:+UseG1GC -Da=b")
    arguments = "--master local[3] --conf spark.sql.shuffle.partitions=7 pyspark-shell"
    monkeypatch.setenv("PYSPARK_SUBMIT_ARGS", arguments)
    monkeypatch.setenv("SPARK_SUBMIT_OPTS", "-XX:TieredStopAtLevel=1")
    program = """
from orderwire.pipeline import spark_session
with spark_session() as spark:
    java = spark._jvm.java.lang
    print(java.Runtime.getRuntime().maxMemory() >> 20, java.System.getProperty("a"))
    print(spark.sparkContext.master, spark.conf.get("spark.sql.shuffle.partitions"))
    print(spark.conf.get("spark.sql.session.timeZone"))
"""
    printed = subprocess.check_output([sys.executable, "-c", program], text=True)
    assert printed.split() == ["600", "b", "local[3]", "7", "UTC"]


@pytest.mark.spark
def test_a_jvm_that_runs_out_of_memory_is_reported() -> None:
    program = """
from orderwire.pipeline import spark_session
with spark_session() as spark:
    spark.range(1, numPartitions=1).selectExpr("md5(repeat('ab', int(id) + 500000000))").collect()
"""
    done = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, check=False
    )
    assert "SparkMemoryError: Spark's JVM ran out of memory" in done.stderr


@pytest.mark.spark
def test_arrow_goes_in_through_workers_and_out(spark: SparkSession) -> None:
    def double(batches: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        for batch in batches:
            doubled = [2 * value for value in batch.column("n").to_pylist()]
            yield pa.RecordBatch.from_pydict({"n": doubled})

    table = pa.table({"n": pa.array([1, 2, 3], pa.int64())})
    made = spark.createDataFrame(table).mapInArrow(double, "n long").toArrow()
    assert sorted(made.column("n").to_pylist()) == [2, 4, 6]


@pytest.mark.spark
def test_results_reach_python_through_a_private_socket(spark: SparkSession) -> None:
    # A stray client on a TCP port would take the only connection that Spark accepts.
    address, secret, _ = spark.range(3)._jdf.collectToPython()
    assert Path(address).is_socket()
    assert Path(address).parent.stat().st_mode & 0o777 == 0o700
    assert secret is None
    with socket.socket(socket.AF_UNIX) as reader:
        reader.connect(address)
        assert reader.makefile("rb").read()


def test_a_worker_whose_socket_is_closed_prints_no_traceback():
    program = """
import os, socket
from pyspark import daemon
from orderwire.pipeline.spark import compat

def worker(sock, authenticated):
    output = os.fdopen(os.dup(sock.fileno()), "wb")
    output.write(b"rows")
    output.flush()

ours, sparks = socket.socketpair()
sparks.close()
daemon.worker, daemon.manager = worker, lambda: print(daemon.worker(ours, True))
compat.run_worker_daemon()
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert (done.stdout, done.stderr) == ("1\n", "")


@pytest.mark.spark
def test_a_session_prints_no_traceback_when_it_closes_a_busy_worker():
    program = """
import itertools
from orderwire.pipeline import spark_session

def repeat(batches):
    return itertools.repeat(next(batches))

with spark_session() as spark:
    endless = spark.range(10, numPartitions=1).mapInArrow(repeat, "id long")
    for _ in range(3):
        print(len(endless.limit(15).collect()))
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert done.stdout.split() == ["15"] * 3
    assert "Traceback" not in done.stderr
