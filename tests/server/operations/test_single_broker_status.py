"""`cluster status` reports the disk of the only broker of `orderwire up`."""

import asyncio
import json
import subprocess
import sys
import time

import msgspec
import pytest
from broker_harness.corruption import create, partition, until
from broker_harness.logs import batch
from discovered import in_a_loop

from orderwire.broker.disk_usage import DiskLevel
from orderwire.broker.log.space import DiskSpace, Headroom
from orderwire.broker.server.server import BrokerServer
from orderwire.net.deployment import Ports

pytestmark = pytest.mark.network
TOTAL, MINIMUM = 100 << 30, 1 << 30


@in_a_loop
async def test_the_check_fails_while_any_topic_is_refused(tmp_path, monkeypatch):
    free = TOTAL
    monkeypatch.setattr(DiskSpace, "_measure", lambda _: Headroom(free, MINIMUM, TOTAL))
    server = await BrokerServer.start(tmp_path / "log")
    port = server.address[1]
    server.deployment_ports = msgspec.json.encode(Ports(brokers=[port]))

    async def check(level):
        await until(lambda: server.broker.disk_usage.level is level)
        command = [sys.executable, "-m", "orderwire", "cluster", "status", "--check", "--json"]
        command.append(f"--address=127.0.0.1:{port}")
        done = await asyncio.to_thread(subprocess.run, command, stdout=subprocess.PIPE)
        return done.returncode, list(json.loads(done.stdout)["bad_disks"].values())

    try:
        await create(server, 1)
        now_ms = time.time_ns() // 1_000_000
        partition(server).log.append(batch(at_ms=now_ms), 0, now_ms)
        assert await check(DiskLevel.OK) == (0, [])
        server.broker.space.refresh(1)  # the reserve grows while there is space
        free = MINIMUM + 1
        assert await check(DiskLevel.RATIONED) == (1, ["full"])
        free = 0
        assert await check(DiskLevel.FULL) == (1, ["full"])
    finally:
        await server.close()
