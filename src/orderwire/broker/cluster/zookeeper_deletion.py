"""Delete a topic in two steps: write its deletion record, then remove its znodes in batches.

The record is the commit point and the only reason for which a broker deletes logs. Any broker can
finish the second step. Each batch checks a marker named after the topic id, so a slow broker cannot
remove znodes of a new topic with the same name.
"""

import asyncio
import contextlib
from collections.abc import Iterable, Iterator

from orderwire.base.znodes import CheckVersion, Create, Delete, Malformed, Operation, Set
from orderwire.broker.coordination.layout import DELETED, decode_topic, topic_path
from orderwire.broker.metadata.topics import KafkaTopic
from orderwire.net.zookeeper.client import ZookeeperClient
from orderwire.net.zookeeper.errors import MultiRefused, NoZnode, ZookeeperUnavailable
from orderwire.net.zookeeper.folder import READ_AT_ONCE

BATCH_BYTES = 128 << 10
"""Size of one transaction, well below ZooKeeper's default jute.maxbuffer."""
_OPERATION_BYTES = 100
"""Overhead of an operation, including the permissions of a user."""
_ATTEMPTS_MAX = 16


def operation_bytes(operation: Operation) -> int:
    """Estimate an operation's encoded size."""
    data = operation.data if isinstance(operation, Create | Set) else b""
    return len(operation.path) + _OPERATION_BYTES + len(data)


def in_batches(operations: Iterable[Operation]) -> Iterator[list[Operation]]:
    """Split operations into transactions of about BATCH_BYTES, keeping their order."""
    batch: list[Operation] = []
    size = 0
    for operation in operations:
        if batch and size + operation_bytes(operation) > BATCH_BYTES:
            yield batch
            batch, size = [], 0
        batch.append(operation)
        size += operation_bytes(operation)
    if batch:
        yield batch


async def descendants(client: ZookeeperClient, path: str) -> list[str]:
    """Return all paths below a znode, children before their parents."""

    async def children(parent: str) -> list[str]:
        with contextlib.suppress(NoZnode):
            return [f"{parent}/{name}" for name in await client.children(parent)]
        return []

    found, visited = [path], 0
    while parents := found[visited : visited + READ_AT_ONCE]:
        visited += len(parents)
        for paths in await asyncio.gather(*map(children, parents)):
            found += paths
    return found[:0:-1]


async def is_deleted(client: ZookeeperClient, topic: KafkaTopic) -> bool:
    """Return whether a topic has a deletion record."""
    return await client.exists(f"{DELETED}/{topic.topic_id.hex()}")


async def record_deletion(client: ZookeeperClient, topic: KafkaTopic) -> None:
    """Write the deletion record, and touch the topic's znode so that all brokers notice."""
    path = topic_path(topic.name)
    for _ in range(_ATTEMPTS_MAX):
        if await is_deleted(client, topic):
            return
        operations: list[Operation] = [Create(f"{DELETED}/{topic.topic_id.hex()}")]
        with contextlib.suppress(NoZnode):
            znode, found = await client.get(path), topic
            with contextlib.suppress(Malformed):
                found = decode_topic(topic.name, znode.data)
            if found.topic_id == topic.topic_id:
                operations += [Set(path, znode.data, znode.version), Create(_marker(topic))]
        with contextlib.suppress(MultiRefused):
            await client.multi(*operations)
            return
    raise ZookeeperUnavailable(f"{path} keeps changing while it is being deleted; try again")


async def remove_znodes(client: ZookeeperClient, topic: KafkaTopic) -> None:
    """Remove whatever is left of a topic that has a deletion record."""
    path, marker = topic_path(topic.name), _marker(topic)
    for _ in range(_ATTEMPTS_MAX):
        if not await client.exists(marker):
            return
        below = [Delete(each) for each in await descendants(client, path) if each != marker]
        with contextlib.suppress(MultiRefused):  # An election or another deleter interfered.
            for batch in in_batches(below):
                await client.multi(CheckVersion(marker), *batch)
            await client.multi(Delete(marker), Delete(path))
            return
    raise ZookeeperUnavailable(f"{path} keeps changing while it is being deleted; try again")


def _marker(topic: KafkaTopic) -> str:
    return f"{topic_path(topic.name)}/deleting-{topic.topic_id.hex()}"
