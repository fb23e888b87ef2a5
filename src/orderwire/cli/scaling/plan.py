"""Check, print and start a set of reassignments, and wait for them."""

import asyncio
import contextlib
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

import click
import msgspec

from orderwire.aio.cluster.status import find_brokers
from orderwire.aio.cluster.zookeeper_assignments import Assignments
from orderwire.aio.zookeeper.client import ZookeeperClient
from orderwire.aio.zookeeper.errors import NoZnode, ZookeeperUnavailable
from orderwire.aio.zookeeper.folder import READ_AT_ONCE
from orderwire.broker.coordination.balance import Key, Placement
from orderwire.broker.coordination.layout import OUTDATED_BELOW, BrokerData
from orderwire.broker.metadata.topic_config import needs_upgrade
from orderwire.broker.metadata.topics import Topic
from orderwire.broker.replication.view import BrokerId
from orderwire.cli.output import EXIT_FAILED, EXIT_GOOD, emit, emit_json, progress

_POLL_S = 0.5
_REMIND_S = 10.0
"""How often a wait without progress names what it waits for."""


class RunOptions(msgspec.Struct, frozen=True, kw_only=True):
    """The options that `rebalance` and `decommission` share."""

    dry_run: bool
    no_wait: bool
    timeout_s: float | None
    as_json: bool


class Plan:
    """The cluster as it was read at the start of a command."""

    live: dict[int, BrokerData]
    topics: dict[str, Topic]
    decommissioned: set[int]
    outdated: set[int]

    def __init__(self, client: ZookeeperClient, options: RunOptions, stop: asyncio.Event) -> None:
        self.assignments = Assignments(client)
        self.options = options
        self._client = client
        self._stop = stop

    @classmethod
    async def read(
        cls, client: ZookeeperClient, options: RunOptions, stop: asyncio.Event
    ) -> "Plan":
        """Read the cluster. Raises click.ClickException if no broker is running."""
        plan = cls(client, options, stop)
        plan.topics = {topic.name: topic for topic in await plan.assignments.topics()}
        plan.live = await find_brokers(client)
        if not plan.live:
            raise click.ClickException(f"no live broker is registered at {client.ensemble}")
        plan.decommissioned = await plan.assignments.decommissioned()
        plan.outdated = await plan.assignments.outdated() - plan.live.keys()
        plan.outdated |= {each for each, data in plan.live.items() if data.level < OUTDATED_BELOW}
        return plan

    @property
    def holders(self) -> set[int]:
        """The brokers that hold replicas once the moves in progress have finished."""
        topics = self.topics.values()
        return {each for t in topics for index in range(t.partitions) for each in t.target(index)}

    async def former(self) -> set[int]:
        """Return the brokers that are known to have been members."""
        return await self.assignments.members() | self.outdated

    def require_upgraded(self) -> None:
        """Refuse during a rolling upgrade."""
        if self.outdated:
            message = needs_upgrade("moving replicas").message
            raise click.ClickException(f"{message}; upgrade brokers {sorted(self.outdated)}")

    def placement(self) -> Placement:
        """Return the current assignment, with the brokers that may get replicas."""
        racks = {BrokerId(each): data.rack for each, data in self.live.items()}
        eligible = {each: rack for each, rack in racks.items() if each not in self.decommissioned}
        return Placement(self.topics.values(), eligible)

    async def run(self, placement: Placement, retiring: int | None = None) -> int:
        """Carry out a placement as the options say, and return the exit status."""
        options, targets = self.options, placement.changes()
        await self._require_leaders(list(targets))
        result = self._describe(placement, targets)
        if not options.as_json:
            _print_plan(result, detailed=options.dry_run)
        problem = None
        if not options.dry_run:
            if retiring is not None:
                await self.assignments.decommission(retiring)
            await self._start(targets)
            if not options.no_wait:
                problem = await self._wait(targets, retiring)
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

    async def _require_leaders(self, keys: Sequence[Key]) -> None:
        """Refuse to move a partition whose committed records are on no live broker."""

        async def offline_isr(key: Key) -> str | None:
            with contextlib.suppress(NoZnode):  # The topic is being deleted.
                isr = await self.assignments.isr(*key)
                if self.live.keys().isdisjoint(isr):
                    return f"{key[0]}-{key[1]} (in sync on brokers {list(isr)})"
            return None

        offline: list[str] = []
        for start in range(0, len(keys), READ_AT_ONCE):
            some = keys[start : start + READ_AT_ONCE]
            offline += filter(None, await asyncio.gather(*map(offline_isr, some)))
        if offline:
            more = f" and {len(offline) - 1} more" if offline[1:] else ""
            raise click.ClickException(
                f"records would be lost: no in-sync replica of {offline[0]}{more} is online. Start"
                " such a broker, or accept the loss by an unclean leader election or by deleting"
                " the topic"
            )

    def _describe(
        self, placement: Placement, targets: Mapping[Key, Sequence[int]]
    ) -> dict[str, Any]:
        before = {key: self.topics[key[0]].target(key[1]) for key in placement.replicas}
        both: tuple[Mapping[Key, Sequence[int]], ...] = (before, placement.replicas)
        held = [Counter(each for row in rows.values() for each in row) for rows in both]
        led = [Counter(row[0] for row in rows.values()) for rows in both]
        return {
            "moves": [
                {"topic": key[0], "partition": key[1], "from": before[key], "to": target}
                for key, target in targets.items()
            ],
            "replicas_copied": sum(len({*new} - {*before[key]}) for key, new in targets.items()),
            "brokers": [
                {
                    "id": broker,
                    "rack": self.live[broker].rack if broker in self.live else None,
                    "live": broker in self.live,
                    "decommissioned": broker in self.decommissioned,
                    "replicas_before": held[0][broker],
                    "replicas_after": held[1][broker],
                    "leaders_before": led[0][broker],
                    "leaders_after": led[1][broker],
                }
                for broker in sorted({*self.live, *held[0]})
            ],
        }

    async def _start(self, targets: Mapping[Key, Sequence[int]]) -> None:
        by_topic: dict[str, dict[int, Sequence[int]]] = {}
        for (name, index), target in targets.items():
            by_topic.setdefault(name, {})[index] = target
        for name, some in by_topic.items():
            if not await self.assignments.start(self.topics[name], some):
                raise click.ClickException(
                    f"topic {name} was reassigned by another client; run this command again"
                )

    async def _wait(self, targets: Mapping[Key, Sequence[int]], retiring: int | None) -> str | None:
        """Wait for our moves and earlier ones. Returns the problem, if there is one."""
        pending = {(name, index) for name, t in self.topics.items() for index in t.moves}
        pending = {
            key for key in pending if retiring in (None, *self.topics[key[0]].replicas[key[1]])
        }
        pending.update(targets)
        total, timeout_s = len(pending), self.options.timeout_s
        started = reported = time.monotonic()
        while pending:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._stop.wait(), _POLL_S)
            now = time.monotonic()
            if self._stop.is_set() or (timeout_s is not None and now - started > timeout_s):
                return f"stopped waiting; {len(pending)} moves continue in the background"
            with contextlib.suppress(ZookeeperUnavailable):  # The moves survive an outage.
                topics = await self.assignments.topics(list({name for name, _ in pending}))
                moving = {(t.name, index): t for t in topics for index in t.moves}
                if not pending <= moving.keys():
                    pending &= moving.keys()
                    progress(f"{total - len(pending)} of {total} partitions moved")
                    reported = now
                elif now - reported >= _REMIND_S:
                    await self._remind(moving[min(pending)], min(pending)[1], len(pending))
                    reported = now
        for topic in await self.assignments.topics():
            for index, members in enumerate(topic.replicas):
                if retiring in members or members != targets.get((topic.name, index), members):
                    return (
                        f"{topic.name}-{index} was created or reassigned meanwhile and is on"
                        f" brokers {list(members)}; run this command again"
                    )
        return None

    async def _remind(self, topic: Topic, index: int, count: int) -> None:
        with contextlib.suppress(NoZnode):
            isr, live = (
                await self.assignments.isr(topic.name, index),
                await find_brokers(self._client),
            )
            offline = sorted(set(topic.target(index)) - live.keys())
            progress(
                f"waiting for {count} partitions, such as {topic.name}-{index}: in sync on"
                f" {list(isr)}, moving to {list(topic.target(index))}"
                + (f"; brokers {offline} are offline" if offline else "")
            )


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
