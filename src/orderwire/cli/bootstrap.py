"""`orderwire bootstrap`: the server that gives a domain's participants their ids."""

import asyncio
from pathlib import Path

import click

from orderwire.base import NS_PER_S
from orderwire.base.open_files import raise_limit
from orderwire.cli.options.declaring import json_option
from orderwire.cli.options.joining import DEFAULT_DOMAIN
from orderwire.cli.options.protection import check_listen, credentials, protected
from orderwire.cli.options.server import monitor, server_command
from orderwire.cli.shell.help import OWN
from orderwire.cli.shell.output import EXIT_GOOD, emit, emit_json, progress
from orderwire.cli.shell.running import END_WITH_INPUT, run_until_stopped
from orderwire.messaging.discovery.core.settings import ID_SPACE_MAX, BootstrapSettings
from orderwire.messaging.discovery.sockets.bootstrap_service import BootstrapService
from orderwire.messaging.discovery.sockets.transport import DiscoveryTransport
from orderwire.net.addresses import looked_up
from orderwire.net.monitoring.families import MetricSource

DEFAULT_ADDRESS = "127.0.0.1:7400"


@server_command(
    "bootstrap",
    epilog="Example:  orderwire bootstrap --listen 127.0.0.1:7400 --discovery-domain plant",
    sections={OWN: "--listen --advertise --domain"},
)
@click.option(
    "--listen",
    default=DEFAULT_ADDRESS,
    help="HOST:PORT to listen on. Port 0 picks a free port.",
)
@click.option(
    "--advertise",
    metavar="HOST[:PORT]",
    help="Address that participants connect to, if it is not that of --listen.",
)
@click.option(
    "--domain",
    "--discovery-domain",
    metavar="NAME",
    default=DEFAULT_DOMAIN,
    help="Discovery domain to serve. Participants with another --discovery-domain are rejected.",
)
@click.option(
    "--id-space",
    default=BootstrapSettings().id_space,
    type=click.IntRange(1, ID_SPACE_MAX),
    help="Maximum number of concurrent participants.",
)
@click.option(
    "--lease",
    "lease_s",
    default=9.0,
    type=click.FloatRange(min=0, min_open=True),
    help="Seconds until the id of an unresponsive participant is released. Participants renew "
    "their leases every 3 s.",
)
@click.option(
    "--state",
    "state_path",
    type=click.Path(path_type=Path, dir_okay=False),
    help="State file used to detect a restart. Default: a file in the runtime directory.",
)
@click.option(
    "--first",
    is_flag=True,
    help="If there is no state file, assume that no ids are in use and skip lease recovery.",
)
@protected
@END_WITH_INPUT
@json_option("Print the address at startup and the counters at exit as JSON lines.")
def command(
    listen: str,
    advertise: str | None,
    domain: str,
    id_space: int,
    lease_s: float,
    state_path: Path | None,
    first: bool,
    tls_cert: Path | None,
    tls_key: Path | None,
    tls_ca: Path | None,
    insecure: bool,
    as_json: bool,
) -> None:
    """Run the bootstrap server of a discovery domain.

    The server assigns participant ids and introduces new participants to existing ones.
    Participants keep running if it fails, except that it also carries the traffic of those that
    cannot reach each other, such as two behind NATs. On 0.0.0.0 or [::] it serves every network.
    Runs until SIGINT or SIGTERM.

    A restarted server continues with the leases that it saved next to its state file. If they are
    missing, or the host has crashed, it first spends one lease period recovering the ids in use.
    Without a state file it does the same, unless it listens on loopback or --first is given.
    """
    check_listen(listen, is_protected=tls_cert is not None or insecure)

    async def any_host() -> str:
        return (await looked_up(listen))[1][0]

    async def work(stop: asyncio.Event) -> int:
        transport = await DiscoveryTransport.open(
            listen,
            domain=domain,
            credentials=credentials(tls_cert, tls_key, tls_ca),
            advertise=advertise,
            insecure=insecure,
            named=any_host,
        )
        raise_limit()  # of descriptors: two per tunnel
        settings = BootstrapSettings(id_space=id_space, lease_ns=round(lease_s * NS_PER_S))
        service = BootstrapService(
            transport, settings, domain=domain, listen=listen, state_path=state_path, first=first
        )
        server, host, state = service.server, service.host, service.state
        if service.recovering:
            why = "no state file" if state.before is None else "restarting after a previous server"
            hint = "; for a new domain, --first skips this" * (state.before is None)
            progress(
                f"{why} ({state.path}): recovering leases for {lease_s:g} s before issuing ids"
                + hint
            )
        http = monitor(MetricSource(service.metrics, service.unready), stop)
        if as_json:
            started = {"listen": host.address, "domain": domain, "epoch": service.epoch}
            emit_json(started | {"recovering": service.recovering} | http)
        else:
            emit(f"listening on {host.address}")
        await stop.wait()
        await service.close()
        if as_json:
            emit_json(
                {
                    "requests": server.requests,
                    "renewals": server.renewals,
                    "held": len(server.holders()),
                    "malformed": host.malformed.total(),
                    "refused": {str(fault): count for fault, count in transport.faults.items()},
                    "refused_hosts": transport.refusals,
                }
            )
        refused = transport.refusals.total()
        progress(
            f"{server.requests} requests, {server.renewals} renewals, {len(server.holders())} ids"
            f" held, {host.malformed.total()} messages and {refused} connections refused"
        )
        return EXIT_GOOD

    run_until_stopped(work)
