"""What the commands that run SQL on DuckDB share."""

import click

from orderwire.cli.options.config_file import StoredOption
from orderwire.cli.options.declaring import Decorator

DUCKDB_MIB_MIN = 64


def only_mysql(flag: str) -> Decorator:
    """Add a hidden option for the SQL port's dialect, which the settings of 0.8.0 contain."""
    return click.option(flag, cls=StoredOption, hidden=True, expose_value=False, callback=_check)


def _check(_context: click.Context, _option: click.Parameter, dialect: str | None) -> None:
    if dialect not in (None, "mysql"):
        raise click.BadParameter(
            f"the SQL service speaks only MySQL's dialect, not {dialect!r}; remove this setting, "
            "and run Spark SQL with `orderwire lake sql`"
        )
