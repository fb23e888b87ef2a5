"""Replace a running cluster's ZooKeeper data, and recover as an operator would."""

import asyncio
import shutil
from pathlib import Path

from orderwire.broker.cluster.recovery import recover
from orderwire.broker.cluster.recovery_files import StoppedDirectory
from orderwire.net.zookeeper.client import ZookeeperClient
from orderwire.net.zookeeper.folder import READ_AT_ONCE
from orderwire.net.zookeeper.server import ManagedZookeeper
from orderwire_lab.chaos.cluster_process import ClusterProcess
from orderwire_lab.chaos.errors import ChaosFailed
from orderwire_lab.chaos.waiting import block_until

STOP_SECONDS_MAX = 60.0
_DATA = "version-2"
_ZXID_MARGIN = 500
"""More writes than the brokers make between a probe and the server's end."""


def back_up(server: ManagedZookeeper) -> Path:
    """Copy a running server's snapshots and transaction logs; return the copy."""
    backup = server.data / "backup"
    shutil.copytree(server.data / _DATA, backup)
    return backup


def replace_data(server: ManagedZookeeper, backup: Path | None) -> None:
    """Restart the server from a backup, or empty, and advance its zxid past the old one.

    ZooKeeper rejects clients that have seen a higher zxid. Writes by other clients remove that
    protection, so that only the brokers' own check is left.
    """
    zxid = asyncio.run(_advance(server.address, 0))
    server.kill()
    shutil.rmtree(server.data / _DATA)
    if backup is not None:
        backup.rename(server.data / _DATA)
    server.start()
    asyncio.run(_advance(server.address, zxid + _ZXID_MARGIN))


async def _advance(address: str, target: int) -> int:
    async with ZookeeperClient(address) as client:
        path = await client.create("/probe-", ephemeral=True, sequence=True)
        zxid = (await client.get(path)).created_zxid
        for _ in range(zxid, target, READ_AT_ONCE):
            await asyncio.gather(*(client.set(path, b"") for _ in range(READ_AT_ONCE)))
        return zxid


def recover_once_stopped(cluster: ClusterProcess) -> None:
    """Wait for a broker to stop by itself, stop the rest, and rebuild the metadata."""
    if not block_until(lambda: not all(b.is_running for b in cluster.brokers), STOP_SECONDS_MAX):
        raise ChaosFailed(f"no broker stopped within {STOP_SECONDS_MAX:g} s of the data loss")
    for broker in cluster.brokers:
        broker.kill()
    count = len(cluster.brokers)
    directories = [StoppedDirectory(cluster.data(i), i, count) for i in range(count)]

    async def rebuild() -> None:
        async with ZookeeperClient(cluster.zookeeper) as client:
            await recover(client, directories)

    asyncio.run(rebuild())
