"""A local session whose Python environment is not activated."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from lake_harness.frames import produce

from orderwire.pipeline import Lake, TopicSource, ingest_table

pytestmark = pytest.mark.spark

JVM_OPTIONS = ("SPARK_SUBMIT_OPTS", "SPARK_LAUNCHER_OPTS")
"""They only make the JVM start faster."""
NOTEBOOK = """
import sys
from orderwire.pipeline import Lake, TopicSource, ingest_table
from orderwire.pipeline.source.executors import source_format
from pyspark.sql import SparkSession

servers, topic, lake = sys.argv[1:]
spark = SparkSession.builder.master("local[1]").config("spark.ui.enabled", False).getOrCreate()
done = ingest_table(spark, TopicSource(bootstrap=servers), Lake(lake), topics=topic, table="t")
options = {"kafka.bootstrap.servers": servers, "topics": topic, "decode": "json"}
print(done.rows, spark.read.format(source_format(spark)).options(**options).load().first().n)
"""


def in_this_session(request, servers, topic, lake):
    spark, patch = request.getfixturevalue("spark"), request.getfixturevalue("monkeypatch")
    patch.delenv("PYSPARK_PYTHON")
    patch.setattr(spark.sparkContext, "pythonExec", str(Path(sys.base_prefix, "bin/python3")))
    done = ingest_table(spark, TopicSource(bootstrap=servers), Lake(lake), topics=topic, table="t")
    assert done.rows == 1


def in_a_new_session(_, servers, topic, lake):
    path = [each for each in os.get_exec_path() if not each.startswith(sys.prefix)]
    clean = {name: value for name, value in os.environ.items() if "SPARK_" not in name}
    clean |= {name: os.environ[name] for name in JVM_OPTIONS}
    done = subprocess.run(
        [sys.executable, "-c", NOTEBOOK, servers, topic, lake],
        env=clean | {"PATH": os.pathsep.join(path), "SPARK_LOCAL_IP": "127.0.0.1"},
        cwd=lake.parent,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.stdout == "1 7.0\n", done.stderr[-3_000:]


@pytest.mark.usefixtures("spark")
@pytest.mark.parametrize("run", [in_this_session, in_a_new_session])
def test_tasks_run_in_the_notebooks_environment(request, servers, topic, tmp_path, run):
    produce(servers, topic, b'{"n": 7}')
    run(request, servers, topic, tmp_path / "lake")
