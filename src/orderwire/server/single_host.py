"""Bring the data of `orderwire up` on one host into a deployment on several. Decision 0149.

The new ensemble starts empty. Before any broker starts, the host with the data rebuilds the
metadata there as `orderwire cluster recover` does, and reassigns each partition to several hosts.
"""

import asyncio
import itertools
import logging
import os
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path

from orderwire.base import LocalProtocolError
from orderwire.broker.cluster.recovery import RECOVERY_LOCK, recover
from orderwire.broker.cluster.recovery_files import StoppedDirectory
from orderwire.broker.cluster.zookeeper_assignments import Assignments
from orderwire.broker.coordination import layout
from orderwire.broker.coordination.directory import DirectoryRecord
from orderwire.broker.coordination.recovery import RecoveryRefused
from orderwire.broker.coordination.recovery_plan import plan_recovery
from orderwire.broker.storage.files import is_standalone, lock_directory, read_record
from orderwire.net.zookeeper.client import ZookeeperClient
from orderwire.net.zookeeper.errors import ZookeeperUnavailable
from orderwire.server.host_record import BROKERS_PER_HOST_MAX, REPLICATION, HostRecord

_LOG = logging.getLogger(__name__)

IMPORTED = f"{layout.ROOT}/imported"
"""Created last. No broker starts without it, because an empty one would found another cluster."""
_POLL_S = 0.1
_ATTEMPTS_BEFORE_WARNING = 50


def count_brokers(data: Path) -> int:
    """Return the number of a single host's brokers, having checked that they can be imported.

    Raises OrderwireError, OSError.
    """
    with ExitStack() as stack:
        summaries = [each.summary for each in _open_directories(data, stack)]
    if not summaries:
        return 1
    try:
        plan_recovery(summaries, DirectoryRecord(cluster_id=""), {}, names={})
    except RecoveryRefused as error:
        raise LocalProtocolError(
            f"{data} must hold the directories of all brokers of one deployment; `orderwire "
            f"cluster recover` reports: {error}"
        ) from None
    count = max(each.node_id for each in summaries) + 1
    if count > BROKERS_PER_HOST_MAX:
        raise LocalProtocolError(
            f"{data} holds {count} brokers, but with --hosts a host runs at most "
            f"{BROKERS_PER_HOST_MAX}; retire brokers {BROKERS_PER_HOST_MAX} and above with "
            "`orderwire cluster decommission`, and remove their directories"
        )
    return count


async def await_import(
    connect: Callable[[], ZookeeperClient], data: Path, record: HostRecord
) -> None:
    """Import `data` if it is the record's `origin`; otherwise wait until that host has done so.

    It can be repeated after an interruption. Raises OrderwireError, OSError.
    """
    while True:
        try:
            async with connect() as client:  # a new session releases the lock of a failed attempt
                await _import_or_wait(client, data, record)
                return
        except ZookeeperUnavailable as error:
            _LOG.warning("waiting for ZooKeeper: %s", error)


async def _import_or_wait(client: ZookeeperClient, data: Path, record: HostRecord) -> None:
    for attempt in itertools.count():
        await client.sync(layout.ROOT)
        if await client.exists(IMPORTED):
            return
        # The lock of a process that was killed remains until its session expires.
        if record.origin == record.disk and not await client.exists(RECOVERY_LOCK):
            break
        if attempt == _ATTEMPTS_BEFORE_WARNING:
            _LOG.warning("waiting for the host that has the data to import its topics")
        await asyncio.sleep(_POLL_S)
    _LOG.info("importing the topics, users and ACLs of %s", data)
    if not await client.exists(layout.GENERATION):  # which a recovery writes last
        await _rebuild_metadata(client, data)
    roles = record.current_roles()
    others = [role.nodes[0] for role in roles if role != roles[record.index]]
    await _spread(Assignments(client), others)
    await client.ensure(IMPORTED)


def _open_directories(data: Path, stack: ExitStack) -> list[StoppedDirectory]:
    """Lock and read the directories of the brokers that have stored something."""
    directories = []
    for path in sorted(data.glob("broker-*/")):
        node = path.name.removeprefix("broker-")
        if node.isdecimal() and (read_record(path) or is_standalone(path)):
            stack.callback(os.close, lock_directory(path))
            directories.append(StoppedDirectory(path, int(node), REPLICATION))
    return directories


async def _rebuild_metadata(client: ZookeeperClient, data: Path) -> None:
    with ExitStack() as stack:
        directories = await asyncio.to_thread(_open_directories, data, stack)
        if directories:
            plan = await recover(client, directories)
            for warning in plan.warnings:
                _LOG.warning("%s", warning)


async def _spread(assignments: Assignments, others: Sequence[int]) -> None:
    """Keep each partition's first replica, and move or add the rest to the other hosts' brokers.

    Unlike replicas that the brokers add, those of a move do not count for `min.insync.replicas`
    until they have caught up, so writes continue while a large log is copied.
    """
    followers = itertools.cycle(others)
    for topic in await assignments.topics():
        targets = {
            index: (topic.target(index)[0], *itertools.islice(followers, REPLICATION - 1))
            for index in range(topic.partitions)
        }
        try:
            await assignments.start(topic, targets)
        except LocalProtocolError as error:  # too many partitions for one step
            _LOG.warning("%s", error)
