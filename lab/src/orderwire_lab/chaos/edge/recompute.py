"""Prints the gaps that Spark recomputes from a lake's tables, like `orderwire lake gaps --json`."""

import json
import sys

from orderwire.pipeline import Lake, gaps, spark_session


def main() -> None:
    """The argument is the lake's directory."""
    with spark_session() as spark:
        rows = gaps(spark, Lake(sys.argv[1]), recompute=True).collect()
    report = {"gaps": [row.asDict() for row in rows]}
    json.dump(report, sys.stdout, default=lambda time: time.astimezone().isoformat())


if __name__ == "__main__":
    main()
