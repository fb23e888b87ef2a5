"""The choice between Spark's and MySQL's dialect, for `lake sql` and `lake serve`."""

from collections.abc import Callable
from typing import Any

import click
from click.core import ParameterSource

from orderwire.cli.options.spark import HEAP_MIB_MIN, given_memory_mib, session_options

_DUCKDB_MIB_MIN = 64
_DIALECT = click.option(
    "--dialect",
    type=click.Choice(["spark", "mysql"]),
    default="spark",
    show_default=True,
    help="mysql gives MySQL's answers, and runs on DuckDB, which is faster and needs no Java.",
)
_SESSION = session_options(
    _DUCKDB_MIB_MIN,
    f"Heap of Spark's driver and executors: at least {HEAP_MIB_MIN}, by default 768. With "
    "--dialect mysql, DuckDB's memory for all queries, by default 1,024.",
)


def dialect_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add --dialect, --master and --memory-mib."""
    return _DIALECT(_SESSION(command))


def check_dialect(dialect: str) -> None:
    """Raise click.UsageError if the running command has an option that the dialect cannot use."""
    if dialect == "mysql":
        source = click.get_current_context().get_parameter_source("master")
        if source is not ParameterSource.DEFAULT:
            raise click.UsageError("--master needs Spark, which --dialect mysql does not use")
    elif (mib := given_memory_mib()) and mib < HEAP_MIB_MIN:
        raise click.UsageError(f"--memory-mib is {mib}, but Spark needs at least {HEAP_MIB_MIN}")
