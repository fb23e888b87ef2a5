"""`orderwire lake serve`: SQL over the network."""

import asyncio
import logging
import os
import socket
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from orderwire.base import LocalProtocolError, OrderwireError
from orderwire.base.extras import optional_imports
from orderwire.cli.lake.opening import lake_option
from orderwire.cli.options.client_config import CLIENT_CONFIG
from orderwire.cli.options.declaring import json_option
from orderwire.cli.options.dialect import DUCKDB_MIB_MIN, only_mysql
from orderwire.cli.options.protection import FILE
from orderwire.cli.options.server import monitor, server_command
from orderwire.cli.shell.errors import reported_as
from orderwire.cli.shell.help import OWN
from orderwire.cli.shell.output import EXIT_FAILED, EXIT_GOOD, emit, emit_json, progress
from orderwire.cli.shell.running import END_WITH_INPUT, run_until_stopped
from orderwire.net.addresses import is_loopback, join_address, looked_up, split_address
from orderwire.net.monitoring.families import MetricSource
from orderwire.net.waiting import first_of
from orderwire.pipeline.queries.names import DATABASE
from orderwire.pipeline.storage.lake import Lake
from orderwire.server.sql.limits import Limits

if TYPE_CHECKING:
    from orderwire.server.sql.handshake import SqlAccess

_DEFAULTS = Limits()


@server_command(
    "lake serve",
    epilog="Example:  orderwire lake serve --lake lake --listen 127.0.0.1:3306",
    sections={
        OWN: "--listen",
        "Limits": "--max-* --memory-mib",
        "Security": "--table-user --brokers",
    },
)
@lake_option("Folder or s3:// URL of the lake. It need not exist yet.")
@click.option(
    "--listen",
    default="127.0.0.1:3306",
    metavar="HOST:PORT",
    help="Address of the service. Port 0 picks a free port. Beyond loopback it requires "
    "--tls-cert, --tls-key and --users.",
)
@click.option("--tls-cert", type=FILE, help="Server certificate (PEM); enables TLS.")
@click.option("--tls-key", type=FILE, help="Private key (PEM) for --tls-cert.")
@click.option(
    "--users", type=FILE, help="File of NAME=PASSWORD lines (mode 0600); requires a login."
)
@click.option(
    "--table-user",
    "table_users",
    multiple=True,
    metavar="NAME",
    help="User who may read the tables, or * for all. Repeatable. Default: all users, but none if "
    "logins are passed to the brokers.",
)
@click.option(
    "--brokers",
    metavar="HOST:PORT,…",
    help="Brokers that must also accept each login, if --client-config selects SASL but no user.",
)
@CLIENT_CONFIG
@click.option(
    "--max-seconds",
    type=click.IntRange(1, 86_400),
    default=int(_DEFAULTS.seconds),
    help="Time limit of a query, including its wait for others.",
)
@click.option(
    "--max-rows",
    type=click.IntRange(1, 10**12),
    default=_DEFAULTS.rows,
    help="A result with more rows is an error.",
)
@click.option(
    "--max-mib",
    type=click.IntRange(1, 1 << 20),
    default=_DEFAULTS.mib,
    help="A larger result is an error.",
)
@click.option(
    "--max-queries",
    type=click.IntRange(1, 64),
    default=_DEFAULTS.queries,
    help="Queries that run at the same time. Others wait.",
)
@click.option(
    "--memory-mib",
    type=click.IntRange(DUCKDB_MIB_MIN),
    help="DuckDB's memory for all queries. Default: 1,024.",
)
@only_mysql("--dialect")
@json_option("Print the address as JSON once ready.")
@END_WITH_INPUT
def command(
    location: str, listen: str, memory_mib: int | None, as_json: bool, **given: Any
) -> None:
    """Serve read-only SQL over MySQL's protocol, for Grafana, Excel or pandas.

    Queries are in MySQL's dialect, and the database is named lake. Runs until SIGINT or SIGTERM,
    and exits with 1 if it can no longer run queries.
    """
    limits = Limits(**{name: given[f"max_{name}"] for name in Limits.__struct_fields__})
    check_options(listen=listen, **given)
    sys.meta_path.insert(0, _WithoutPandas())
    with optional_imports("spark"):
        from orderwire.server.sql.engine import SqlEngine
        from orderwire.server.sql.server import SqlServer

    try:
        lake = Lake(location)
        access = _access(listen, **given)
        family, address = asyncio.run(looked_up(listen))
        listener = socket.create_server(address, family=family)
    except LocalProtocolError as error:
        raise click.UsageError(str(error)) from None
    except OSError as error:
        raise click.ClickException(f"cannot listen on {listen}: {error}") from None
    listen = join_address(split_address(listen)[0], listener.getsockname()[1])
    if isinstance(lake.root, Path) and not lake.root.exists():
        progress(f"{lake.root} does not exist yet; its tables will appear as they are created")
    logging.getLogger("sqlglot").setLevel(logging.CRITICAL)

    async def serve(engine: SqlEngine, stop: asyncio.Event) -> None:
        with reported_as(click.ClickException, OrderwireError, prefix="no query can run: "):
            await engine.probe()
        server = SqlServer(engine, access, listener)
        http = monitor(MetricSource(server.metrics, lambda: engine.unready), stop)
        if as_json:
            emit_json({"listen": listen, "database": DATABASE} | http)
        else:
            emit(f"SQL service: {listen}, database {DATABASE}")
        await server.serve()

    async def work(stop: asyncio.Event) -> int:
        engine = SqlEngine(lake, limits, memory_mib)
        failure = asyncio.create_task(engine.failure())
        await first_of(serve(engine, stop), asyncio.wait([failure]), stop.wait())
        has_failed = not failure.cancel()
        status = EXIT_FAILED if has_failed else EXIT_GOOD
        await engine.close()
        if has_failed:
            progress(f"error: {failure.result()}; restart the service")
        if has_failed or engine.is_busy:
            os._exit(status)  # a normal exit would wait for the threads of stuck queries
        return status

    with listener:
        run_until_stopped(work)


class _WithoutPandas:
    """Hides pandas, which pyarrow imports whenever it can, at a cost in time and memory."""

    def find_spec(self, name: str, *_: object) -> None:
        if name == "pandas":
            raise ModuleNotFoundError("the SQL service does not load pandas", name=name)


def _read_users(users: Path | None) -> dict[str, str]:
    if users is None:
        return {}
    from orderwire.cli.options.broker_security import read_users  # slow to import

    return read_users(users)


def check_options(
    listen: str,
    tls_cert: Path | None,
    tls_key: Path | None,
    users: Path | None,
    table_users: tuple[str, ...],
    **_: Any,
) -> None:
    """Validate the options before the start. Raises click.UsageError."""
    with reported_as(click.UsageError, LocalProtocolError):
        host, _port = split_address(listen)
    if (tls_cert is None) != (tls_key is None):
        raise click.UsageError("--tls-cert and --tls-key must be given together")
    accounts = _read_users(users)
    if users and not accounts:
        raise click.UsageError(f"--users {users} lists no user; add a NAME=PASSWORD line")
    if unknown := set(table_users) - {"*", *accounts}:
        raise click.UsageError(f"--table-user: --users does not list {min(unknown)!r}")
    if not (is_loopback(host) or (tls_cert and accounts)):
        raise click.UsageError(
            f"{listen} is reachable from other machines, which requires TLS and a login: give "
            "--tls-cert, --tls-key and --users, or listen on 127.0.0.1"
        )


def _access(listen: str, **given: Any) -> "SqlAccess":
    from orderwire.net.renewal import TlsFiles
    from orderwire.server.console.logins import Logins
    from orderwire.server.sql.handshake import SqlAccess

    accounts = _read_users(given["users"])
    logins = Logins(accounts, given["table_users"], given["client_config"], given["brokers"])
    tls = TlsFiles(given["tls_cert"], given["tls_key"]).server if given["tls_cert"] else None
    return SqlAccess(logins, tls, requires_tls=not is_loopback(split_address(listen)[0]))
