"""The options with which `participant`, `record` and `replay` join a group."""

import functools
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import click
import msgspec

from orderwire.base import LocalProtocolError
from orderwire.cli.options.client_config import CLIENT_CONFIG
from orderwire.cli.options.declaring import combined, taken
from orderwire.cli.options.gateways import GatewayOptions, gateway_options
from orderwire.cli.options.paths import StoragePath, holds_data
from orderwire.cli.options.protection import credentials, protected
from orderwire.cli.options.zookeeper import ZookeeperOptions, zookeeper_options
from orderwire.cli.shell.output import progress
from orderwire.messaging.causal.core.catalog import ALGORITHMS
from orderwire.messaging.qos import DEFAULT_GROUP
from orderwire.net.addresses import PORT_MAX
from orderwire.participant import (
    DeltaCausal,
    Dropped,
    Fifo,
    Order,
    Participant,
    Published,
    SelectiveTotal,
    Trace,
    Unordered,
)

ORDERS = ("delta-causal", "fifo", "unordered", "selective-total")
"""Any other name in the catalog of ordering algorithms is accepted too."""
DELTA_CAUSAL_LIFETIME_MS = 250
DEFAULT_DOMAIN = "default"
"""The default discovery domain."""


class Joining(msgspec.Struct, frozen=True, kw_only=True):
    """The values of the shared options: the participant's identity, its peers, and the order."""

    me: str
    members: tuple[str, ...]
    bootstrap: str | None
    seeds: tuple[str, ...]
    zookeeper: str | None
    discovery_domain: str
    listen: str
    advertise: str | None
    data_port: int
    interest_only: bool
    gateways: GatewayOptions
    zookeeper_access: ZookeeperOptions
    tls_cert: Path | None
    tls_key: Path | None
    tls_ca: Path | None
    insecure: bool
    trace_path: str | None
    run: str
    inputs_path: str | None
    order_name: str | None
    lifetime_ms: float | None
    domain: str
    group: str | None
    relay: str | None
    address: str | None = None
    mdns: bool = False
    brokers: str | None = None
    client_config: dict[str, str] = {}
    http: str | None = None
    spool: Path | None = None
    spool_mib: int | None = None
    spool_sync_ms: int | None = None

    @property
    def finds_others(self) -> bool:
        """Whether members are found by discovery, rather than from a fixed list."""
        methods = self.bootstrap, self.seeds, self.zookeeper, self.address, self.mdns
        return any(methods) or not self.members

    def chosen_order(self) -> Order | None:
        """Return the order that the options specify, or `None` to adopt that of the peers."""
        if self.order_name is not None:
            return self.order()
        if self.lifetime_ms is None and not (self.domain or self.group or self.relay):
            return None
        return msgspec.structs.replace(self, order_name="delta-causal").order()

    def order(self) -> Order:
        """Return the order that `order_name` selects. Raises LocalProtocolError."""
        if self.order_name != "selective-total" and (self.group or self.relay):
            raise LocalProtocolError(
                f"--group and --relay have no effect on {self.order_name}; they require --order "
                "selective-total"
            )
        match self.order_name:
            case "delta-causal":
                lifetime = self.lifetime_ms
                lifetime = DELTA_CAUSAL_LIFETIME_MS if lifetime is None else lifetime
                return DeltaCausal(lifetime_ms=lifetime, domain=self.domain)
            case "fifo":
                return Fifo(lifetime_ms=self.lifetime_ms, domain=self.domain)
            case "selective-total":
                if self.lifetime_ms is not None:
                    raise LocalProtocolError(
                        f"--lifetime-ms {self.lifetime_ms:g} has no effect on selective-total: "
                        "its messages never expire"
                    )
                group = DEFAULT_GROUP if self.group is None else self.group
                return SelectiveTotal(group=group, relay=self.relay, domain=self.domain)
            case "unordered":
                return Unordered(lifetime_ms=self.lifetime_ms, domain=self.domain)
            case _:
                assert self.order_name is not None, "no order is named"
                return Published(
                    algorithm=self.order_name, lifetime_ms=self.lifetime_ms, domain=self.domain
                )

    def participant(self, *, on_drop: Callable[[Dropped], None] | None = None) -> Participant:
        """Return the participant that the options describe, not yet opened.

        Raises click.UsageError if the options conflict, and LocalProtocolError.
        """
        trace = Trace(run=self.run, path=self.trace_path) if self.trace_path is not None else None
        secured = credentials(self.tls_cert, self.tls_key, self.tls_ca, wait=True)
        me = self.me or f"cli-{os.getpid()}"
        if secured is not None and not self.me:
            me = secured.identity.qualify(me)
        create = functools.partial(
            Participant,
            me,
            credentials=secured,
            insecure=self.insecure,
            trace=trace,
            record=self.inputs_path,
            on_drop=on_drop or tell_drop,
            brokers=self.brokers,
            broker_config=self.client_config or None,
            http=self.http,
            spool=self.spool,
            spool_bytes_max=self.spool_mib and self.spool_mib << 20,
            spool_sync_ms=self.spool_sync_ms,
        )
        if self.finds_others:
            if self.members:
                raise click.UsageError(
                    "--member cannot be combined with --bootstrap, --seed or --zookeeper, nor with "
                    "--address or --mdns"
                )
            return create(
                domain=self.discovery_domain,
                address=self.address,
                mdns=self.mdns,
                bootstrap=self.bootstrap,
                seeds=self.seeds,
                zookeeper=self.zookeeper,
                zookeeper_access=self.zookeeper_access.access(),
                listen=self.listen,
                advertise=self.advertise,
                data_port=self.data_port,
                interest_only=self.interest_only,
                gateway=self.gateways.backbones(insecure=self.insecure),
            )
        if self.interest_only or self.gateways.backbones(insecure=True):
            raise click.UsageError(
                "--interest-only and --gateway require discovery: give --bootstrap, --seed or "
                "--zookeeper"
            )
        if not self.me:
            raise click.UsageError("--member requires --me, the name of this member")
        addresses: dict[str, str] = {}
        for member in self.members:
            name, equals, address = member.partition("=")
            if not equals:
                raise click.UsageError(f"--member {member!r}: expected NAME=HOST:PORT")
            if name in addresses:
                raise click.UsageError(f"--member {name!r} is given twice")
            addresses[name] = address
        return create(members=addresses)


def tell_drop(dropped: Dropped) -> None:
    """Report dropped samples on standard error."""
    where = "" if dropped.pattern is None else f", reading {dropped.pattern}"
    progress(f"{dropped.reason}: {dropped.count} in {dropped.domain}{where}")


def _new_trace(_context: click.Context, _option: click.Parameter, path: str | None) -> str | None:
    if path is not None and Path(path).is_file() and holds_data(Path(path)):
        raise click.BadParameter(
            f"{path} already exists; name a new file, or a directory to get a new file per run"
        )
    return path


def joins_group(default_order: str | None) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Add the options of `Joining`, which becomes the command's first argument.

    Without a default the order may be left out.
    """
    options = combined(
        gateway_options,
        zookeeper_options,
        protected,
        click.option(
            "--me",
            default="",
            show_default=False,
            metavar="NAME",
            help="Name of this participant. Default: cli-PID.",
        ),
        click.option(
            "--address",
            metavar="HOST:PORT",
            help="Address of `orderwire up`. Default: $ORDERWIRE_ADDRESS; without that, peers are "
            "discovered on this machine.",
        ),
        click.option("--mdns", is_flag=True, help="Discover peers on the LAN with multicast DNS."),
        click.option(
            "--brokers",
            metavar="HOST:PORT,…",
            help="Kafka brokers for persistent topics. Default: those of --address.",
        ),
        CLIENT_CONFIG,
        click.option(
            "--bootstrap",
            metavar="HOST:PORT",
            help="Discover peers through this bootstrap server (`orderwire bootstrap`).",
        ),
        click.option(
            "--seed",
            "seeds",
            multiple=True,
            metavar="HOST:PORT",
            help="Discover peers through this long-running member. Repeatable.",
        ),
        click.option(
            "--zookeeper",
            metavar="HOST:PORT,…",
            help="Discover peers through this ZooKeeper ensemble (`orderwire zookeeper`, or your "
            "own).",
        ),
        click.option(
            "--discovery-domain",
            default=DEFAULT_DOMAIN,
            metavar="NAME",
            help="Discovery domain to join, as Participant(domain=NAME) in Python. Only its "
            "participants discover each other.",
        ),
        click.option(
            "--listen",
            default="127.0.0.1:0",
            metavar="HOST:PORT",
            help="Address for discovery; 0.0.0.0 or [::] serves every network. Port 0 picks a "
            "free port.",
        ),
        click.option(
            "--advertise",
            metavar="HOST[:PORT]",
            help="Address that participants connect to, if it is not that of --listen.",
        ),
        click.option(
            "--data-port",
            default=0,
            type=click.IntRange(0, PORT_MAX),
            help="TCP and UDP port for data. 0 picks a free port.",
        ),
        click.option(
            "--interest-only",
            is_flag=True,
            help="Advertise endpoints only to participants with a matching endpoint. All members "
            "must use the same setting.",
        ),
        click.option(
            "--member",
            "members",
            multiple=True,
            metavar="NAME=HOST:PORT",
            help="Static membership instead of discovery. Repeat for every member, including this "
            "one.",
        ),
        click.option(
            "--http",
            metavar="HOST:PORT",
            help="Serve /metrics, /healthz and /readyz here, without TLS or a login.",
        ),
        click.option(
            "--trace",
            "trace_path",
            type=StoragePath(),
            callback=_new_trace,
            metavar="FOLDER",
            help="Write this participant's trace to this directory.",
        ),
        click.option(
            "--run",
            default="run",
            help="Run name in the trace. Use the same name for all participants.",
        ),
        click.option(
            "--inputs",
            "inputs_path",
            type=click.Path(),
            metavar="FOLDER",
            help="Record protocol inputs in this directory, for `orderwire sim replay --inputs`.",
        ),
        click.option(
            "--order",
            "order_name",
            type=click.Choice((*ORDERS, *(name for name in ALGORITHMS if name not in ORDERS))),
            default=default_order,
            help="Ordering guarantee or algorithm. Writers and readers must use the same one.",
        ),
        click.option(
            "--lifetime-ms",
            type=float,
            metavar="Δ",
            help="Drop messages older than this many milliseconds. Default: "
            f"{DELTA_CAUSAL_LIFETIME_MS} for delta-causal, otherwise no limit.",
        ),
        click.option(
            "--domain",
            default="",
            show_default=False,
            metavar="NAME",
            help="Ordering domain, as Fifo(domain=NAME) in Python: topics with the same order and "
            "NAME are ordered together. To select peers, use --discovery-domain.",
        ),
        click.option(
            "--group",
            metavar="NAME",
            help="Group name for selective-total; must match the relay's --group.  [default: "
            f"{DEFAULT_GROUP}]",
        ),
        click.option(
            "--relay",
            metavar="HOST:PORT",
            help="Relay address for selective-total with a static --member list.",
        ),
    )

    def add(function: Callable[..., None]) -> Callable[..., None]:
        @functools.wraps(function)
        def command(**given: Any) -> None:
            given["gateways"] = taken(GatewayOptions, given)
            given["zookeeper_access"] = taken(ZookeeperOptions, given)
            joining = taken(Joining, given)
            function(joining, **given)

        return options(command)

    return add
