"""The SQL service of `orderwire up --sql`."""

from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import click
from click.core import ParameterSource

from orderwire.cli.shell.errors import require_modules
from orderwire.net.addresses import join_address, looked_up, split_address
from orderwire.server.console_process import client_options
from orderwire.server.supervisor import Supervisor, SupervisorSettings

_FROM_CONSOLE = {
    "--https-cert": "--tls-cert",
    "--https-key": "--tls-key",
    "--users": "--users",
    "--table-user": "--table-user",
}


class SupervisedSql(NamedTuple):
    """Checked options of `orderwire lake serve`."""

    listen: str
    options: Sequence[str]
    has_http: bool

    async def start(
        self, supervisor: Supervisor, settings: SupervisorSettings, brokers: str, users: Path | None
    ) -> str:
        """Start the SQL service, and restart it whenever it exits.

        Returns its address. Raises OSError.
        """
        host, port = split_address(self.listen)
        if port == 0:  # a restart must keep the port
            _, address = await looked_up(self.listen)
            port = supervisor.hold_port(*address)
        listen = join_address(host, port)
        options = [f"--brokers={brokers}", *client_options(settings, users, "sql"), *self.options]
        await supervisor.require(
            "sql", "lake serve", *options, f"--listen={listen}", has_http=self.has_http
        )
        return listen


def checked_sql(
    listen: str, options: Sequence[str], console_options: Sequence[str], lakes: Sequence[str]
) -> SupervisedSql:
    """Validate the SQL service's options before any service starts. Raises click.UsageError.

    The service gets the console's certificate, users and permissions.
    """
    try:
        return _checked(listen, [*_inherited(console_options), *options], lakes)
    except click.UsageError as error:
        raise click.UsageError(f"--sql: {error.format_message()}") from None


def _inherited(console_options: Sequence[str]) -> list[str]:
    pairs = (option.partition("=") for option in console_options)
    return [f"{_FROM_CONSOLE[flag]}={value}" for flag, _, value in pairs if flag in _FROM_CONSOLE]


def _checked(listen: str, options: list[str], lakes: Sequence[str]) -> SupervisedSql:
    require_modules("duckdb", "mysql_mimic", extra="spark")
    from orderwire.cli.lake.serve import check_options, command

    with command.make_context("orderwire lake serve", [*options, f"--listen={listen}"]) as context:
        check_options(**context.params)
        has_lake, has_http = (
            context.get_parameter_source(name) is not ParameterSource.DEFAULT
            for name in ("location", "http")
        )
    if not has_lake:
        if (count := len(set(lakes))) != 1:
            raise click.UsageError(
                f"it serves one lake, but --ingest names {count}; add --sql-option=--lake=LAKE"
            )
        options.append(f"--lake={lakes[0]}")
    return SupervisedSql(listen, options, has_http)
