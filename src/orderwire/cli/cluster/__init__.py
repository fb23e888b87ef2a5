"""`orderwire cluster`: run a replicated broker cluster and show its status."""

import asyncio
import contextlib
import tempfile
from collections.abc import Awaitable, Mapping
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import click

from orderwire.base import OrderwireError
from orderwire.base.znodes import Malformed
from orderwire.broker.cluster.health import bad_disks, summary, unhealthy
from orderwire.broker.cluster.standalone import query_bad_disks
from orderwire.broker.cluster.status import STATUS_WAIT_S, find_brokers, query_current_status
from orderwire.broker.cluster.zookeeper_assignments import Assignments
from orderwire.broker.coordination.layout import REPLICAS_MAX
from orderwire.broker.replication.settings import Mode
from orderwire.broker.server.history_options import HISTORY_TOPIC
from orderwire.cli.cluster.recovery import command as recover
from orderwire.cli.cluster.rotation import rotate_credentials
from orderwire.cli.cluster.scaling import decommission, rebalance
from orderwire.cli.options.address import address_option
from orderwire.cli.options.cluster import internal_tls_options, session_option
from orderwire.cli.options.declaring import json_option
from orderwire.cli.options.hosts import host_data_option, metadata_of
from orderwire.cli.options.protection import credentials
from orderwire.cli.options.server import is_monitored, monitor, server_command
from orderwire.cli.options.zookeeper import ZookeeperOptions, ensemble_option, zookeeper_options
from orderwire.cli.shell.help import OWN, SectionedCommand
from orderwire.cli.shell.output import EXIT_FAILED, EXIT_GOOD, aligned, emit, emit_json, progress
from orderwire.cli.shell.running import run_until_stopped
from orderwire.cli.zookeeper import heap_option
from orderwire.net.monitoring.children import CHILD_OPTION, ChildMonitor
from orderwire.net.monitoring.families import MetricSource
from orderwire.net.zookeeper.client import ZookeeperClient
from orderwire.records.names import any_name
from orderwire.server.local_cluster import LocalCluster, start_cluster
from orderwire.server.service import ChildError

_LONG_S = 10.0
"""The interval between progress messages during a slow start."""
_HEAD = (
    "TOPIC",
    "PART",
    "MODE",
    "EPOCH",
    "LEADER",
    "ISR",
    "SYNCSTART",
    "SYNCEND",
    "REPLICA LAG",
    "ROUNDS",
    "SEALED",
    "ORPHANS",
    "BROKERS",
)


@click.group(commands=[recover, rebalance, decommission, rotate_credentials])
def command() -> None:
    """Run, inspect and recover a replicated broker cluster."""


@server_command(
    "cluster up",
    epilog="Example:  orderwire cluster up --replicas 3 --mode active-active",
    sections={OWN: "--listen --zookeeper"},
)
@click.option(
    "--replicas",
    default=3,
    type=click.IntRange(1, REPLICAS_MAX),
    help="Number of brokers.",
)
@click.option(
    "--replication",
    default=3,
    type=click.IntRange(1, REPLICAS_MAX),
    help="Default replication factor, capped at the number of brokers.",
)
@click.option(
    "--mode",
    default=Mode.ACTIVE_STANDBY.value,
    type=click.Choice([mode.value for mode in Mode]),
    help="Default replication mode: followers replicate the leader (active-standby), the leader "
    "distributes batches among replicas (active-active), or every replica accepts writes "
    "(active-active-lanes).",
)
@ensemble_option("Use this ZooKeeper ensemble instead of starting a server.")
@click.option(
    "--data",
    type=click.Path(path_type=Path, file_okay=False),
    help="Data directory. Default: a temporary directory, deleted on exit.",
)
@click.option(
    "--listen",
    multiple=True,
    metavar="HOST:PORT",
    help="Client listener address. Repeat for each broker.",
)
@session_option
@click.option(
    "--history",
    is_flag=True,
    help=f"Record replication events in the topic {HISTORY_TOPIC} for auditing.",
)
@click.option(
    "--broker-option",
    multiple=True,
    metavar="OPTION",
    help="Option for every broker, e.g. --flush=none. Repeatable.",
)
@json_option("Print the addresses as JSON once the cluster is ready.")
@heap_option("--zookeeper-heap-mib")
def up(
    replicas: int,
    replication: int,
    mode: str,
    zookeeper: str | None,
    data: Path | None,
    listen: tuple[str, ...],
    session_ms: int,
    history: bool,
    broker_option: tuple[str, ...],
    as_json: bool,
    zookeeper_heap_mib: int,
) -> None:
    """Run a local cluster until SIGINT or SIGTERM.

    Starts ZooKeeper unless --zookeeper is given. A server that exits is restarted.
    """
    if listen and len(listen) != replicas:
        raise click.UsageError(
            f"{len(listen)} --listen for {replicas} replicas; pass one per broker"
        )

    async def work(stop: asyncio.Event) -> int:
        async with contextlib.AsyncExitStack() as stack:
            folder = data or Path(
                stack.enter_context(tempfile.TemporaryDirectory(prefix="orderwire-cluster-"))
            )
            options = [
                f"--session-ms={session_ms}",
                f"--topic-config=orderwire.mode={mode}",
                f"--replication={replication}",
                *([f"--history-topic={HISTORY_TOPIC}"] if history else []),
                *([CHILD_OPTION] if is_monitored() else []),
                *broker_option,
            ]
            start = start_cluster(
                folder,
                replicas,
                options,
                stack,
                listen=listen,
                zookeeper=zookeeper,
                zookeeper_heap_mib=zookeeper_heap_mib,
            )
            if (cluster := await _started(stop, start, folder)) is not None:
                brokers = cluster.brokers
                children = ChildMonitor(
                    lambda: {one.name: one.listening.get("http") for one in brokers}
                )
                http = monitor(MetricSource(children.metrics, children.unready), stop)
                _print_addresses(cluster, http, as_json=as_json)
                await stop.wait()
        return EXIT_GOOD

    run_until_stopped(work)


command.add_command(up)


async def _started(
    stop: asyncio.Event, start: Awaitable[LocalCluster], folder: Path
) -> LocalCluster | None:
    """Wait for the cluster's start. Return None if `stop` interrupts it."""
    starting = asyncio.ensure_future(start)
    stopping = asyncio.ensure_future(stop.wait())
    stopping.add_done_callback(lambda _: starting.cancel())
    try:
        while not (await asyncio.wait([starting], timeout=_LONG_S))[0]:
            progress(f"waiting for the brokers to start; see {folder}/broker-*.log")
        return None if starting.cancelled() else starting.result()
    except ChildError as error:
        if error.is_usage_error:
            raise click.UsageError(str(error)) from None
        raise
    finally:
        stopping.cancel()


def _print_addresses(cluster: LocalCluster, http: dict[str, str], *, as_json: bool) -> None:
    if as_json:
        brokers = [
            {
                "id": index,
                "listen": one.listening["listen"],
                "internal": one.internal,
                "pid": one.pid,
            }
            for index, one in enumerate(cluster.brokers)
        ]
        emit_json(
            {"bootstrap": cluster.bootstrap, "zookeeper": cluster.zookeeper, "brokers": brokers}
            | http
        )
    else:
        emit(f"bootstrap servers: {cluster.bootstrap}")
        emit(f"ZooKeeper: {cluster.zookeeper}")


@command.command(
    epilog="Example:  orderwire cluster status --zookeeper 127.0.0.1:2181",
    cls=SectionedCommand,
    sections={"Connection": "--address --zookeeper --broker"},
)
@address_option(
    any_brokers=False,
    help="Address of `orderwire up` on this host; used without --zookeeper and --broker.",
)
@ensemble_option()
@zookeeper_options
@click.option(
    "--broker",
    multiple=True,
    metavar="HOST:PORT",
    help="Internal listener of a broker to query. Repeatable.",
)
@internal_tls_options
@host_data_option
@click.option("--topic", multiple=True, help="Show only this topic. Repeatable.")
@click.option(
    "--check",
    is_flag=True,
    help="Print only the summary, and exit with status 1 if a partition is under-replicated or "
    "offline, or a broker's disk is full or hung.",
)
@json_option("Print each broker's status as JSON.")
def status(
    zookeeper: str | None,
    broker: tuple[str, ...],
    internal_cert: Path | None,
    internal_key: Path | None,
    internal_ca: Path | None,
    topic: tuple[str, ...],
    as_json: bool,
    address: str | None = None,
    check: bool = False,
    **access: Path | None,
) -> None:
    """Show each partition's leader, epoch, ISR and replica lag.

    Also shows the synchronisation range (syncStart, syncEnd), rounds, sealed offsets and orphaned
    batches.
    """
    if (broker and zookeeper) or not (broker or zookeeper or address):
        raise click.UsageError("pass either --zookeeper or at least one --broker, or --address")

    async def work(stop: asyncio.Event) -> int:
        tls = credentials(internal_cert, internal_key, internal_ca, options="--internal")
        addresses = list(broker)
        ensemble = zookeeper
        if address and not (broker or zookeeper):
            ensemble = await metadata_of(address)
            if ensemble is None:
                return await _standalone_status(address, check=check, as_json=as_json)
        assigned = {}
        if ensemble is not None:
            granted = ZookeeperOptions(**access).access()
            async with ZookeeperClient(ensemble, access=granted) as client:
                addresses = [one.internal for one in (await find_brokers(client)).values()]
                with suppress(Malformed):  # The brokers report such a znode.
                    assigned = {each.name: each for each in await Assignments(client).topics()}
            if not addresses:
                raise click.ClickException(f"no live broker is registered at {ensemble}")
        asked = [query_current_status(address, assigned, tls) for address in addresses]
        answers = await asyncio.gather(*asked, return_exceptions=True)
        told: list[dict[str, Any]] = []
        for internal, answer in zip(addresses, answers, strict=True):
            if isinstance(answer, OSError | TimeoutError | OrderwireError):
                progress(f"{internal} does not respond: {str(answer) or 'timed out'}")
            elif isinstance(answer, BaseException):
                raise answer
            else:
                told.append(answer)
        found = unhealthy(told, _keep(told, topic))
        disks = bad_disks(told)
        if as_json:
            emit_json({"brokers": told, "bad_disks": disks} | found)
        elif told:
            for line in (*(() if check else lines(told)), summary(found)):
                emit(line)
            _print_disks(disks)
            for report in told:
                if warning := report.get("disk_warning"):
                    progress(f"warning: broker {report['broker']}: {warning}")
        failed = len(told) < len(addresses) or (check and any((*found.values(), disks)))
        return EXIT_FAILED if failed else EXIT_GOOD

    run_until_stopped(work)


async def _standalone_status(address: str, *, check: bool, as_json: bool) -> int:
    progress(f"{address} has one broker and no replicas; see `orderwire topic list`")
    try:
        disks = await asyncio.wait_for(query_bad_disks(address), STATUS_WAIT_S)
    except OSError as error:  # `up` itself responds even while its broker is down
        progress(f"the broker at {address} does not respond: {str(error) or 'timed out'}")
        disks = {}
        is_healthy = False
    else:
        is_healthy = not disks
    if disks is None:
        progress(
            "warning: the disk was not checked, because the broker requires a client "
            "certificate; use its /readyz"
        )
    if as_json:
        emit_json({"brokers": [], "bad_disks": disks or {}} | unhealthy([], ()))
    elif disks:
        _print_disks(disks)
    return EXIT_FAILED if check and not is_healthy else EXIT_GOOD


def _print_disks(disks: Mapping[str, str]) -> None:
    for number, state in disks.items():
        emit(f"broker {number}: the disk is {state}")


def _keep(told: list[dict[str, Any]], names: tuple[str, ...]) -> tuple[str, ...]:
    """Keep only the named topics, if any, and return their Kafka names. Raises ClickException."""
    known = {one["topic"] for answer in told for one in answer["partitions"]}
    known |= {name for answer in told for name, _ in answer.get("offline", ())}
    topics = tuple(any_name(name, known) for name in names)
    missing = [each for each in topics if each not in known]
    if told and missing:
        raise click.ClickException(f"unknown topic {missing[0]!r}")
    for answer in told:
        kept = [one for one in answer["partitions"] if not topics or one["topic"] in topics]
        answer["partitions"] = kept
    return topics


def lines(told: list[dict[str, Any]]) -> list[str]:
    """Format the brokers' statuses with one line per partition, preferring its leader's report.

    Orphans are summed over all brokers. Rounds and sealed offsets are those of the current epoch.
    """
    places: dict[tuple[str, int], dict[int, Mapping[str, Any]]] = {}
    for answer in told:
        for one in answer["partitions"]:
            places.setdefault((one["topic"], one["partition"]), {})[answer["broker"]] = one
    rows = [_HEAD]
    for (topic, index), said in sorted(places.items()):
        newest = max(said.values(), key=lambda one: one.get("epoch", -1))
        original = newest.get("original")
        if original in said:
            newest = said[original]
        committed = newest["high_watermark"]
        rows.append(
            (
                topic,
                str(index),
                newest["mode"],
                str(newest.get("epoch", -1)),
                "-" if original is None else str(original),
                ",".join(map(str, newest.get("isr", ()))),
                str(newest["sync_start"]),
                str(newest["sync_end"]),
                " ".join(
                    f"{broker}:{committed - said[broker]['high_watermark']}"
                    for broker in sorted(said)
                ),
                str(newest.get("rounds", 0)),
                str(newest.get("sealed", 0)),
                str(sum(one.get("orphans", 0) for one in said.values())),
                ",".join(map(str, newest["replicas"])),
            )
        )
    return [
        *aligned(rows),
        *_lost(places),
        *(_scrubbed(answer["broker"], answer["scrub"]) for answer in told if "scrub" in answer),
    ]


def _lost(places: Mapping[tuple[str, int], Mapping[int, Mapping[str, Any]]]) -> list[str]:
    """Describe the corrupt offsets, and the committed records lost, by partition and epoch."""
    found: list[str] = []
    for (topic, index), said in sorted(places.items()):
        found += [
            f"{topic}-{index}: offsets {hole['from']} to {hole['to'] - 1} are {hole['state']} on"
            f" broker {broker}: {hole['reason']}"
            for broker, row in sorted(said.items())
            for hole in row.get("damaged", ())
        ]
        newest = max(said.values(), key=lambda one: one.get("epoch", -1))
        for loss in newest.get("lost", ()):
            said_of = f"lost offsets {loss['from']} … {loss['to'] - 1}, reported in epoch"
            if loss.get("unclean"):
                said_of = (
                    f"lost any committed records from offset {loss['from']} that no replica holds"
                )
                said_of += ", by an unclean election, reported in epoch"
            if loss.get("unclean") or loss["to"] > loss["from"]:
                found.append(f"{topic}-{index}: {said_of} {loss['epoch']}")
    return found


def _scrubbed(broker: int, scrub: Mapping[str, Any]) -> str:
    """Describe a broker's log scrubbing: when the last pass ended, and what was found."""
    ended = "not yet"
    if scrub["ended_ms"] >= 0:
        at = datetime.fromtimestamp(scrub["ended_ms"] / 1_000, UTC)
        ended = at.isoformat(sep=" ", timespec="seconds")
    return (
        f"broker {broker}: last scrub {ended}, {scrub['passes']} passes, {scrub['bytes']} bytes "
        f"read, {scrub['damaged']} corrupt"
    )
