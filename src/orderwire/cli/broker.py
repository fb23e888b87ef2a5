"""`orderwire broker`: one broker for any client of the Kafka protocol."""

import asyncio
import gc
import signal
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import click
import msgspec

from orderwire.base import NS_PER_MS, NS_PER_S
from orderwire.base.errors import LocalProtocolError, OrderwireError
from orderwire.broker.consumer_groups.group_model import GroupSettings
from orderwire.broker.coordination.layout import REPLICAS_MAX
from orderwire.broker.flush import Flush
from orderwire.broker.health import offline_partitions
from orderwire.broker.metadata.topic_config import check_configs
from orderwire.broker.metadata.topics import TopicSettings
from orderwire.broker.server.cluster_member import ClusterJoining
from orderwire.broker.server.limits import BrokerLimits
from orderwire.broker.server.metrics import BrokerMetrics
from orderwire.broker.server.server import BrokerServer
from orderwire.broker.settings import BrokerSettings
from orderwire.broker.transactions.model import TransactionSettings
from orderwire.cli.options.broker_security import SecurityOptions, security_options
from orderwire.cli.options.cluster import MemberOptions, member_options
from orderwire.cli.options.declaring import Decorator, json_option, taken
from orderwire.cli.options.listeners import LISTENER_OPTION, Settings, listeners_of, parse_address
from orderwire.cli.options.pairs import pairs
from orderwire.cli.options.server import is_monitored, monitor, server_command
from orderwire.cli.shell.errors import reported_as
from orderwire.cli.shell.help import OWN
from orderwire.cli.shell.output import EXIT_FAILED, emit, emit_json, progress
from orderwire.cli.shell.running import END_WITH_INPUT, end_with_input
from orderwire.net.addresses import is_loopback, join_address
from orderwire.net.monitoring.families import MetricSource

_GROUPS = GroupSettings()
_NS_PER_MINUTE = 60 * NS_PER_S
_RACK_CHARACTERS_MAX = 255


def _milliseconds(name: str, default: int, help: str, most: int = (1 << 31) - 1) -> Decorator:
    limits = click.IntRange(1, most)
    return click.option(name, default=default, type=limits, help=help)


def _check_rack(context: click.Context, option: click.Parameter, rack: str | None) -> str | None:
    if rack is not None and not (0 < len(rack) <= _RACK_CHARACTERS_MAX and rack.isprintable()):
        raise click.BadParameter(f"{rack[:40]!r}; expected 1 to {_RACK_CHARACTERS_MAX} characters")
    return rack


@server_command(
    "broker",
    epilog="Example:  orderwire broker --data /var/lib/orderwire --listen 127.0.0.1:9092",
    sections={
        OWN: "--listen --advertise --partitions",
        "Cluster": "--zookeeper --node-id --replication --rack --one-replica-per-rack "
        "--internal-listen --internal-advertise --session-ms --preferred-after-s",
        "Monitoring and tracing": "--history-*",
        "Expert: limits and tuning": "--limit --scrub-bytes-per-s --cleaner-* "
        "--rebalance-delay-ms --group* --transaction* --loop",
    },
)
@click.option(
    "--data",
    required=True,
    type=click.Path(path_type=Path, file_okay=False),
    help="Data directory for logs and metadata.",
)
@click.option(
    "--listen",
    default="127.0.0.1:9092",
    help="Address of the client listener. Port 0 picks a free port.",
)
@click.option(
    "--advertise",
    help="HOST:PORT advertised to clients. Default: the listener's address; for 0.0.0.0 or ::, an"
    " address of this machine.",
)
@LISTENER_OPTION
@click.option(
    "--node-id",
    default=1,
    type=click.IntRange(0, (1 << 31) - 1),
    help="Broker id, unique within a cluster.",
)
@click.option(
    "--rack",
    callback=_check_rack,
    help="Rack or availability zone. The replicas of a new partition are spread over racks.",
)
@click.option(
    "--one-replica-per-rack",
    is_flag=True,
    help="While a rack is down, create partitions with fewer replicas instead of two in one rack.",
)
@click.option(
    "--flush",
    default=Flush.GROUP.value,
    type=click.Choice([flush.value for flush in Flush]),
    help="When a produce is acknowledged: once in the page cache (none), after an fsync shared "
    "with concurrent requests (group), or after its own fsync (message).",
)
@click.option(
    "--scrub-bytes-per-s",
    default=4 << 20,
    type=click.IntRange(0, 1 << 40),
    help="Read rate of the background scan for corruption; 0 disables it.",
)
@click.option(
    "--cleaner-interval-ms",
    default=BrokerSettings().cleaner_interval_ns // 1_000_000,
    type=click.IntRange(1, 86_400_000),
    help="How often the log cleaner looks for partitions to compact.",
)
@click.option(
    "--cleaner-keys",
    default=BrokerSettings().cleaner_keys_max,
    type=click.IntRange(1),
    help="Distinct keys in one compaction pass; each takes about 21 bytes of memory.",
)
@click.option(
    "--partitions",
    default=1,
    type=click.IntRange(1, TopicSettings().partitions_max),
    help="Default number of partitions per topic.",
)
@click.option(
    "--replication",
    default=3,
    type=click.IntRange(1, REPLICAS_MAX),
    help="Default replication factor in a cluster. Missing replicas are added as brokers join.",
)
@click.option(
    "--preferred-after-s",
    default=30,
    type=click.IntRange(0),
    help="Return leadership to the preferred replica after this many seconds in the ISR; 0 "
    "disables it.",
)
@click.option(
    "--auto-create/--no-auto-create",
    default=True,
    help="Create unknown topics on first use.",
)
@click.option(
    "--rebalance-delay-ms",
    default=300,
    type=click.IntRange(0),
    help="Time to wait for more members before an empty group's first rebalance.",
)
@click.option(
    "--topic-config", multiple=True, metavar="KEY=VALUE", help="Default topic setting. Repeatable."
)
@click.option(
    "--limit",
    multiple=True,
    metavar="NAME=N",
    help="Resource limit, e.g. connections_max=100. Repeatable.",
)
@click.option(
    "--groups-max",
    default=_GROUPS.groups_max,
    type=click.IntRange(1),
    help="Maximum number of consumer groups per coordinator.",
)
@click.option(
    "--offsets-retention-minutes",
    default=_GROUPS.offsets_retention_ns // _NS_PER_MINUTE,
    type=click.IntRange(1, (1 << 31) - 1),
    help="Time for which a group without members keeps its offsets. Positions never expire.",
)
@_milliseconds(
    "--group-min-session-timeout-ms",
    _GROUPS.session_timeout_min_ns // NS_PER_MS,
    "Shortest session.timeout.ms that a member of a classic group may request.",
    most=_GROUPS.session_timeout_max_ns // NS_PER_MS,
)
@_milliseconds(
    "--group-consumer-session-timeout-ms",
    _GROUPS.consumer_session_timeout_ns // NS_PER_MS,
    "Session timeout of members with group.protocol=consumer.",
)
@_milliseconds(
    "--group-consumer-heartbeat-interval-ms",
    _GROUPS.consumer_heartbeat_interval_ns // NS_PER_MS,
    "Heartbeat interval of members with group.protocol=consumer.",
)
@_milliseconds(
    "--transaction-max-timeout-ms",
    TransactionSettings().timeout_max_ms,
    "Longest transaction.timeout.ms that a producer may request.",
)
@_milliseconds(
    "--transactional-id-expiration-ms",
    TransactionSettings().id_expiration_ms,
    "Time after which an unused transactional id is forgotten.",
)
@member_options
@security_options
@click.option(
    "--insecure",
    is_flag=True,
    help="Allow non-loopback listeners without encryption and authentication, and SASL PLAIN "
    "without TLS.",
)
@click.option(
    "--loop",
    default="auto",
    show_default=False,
    type=click.Choice(["auto", "asyncio", "uvloop"]),
    help="Event loop; auto uses uvloop if it is installed.",
)
@END_WITH_INPUT
@click.option("--deployment-ports", default="", hidden=True, help="Set by `orderwire up`.")
@json_option("Print the address as JSON once listening.")
def command(
    data: Path,
    listen: str,
    advertise: str | None,
    node_id: int,
    flush: str,
    scrub_bytes_per_s: int,
    cleaner_interval_ms: int,
    cleaner_keys: int,
    partitions: int,
    replication: int,
    preferred_after_s: int,
    auto_create: bool,
    rebalance_delay_ms: int,
    topic_config: tuple[str, ...],
    limit: tuple[str, ...],
    insecure: bool,
    loop: str,
    as_json: bool,
    groups_max: int = _GROUPS.groups_max,
    listener: tuple[Settings, ...] = (),
    rack: str | None = None,
    deployment_ports: str = "",
    one_replica_per_rack: bool = False,
    **member: Any,
) -> None:
    """Run a Kafka-protocol broker.

    The broker stores its topics under --data and runs until SIGINT or SIGTERM.
    """
    host, port = parse_address(listen, "--listen")
    secured = taken(SecurityOptions, member)
    if not insecure and not is_loopback(host) and not secured.is_protected:
        raise click.UsageError(
            f"--listen {listen} is reachable from other machines without both encryption and "
            "authentication; listen on 127.0.0.1, pass --tls-cert, --tls-key and --sasl, or pass "
            "--insecure"
        )
    listeners = listeners_of(listener, insecure=insecure)
    security = secured.settings(
        sasl_elsewhere=any(one.mechanisms for one in listeners), insecure=insecure
    )
    users = secured.accounts()
    defaults = pairs(topic_config, "--topic-config")
    refusal = check_configs(defaults)
    if refusal is not None:
        raise click.UsageError(f"--topic-config: {refusal.message}")
    with reported_as(click.UsageError, LocalProtocolError, ValueError):
        joined = taken(MemberOptions, member).joined(insecure=insecure)
        tls = secured.tls()
        groups = GroupSettings(
            initial_rebalance_delay_ns=rebalance_delay_ms * NS_PER_MS,
            groups_max=groups_max,
            offsets_retention_ns=member["offsets_retention_minutes"] * _NS_PER_MINUTE,
            session_timeout_min_ns=member["group_min_session_timeout_ms"] * NS_PER_MS,
            consumer_session_timeout_ns=member["group_consumer_session_timeout_ms"] * NS_PER_MS,
            consumer_heartbeat_interval_ns=member["group_consumer_heartbeat_interval_ms"]
            * NS_PER_MS,
        )
    allow_single_member = "min.insync.replicas" not in defaults
    if joined is not None:
        defaults.setdefault("min.insync.replicas", "2")
    settings = BrokerSettings(
        node_id=node_id,
        rack=rack,
        one_replica_per_rack=one_replica_per_rack,
        flush=Flush(flush),
        scrub_bytes_per_s=scrub_bytes_per_s,
        cleaner_interval_ns=cleaner_interval_ms * 1_000_000,
        cleaner_keys_max=cleaner_keys,
        topics=TopicSettings(
            auto_create=auto_create, default_partitions=partitions, configs=defaults
        ),
        replication=replication,
        allow_single_member=allow_single_member,
        preferred_after_ns=preferred_after_s * NS_PER_S,
        groups=groups,
        transactions=TransactionSettings(
            timeout_max_ms=member["transaction_max_timeout_ms"],
            id_expiration_ms=member["transactional_id_expiration_ms"],
        ),
    )
    with reported_as(click.UsageError, msgspec.ValidationError, prefix="--limit: "):
        limits = msgspec.convert(pairs(limit, "--limit"), BrokerLimits, strict=False)
    told = None if advertise is None else parse_address(advertise, "--advertise")

    async def run() -> int:
        server = await BrokerServer.start(
            data,
            host,
            port,
            settings=settings,
            limits=limits,
            advertise=told,
            cluster=None if joined is None else ClusterJoining(joined, node_id),
            security=security,
            tls=tls,
            listeners=listeners,
            users=users,
        )
        server.deployment_ports = deployment_ports.encode()
        stop = asyncio.Event()
        end_with_input(server.loop, stop)
        for number in (signal.SIGINT, signal.SIGTERM):
            server.loop.add_signal_handler(number, stop.set)
        server.failed.add_done_callback(lambda _: stop.set())
        address = join_address(*server.address)
        named = {name: join_address(*bound) for name, bound in server.addresses.items()}
        listening: dict[str, Any] = {"listen": address, "listeners": named}
        if is_monitored():
            metrics = BrokerMetrics(server, data)
            listening |= monitor(
                MetricSource(metrics.metrics, metrics.unready, blocked=metrics.blocked), stop
            )
        if as_json:
            if server.host is not None:
                listening["internal"] = join_address(*server.host.links.address)
            else:
                listening["offline"] = list(offline_partitions(server.broker))
            if server.security_warnings:
                listening["warnings"] = server.security_warnings
            emit_json(listening)
            if deployment_ports:  # `orderwire up` reads on, and shows these on its own output
                server.broker.disk_usage.report_to(lambda text: emit_json({"warning": text}))
        else:
            emit(f"listening on {address}")
            for name, bound in named.items():
                emit(f"listener {name} on {bound}")
        await stop.wait()
        failed = server.failed.result() if server.failed.done() else None
        await server.close()
        if failed is not None:
            progress(str(failed))
            return EXIT_FAILED
        return 0

    # A request needs the GIL several times, and each time waits for the worker threads.
    sys.setswitchinterval(0.00025)
    gc.freeze()  # a full collection blocks the event loop; spare it the imported modules
    gc.set_threshold(2_000, 20, 25)  # and run one only per million new objects
    runner = asyncio.Runner(loop_factory=loop_factory(loop))
    with reported_as(click.ClickException, OrderwireError, OSError), runner:
        sys.exit(runner.run(run()))


def loop_factory(name: str) -> Callable[[], asyncio.AbstractEventLoop] | None:
    """Return uvloop's loop factory, or None if asyncio is chosen or uvloop is not installed."""
    if name == "asyncio":
        return None
    try:
        import uvloop
    except ImportError:
        if name == "uvloop":
            raise click.UsageError("--loop uvloop: uvloop is not installed") from None
        return None
    factory: Callable[[], asyncio.AbstractEventLoop] = uvloop.new_event_loop
    return factory
