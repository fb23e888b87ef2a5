"""One robot's bridge, with its own settings, login, spool and ring.

Only DDS is replaced.
"""

import asyncio
import time
from functools import cache
from pathlib import Path

import click
import msgspec
from robot_harness.deployment import ROBOT as RECORDED_ROBOT

from fleet_harness.traffic import HOST_DIGITS, ROBOTS, host_id
from orderwire.cli.bridge.config import BridgeCommand
from orderwire.cli.bridge.flow import carries_topics
from orderwire.cli.bridge.running import _settings
from orderwire.cli.options.joining import joins_group
from orderwire.net.monitoring.families import MetricSource
from orderwire.net.monitoring.monitor import Monitor
from orderwire.recorder.adapter import Adapter
from orderwire.recorder.bridge import Bridge
from orderwire.recorder.dds.graph import HeaderSchedule
from orderwire.recorder.dds.origins import participant_origin
from orderwire.records.bridged import DDS, VIA
from orderwire.records.durability import Volatile
from orderwire.records.node_graph import GRAPH_HEADER, Graph, decode_graph, encode_graph
from orderwire.records.records import TYPE_HASH_HEADER

ROUND_S = 1
"""The bridges get their messages at this interval, which saves CPU time."""


def settings_file(folder, robot):
    return folder / f"{Path(ROBOTS[robot]).name}.toml"


def via_header(robot, guid):
    """The first origin is a digest that stands in for that of the robot's host."""
    return b" ".join(map(participant_origin, (host_id(robot), guid)))


@cache
def renamed_graph(prefix, host, robot, header):
    """Return a robot's version of the node graph of the robot with this prefix and host id."""
    text = msgspec.json.encode(decode_graph(header)).decode()
    text = text.replace(f'"{prefix}/', f'"{ROBOTS[robot]}/')
    text = text.replace(f'"{host}', f'"{host_id(robot)}')
    return encode_graph(msgspec.json.decode(text, type=Graph))


class Replay(Adapter):
    """Lends its `Inbound` to the publishers."""

    def __init__(self, topics_in, topics_out):
        super().__init__(topics_in, topics_out)
        self.inbound = asyncio.get_running_loop().create_future()
        self.report.recording.delay_s += ROUND_S
        self.report.watch_pauses = asyncio.Event().wait  # unlike DDS, the queue loses nothing

    async def run(self, inbound):
        self.report.set_connected("dds", True)
        self.inbound.set_result(inbound)
        await asyncio.Future()

    async def send(self, sample):
        raise NotImplementedError


class Publisher:
    """One robot's DDS writer. Its messages get the headers that the DDS adapter gives them."""

    def __init__(self, feed, robot, inbound):
        writer = feed.writer
        self.guid = feed.guid(robot)
        self.count = 0
        self._inbound = inbound
        self._channel = inbound.channel(writer.topic.removeprefix("/"), Volatile(), writer.schema)
        self._key = self.guid.encode() if writer.is_latched else None
        self._shortcut = None if writer.is_latched else inbound.shortcut(self._channel, {})
        self._via = via_header(robot, self.guid)
        self._type_hash = writer.headers[TYPE_HASH_HEADER]
        self._number_format = self.guid.encode() + b":%d"
        graph = writer.headers.get(GRAPH_HEADER, b"")
        self._graph = graph and renamed_graph(
            RECORDED_ROBOT, writer.guid[:HOST_DIGITS], robot, graph
        )
        self._schedule = HeaderSchedule()

    def publish(self, time_ns, payload):
        self.count += 1
        headers = {
            DDS.time_header: b"%d" % time_ns,
            VIA: self._via,
            TYPE_HASH_HEADER: self._type_hash,
            DDS.number_header: self._number_format % self.count,
        }
        if self._schedule.is_due(self._graph, time_ns, len(payload)):
            headers[GRAPH_HEADER] = self._graph
        elif self._shortcut and self._inbound.write_directly(self._shortcut, payload, headers):
            return
        self._inbound.write(self._channel, payload, self._key, headers)


def create_bridge(config, stop):
    """Return the bridge that `orderwire bridge --config` would run, and its adapter."""
    parsed = []

    @click.command("ros2", cls=BridgeCommand)
    @carries_topics
    @joins_group(None)
    def parse(joining, flow):
        parsed.extend([joining, flow])

    def translate(pattern):
        return pattern.removeprefix("/")

    parse(["--config", str(config)], standalone_mode=False)
    joining, flow = parsed
    flow = flow.with_kept_patterns(translate)
    adapter = Replay(*flow.selections(translate))
    bridge = Bridge(_settings("ros2", joining, flow, adapter), adapter, stop)
    if joining.http is not None:
        Monitor(joining.http, bridge.certificates).attach(
            MetricSource(bridge.metrics, bridge.unready)
        )
    return bridge, adapter


async def wait_for_upload(inbound):
    await inbound.flush()
    while inbound.participant.spool.samples or inbound._black_box.ring.unfinished:
        await asyncio.sleep(0.1)


async def replay(folder, robot, feeds, rounds, results):
    """Publish each round of a queue, until None. Report the start, and then the longest delay."""
    stop = asyncio.Event()
    bridge, adapter = create_bridge(settings_file(folder, robot), stop)
    late_s = 0
    async with asyncio.TaskGroup() as group:
        group.create_task(bridge.run())
        inbound = await adapter.inbound
        publishers = {
            index: Publisher(feed, robot, inbound)
            for index, feed in enumerate(feeds)
            if robot in feed.robots
        }
        results.send("started")
        while due := await asyncio.to_thread(rounds.get):
            until_ns, messages = due
            for time_ns, index, payload in sorted(messages):
                publishers[index].publish(time_ns, payload)
            await inbound.drain()
            late_s = max(late_s, time.time() - until_ns / 1e9)
        await wait_for_upload(inbound)
        stop.set()
    refused = sum(each.count for index, each in publishers.items() if feeds[index].is_refused)
    adapter.report.dropped["in", "too_large"] -= refused
    assert not adapter.report.has_loss, adapter.report.summary()
    results.send(late_s)
