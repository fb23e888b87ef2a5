"""PySpark's daemon, with the libraries of a query's tasks loaded before it forks its workers.

Spark ends a worker that has been idle for a minute, and a new one would import them for seconds.
"""

import importlib

from orderwire.pipeline.spark import compat

_PRELOADED = (
    "pandas",
    "pyarrow.pandas_compat",
    "pyspark.worker",
    "orderwire.pipeline.spark.workers",
    "orderwire.pipeline.storage.extremes",
    "orderwire.pipeline.storage.lookups",
)

if __name__ == "__main__":
    for module in _PRELOADED:
        importlib.import_module(module)
    compat.run_worker_daemon()
