"""Spark finds this interpreter and its installed PySpark."""

import os
import subprocess
import sys
from pathlib import Path
from unittest import mock

import pyspark
import pytest
from pyspark.sql import SparkSession

from orderwire.pipeline.spark.session import _set_environment

pytestmark = pytest.mark.spark


@pytest.mark.skipif("SPARK_HOME" in os.environ, reason="a Spark distribution was chosen")
def test_workers_import_the_same_pyspark_as_the_driver(spark: SparkSession) -> None:
    task = spark.sparkContext.parallelize([0], 1)
    assert task.map(lambda _: pyspark.__file__).collect() == [pyspark.__file__]


def test_spark_finds_an_interpreter_whose_path_has_a_space(tmp_path: Path) -> None:
    python = tmp_path / "my project" / "python"
    python.parent.mkdir()
    python.symlink_to(sys.executable)
    with mock.patch.dict(os.environ), mock.patch.object(sys, "executable", str(python)):
        _set_environment(local=True)
        check = f"command -v {os.environ['PYSPARK_DRIVER_PYTHON']}"  # As Spark runs it.
        assert subprocess.check_output(["sh", "-c", check], text=True).strip() == str(python)
