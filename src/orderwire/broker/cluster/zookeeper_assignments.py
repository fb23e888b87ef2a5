"""Read and change a cluster's replica assignments in ZooKeeper, from outside the brokers."""

import asyncio
import contextlib
from collections.abc import Mapping, Sequence

from orderwire.base import LocalProtocolError
from orderwire.broker.cluster.zookeeper_deletion import descendants, is_deleted
from orderwire.broker.cluster.zookeeper_topics import TRANSACTION_BYTES_MAX
from orderwire.broker.coordination import layout
from orderwire.broker.coordination.reassignment import start_moves
from orderwire.broker.metadata.topics import KafkaTopic
from orderwire.net.zookeeper.client import ZookeeperClient
from orderwire.net.zookeeper.errors import BadVersion, NoZnode, ZnodeExists, ZookeeperUnavailable
from orderwire.net.zookeeper.folder import READ_AT_ONCE

_ATTEMPTS_MAX = 16
_TOPIC_BYTES_MAX = TRANSACTION_BYTES_MAX - 1_000
"""Brokers must be able to rewrite the znode, with its path, to finish the moves."""


class Assignments:
    """An admin client for reassignments. Methods raise the client's errors and Malformed."""

    def __init__(self, client: ZookeeperClient) -> None:
        self._client = client

    async def topics(self, names: Sequence[str] | None = None) -> list[KafkaTopic]:
        """Return the named topics that exist, or all topics."""
        await self._client.sync(layout.TOPICS)
        names = sorted(await self._children(layout.TOPICS) if names is None else names)
        found = []
        for start in range(0, len(names), READ_AT_ONCE):
            found += await asyncio.gather(*map(self._topic, names[start : start + READ_AT_ONCE]))
        return [each[0] for each in found if each is not None]

    async def _topic(self, name: str) -> tuple[KafkaTopic, int] | None:
        with contextlib.suppress(NoZnode):
            znode = await self._client.get(layout.topic_path(name))
            topic = layout.decode_topic(name, znode.data)
            if not await is_deleted(self._client, topic):
                return topic, znode.version
        return None

    async def isr(self, name: str, index: int) -> tuple[int, ...]:
        """Return a partition's in-sync replicas."""
        path = layout.PartitionPaths(name, index).isr
        return layout.decode_isr(path, (await self._client.get(path)).data).isr

    async def start(self, planned_for: KafkaTopic, targets: Mapping[int, Sequence[int]]) -> bool:
        """Start moves. Returns False if these partitions were reassigned since the plan."""
        path = layout.topic_path(planned_for.name)
        for _ in range(_ATTEMPTS_MAX):
            found = await self._topic(planned_for.name)
            if found is None or found[0].topic_id != planned_for.topic_id:
                return True
            topic, version = found
            if any(topic.target(index) != planned_for.target(index) for index in targets):
                return False
            data = layout.encode_topic(start_moves(topic, targets))
            if len(data) > _TOPIC_BYTES_MAX:
                raise LocalProtocolError(
                    f"moving {len(targets)} partitions of {topic.name!r} needs {len(data)} bytes of"
                    f" metadata, above the limit of {_TOPIC_BYTES_MAX}; move some of them first"
                    " with kafka-reassign-partitions"
                )
            with contextlib.suppress(BadVersion, NoZnode):
                await self._client.set(path, data, version)
                return True
        raise ZookeeperUnavailable(f"{path} keeps changing; try again")

    async def members(self) -> set[int]:
        """Return the ids of the brokers that have joined and saved a checkpoint."""
        paths = [
            path.rsplit("/", 2) for path in await descendants(self._client, layout.CHECKPOINTS)
        ]
        return {int(node) for folder, _, node in paths if folder == layout.CHECKPOINTS}

    async def decommissioned(self) -> set[int]:
        """Return the brokers that get no new replicas."""
        prefix, names = layout.DECOMMISSIONED, await self._children(layout.CONFIG)
        return {int(name.removeprefix(prefix)) for name in names if name.startswith(prefix)}

    async def decommission(self, broker: int) -> None:
        """Keep new replicas off a broker."""
        with contextlib.suppress(ZnodeExists):
            await self._client.create(_marker(broker))

    async def recommission(self, broker: int) -> None:
        """Let a broker get new replicas again."""
        with contextlib.suppress(NoZnode):
            await self._client.delete(_marker(broker))

    async def _children(self, path: str) -> list[str]:
        with contextlib.suppress(NoZnode):
            return await self._client.children(path)
        return []


def _marker(broker: int) -> str:
    return f"{layout.CONFIG}/{layout.DECOMMISSIONED}{broker}"
