"""`orderwire channel`: the relay that puts a group's messages in total order."""

import asyncio
import contextlib
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from orderwire.base import NS_PER_MS
from orderwire.cli.options.declaring import json_option
from orderwire.cli.options.protection import check_listen, credentials, listen_host, protected
from orderwire.cli.options.server import monitor, server_command
from orderwire.cli.options.zookeeper import ZookeeperOptions, zookeeper_options
from orderwire.cli.shell.help import OWN
from orderwire.cli.shell.output import EXIT_GOOD, emit, emit_json, progress
from orderwire.cli.shell.running import END_WITH_INPUT, run_until_stopped
from orderwire.messaging.total.sockets.relay import ChannelRelay, RelaySettings
from orderwire.net.addresses import is_wildcard, join_address, looked_up, split_address
from orderwire.net.monitoring.families import Family, MetricSource, by, counter, gauge
from orderwire.net.zookeeper.access import GROUP_SESSION_MS, SESSION_MS_MIN

DEFAULT_ADDRESS = "127.0.0.1:7500"


@server_command(
    "channel",
    epilog="Example:  orderwire channel --listen 127.0.0.1:7500 --multicast 239.1.2.3:7501",
    sections={
        OWN: "--listen --group",
        "Connection": "--zookeeper --on-zookeeper-host --session-ms",
        "Expert: tuning and testing": "--repeats --receive-buffer --loss --seed",
    },
)
@click.option(
    "--listen",
    default=DEFAULT_ADDRESS,
    help="HOST:PORT to listen on, TCP and UDP. Port 0 picks a free port.",
)
@click.option(
    "--on-zookeeper-host",
    is_flag=True,
    help="With --listen 0.0.0.0 or [::]: members connect to the host of their ZooKeeper address.",
)
@click.option(
    "--multicast",
    metavar="GROUP:PORT",
    help="IP multicast group for small messages to all members. Default: unicast only.",
)
@click.option(
    "--multicast-interface",
    default=RelaySettings().multicast_interface,
    help="Address of the interface that sends multicast datagrams.",
)
@click.option(
    "--loss",
    default=0.0,
    type=click.FloatRange(0, 1, max_open=True),
    help="Fraction of datagrams to drop for testing, independently for each member and direction.",
)
@click.option("--seed", default=0, help="Random seed for simulated packet loss.")
@click.option(
    "--repeats/--no-repeats",
    default=True,
    help="Repeat small messages in the next datagram, so that a single loss needs no repair.",
)
@click.option(
    "--receive-buffer",
    "receive_bytes",
    type=int,
    metavar="BYTES",
    help="Socket receive buffer size (SO_RCVBUF). Default: as large as the kernel allows.",
)
@click.option(
    "--zookeeper",
    metavar="HOST:PORT,…",
    help="Register as a relay in this ZooKeeper ensemble. The oldest relay of a group is active; "
    "the others are standbys.",
)
@click.option("--group", default="group", help="Group name in ZooKeeper.")
@click.option(
    "--session-ms",
    default=GROUP_SESSION_MS,
    type=click.IntRange(SESSION_MS_MIN),
    help="ZooKeeper session timeout. A standby takes over when the active relay's session expires.",
)
@zookeeper_options
@protected
@END_WITH_INPUT
@json_option("Print the address at startup and the counters at exit as JSON lines.")
def command(
    listen: str,
    multicast: str | None,
    multicast_interface: str,
    loss: float,
    seed: int,
    repeats: bool,
    receive_bytes: int | None,
    zookeeper: str | None,
    group: str,
    session_ms: int,
    insecure: bool,
    as_json: bool,
    tls_cert: Path | None = None,
    tls_key: Path | None = None,
    tls_ca: Path | None = None,
    on_zookeeper_host: bool = False,
    **ensemble: Any,
) -> None:
    """Run the relay (sequencer) of a total-order group.

    The relay numbers the members' messages and forwards them to their destinations; other members
    receive only the header. Runs until SIGINT or SIGTERM.

    With --zookeeper a group can have several relays. If the active one fails, a standby takes over
    through a view change, without message loss. Only the active relay's --loss applies.

    With --tls-cert the relay encrypts its traffic.
    """
    host = listen_host(listen)
    _refuse_idle(zookeeper, multicast)
    if zookeeper is not None and is_wildcard(host) and not on_zookeeper_host:
        raise click.UsageError(
            f"--listen {listen}: this address is advertised through ZooKeeper, so it must be one "
            "that members can connect to, unless you pass --on-zookeeper-host"
        )
    check_listen(listen, is_protected=insecure or tls_cert is not None)

    async def work(stop: asyncio.Event) -> int:
        _, address = await looked_up(listen)
        settings = RelaySettings(
            multicast=None if multicast is None else split_address(multicast),
            multicast_interface=multicast_interface,
            loss=loss,
            seed=seed,
            repeats=repeats,
            receive_bytes=receive_bytes,
        )
        tls = credentials(tls_cert, tls_key, tls_ca)
        access = ZookeeperOptions(**ensemble).access()
        async with contextlib.AsyncExitStack() as stack:
            relay = await ChannelRelay.open(address, settings, credentials=tls)
            stack.push_async_callback(relay.close)
            where = join_address(*relay.address)
            place = None
            if zookeeper is not None:
                # Only these need the `zookeeper` extra.
                from orderwire.messaging.total.sockets.views import RelayPlace
                from orderwire.net.zookeeper.client import ClientSettings, ZkSession

                relay.reuses_ids = True
                client = ClientSettings(session_ns=session_ms * NS_PER_MS)
                place = RelayPlace(
                    zookeeper, group, where, renewed=relay.renew, client=client, access=access
                )
                stack.push_async_callback(place.close)
                await place.enter()

            def unready() -> list[str]:
                connected = place is None or place.client.session is ZkSession.CONNECTED
                return [] if connected else ["no ZooKeeper session"]

            http = monitor(MetricSource(lambda: _metrics(relay), unready), stop)
            told = {"listen": where, "multicast": multicast, "incarnation": relay.incarnation}
            if as_json:
                emit_json(told | http)
            else:
                emit(f"listening on {where}")
            await stop.wait()
        counts = {"pdus": relay.next_csn - 1, "send_errors": relay.send_errors}
        if as_json:
            emit_json({**counts, "counters": dict(sorted(relay.counters.items()))})
        did = ", ".join(f"{count} {what}" for what, count in sorted(relay.counters.items()))
        progress(f"{counts['pdus']} PDUs sequenced; {did or 'no traffic'}")
        return EXIT_GOOD

    run_until_stopped(work)


def _metrics(relay: ChannelRelay) -> list[Family]:
    return [
        gauge("relay_members", "Connected members.", relay.present.bit_count()),
        counter("relay_pdus", "PDUs sequenced.", relay.next_csn - 1),
        counter("relay_send_errors", "Datagrams that could not be sent.", relay.send_errors),
        counter("relay_events", "The counters printed at exit.", by("event", relay.counters)),
    ]


def _refuse_idle(zookeeper: str | None, multicast: str | None) -> None:
    """Reject options that would have no effect."""
    context = click.get_current_context()
    for name, needed, given in (
        ("group", "--zookeeper", zookeeper),
        ("session_ms", "--zookeeper", zookeeper),
        ("multicast_interface", "--multicast", multicast),
    ):
        if given is None and context.get_parameter_source(name) is not ParameterSource.DEFAULT:
            option = name.replace("_", "-")
            raise click.UsageError(f"--{option} has no effect without {needed}")
