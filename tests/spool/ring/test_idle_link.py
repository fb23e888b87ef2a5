"""An idle bridge's traffic, at shortened intervals. `benchmarks/bridges/idle_link.py` has TLS."""

import asyncio
import json

import pytest
from broker_harness.persistent_topics import administer
from confluent_kafka.admin import NewTopic
from namespaces import network
from polling import DEADLINE_S

from orderwire import Participant
from orderwire.records.requests import requests_topic
from orderwire.server.broker import BrokerProcess
from orderwire.spool import appender, watch
from orderwire.spool.ring import requests
from orderwire.spool.status import reporter
from orderwire.spool.status.run import BridgeRole
from orderwire_lab.chaos.processes import suspended

SPEED = 80
INTERVALS = {
    reporter: ("INTERVAL_S", "IDLE_S"),
    requests: ("CHECK_S", "IDLE_CHECK_S", "RECREATED_S"),
    watch: ("PROBE_S", "ROUTINE_S"),
    appender: ("PROBE_S",),
}
HEARTBEATS = 4
TLS_BYTES = 15
"""TLS would add 22 bytes to two of every three packets."""


def loopback_bytes(host):
    (link,) = json.loads(host.run("ip -j -s link show lo"))
    sent = link["stats64"]["tx"]
    return sent["bytes"] + TLS_BYTES * sent["packets"]


async def after_heartbeats(run, count):
    serial = run.logged_serial + count
    while run.logged_serial < serial:
        await asyncio.sleep(0.01)


@pytest.mark.needs("root")
def test_an_idle_bridge_sends_little_and_notices_a_dead_link(tmp_path, monkeypatch):
    for module, names in INTERVALS.items():
        for name in names:
            monkeypatch.setattr(module, name, getattr(module, name) / SPEED)

    async def idle(host, broker):
        bridge = Participant("bridge", brokers=broker.address, spool=tmp_path / "spool")
        bridge.declare_bridge(BridgeRole("ros2", "r1", ("r1/**",), "", ("r1/camera",), 1 << 20))
        async with bridge, asyncio.timeout(DEADLINE_S):
            run = bridge.start_status()
            await after_heartbeats(run, HEARTBEATS)
            began_ns, before = run.now_ns(), loopback_bytes(host)
            await after_heartbeats(run, HEARTBEATS)
            size = loopback_bytes(host) - before
            days = SPEED * (run.now_ns() - began_ns) / 86_400e9
            assert size / days < 5e6
            monkeypatch.setattr(watch, "RESPONSE_TIMEOUT_S", 0.1)
            with suspended(broker.pid):
                while not bridge.spool.problems:
                    await asyncio.sleep(0.01)

    with (
        network(1) as [host],
        host.entered(),
        BrokerProcess.start(tmp_path / "log", tied=True) as broker,
    ):
        administer(broker.address, "create_topics", NewTopic(requests_topic("r1"), 1))
        asyncio.run(idle(host, broker))
