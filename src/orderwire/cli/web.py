"""`orderwire web`: the read-only web console."""

import asyncio
import ipaddress
from collections.abc import Collection
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from typing import Any

import click

from orderwire.base.patterns import Pattern
from orderwire.cli.options.broker_security import read_users
from orderwire.cli.options.client_config import CLIENT_CONFIG
from orderwire.cli.options.declaring import json_option, taken
from orderwire.cli.options.gauges import checked_gauges, gauge_options
from orderwire.cli.options.paths import StoragePath
from orderwire.cli.options.protection import FILE, credentials, listen_host, protected
from orderwire.cli.options.server import is_monitored, monitor, server_command
from orderwire.cli.options.zookeeper import ZookeeperOptions, zookeeper_options
from orderwire.cli.shell.help import OWN
from orderwire.cli.shell.names import warn_of_literal_wildcards
from orderwire.cli.shell.output import EXIT_GOOD, emit, emit_json
from orderwire.cli.shell.running import END_WITH_INPUT, run_until_stopped
from orderwire.messaging.discovery.domain_settings import DEFAULT_LISTEN, DomainSettings
from orderwire.net.addresses import is_loopback, split_address
from orderwire.net.deployment import DEFAULT_DOMAIN, address_from_environment
from orderwire.net.monitoring.families import MetricSource
from orderwire.server.console.app import Console, ConsoleSettings
from orderwire.server.console.gauges.selection import SERIES_MAX
from orderwire.server.console.server import serving
from orderwire.server.console_process import CONSOLE_LISTEN

JOIN_S = 5.0
"""The page reports discovery as unavailable after this time."""


@server_command(
    "web",
    epilog="Example:  orderwire web --address localhost:9092 --audit traces",
    sections={OWN: "--listen", "Security": "--allow-host --metrics-user --table-user"},
)
@click.option(
    "--listen",
    default=CONSOLE_LISTEN,
    metavar="HOST:PORT",
    help="Address of the console. Port 0 picks a free port. Beyond loopback it requires "
    "--https-cert, --https-key and --users.",
)
@click.option(
    "--allow-host",
    multiple=True,
    metavar="NAME",
    help="Host name that browsers use, besides that of --listen. Repeatable.",
)
@click.option("--https-cert", type=FILE, help="Server certificate (PEM); enables HTTPS.")
@click.option("--https-key", type=FILE, help="Private key (PEM) for --https-cert.")
@click.option(
    "--users", type=FILE, help="File of NAME=PASSWORD lines (mode 0600); requires a login."
)
@click.option(
    "--audit",
    "audits",
    multiple=True,
    metavar="SOURCE",
    help="Trace, replication history or log to offer, as for `orderwire audit`. Repeatable.",
)
@click.option(
    "--lake",
    "lakes",
    multiple=True,
    type=StoragePath(file_okay=False),
    help="Folder or s3:// URL of a lake for the Tables page. Repeatable.",
)
@click.option(
    "--table-user",
    "table_users",
    multiple=True,
    metavar="NAME",
    help="User who may see the tables, or * for all. Repeatable. Default: all users, but none if "
    "logins are passed to the brokers.",
)
@click.option(
    "--follow",
    multiple=True,
    metavar="[USER=]PATTERN",
    help="Topics whose live samples all users, or this one, may see. Repeatable. Default: all "
    "topics, but none with --tls-cert.",
)
@click.option(
    "--address",
    metavar="HOST:PORT",
    help="Address of `orderwire up`. Default: $ORDERWIRE_ADDRESS, or else this machine.",
)
@click.option(
    "--brokers", metavar="HOST:PORT,…", help="Kafka brokers. Default: those of --address."
)
@CLIENT_CONFIG
@click.option(
    "--metrics-user",
    metavar="NAME",
    help="If logins are passed to the brokers: the user as which --http reads the fleet's metrics "
    "and the gauges. Default: the first of --users.",
)
@click.option("--metrics-only", is_flag=True, help="Serve only --http, and no page.")
@gauge_options
@click.option(
    "--gauge-file",
    type=click.Path(path_type=Path, dir_okay=False),
    help="File that keeps the gauges across restarts. Without it, they are read from the log.",
)
@click.option("--mdns", is_flag=True, help="Find participants on the LAN with multicast DNS.")
@click.option("--bootstrap", metavar="HOST:PORT", help="Find participants through this server.")
@click.option(
    "--seed",
    "seeds",
    multiple=True,
    metavar="HOST:PORT",
    help="Find participants through this long-running member. Repeatable.",
)
@click.option("--zookeeper", metavar="HOST:PORT,…", help="Find participants through ZooKeeper.")
@click.option(
    "--member",
    "members",
    multiple=True,
    metavar="NAME=HOST:PORT",
    help="Member of a static group to show instead of using discovery. Repeatable.",
)
@click.option("--discovery-domain", default=DEFAULT_DOMAIN, help="Domain to show.")
@click.option(
    "--discovery-listen",
    default=DEFAULT_LISTEN,
    metavar="HOST:PORT",
    help="Address for discovery, which the participants must be able to reach.",
)
@protected
@zookeeper_options
@json_option("Print the URL as JSON once listening.")
@END_WITH_INPUT
def command(
    listen: str,
    allow_host: tuple[str, ...],
    https_cert: Path | None,
    https_key: Path | None,
    users: Path | None,
    audits: tuple[str, ...],
    brokers: str | None,
    client_config: dict[str, str],
    members: tuple[str, ...],
    as_json: bool,
    follow: tuple[str, ...] = (),
    metrics_user: str | None = None,
    metrics_only: bool = False,
    gauges: tuple[str, ...] = (),
    gauges_max: int = SERIES_MAX,
    gauge_file: Path | None = None,
    lakes: tuple[str, ...] = (),
    table_users: tuple[str, ...] = (),
    gauge_lists: tuple[str, ...] = (),
    **discovery: Any,
) -> None:
    """Serve a live, read-only page about participants, the fleet, brokers, messages and tables.

    The --tls options authenticate the console to the participants, and --client-config to the
    brokers. Runs until SIGINT or SIGTERM.
    """
    if (https_cert is None) != (https_key is None):
        raise click.UsageError("--https-cert and --https-key must be given together")
    tls = (https_cert, https_key) if https_cert and https_key else None
    accounts = {} if users is None else read_users(users)
    if users is not None and not accounts:
        raise click.UsageError(f"--users {users} lists no user; add a NAME=PASSWORD line")
    hosts = _hosts(listen, allow_host, is_protected=bool(tls and accounts))
    if metrics_user is not None and metrics_user not in accounts:
        raise click.UsageError(f"--metrics-user: --users does not list {metrics_user!r}")
    if unknown := set(table_users) - {"*", *accounts}:
        raise click.UsageError(f"--table-user: --users does not list {min(unknown)!r}")
    if metrics_only and not is_monitored():
        raise click.UsageError("--metrics-only needs --http HOST:PORT")
    selection = checked_gauges(gauges, gauge_lists)

    async def work(stop: asyncio.Event) -> int:
        settings = ConsoleSettings(
            discovery=_discovery(**discovery),
            members=dict(map(_member, members)),
            brokers=brokers,
            client_config=client_config,
            audits=audits,
            users=accounts,
            follow=tuple(_grant(text, accounts) for text in follow),
            lakes=lakes,
            table_users=table_users,
        )
        console = Console(settings)
        printed = {}
        async with AsyncExitStack() as stack:
            if metrics_only:
                stack.push_async_callback(console.close)
            else:
                page = serving(settings, listen, hosts, tls, console)
                address = await stack.enter_async_context(page)
                host = f"[{hosts[0]}]" if ":" in hosts[0] else hosts[0]
                url = f"{'https' if tls else 'http'}://{host}:{split_address(address)[1]}/"
                printed = {"listen": address, "url": url}
            if is_monitored():
                user = metrics_user or next(iter(accounts), None)
                probes = [console.watch_fleet(user)]
                if gauges:
                    probes.append(console.watch_gauges(user, selection, gauges_max, gauge_file))
                printed |= monitor(
                    MetricSource(lambda: [f for each in probes for f in each()]), stop
                )
            if as_json:
                emit_json(printed)
            elif not metrics_only:
                emit(f"web console: {url}")
            await stop.wait()
        return EXIT_GOOD

    run_until_stopped(work)


def _hosts(listen: str, allowed: tuple[str, ...], *, is_protected: bool) -> list[str]:
    """Return the accepted values of the Host header, the one for the printed URL first."""
    host = listen_host(listen)
    for name in allowed:
        if "/" in name or name.count(":") == 1:
            raise click.UsageError(f"--allow-host {name}: give a host name without scheme or port")
    names = [name.strip("[]") for name in allowed]
    if is_loopback(host):
        return [host, "localhost", "127.0.0.1", "::1", *names]
    if not is_protected:
        raise click.UsageError(
            f"--listen {listen} is reachable from other machines, which requires TLS and a login: "
            "give --https-cert, --https-key and --users, or listen on 127.0.0.1"
        )
    with suppress(ValueError):
        if ipaddress.ip_address(host).is_unspecified and not names:
            raise click.UsageError(f"--listen {listen}: give the name browsers use as --allow-host")
    return [*names, host]


def _grant(text: str, users: Collection[str]) -> tuple[str | None, str]:
    user, equals, pattern = text.partition("=")
    if equals and user not in users:
        raise click.UsageError(f"--follow {text!r}: --users does not list {user!r}")
    warn_of_literal_wildcards(pattern if equals else text)
    return (user, Pattern(pattern).text) if equals else (None, Pattern(text).text)


def _member(text: str) -> tuple[str, str]:
    name, equals, address = text.partition("=")
    if not equals:
        raise click.UsageError(f"--member {text!r}: expected NAME=HOST:PORT")
    split_address(address)
    return name, address


def _discovery(
    discovery_domain: str,
    discovery_listen: str,
    tls_cert: Path | None,
    tls_key: Path | None,
    tls_ca: Path | None,
    **given: Any,
) -> DomainSettings:
    access = taken(ZookeeperOptions, given)
    if not any(given[key] for key in ("address", "bootstrap", "seeds", "zookeeper", "mdns")):
        given["address"] = address_from_environment()
    return DomainSettings(
        domain=discovery_domain,
        listen=discovery_listen,
        credentials=credentials(tls_cert, tls_key, tls_ca),
        zookeeper_access=access.access(),
        join_s=JOIN_S,
        observer=True,
        **given,
    )
