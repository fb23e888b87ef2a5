"""`orderwire cluster recover`: rebuild ZooKeeper's metadata from the brokers' disks."""

import asyncio
import os
import shutil
import tempfile
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

import click
import msgspec

from orderwire.base import OrderwireError, parsed
from orderwire.base.files import write_atomically
from orderwire.base.text import decode_text
from orderwire.broker.cluster.recovery import recover
from orderwire.broker.cluster.recovery_files import StoppedDirectory
from orderwire.broker.coordination.layout import BROKER_ID_MAX, CONFIG, REPLICAS_MAX, USERS
from orderwire.broker.coordination.recovery import RecoveryRefused
from orderwire.broker.coordination.recovery_plan import DirectorySummary, RecoveryPlan
from orderwire.broker.storage.files import lock_directory
from orderwire.cli.options.declaring import json_option
from orderwire.cli.options.pairs import pairs
from orderwire.cli.options.protection import FILE
from orderwire.cli.options.zookeeper import ZookeeperOptions, ensemble_option, zookeeper_options
from orderwire.cli.shell.errors import reported_as
from orderwire.cli.shell.help import SectionedCommand
from orderwire.cli.shell.output import emit, emit_json, progress
from orderwire.net.zookeeper.client import ZookeeperClient
from orderwire.net.zookeeper.server import managed_zookeeper

_NODE_ID = click.IntRange(0, BROKER_ID_MAX)


@click.command(
    "recover",
    epilog="Example:  orderwire cluster recover --data my-cluster --dry-run",
    cls=SectionedCommand,
    sections={"Connection": "--zookeeper"},
)
@click.option(
    "--data",
    multiple=True,
    type=click.Path(path_type=Path, exists=True, file_okay=False),
    help="A broker's data directory (repeat for each broker), or a `cluster up` folder.",
)
@ensemble_option("The ensemble to write to. Default: the ZooKeeper in the `cluster up` folder.")
@zookeeper_options
@click.option("--dry-run", is_flag=True, help="Print the plan and change nothing.")
@click.option(
    "--export",
    type=click.Path(path_type=Path, dir_okay=False),
    help="Only write a summary of --data to this new file. It contains SCRAM credentials.",
)
@click.option("--summary", multiple=True, type=FILE, help="An --export file from another host.")
@click.option(
    "--node-id",
    multiple=True,
    type=_NODE_ID,
    help="The id of each --data directory, in order, if they do not record it.",
)
@click.option(
    "--lost-broker",
    multiple=True,
    type=_NODE_ID,
    help="Continue without this broker's directory. Records that only it held are lost.",
)
@click.option("--topic-name", multiple=True, metavar="ID=NAME", help="Name a recovered topic.")
@click.option(
    "--replication",
    default=3,
    type=click.IntRange(1, REPLICAS_MAX),
    help="Replication factor that a standalone broker's topics reach as more brokers join.",
)
@json_option("Print the plan as JSON.")
def command(
    data: tuple[Path, ...],
    zookeeper: str | None,
    dry_run: bool,
    export: Path | None,
    summary: tuple[Path, ...],
    node_id: tuple[int, ...],
    lost_broker: tuple[int, ...],
    topic_name: tuple[str, ...],
    replication: int,
    as_json: bool,
    **access: Path | None,
) -> None:
    """Rebuild ZooKeeper's metadata from the brokers' disks.

    Use this when ZooKeeper has lost its data or was restored from a backup. Stop all brokers and
    pass every broker's directory. Topics, settings, users and ACLs are restored; records and group
    offsets stay in place.

    Given a standalone broker's directory, this makes it the first member of a new cluster.
    """
    paths = [path for folder in data for path in _directories(folder)]
    if not paths and (export or not summary):
        raise click.UsageError(
            "pass --data with a broker's data directory or a `cluster up` folder"
        )
    if len(node_id) not in (0, len(paths)):
        raise click.UsageError(f"{len(node_id)} --node-id for {len(paths)} data directories")
    if export is None and zookeeper is None and (len(data) != 1 or data[0] in paths):
        raise click.UsageError("pass --zookeeper, unless --data is one `cluster up` folder")
    if export is not None and (export.exists() or dry_run):
        raise click.UsageError(f"--export {export} must be a new file, and excludes --dry-run")
    names = pairs(topic_name, "--topic-name")

    async def run(address: str) -> RecoveryPlan:
        async with ZookeeperClient(address, access=ZookeeperOptions(**access).access()) as client:
            return await recover(
                client, local, exported, names=names, lost_brokers=lost_broker, dry_run=dry_run
            )

    with reported_as(click.ClickException, OrderwireError, OSError), ExitStack() as stack:
        local = []
        for index, path in enumerate(paths):
            stack.callback(os.close, lock_directory(path))
            local.append(StoppedDirectory(path, node_id[index] if node_id else None, replication))
        if export is not None:
            _export(local, export)
            return
        exported = [each for file in summary for each in _read_summary(file)]
        address = zookeeper or _start_zookeeper(stack, data[0] / "zookeeper", dry_run=dry_run)
        plan = asyncio.run(run(address))
    plan.warnings.extend(
        f"{each.path} becomes a cluster member: start it with --zookeeper, --node-id"
        f" {each.summary.node_id} and its previous security and --topic-config options"
        for each in local
        if each.standalone
    )
    _report(plan, dry_run=dry_run, as_json=as_json)


def _directories(folder: Path) -> list[Path]:
    files = [*folder.glob("broker.json")] or sorted(folder.glob("broker-*/broker.json"))
    if not files:
        raise click.UsageError(
            f"--data {folder} has no broker.json; expected a broker's data directory or a"
            " `cluster up` folder"
        )
    return [file.parent for file in files]


def _export(local: Sequence[StoppedDirectory], file: Path) -> None:
    for each in local:
        if each.standalone or each.unreplicated:
            raise RecoveryRefused(
                f"{each.path} holds a standalone broker's data, which is converted in place;"
                " run the recovery on this host instead of using --export"
            )
    data = msgspec.json.encode([each.summary for each in local])
    write_atomically(file, data, sync=True, mode=0o600)
    progress(f"wrote {file}; keep the broker stopped, and pass the file with --summary")


def _read_summary(file: Path) -> list[DirectorySummary]:
    decode = msgspec.json.Decoder(list[DirectorySummary]).decode
    data = decode_text(file.read_bytes(), str(file), RecoveryRefused).encode()
    return parsed(decode, data, f"{file} is not an --export file", RecoveryRefused)


def _start_zookeeper(stack: ExitStack, folder: Path, *, dry_run: bool) -> str:
    if dry_run:  # A server writes to its folder even if clients only read.
        copy = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="orderwire-recover-")))
        if folder.exists():
            shutil.copytree(folder, copy / folder.name)
        folder = copy / folder.name
    else:
        progress(f"writing to the ZooKeeper in {folder}")
    return stack.enter_context(managed_zookeeper(folder)).address


def _report(plan: RecoveryPlan, *, dry_run: bool, as_json: bool) -> None:
    metadata = plan.metadata
    topics = sorted(metadata.topics.items(), key=lambda each: each[1].name)
    users = sum(path.startswith(f"{USERS}/") for path in metadata.security)
    has_acls = metadata.security.get(f"{CONFIG}/acls", b"[]") != b"[]"
    for warning in plan.warnings:
        progress(f"warning: {warning}")
    if as_json:
        described = [
            {
                "name": topic.name,
                "topic_id": key,
                "configs": topic.configs,
                "offsets": plan.records[key],
                "partitions": [
                    {"replicas": topic.replicas[index], "isr": state.isr, "epoch": state.epoch}
                    for index, state in metadata.partitions[key].items()
                ],
            }
            for key, topic in topics
        ]
        emit_json(
            {
                "dry_run": dry_run,
                "cluster_id": metadata.cluster_id,
                "topics": described,
                "users": users,
                "has_acls": has_acls,
                "warnings": plan.warnings,
            }
        )
        return
    emit(f"cluster {metadata.cluster_id}; users: {users}; ACLs: {'yes' if has_acls else 'none'}")
    emit(f"{'TOPIC ID':32}  PARTITIONS  {'OFFSETS':>12}  NAME")
    for key, topic in topics:
        emit(f"{key}  {topic.partitions:10}  {plan.records[key]:12}  {topic.name}")
    if dry_run:
        emit("Nothing was changed. Run again without --dry-run to write this metadata.")
    else:
        emit("The metadata is rebuilt. Start the brokers.")
