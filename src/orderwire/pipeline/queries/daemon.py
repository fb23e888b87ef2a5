"""PySpark's daemon, with the libraries of a query's tasks loaded before it forks its workers.

Spark ends a worker that has been idle for a minute, and a new one would import them for seconds.
"""

import gc
import importlib

from pyspark.daemon import manager

_PRELOADED = ("pandas", "pyspark.worker", "orderwire.pipeline.storage.lookups")

if __name__ == "__main__":
    for module in _PRELOADED:
        importlib.import_module(module)
    gc.freeze()
    manager()
