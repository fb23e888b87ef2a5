"""A bridge's status claims a time only if the bridge was able to receive, or missed nothing."""

import asyncio
import os
import time
from types import SimpleNamespace

import pytest
from bridge_harness.processes import Bridge, Mosquitto
from broker_harness.status import source_when, states
from registry_harness.sparkplug import metric, payload
from view_cluster import until

from orderwire.net.clock import GroupClock
from orderwire.net.monitoring.monitor import _formatted
from orderwire.recorder import handover
from orderwire.recorder import report as reporting
from orderwire.recorder.dds.peers import ALONE_S, report_peers
from orderwire.recorder.dds.progress import WriterProgress
from orderwire.recorder.mqtt.packets import MqttMessage
from orderwire.recorder.mqtt.server_queue import ServerQueue
from orderwire.recorder.mqtt.sparkplug import NodeSequences
from orderwire.recorder.report import Report
from orderwire.records.status.records import Continuity
from orderwire.server.broker import BrokerProcess
from orderwire.spool.status.drops import DropLog

VERSION_1 = (
    '{"version":1,"run":7,"source":"r1","boot":"an earlier one","selection":["**"],'
    '"renamed_from":[3],"is_resumable":true}'
)


class Status:
    """A connected bridge's report, and the parts of a run's status that it changes."""

    def __init__(self, spool=None, source="r1", selection=("**",)):
        self.id, self.source, self.now_ns = time.time_ns(), source, time.monotonic_ns
        self.drops, self.continuity, self.report = DropLog(), Continuity(), Report()
        self.report.recording.begin(self, source)
        if spool:
            self.report.recording.take_over(spool, selection)
        for side in "orderwire", "source":
            self.report.set_connected(side, True)

    def set_assumptions(self, names):
        self.assumptions = names

    def listed(self, *fields):
        entries = (self.drops.slots[slot] for slot in range(len(self.drops.slots)))
        return [tuple(getattr(each, name) for name in ("reason", *fields)) for each in entries]

    def is_receiving(self):
        return "orderwire_bridge_receiving 1" in _formatted(self.report.families()).decode()


def test_a_stall_shows_in_the_log_readiness_metrics_and_status(monkeypatch, caplog):
    monkeypatch.setattr(reporting, "STALL_S", 0)
    status = Status()

    async def stall():
        with status.report.waiting("commands wait", receives=True):
            await asyncio.sleep(0.001)
            assert (status.listed(), status.is_receiving()) == ([], True)
        with status.report.waiting("one"):
            with status.report.waiting("two"):
                await asyncio.sleep(0.001)
            assert (status.report.unready(), status.is_receiving()) == (["stalled: one"], False)
            assert status.listed("count", "ongoing") == [("stalled", None, True)]

    asyncio.run(stall())
    assert "stalled for 0 s: one" in caplog.text
    assert (status.report.unready(), status.is_receiving()) == ([], True)
    assert status.listed("ongoing") == [("stalled", False)]


def test_a_new_cause_is_unknown_by_default():
    status = Status()
    status.report.set_problem("new", "text")
    status.report.gap("text")
    status.report.drop("in", "other", "text")
    status.report.drop("out", "command", "text")
    assert status.listed("count") == [("new", None), ("gap", None), ("other", None)]


def test_a_suspended_process_was_unable_to_receive(monkeypatch):
    status, uptimes = Status(), iter([0, 10**9, 10**9, 61 * 10**9])
    clock = SimpleNamespace(monotonic_ns=lambda: next(uptimes, 0))
    monkeypatch.setattr(reporting, "GroupClock", lambda: clock)
    monkeypatch.setattr(reporting, "_PAUSE_CHECK_S", 0)

    async def watch():
        watching = asyncio.create_task(status.report.watch_pauses())
        for _ in range(10):
            await asyncio.sleep(0)
        watching.cancel()

    asyncio.run(watch())
    ((reason, start_ns, end_ns),) = status.listed("start_ns", "end_ns")
    assert (reason, end_ns - start_ns > 59 * 10**9) == ("paused", True)


def test_a_domain_that_stays_empty_is_unknown():
    status, alone = Status(), {"has_peers": False, "has_topics": True}
    report_peers(status.report, 0, time.monotonic(), **alone)
    assert status.listed() == []
    report_peers(status.report, 0, time.monotonic() - ALONE_S, **alone)
    assert status.listed("ongoing") == [("no_participants", True)]


def test_version_1_of_the_last_run_shows_a_boot_and_a_new_name(tmp_path):
    (tmp_path / handover.FILE).write_text(VERSION_1)
    first = Status(tmp_path, "r2")
    assert (first.continuity.previous, first.continuity.renamed_from) == (7, (3, 7))
    assert (first.continuity.since_boot_ms is not None) == bool(GroupClock().boot_id)
    assert first.report.recording.can_resume
    after_kill = Status(tmp_path, "r2")
    assert after_kill.continuity == Continuity(first.id, renamed_from=(3, 7))
    assert not after_kill.report.recording.can_resume
    after_kill.report.recording.hand_over()
    assert not Status(tmp_path, "r2", ["other/**"]).report.recording.can_resume


@pytest.mark.parametrize(
    ("ids", "has_loss", "ids_show_drops"),
    [
        ([65_534, 65_535, 1], False, True),
        ([5, 6, 1, 9], False, False),
        ([1, 2, 9], True, True),
        ([9_000, 8_000], True, True),
    ],
)
def test_a_jump_of_packet_ids_is_an_overflow(ids, has_loss, ids_show_drops):
    status = Status()
    queue = ServerQueue(status.report, 100)
    for packet_id in ids:
        queue.add(packet_id)
    assert status.listed() == [("server_queue",)] * has_loss
    assert queue.ids_show_drops == ids_show_drops


@pytest.mark.parametrize("has_reconnected", [False, True])
def test_a_run_that_stops_during_an_outage_cannot_be_resumed(tmp_path, has_reconnected):
    report = Status(tmp_path).report
    report.set_connected("source", False)
    report.set_connected("source", has_reconnected)
    report.recording.hand_over()
    assert Status(tmp_path).report.recording.can_resume == has_reconnected


def test_a_run_has_its_adapters_assumptions_from_the_start():
    report, run = Report(), Status()
    ServerQueue(report, 100)
    report.recording.begin(run, "")
    assert run.assumptions == ("queue_size",)


@pytest.mark.parametrize(
    ("repeated", "new", "has_loss"),
    [([], 8, False), ([6, 7], 8, False), ([], 1, False), ([7], 9, True), ([], 5, True)],
)
def test_packet_ids_must_continue_after_a_trusted_stop(tmp_path, repeated, new, has_loss):
    Status(tmp_path).report.recording.hand_over()
    (tmp_path / "mqtt-packet-id.json").write_text('{"version":1,"last_id":7}')
    status = Status(tmp_path)
    queue = ServerQueue(status.report, 100, is_trusted=True)
    queue.load(tmp_path)
    for packet_id in repeated:
        queue.skip(packet_id)
    queue.add(new)
    assert status.listed() == [("server_queue",)] * has_loss


@pytest.mark.parametrize(
    ("next_numbers", "missed_nothing"),
    [
        ({"a": 6, "b": 3}, True),
        ({"a": 6}, False),
        ({"a": 7, "b": 3}, False),
        ({"a": 6, "b": 3, "c": 2}, False),
    ],
)
def test_only_unbroken_dds_numbers_excuse_a_stop(tmp_path, next_numbers, missed_nothing):
    before = WriterProgress((first := Status(tmp_path)).report)
    before.open(tmp_path, lambda _: True)
    before.stop({"a": ("t", 5), "b": ("t", 2)})
    first.report.recording.hand_over()
    after = WriterProgress((second := Status(tmp_path)).report)
    after.open(tmp_path, lambda _: True)
    for writer, number in next_numbers.items():
        after.first_sample(writer, number, has_history=False)
    assert second.continuity.missed_nothing == missed_nothing


@pytest.mark.parametrize(
    ("later", "expected"),
    [
        ([("NDATA", 302)], [("lost", 44, True)]),
        ([("NDATA", 257)], [("lost", 1, True)]),  # or only an NBIRTH is lost
        ([("NDATA", 2), ("NDATA", 258)], [("lost", 2, True)]),
        ([("NDATA", 1)], []),
        ([("NDEATH", 0), ("NBIRTH", 256)], [("node_death", None, False)]),
        ([("NBIRTH", 256)], []),
    ],
)
def test_a_sparkplug_count_is_a_lower_bound(later, expected):
    status = Status()
    sequences = NodeSequences(status.report, lambda _: True)
    for second, (kind, number) in enumerate([("NBIRTH", 0), ("NDATA", 1), *later]):
        data = payload(metric("speed", value=3), sent_ms=1_000 + number, seq=number % 256)
        sequences.headers(MqttMessage(0, 0, False, False, f"spBv1.0/g/{kind}/n", data), 10 * second)
        sequences.expire(10 * second + 5)
    assert status.listed("count", "is_lower_bound") == expected


@pytest.mark.needs("mosquitto")
def test_restarts_of_an_mqtt_bridge_with_an_overflow_and_a_shutdown(stack, tmp_path):
    log = stack.enter_context(BrokerProcess.start(tmp_path / "log", tied=True)).address
    server = Mosquitto(stack, tmp_path, queued=50)
    (systemctl := tmp_path / "systemctl").write_text('#!/bin/sh\necho "$SYSTEM_STATE"\n')
    systemctl.chmod(0o755)

    def start(state="running"):
        options = f"--url={server.url}", f"--brokers={log}", "--in=t", "--durability=persistent"
        options += "--prefix=plant", "--mqtt-trust-session"
        env = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "SYSTEM_STATE": state}
        bridge = Bridge(stack, tmp_path, "mqtt", *options, env=env)
        return bridge.wait_for("connected to")

    assert start().stop() == 0
    server.publish("t", lines=range(30))
    bridge = start()
    source_when(log, "plant", lambda source: source.runs[-1].heartbeat.continuity.missed_nothing)
    assert (bridge.count("in"), bridge.stop()) == (30, 0)
    server.publish("t", lines=range(80))
    bridge = start("stopping")
    until(lambda: bridge.count("in") == 50 and not bridge.metric("unstored_messages"))
    server.publish("t", "-m", "reveals the overflow")
    assert bridge.wait_for("has dropped messages").stop() == 1
    source = source_when(log, "plant", lambda source: states(source) == ["stopped"] * 3)
    first, second, third = source.runs
    intervals = [(each.run.id, each.excuse) for each in source.uncovered()]
    assert intervals == [(first.id, "trusted_session"), (second.id, None), (third.id, None)]
    assert third.heartbeat.continuity.at_shutdown
