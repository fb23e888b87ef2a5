"""The settings that a user has given to Spark itself, which replace Orderwire's defaults.

They are needed before the JVM starts, because Spark's launcher prefers any setting that a program
passes to those of `spark-defaults.conf`.
"""

import os
import re
import shlex
from itertools import pairwise
from pathlib import Path

import pyspark

from orderwire.pipeline.spark import compat

_FLAGS = {
    "--master": "spark.master",
    "--name": "spark.app.name",
    "--driver-memory": "spark.driver.memory",
    "--executor-memory": "spark.executor.memory",
    "--driver-java-options": "spark.driver.extraJavaOptions",
}
_VARIABLES = {
    "SPARK_DRIVER_MEMORY": "spark.driver.memory",
    "SPARK_EXECUTOR_MEMORY": "spark.executor.memory",
}
_PROPERTY = re.compile(r"^[ \t]*(?:export )?(\w[\w.]*)[ \t]*[=: \t][ \t]*(.*)", re.MULTILINE)


def is_submitted() -> bool:
    """Return whether spark-submit has started this process and its JVM."""
    return "PYSPARK_GATEWAY_PORT" in os.environ


def conf_folder() -> Path:
    """Return the folder of `spark-defaults.conf`."""
    home = os.environ.get("SPARK_HOME") or Path(pyspark.__file__).parent
    return Path(os.environ.get("SPARK_CONF_DIR") or Path(home, "conf"))


def user_settings() -> dict[str, str]:
    """Return the settings of spark-submit, or else of Spark's files and PYSPARK_SUBMIT_ARGS."""
    if is_submitted():
        compat.connect_to_jvm()
        return dict(pyspark.SparkConf().getAll())
    variables = {**os.environ, **_properties(conf_folder() / "spark-env.sh")}
    found = {name: variables[each] for each, name in _VARIABLES.items() if each in variables}
    words = []
    for word in shlex.split(os.environ.get("PYSPARK_SUBMIT_ARGS", "")):
        words += word.split("=", 1) if word.startswith("--") else [word]
    files = [Path(value) for flag, value in pairwise(words) if flag == "--properties-file"]
    if not files or "--load-spark-defaults" in words:
        files.insert(0, conf_folder() / "spark-defaults.conf")
    for file in files:
        found |= _properties(file)
    for flag, value in pairwise(words):
        if flag in ("--conf", "-c"):
            name, _, setting = value.partition("=")
            found[name] = setting
    return found | {_FLAGS[flag]: value for flag, value in pairwise(words) if flag in _FLAGS}


def _properties(file: Path) -> dict[str, str]:
    """Read a file of Java properties, if it exists."""
    text = file.read_text(errors="replace") if file.is_file() else ""
    lines = _PROPERTY.findall(re.sub(r"\\\n[ \t]*", "", text))
    return {name: re.sub(r"\\(.)", r"\1", value.strip()) for name, value in lines}
