"""`orderwire up`: run every service of a deployment behind one address."""

import asyncio
from contextlib import AsyncExitStack
from pathlib import Path

import click
import msgspec
from click.core import ParameterSource

from orderwire.broker.cluster.health import summary
from orderwire.broker.coordination.layout import REPLICAS_MAX
from orderwire.cli.options.broker_security import DEFAULT_SUPER_USER, login_options, read_users
from orderwire.cli.options.declaring import json_option
from orderwire.cli.options.dialect import only_mysql
from orderwire.cli.options.gauges import checked_gauges, gauge_options
from orderwire.cli.options.protection import FILE, check_listen, credentials, protected
from orderwire.cli.options.server import is_monitored, monitor, server_command
from orderwire.cli.shell.help import OWN
from orderwire.cli.shell.output import EXIT_GOOD, emit, emit_json, progress
from orderwire.cli.shell.running import END_WITH_INPUT, run_until_stopped
from orderwire.cli.up.service_files import checked_files
from orderwire.cli.up.sql import checked_sql
from orderwire.net.addresses import is_loopback, is_wildcard, join_address, looked_up, split_address
from orderwire.net.deployment import ADDRESS_VARIABLE, Deployment
from orderwire.net.waiting import first_of
from orderwire.net.zookeeper.access import ZookeeperAccess
from orderwire.server.console.gauges.selection import SERIES_MAX
from orderwire.server.console_process import CONSOLE_LISTEN, start_console
from orderwire.server.host_list import find_own_host
from orderwire.server.hosts import HostSupervisor
from orderwire.server.lake_disks import LakeDisks
from orderwire.server.orphans import await_orphans
from orderwire.server.reserve import explaining_full_disk
from orderwire.server.supervisor import Supervisor, SupervisorSettings

LEADERS_S = 20.0
"""How long to wait for every partition to have a leader; longer than a broker's session."""
_OFFLINE_POLL_S = 2.0
GAUGE_FILE = "gauges.json"


@server_command(
    "up", epilog="Example:  orderwire up --data plant-data --replicas 3", sections={OWN: "--listen"}
)
@click.option(
    "--data",
    default="orderwire-data",
    type=click.Path(path_type=Path, file_okay=False),
    help="Directory for the data and log files of all services.",
)
@click.option(
    "--hosts",
    metavar="HOST[:PORT],…",
    help="Form one deployment with these 3 to 9 hosts, this one included, which survives the loss "
    "of any one. Run the same command on each. --listen then only selects this host's entry.",
)
@click.option(
    "--change-hosts",
    is_flag=True,
    help="Keep the data of a deployment that ran on one host or with another --hosts: add hosts, "
    "or change their addresses. Give it on every host. It has no effect once that is done.",
)
@click.option(
    "--replicas",
    type=click.IntRange(1, REPLICAS_MAX),
    help="Number of brokers, and of replicas of a new topic. It can grow but not shrink. Default: "
    "as many as --data holds, or 1. With --hosts: the number of brokers on all hosts together, by "
    "default one on each; topics get 3 replicas, on different hosts.",
)
@click.option(
    "--listen",
    default="127.0.0.1:9092",
    metavar="HOST:PORT",
    help="The deployment's address (TCP and UDP). 0.0.0.0 serves every IPv4 network, and [::] "
    "IPv6 too. Port 0 picks a free port.",
)
@protected
@click.option(
    "--users",
    type=FILE,
    help="File of NAME=PASSWORD lines (mode 0600). Brokers then require SCRAM-SHA-256.",
)
@click.option(
    "--authorize",
    is_flag=True,
    help="Enforce ACLs. Without it, every user is an administrator.",
)
@click.option(
    "--super-user",
    "super_users",
    multiple=True,
    metavar="User:NAME",
    help=f"User that is exempt from ACLs. Repeatable. Default: {DEFAULT_SUPER_USER}.",
)
@click.option(
    "--broker-option",
    "broker_options",
    multiple=True,
    metavar="--OPTION=VALUE",
    help="Pass this option to each `orderwire broker`. Repeatable.",
)
@click.option(
    "--web",
    default=CONSOLE_LISTEN,
    metavar="HOST:PORT",
    help="Address of the web console. If the port is taken, a free one is used.",
)
@click.option(
    "--no-web", is_flag=True, help="Do not serve the web console. --http keeps its metrics."
)
@click.option(
    "--web-option",
    "web_options",
    multiple=True,
    metavar="--OPTION=VALUE",
    help="Pass this option to `orderwire web`. Repeatable.",
)
@click.option(
    "--bridge",
    "bridge_files",
    multiple=True,
    type=FILE,
    help="Also run `orderwire bridge` on these brokers, with this file as its --config. "
    "Repeatable.",
)
@click.option(
    "--ingest",
    "ingest_files",
    multiple=True,
    type=FILE,
    help="Also run `orderwire ingest --follow` on these brokers, with this file as its --config. "
    "Repeatable. With --hosts, give it on one host.",
)
@click.option(
    "--sql",
    metavar="HOST:PORT",
    help="Serve the lake of --ingest to MySQL clients here, with the console's logins.",
)
@only_mysql("--sql-dialect")
@click.option(
    "--sql-option",
    "sql_options",
    multiple=True,
    metavar="--OPTION=VALUE",
    help="Pass this option to `orderwire lake serve`. Repeatable.",
)
@gauge_options
@END_WITH_INPUT
@json_option("Print the addresses as JSON once ready.")
def command(
    data: Path,
    replicas: int | None,
    listen: str,
    tls_cert: Path | None,
    tls_key: Path | None,
    tls_ca: Path | None,
    insecure: bool,
    users: Path | None,
    broker_options: tuple[str, ...],
    as_json: bool,
    web: str = CONSOLE_LISTEN,
    no_web: bool = False,
    web_options: tuple[str, ...] = (),
    hosts: str | None = None,
    ingest_files: tuple[Path, ...] = (),
    authorize: bool = False,
    super_users: tuple[str, ...] = (),
    change_hosts: bool = False,
    gauges: tuple[str, ...] = (),
    gauges_max: int = SERIES_MAX,
    sql: str | None = None,
    sql_options: tuple[str, ...] = (),
    gauge_lists: tuple[str, ...] = (),
    bridge_files: tuple[Path, ...] = (),
) -> None:
    """Run brokers, discovery, ZooKeeper and total-order relays, and restart any that exits.

    Prints one address for participants, orderwire commands and Kafka clients. Without Java it runs
    one broker and discovery. Runs until SIGINT or SIGTERM.
    """
    if change_hosts and hosts is None:
        raise click.UsageError("--change-hosts needs --hosts with the new list")
    check_listen(listen, is_protected=insecure or tls_cert is not None)
    source = click.get_current_context().get_parameter_source("listen")
    chosen = None if source is ParameterSource.DEFAULT else listen
    broker_options = (*login_options(users, super_users, authorize=authorize), *broker_options)
    needs_client_config = users is not None or tls_cert is not None
    bridges = checked_files("bridge", bridge_files, secured=needs_client_config)
    ingests = checked_files("ingest", ingest_files, secured=needs_client_config)
    lake_disks = LakeDisks(ingest.lake for ingest in ingests)
    sql_service = None
    if sql is not None:
        files = {"https-cert": tls_cert, "https-key": tls_key, "users": users}
        console = [f"--{name}={file}" for name, file in files.items() if file]
        console += [*_console_users(users, broker_options), *web_options]
        sql_service = checked_sql(sql, sql_options, console, [ingest.lake for ingest in ingests])
    elif sql_options:
        raise click.UsageError("--sql-option needs --sql HOST:PORT")
    if checked_gauges(gauges, gauge_lists).gauges:
        web_options = (
            *(f"--gauge={text}" for text in gauges),
            *(f"--gauge-list={text}" for text in gauge_lists),
            f"--gauges-max={gauges_max}",
            f"--gauge-file={data.absolute() / GAUGE_FILE}",
            *web_options,
        )

    async def work(stop: asyncio.Event) -> int:
        split_address(web)
        listed: tuple[str, ...] = ()
        own = listen
        cause = f"--listen {listen}"
        if hosts is not None:
            finding = asyncio.create_task(find_own_host(hosts, chosen, split_address(listen)[1]))
            await first_of(asyncio.wait([finding]), stop.wait())
            if finding.cancel():  # it was still waiting
                return EXIT_GOOD
            listed, own = finding.result()
            cause = "--hosts"
        _, (host, port) = await looked_up(own)
        secured = credentials(tls_cert, tls_key, tls_ca) is not None
        if not (insecure or secured or is_loopback(host)):
            raise click.UsageError(
                f"{cause} needs encryption; pass --tls-cert, --tls-key, --tls-ca and --users, or "
                "--insecure"
            )
        if not (insecure or users or is_loopback(host)):
            raise click.UsageError(
                f"{cause} lets other machines use the brokers without authentication; "
                "pass --users or --insecure"
            )
        settings = SupervisorSettings(
            data=data.absolute(),
            host=host,
            port=port,
            replicas=replicas,
            tls=ZookeeperAccess(cert=tls_cert, key=tls_key, ca=tls_ca) if secured else None,
            insecure=insecure,
            broker_options=broker_options,
            monitored=is_monitored(),
        )

        async def serve(supervisor: Supervisor) -> None:
            ports = await supervisor.start()
            address = ",".join(listed) or join_address(settings.local_host, ports.brokers[0])
            found = Deployment.at(settings.local_host, ports)
            brokers = address if listed else found.brokers
            for bridge in bridges:  # they start first and stop last, to miss the least
                await bridge.start(supervisor, brokers)
            url = None
            if not no_web or settings.monitored:
                page = None if no_web else web
                lakes = [f"--lake={ingest.lake}" for ingest in ingests]
                options = (*_console_users(users, broker_options), *lakes, *web_options)
                url = await start_console(supervisor, settings, found, page, users, options)
            sql_address = None
            for ingest in ingests:
                await ingest.start(supervisor, brokers)
            if sql_service is not None:
                sql_address = await sql_service.start(supervisor, settings, brokers, users)
            http = monitor(supervisor.source(lake_disks.metrics), stop)
            offline = await supervisor.offline_partitions(LEADERS_S)
            if offline:
                progress(
                    f"warning: {summary({'offline': offline})}; the others are served. Start the "
                    f"hosts that are down, or see {data}/broker-*.log"
                )
            if as_json:
                emit_json(
                    {"address": address}
                    | http
                    | msgspec.structs.asdict(found)
                    | {"web": url, "sql": sql_address, "offline": offline}
                )
            else:
                if url is not None:
                    progress(f"web console: {url}")
                if sql_address is not None:
                    progress(f"SQL service: {sql_address}")
                if is_wildcard(host):
                    progress(f"other hosts use port {ports.brokers[0]} of any address of this one")
                state = "degraded" if offline else "ready"
                progress(f"{state}, with data in {data}; in other terminals, run:")
                emit(f"export {ADDRESS_VARIABLE}={address}")
            if offline:
                while await supervisor.offline_partitions(0):
                    await asyncio.sleep(_OFFLINE_POLL_S)
                progress("ready: every partition is online")
            await stop.wait()

        await first_of(await_orphans(settings.data), stop.wait())
        if stop.is_set():
            return EXIT_GOOD
        async with AsyncExitStack() as stack:
            with explaining_full_disk(settings.data):
                supervisor = (
                    HostSupervisor(settings, stack, listed, own, may_change=change_hosts)
                    if listed
                    else Supervisor(settings, stack)
                )
                background = supervisor.watch(), supervisor.reserve.keep(), lake_disks.watch()
                await first_of(serve(supervisor), *background, stop.wait())
        return EXIT_GOOD

    run_until_stopped(work)


def _console_users(users: Path | None, broker_options: tuple[str, ...]) -> list[str]:
    """Return the console's options that grant access to the tables and the metrics.

    With ACLs, only super users see the tables, and one reads the metrics of all topics.
    """
    if "--authorize" not in broker_options:
        return ["--table-user=*"]
    names = read_users(users) if users else ()
    exempt = [name for name in names if f"--super-user=User:{name}" in broker_options]
    return [f"--metrics-user={name}" for name in exempt[:1]] + [
        f"--table-user={name}" for name in exempt
    ]
