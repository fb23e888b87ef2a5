"""`orderwire cluster rebalance` and `orderwire cluster decommission`."""

import asyncio
import functools
from collections.abc import Awaitable, Callable
from typing import Any

import click

from orderwire.broker.coordination.balance import TooFewBrokers
from orderwire.broker.coordination.layout import BROKER_ID_MAX
from orderwire.cli.cluster.plan import ReassignmentPlan, RunOptions
from orderwire.cli.options.address import address_option
from orderwire.cli.options.declaring import json_option, taken
from orderwire.cli.options.hosts import host_data_option, metadata_of
from orderwire.cli.options.zookeeper import ZookeeperOptions, ensemble_option, zookeeper_options
from orderwire.cli.shell.errors import reported_as
from orderwire.cli.shell.help import SectionedCommand
from orderwire.cli.shell.output import EXIT_GOOD, emit, emit_json
from orderwire.cli.shell.running import run_until_stopped
from orderwire.net.zookeeper.client import ZookeeperClient


def _planning(work: Callable[..., Awaitable[int]]) -> Callable[..., None]:
    """Add the common options, and call `work` with an empty plan for the cluster."""

    @address_option(
        any_brokers=False, help="Address of `orderwire up` on this host; used without --zookeeper."
    )
    @ensemble_option()
    @zookeeper_options
    @host_data_option
    @click.option("--dry-run", is_flag=True, help="Print the plan and change nothing.")
    @click.option("--no-wait", is_flag=True, help="Exit once the moves have started.")
    @click.option(
        "--timeout-s",
        type=click.FloatRange(0, min_open=True),
        help="Stop waiting after this many seconds and exit with status 1. The moves continue.",
    )
    @json_option("Print the result as JSON.")
    @functools.wraps(work)
    def command(address: str | None, zookeeper: str | None, **options: Any) -> None:
        run = taken(RunOptions, options)
        secrets = taken(ZookeeperOptions, options)

        async def connected(stop: asyncio.Event) -> int:
            ensemble = zookeeper or await _ensemble_of(address)
            async with ZookeeperClient(ensemble, access=secrets.access()) as client:
                with reported_as(click.ClickException, TooFewBrokers):
                    plan = ReassignmentPlan(client, run, stop)
                    await plan.load()
                    return await work(plan, **options)

        run_until_stopped(connected)

    return command


async def _ensemble_of(address: str | None) -> str:
    if address is None:
        raise click.UsageError("pass --zookeeper or --address")
    ensemble = await metadata_of(address)
    if ensemble is None:
        raise click.ClickException(f"{address} has one broker, so there are no replicas to move")
    return ensemble


@click.command(
    epilog="Example:  orderwire cluster rebalance --zookeeper 127.0.0.1:2181 --dry-run",
    cls=SectionedCommand,
    sections={"Connection": "--address --zookeeper"},
)
@_planning
async def rebalance(plan: ReassignmentPlan) -> int:
    """Even out replicas and leaders over the live brokers.

    Spreads each partition over racks and moves as few replicas as it can, while clients continue.
    Run it again to resume waiting.
    """
    if offline := sorted(plan.holders - plan.live.keys() - plan.decommissioned):
        raise click.ClickException(
            f"broker {offline[0]} holds replicas but is offline; start it, or retire it with"
            f" `orderwire cluster decommission {offline[0]}`"
        )
    placement = plan.placement()
    placement.evacuate(plan.decommissioned)
    placement.rebalance()
    return await plan.run(placement)


@click.command(
    epilog="Example:  orderwire cluster decommission 3 --zookeeper 127.0.0.1:2181",
    cls=SectionedCommand,
    sections={"Connection": "--address --zookeeper"},
)
@click.argument("broker", metavar="ID", type=click.IntRange(0, BROKER_ID_MAX))
@click.option("--undo", is_flag=True, help="Let the broker get new replicas again.")
@_planning
async def decommission(plan: ReassignmentPlan, broker: int, undo: bool) -> int:
    """Move all replicas off a live or dead broker, and keep new ones off it.

    Changes nothing if too few brokers would remain or records would be lost. Run it again to resume
    waiting.
    """
    members = await plan.assignments.members()
    if broker not in {*plan.live, *plan.holders, *plan.decommissioned, *members}:
        raise click.ClickException(
            f"broker {broker} has never joined this cluster; live brokers are {list(plan.live)}"
        )
    if undo:
        if not plan.options.dry_run:
            await plan.assignments.recommission(broker)
        if plan.options.as_json:
            emit_json({"broker": broker, "decommissioned": False, "dry_run": plan.options.dry_run})
        elif plan.options.dry_run:
            emit(f"broker {broker} would be allowed to get replicas again")
        else:
            emit(f"broker {broker} may get replicas again; run `orderwire cluster rebalance`")
        return EXIT_GOOD
    plan.decommissioned.add(broker)
    if not plan.live.keys() - plan.decommissioned:
        raise click.ClickException(f"no live broker would remain without broker {broker}")
    placement = plan.placement()
    placement.evacuate([broker])
    return await plan.run(placement, retiring=broker)
