"""PySpark's daemon, with pandas loaded before it forks its workers."""

import importlib

from orderwire.pipeline.spark import compat

_PRELOADED = (
    "pandas",
    "pyarrow.pandas_compat",
    "pyspark.worker",
    "orderwire.pipeline.spark.workers",
)

if __name__ == "__main__":
    for module in _PRELOADED:
        importlib.import_module(module)
    compat.run_worker_daemon()
