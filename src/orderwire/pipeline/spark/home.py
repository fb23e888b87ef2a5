"""A SPARK_HOME whose Python workers import the installed PySpark package.

Spark puts `$SPARK_HOME/python/lib/pyspark.zip` first on each worker's module path. The archive has
no bytecode and Python cannot cache any for it, so every new worker compiles PySpark from source. A
home without that archive makes workers use the same installed package as the driver.
"""

import os
import site
from pathlib import Path

import pyspark

from orderwire.base.scratch import temporary_folder, until_exit


def use_installed_pyspark() -> None:
    """Set SPARK_HOME for a local session, unless the user has chosen a Spark distribution."""
    package = Path(pyspark.__file__).parent
    installed = str(package.parent) in site.getsitepackages() and (package / "jars").is_dir()
    if "SPARK_HOME" in os.environ or not installed or (package / "spark-distribution").exists():
        return
    # The JVM outlives its sessions.
    home = until_exit().enter_context(temporary_folder("orderwire-home-"))
    for entry in package.iterdir():
        if entry.name != "python":
            (home / entry.name).symlink_to(entry)
    os.environ["SPARK_HOME"] = str(home)
