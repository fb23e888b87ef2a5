"""`orderwire lake sql`: query a lake's tables by name."""

import asyncio
import codecs
import logging
import sys
from collections.abc import Iterable
from contextlib import closing

import click

from orderwire.cli.lake.dialects import check_dialect, dialect_options
from orderwire.cli.lake.empty import no_tables
from orderwire.cli.lake.formats import FORMATS
from orderwire.cli.options.paths import StoragePath
from orderwire.cli.options.spark import (
    JSON,
    chosen_master,
    fail,
    given_memory_mib,
    has_session_options,
    session,
)
from orderwire.cli.shell.help import SectionedCommand
from orderwire.cli.shell.output import escape_controls, progress
from orderwire.kernel import OrderwireError
from orderwire.pipeline.errors import OptionError
from orderwire.pipeline.queries.names import SHOW_TABLES, checked_time_zone, table_names
from orderwire.pipeline.queries.rows import Rows
from orderwire.pipeline.storage.lake import Lake
from orderwire.sql.errors import Code, QueryError, SqlError
from orderwire.sql.limits import UNLIMITED
from orderwire.sql.local import from_service


@click.command("sql", cls=SectionedCommand)
@click.argument("query")
@click.option(
    "--lake",
    "location",
    default="lake",
    show_default=True,
    type=StoragePath(file_okay=False),
    help="Folder or s3:// URL of the lake.",
)
@click.option(
    "--format",
    "output_format",
    type=click.Choice(list(FORMATS)),
    help="How to print the rows. jsonl is one JSON object per row. Default: table.",
)
@click.option(
    "--time-zone",
    default="UTC",
    show_default=True,
    metavar="ZONE",
    help="Zone of the times and days in the query and its result, such as Europe/Berlin.",
)
@JSON
@dialect_options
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
    dialect. A `lake serve` in that dialect saves Spark's start, unless you give a Spark option.

    Exit status: 0 on success, 1 if the query fails while it runs, 2 if it is invalid.

    Example: orderwire lake sql 'SELECT _robot, max(_time) FROM imu.data GROUP BY _robot'
    """
    if as_json and output_format not in (None, "json"):
        raise click.UsageError(f"give --json or --format {output_format}, not both")
    check_dialect(dialect)
    format_lines = FORMATS["json" if as_json else output_format or "table"]
    statement = _statement(query)
    try:
        time_zone = checked_time_zone(time_zone)
    except OptionError as error:
        raise click.UsageError(f"--time-zone: {error}") from None
    try:
        lake = Lake(location)
        if not any(table_names(lake)):
            raise no_tables(lake)
        if dialect == "mysql":
            rows: Rows | None = asyncio.run(_with_duckdb(lake, statement, time_zone))
        else:
            rows = _without_spark(lake, statement, time_zone)
        with closing(rows or _with_spark(lake, statement, time_zone, master)) as rows:
            _print(format_lines([name for name, _ in rows.columns], rows))
    except QueryError as error:
        fail(error.kind, str(error))
    except KeyboardInterrupt:
        progress("interrupted")
        sys.exit(130)
    except BrokenPipeError:
        raise  # click exits quietly
    except (OrderwireError, OSError) as error:
        raise click.ClickException(str(error)) from None


async def _with_duckdb(lake: Lake, statement: str, time_zone: str) -> Rows:
    from mysql_mimic.errors import MysqlError

    from orderwire.sql.duckdb_backend import DuckdbBackend
    from orderwire.sql.engine import Engine
    from orderwire.sql.session import SqlSession

    logging.getLogger("sqlglot").setLevel(logging.CRITICAL)
    with closing(DuckdbBackend(lake, given_memory_mib())) as backend:
        engine = Engine(backend, UNLIMITED)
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


def _without_spark(lake: Lake, statement: str, time_zone: str) -> Rows | None:
    if SHOW_TABLES.fullmatch(statement):
        return Rows.of([("table", "string")], ([name] for name in table_names(lake)))
    return None if has_session_options() else from_service(lake, statement, time_zone)


def _with_spark(lake: Lake, statement: str, time_zone: str, master: str) -> Rows:
    from orderwire.pipeline.queries.results import stored_rows
    from orderwire.pipeline.queries.statements import (
        disable_error_logs,
        run_statement,
        worker_settings,
    )

    with session("sql", master, more=worker_settings(chosen_master(master))) as spark:
        disable_error_logs(spark)
        return stored_rows(run_statement(spark, lake, statement, time_zone), time_zone)


def _statement(query: str) -> str:
    try:
        encoded = sys.stdin.buffer.read() if query == "-" else query.encode()
        is_utf16 = encoded.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
        statement = encoded.decode("utf-16" if is_utf16 else "utf-8-sig")
    except UnicodeError as error:
        raise click.UsageError(f"the query is not UTF-8: {error}") from None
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
