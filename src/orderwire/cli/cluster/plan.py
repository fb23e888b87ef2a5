"""Runs a reassignment as the command's options specify, and prints its plan and outcome."""

import asyncio
from collections.abc import Mapping
from typing import Any

import click
import msgspec

from orderwire.broker.cluster.reassignment import Reassignment
from orderwire.broker.coordination.balance import Placement
from orderwire.cli.shell.output import EXIT_FAILED, EXIT_GOOD, emit, emit_json, progress
from orderwire.net.zookeeper.client import ZookeeperClient


class RunOptions(msgspec.Struct, frozen=True, kw_only=True):
    """The options that `rebalance` and `decommission` share."""

    dry_run: bool
    no_wait: bool
    timeout_s: float | None
    as_json: bool


class ReassignmentPlan(Reassignment):
    """A reassignment that reports to the terminal."""

    refusal = click.ClickException

    def __init__(self, client: ZookeeperClient, options: RunOptions, stop: asyncio.Event) -> None:
        super().__init__(client, stop, progress)
        self.options = options

    async def run(self, placement: Placement, retiring: int | None = None) -> int:
        """Carry out a placement as the options say, and return the exit status."""
        options, targets = self.options, placement.changes()
        await self.require_leaders(list(targets))
        result = self.describe(placement, targets)
        if not options.as_json:
            _print_plan(result, detailed=options.dry_run)
        problem = None
        if not options.dry_run:
            if retiring is not None:
                await self.assignments.decommission(retiring)
            await self.start(targets)
            if not options.no_wait:
                problem = await self.wait(targets, retiring, options.timeout_s)
        finished = not (options.dry_run or options.no_wait or problem)
        if problem:
            progress(f"error: {problem}")
        if options.as_json:
            emit_json(result | {"dry_run": options.dry_run, "finished": finished})
        elif finished and retiring is not None:
            stop = "; it can be stopped" if retiring in self.live else ""
            emit(f"broker {retiring} is decommissioned{stop}")
        elif finished:
            emit("the cluster is balanced")
        return EXIT_FAILED if problem else EXIT_GOOD


def _print_plan(plan: Mapping[str, Any], *, detailed: bool) -> None:
    for move in plan["moves"] if detailed else ():
        emit(f"{move['topic']}-{move['partition']}: {list(move['from'])} -> {list(move['to'])}")
    for each in plan["brokers"]:
        notes = [f"rack {each['rack']}"] if each["rack"] else []
        notes += ["offline"] * (not each["live"]) + ["decommissioned"] * each["decommissioned"]
        label = f" ({', '.join(notes)})" if notes else ""
        emit(
            f"broker {each['id']}{label}:"
            f" replicas {each['replicas_before']} -> {each['replicas_after']},"
            f" leaders {each['leaders_before']} -> {each['leaders_after']}"
        )
    emit(f"{len(plan['moves'])} partitions to change, {plan['replicas_copied']} replicas to copy")
