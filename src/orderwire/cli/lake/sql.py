"""`orderwire lake sql`: query a lake's tables by name."""

import asyncio
import logging
import os
import sys
from collections.abc import Iterable
from contextlib import closing

import click
from click.core import ParameterSource

from orderwire.base import OrderwireError
from orderwire.base.text import decode_text
from orderwire.cli.lake.formats import FORMATS
from orderwire.cli.lake.opening import lake_option, no_tables
from orderwire.cli.options.dialect import DUCKDB_MIB_MIN
from orderwire.cli.options.spark import (
    HEAP_MIB_MIN,
    JSON,
    given_memory_mib,
    session,
    session_options,
)
from orderwire.cli.shell.errors import reported_as
from orderwire.cli.shell.help import SectionedCommand
from orderwire.cli.shell.output import escape_controls, progress
from orderwire.pipeline.errors import OptionError
from orderwire.pipeline.queries.names import (
    SHOW_TABLES,
    checked_time_zone,
    listed_names,
    table_names,
)
from orderwire.pipeline.queries.rows import Rows
from orderwire.pipeline.storage.lake import Lake
from orderwire.server.sql.errors import Code, SqlError
from orderwire.server.sql.limits import UNLIMITED


@click.command("sql", cls=SectionedCommand)
@click.argument("query")
@lake_option()
@click.option(
    "--format",
    "output_format",
    type=click.Choice(list(FORMATS)),
    help="How to print the rows. jsonl is one JSON object per row. Default: table.",
)
@click.option(
    "--time-zone",
    default="UTC",
    metavar="ZONE",
    help="Zone of the times and days in the query and its result, such as Europe/Berlin.",
)
@JSON
@click.option(
    "--dialect",
    type=click.Choice(["spark", "mysql"]),
    default="spark",
    help="mysql gives MySQL's answers, and runs on DuckDB, which is faster and needs no Java.",
)
@session_options(
    DUCKDB_MIB_MIN,
    f"Heap of Spark's driver and executors: at least {HEAP_MIB_MIN}, by default 768. With "
    "--dialect mysql, DuckDB's memory, by default 1,024.",
)
def command(
    query: str,
    location: str,
    output_format: str | None,
    as_json: bool,
    master: str,
    time_zone: str = "UTC",
    dialect: str = "spark",
) -> None:
    """Run a query over the lake's tables, and print all its rows. Spark's dialect needs Java.

    QUERY is a SELECT, EXPLAIN SELECT, SHOW TABLES or DESCRIBE TABLE_NAME; or - to read it from
    standard input. Put a table's name in backquotes if it has a hyphen. EXPLAIN needs Spark's
    dialect.

    Exit status: 0 on success, 1 if the query fails while it runs, 2 if it is invalid.

    Example: orderwire lake sql 'SELECT _robot, max(_time) FROM imu.data GROUP BY _robot'
    """
    if as_json and output_format not in (None, "json"):
        raise click.UsageError(f"give --json or --format {output_format}, not both")
    _check_dialect(dialect)
    format_lines = FORMATS["json" if as_json else output_format or "table"]
    statement = _statement(query)
    with reported_as(click.UsageError, OptionError, prefix="--time-zone: "):
        time_zone = checked_time_zone(time_zone)
    try:
        lake = Lake(location)
        if not any(table_names(lake)):
            raise no_tables(lake)
        if dialect == "mysql":
            rows = asyncio.run(_with_duckdb(lake, statement, time_zone))
        elif SHOW_TABLES.fullmatch(statement):
            rows = Rows.of([("table", "string")], ([name] for name in listed_names(lake)))
        else:
            rows = _with_spark(lake, statement, time_zone, master)
        with closing(rows):
            _print(format_lines([name for name, _ in rows.columns], rows))
    except KeyboardInterrupt:
        progress("interrupted")
        sys.exit(130)
    except BrokenPipeError:
        raise  # click exits quietly
    except (OrderwireError, OSError) as error:
        raise click.ClickException(str(error)) from None


def _check_dialect(dialect: str) -> None:
    """Raise click.UsageError if the command has an option that the dialect cannot use."""
    if dialect == "mysql":
        source = click.get_current_context().get_parameter_source("master")
        if source is not ParameterSource.DEFAULT:
            raise click.UsageError("--master needs Spark, which --dialect mysql does not use")
    elif (mib := given_memory_mib()) and mib < HEAP_MIB_MIN:
        raise click.UsageError(f"--memory-mib is {mib}, but Spark needs at least {HEAP_MIB_MIN}")


async def _with_duckdb(lake: Lake, statement: str, time_zone: str) -> Rows:
    from mysql_mimic.errors import MysqlError

    from orderwire.server.sql.engine import SqlEngine
    from orderwire.server.sql.session import SqlSession

    logging.getLogger("sqlglot").setLevel(logging.CRITICAL)
    engine = SqlEngine(lake, UNLIMITED, given_memory_mib())
    connection = SqlSession(engine, 1, kill=lambda _number, _only_query: None)
    connection.variables.set("time_zone", time_zone)
    try:
        rows = await connection.execute(statement)
    except (SqlError, MysqlError, OptionError) as error:
        failed = getattr(error, "code", None) == Code.FAILED
        raise (click.ClickException if failed else click.UsageError)(str(error)) from None
    finally:
        await engine.close()
    if rows is None:
        raise click.UsageError("the statement returns no rows; give a SELECT, SHOW or DESCRIBE")
    return rows


def _with_spark(lake: Lake, statement: str, time_zone: str, master: str) -> Rows:
    from orderwire.pipeline.queries.results import stored_rows
    from orderwire.pipeline.queries.statements import disable_error_logs, run_statement

    with session("sql", master) as spark:
        disable_error_logs(spark)
        return stored_rows(run_statement(spark, lake, statement, time_zone), time_zone)


def _statement(query: str) -> str:
    data = sys.stdin.buffer.read() if query == "-" else os.fsencode(query)
    statement = decode_text(data, "the query", click.UsageError)
    if not statement.strip():
        raise click.UsageError("the query is empty; try 'SHOW TABLES'")
    return statement


def _print(lines: Iterable[str]) -> None:
    """Write exact UTF-8 to a file or pipe."""
    is_terminal = sys.stdout.isatty()
    encoding = sys.stdout.encoding if is_terminal else "utf-8"
    for line in lines:
        shown = escape_controls(line) if is_terminal else line
        sys.stdout.buffer.write(f"{shown}\n".encode(encoding, "backslashreplace"))
    sys.stdout.buffer.flush()
