"""Refuse to start after a restore that has left out ZooKeeper or some hosts.

A restored broker would delete the topics that were deleted since the backup, and bar its replicas
from leading. Both changes are permanent, so `orderwire up` checks before it starts a broker.
"""

import logging
from collections.abc import Iterable
from pathlib import Path

from orderwire.base import LocalProtocolError
from orderwire.broker.cluster.metadata import read_number
from orderwire.broker.coordination import layout
from orderwire.broker.storage.files import read_record
from orderwire.net.zookeeper.client import ZookeeperClient
from orderwire.net.zookeeper.errors import ZookeeperRefused, ZookeeperUnavailable

_LOG = logging.getLogger(__name__)


async def check_not_restored(client: ZookeeperClient, data: Path, nodes: Iterable[int]) -> None:
    """Check these brokers' directories in `data`. Raises OrderwireError, OSError."""
    paths = [data / f"broker-{node}" for node in nodes]
    restored = [path.name for path in paths if await _is_restored(client, path)]
    if restored:
        raise LocalProtocolError(
            f"{data} has ZooKeeper's current state, but an older backup of {', '.join(restored)}. "
            "No log was changed. To return to the backup, stop every host and restore the whole "
            "--data directory of each; the manual's page Backup and recovery also covers archives "
            "of only the brokers. To keep the current state, move that backup away: an empty "
            "broker copies its records from the other replicas"
        )


async def check_not_ahead(client: ZookeeperClient, data: Path, nodes: Iterable[int]) -> None:
    """Check that the other hosts, which `client` uses, were not restored without this one.

    Its ZooKeeper server would win their next election, and bring the deletions back. Raises
    OrderwireError, OSError.
    """
    await client.sync(layout.ROOT)
    for node in nodes:
        record = read_record(data / f"broker-{node}")
        if record is None or not record.directory_id:
            continue
        checkpoint = await read_number(client, f"{layout.CHECKPOINTS}/{record.directory_id}")
        if checkpoint < record.checkpoint:
            raise LocalProtocolError(
                f"{data} is newer than the other hosts' data, as after their restore from a "
                "backup; restore this host from the same backup, or choose an empty --data"
            )


async def _is_restored(client: ZookeeperClient, directory: Path) -> bool:
    record = read_record(directory)
    if record is None or not record.directory_id:
        return False
    confirmed = f"{layout.CHECKPOINTS}/{record.directory_id}/{record.node_id}"
    while True:
        try:
            await client.sync(layout.ROOT)
            return await read_number(client, confirmed) > record.checkpoint
        except ZookeeperRefused as error:  # --broker-option has set a --zookeeper-user
            _LOG.warning("cannot check whether %s was restored: %s", directory, error)
            return False
        except ZookeeperUnavailable as error:
            _LOG.warning("waiting for ZooKeeper: %s", error)
