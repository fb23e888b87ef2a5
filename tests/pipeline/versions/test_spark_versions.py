"""The pipeline works on each supported PySpark, and with one that a platform provides."""

import os
import runpy
import subprocess
from pathlib import Path

import pytest
from release_harness.distributions import ROOT, UV, Environment
from spark_versions import BETWEEN, NEWEST, OLDEST, oldest_java, pyspark_folder, python_with

pytestmark = pytest.mark.spark
TOUR = Path(__file__).with_name("tour.py")


@pytest.fixture
def arguments(servers, new_topic, tmp_path):
    return servers, new_topic("tour", 1), new_topic("copy", 1), tmp_path


def test_the_newest_version(spark, arguments):
    runpy.run_path(str(TOUR))["check_all"](spark, NEWEST, *arguments)


@pytest.mark.needs("oldest-spark")
@pytest.mark.parametrize("version", [OLDEST, *BETWEEN])
def test_an_older_version_has_zookeepers_jars(version):
    program = "import orderwire.net.zookeeper.server as z; z._jars(z.JARS + z.TLS_JARS)"
    subprocess.run([python_with(version), "-c", program], check=True)


@pytest.mark.needs("oldest-spark")
def test_an_older_version_names_the_java_that_it_needs():
    program = f"""
import os
from orderwire.pipeline.spark.session import check_java
assert check_java() == 17
os.environ["JAVA_HOME"] = "{os.environ.get("JAVA_HOME", "")}"
check_java()
"""
    done = subprocess.run([python_with(OLDEST), "-c", program], capture_output=True, text=True)
    assert "before 4.2 does not run. Upgrade PySpark, or set JAVA_HOME" in done.stderr


def in_the_test_environment(version, arguments, _):
    subprocess.run([python_with(version), TOUR, version, *arguments], check=True)


def on_a_platform(version, arguments, folder):
    """Only the extra is installed, and PySpark is on the path without being a distribution."""
    venv = Environment(folder, f"{ROOT}/core[pipeline]", compiler=False)
    assert "pyspark" not in venv.run(UV, "pip", "freeze", "-p", "venv")
    home = pyspark_folder(version) / "pyspark"
    path = os.pathsep.join(map(str, home.glob("python/lib/*.zip")))
    variables = {"SPARK_HOME": home, "PYTHONPATH": path, "JAVA_HOME": oldest_java()}
    venv.run(venv.bin / "python", TOUR, version, *arguments, **variables)


@pytest.mark.needs("oldest-spark", "packages")
@pytest.mark.parametrize(
    ("version", "run"),
    [*((each, in_the_test_environment) for each in (OLDEST, *BETWEEN)), (OLDEST, on_a_platform)],
)
def test_an_older_version(version, run, arguments, tmp_path):
    run(version, arguments, tmp_path)
