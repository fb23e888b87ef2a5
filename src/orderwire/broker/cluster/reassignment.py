"""Plans partition reassignments, starts them through ZooKeeper, and waits for them."""

import asyncio
import contextlib
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from orderwire.base import LocalProtocolError
from orderwire.broker.cluster.status import find_brokers
from orderwire.broker.cluster.zookeeper_assignments import Assignments
from orderwire.broker.coordination.balance import Key, Placement
from orderwire.broker.coordination.layout import BrokerData
from orderwire.broker.metadata.topics import KafkaTopic
from orderwire.broker.replication.view import BrokerId
from orderwire.net.zookeeper.client import ZookeeperClient
from orderwire.net.zookeeper.errors import NoZnode, ZookeeperUnavailable
from orderwire.net.zookeeper.folder import READ_AT_ONCE

_POLL_S = 0.5
_REMIND_S = 10.0
"""How often a wait without progress names what it waits for."""


class Reassignment:
    """A snapshot of the cluster, taken by `load`, and the moves that are planned from it."""

    refusal: type[Exception] = LocalProtocolError
    """Raised for a move that is unsafe or impossible."""
    live: dict[int, BrokerData]
    topics: dict[str, KafkaTopic]
    decommissioned: set[int]

    def __init__(
        self, client: ZookeeperClient, stop: asyncio.Event, progress: Callable[[str], None]
    ) -> None:
        self.assignments = Assignments(client)
        self._progress = progress
        self._client = client
        self._stop = stop

    async def load(self) -> None:
        """Read the cluster. Refuses if no broker is running."""
        client = self._client
        self.topics = {topic.name: topic for topic in await self.assignments.topics()}
        self.live = await find_brokers(client)
        if not self.live:
            raise self.refusal(f"no live broker is registered at {client.ensemble}")
        self.decommissioned = await self.assignments.decommissioned()

    @property
    def holders(self) -> set[int]:
        """The brokers that hold replicas once the moves in progress have finished."""
        topics = self.topics.values()
        return {each for t in topics for index in range(t.partitions) for each in t.target(index)}

    def placement(self) -> Placement:
        """Return the current assignment, with the brokers that may get replicas."""
        racks = {BrokerId(each): data.rack for each, data in self.live.items()}
        eligible = {each: rack for each, rack in racks.items() if each not in self.decommissioned}
        return Placement(self.topics.values(), eligible)

    async def require_leaders(self, keys: Sequence[Key]) -> None:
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
            raise self.refusal(
                f"records would be lost: no in-sync replica of {offline[0]}{more} is online. Start"
                " such a broker, or accept the loss by an unclean leader election or by deleting"
                " the topic"
            )

    def describe(
        self, placement: Placement, targets: Mapping[Key, Sequence[int]]
    ) -> dict[str, Any]:
        """Return the moves, and each broker's load before and after them, as a JSON object."""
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

    async def start(self, targets: Mapping[Key, Sequence[int]]) -> None:
        """Record the target replicas in ZooKeeper, from where the brokers carry them out."""
        by_topic: dict[str, dict[int, Sequence[int]]] = {}
        for (name, index), target in targets.items():
            by_topic.setdefault(name, {})[index] = target
        for name, some in by_topic.items():
            if not await self.assignments.start(self.topics[name], some):
                raise self.refusal(
                    f"topic {name} was reassigned by another client; run this command again"
                )

    async def wait(
        self, targets: Mapping[Key, Sequence[int]], retiring: int | None, timeout_s: float | None
    ) -> str | None:
        """Wait for our moves and earlier ones. Returns the problem, if there is one."""
        pending = {(name, index) for name, t in self.topics.items() for index in t.moves}
        pending = {
            key for key in pending if retiring in (None, *self.topics[key[0]].replicas[key[1]])
        }
        pending.update(targets)
        total = len(pending)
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
                    self._progress(f"{total - len(pending)} of {total} partitions moved")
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

    async def _remind(self, topic: KafkaTopic, index: int, count: int) -> None:
        with contextlib.suppress(NoZnode):
            isr, live = (
                await self.assignments.isr(topic.name, index),
                await find_brokers(self._client),
            )
            offline = sorted(set(topic.target(index)) - live.keys())
            self._progress(
                f"waiting for {count} partitions, such as {topic.name}-{index}: in sync on"
                f" {list(isr)}, moving to {list(topic.target(index))}"
                + (f"; brokers {offline} are offline" if offline else "")
            )
