"""Prepare the executors of a cluster: send them this package and the libraries that they lack.

Workers thus need only what PySpark itself needs for Arrow. The package is sent once per Spark
context, and one task reports which libraries are missing. The driver sends its own installed files
of those, which works only on the same platform and Python version. Otherwise PipelineError names
the packages to install on the workers.
"""

import importlib.metadata
import importlib.util
import os
import shutil
import sys
import sysconfig
from collections.abc import Iterable
from pathlib import Path
from threading import Lock
from typing import Any
from weakref import WeakKeyDictionary
from zipfile import ZipFile

from py4j.protocol import Py4JJavaError  # type: ignore[import-untyped]
from pyspark.sql import SparkSession

from orderwire.base.scratch import temporary_folder, until_exit
from orderwire.base.tabular.locations import S3_VARIABLES
from orderwire.pipeline.errors import PipelineError
from orderwire.pipeline.spark import compat
from orderwire.pipeline.spark.jobs import described

SHIPPED = "orderwire-source.zip"
_REQUIRED = ("numpy", "pandas", "pyarrow")
"""What PySpark itself needs for Arrow."""
_ARROW_MAJOR_MIN = 24
_LIBRARIES = ("confluent_kafka", "cramjam", "crc32c", "msgspec")
_DISTRIBUTIONS = {"google.protobuf": "protobuf"}
_available: WeakKeyDictionary[Any, set[str]] = WeakKeyDictionary()
"""For each Spark context that has received this package, the libraries that its executors have."""
_lock = Lock()


def prepare_executors(spark: SparkSession, *libraries: str, package: Path | None = None) -> bool:
    """Give tasks this code, its libraries and the S3 settings. Return whether code was sent.

    It affects the DataFrames that are created afterwards. All executors are assumed to have the
    same packages. Raises PipelineError if they lack one that cannot be sent. `package` is the
    folder of a further Python package that tasks import.
    """
    if not compat.has_jvm(spark):  # Spark Connect: the server's installation is used
        return False
    context = spark.sparkContext
    with _lock:
        access = {name: os.environ[name] for name in S3_VARIABLES if name in os.environ}
        compat.set_worker_variables(context, access)
        if str(context.master).partition("[")[0] == "local" and _use_this_python(spark):
            return False
        if context not in _available:
            _ship_sources(context, SHIPPED, Path(__file__).parents[2])
            _ship_library(context, "tzdata")  # the executors' own may have other rules
            _available[context] = set()
        if package is not None and package.name not in _available[context]:
            _ship_sources(context, f"{package.name}-source.zip", package)
            _available[context].add(package.name)
        if wanted := {*_REQUIRED, *_LIBRARIES, *libraries} - _available[context]:
            with described(spark, "check the libraries of executors"):
                missing = _missing(context, sorted(wanted))
            for name in missing:
                _ship_library(context, name)
            _available[context] |= wanted
    return True


def _use_this_python(spark: SparkSession) -> bool:
    """Let local workers run in this environment, unless PYSPARK_PYTHON names another one.

    Spark's default is the `python3` on the PATH, which lacks this package in a notebook whose
    environment is not activated.
    """
    context = spark.sparkContext
    if (python := shutil.which(compat.worker_python(context))) and _is_this_python(python):
        return True
    if "PYSPARK_PYTHON" in os.environ:
        return False
    compat.set_worker_python(context, sys.executable)
    return True


def _is_this_python(path: str) -> bool:
    """Return whether an interpreter belongs to this process's environment.

    Environments link to the same program, so only their folders differ.
    """
    return Path(path).parent.resolve() == Path(sys.executable).parent.resolve()


def _missing(context: Any, modules: list[str]) -> list[str]:
    """Return the modules that executors lack and can take from the driver."""

    def inspect(_: object) -> tuple[str, str, str, list[str]]:  # nested, so pickled by value
        def installed(name: str) -> bool:
            if (top := importlib.util.find_spec(name.partition(".")[0])) is None or "." not in name:
                return top is not None
            # A jar on the path has a folder google/protobuf, which looks like an empty package.
            return (spec := importlib.util.find_spec(name)) is not None and spec.origin is not None

        lacking = [name for name in modules if not installed(name)]
        arrow = importlib.import_module("pyarrow").__version__ if installed("pyarrow") else ""
        return sys.executable, sysconfig.get_config_var("EXT_SUFFIX"), arrow, lacking

    try:
        ((python, platform, arrow, missing),) = context.parallelize([0], 1).map(inspect).collect()
    except Py4JJavaError as error:
        if "Cannot run program" not in str(error):
            raise
        if (command := compat.worker_python(context)) != sys.executable:
            raise PipelineError(
                f"the executors cannot run {command!r}; set PYSPARK_PYTHON to a Python "
                f"{sysconfig.get_python_version()} that exists on the driver and all executors"
            ) from None
        compat.set_worker_python(context, "python3")
        return _missing(context, modules)
    compatible = platform == sysconfig.get_config_var("EXT_SUFFIX")
    if needed := [_DISTRIBUTIONS.get(n, n) for n in missing if n in _REQUIRED or not compatible]:
        raise PipelineError(
            f"the executors' Python lacks {', '.join(needed)}; on each worker, run "
            f"{python} -m pip install {' '.join(needed)}"
        )
    if int(arrow.partition(".")[0]) < _ARROW_MAJOR_MIN:
        raise PipelineError(
            f"the executors have pyarrow {arrow}, which can corrupt decoded values; on each "
            f"worker, run {python} -m pip install 'pyarrow>={_ARROW_MAJOR_MIN}'"
        )
    return list(missing)


def _ship_library(context: Any, name: str) -> None:
    installed = importlib.metadata.distribution(_DISTRIBUTIONS.get(name, name))
    files = (Path(file) for file in installed.files or () if ".." not in file.parts)
    _ship(context, f"orderwire-{name}.zip", Path(str(installed.locate_file(""))), files)


def _ship_sources(context: Any, name: str, package: Path) -> None:
    sources = (file.relative_to(package.parent) for file in package.rglob("*.py"))
    _ship(context, name, package.parent, sources)


def _ship(context: Any, name: str, root: Path, files: Iterable[Path]) -> None:
    # The driver serves the archive from there.
    scratch = until_exit().enter_context(temporary_folder("orderwire-shipped-"))
    with ZipFile(Path(scratch, name), "w", strict_timestamps=False) as archive:
        for file in files:
            if file.suffix != ".pyc" and "tests" not in file.parts:
                archive.write(root / file, file)
    # Like addPyFile, but unpacked: Python cannot import extension modules from an archive.
    context.addArchive(Path(scratch, name).as_uri())
    compat.extend_worker_path(context, name)
