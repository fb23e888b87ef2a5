"""SIGTERM ends a bridge that hangs, and systemd's watchdog notices one."""

import asyncio
import contextlib
import os
import signal
import socket
import subprocess
import sys
import uuid

import psutil
import pytest
from bridge_harness import hanging
from bridge_harness.processes import program
from loopback import free_members
from polling import DEADLINE_S, NEVER_S
from process_harness.systemd_unit import TEMPLATE, relocated, service_settings
from process_state import is_running
from view_cluster import until

from orderwire.cli.bridge import supervision
from orderwire.messaging.participant import LINGER_S
from orderwire.messaging.persistent import endpoints
from orderwire.net.monitoring import systemd
from orderwire.recorder import refusals
from orderwire.recorder.bridge import STOP_S
from orderwire.recorder.dds import backlog, merge
from orderwire.spool.appender import WINDOWS_BYTES_MAX
from orderwire.spool.ring import recorder
from orderwire.spool.status import reporter
from orderwire.spool.upload import appender

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs glibc and systemd")


@pytest.fixture
def start(stack):
    """Return a function that starts a bridge whose MQTT server and log are both unreachable."""

    def start(fault, stop_max_s, **env):
        away = free_members("away")["away"]
        command = [sys.executable, hanging.__file__, fault, str(stop_max_s), "bridge", "mqtt"]
        command += [f"--url=mqtt://{away}", f"--brokers={away}", "--durability=persistent"]
        pipes = dict.fromkeys(["stdin", "stdout", "stderr"], subprocess.PIPE)
        bridge = subprocess.Popen(
            [*command, "--in=a"], env=os.environ | env, text=True, process_group=0, **pipes
        )
        stack.enter_context(bridge)
        stack.callback(bridge.kill)
        return bridge

    return start


@pytest.fixture
def manager():
    """A socket in the place of systemd's, and its `NOTIFY_SOCKET`."""
    name = uuid.uuid4().hex
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listener:
        listener.bind(f"\0{name}")
        listener.settimeout(DEADLINE_S)
        yield listener, f"@{name}"


def begin_fault(bridge):
    print(file=bridge.stdin, flush=True)
    assert bridge.stdout.readline() == "faulty\n"
    return bridge


def queued(listener):
    listener.setblocking(False)
    states = []
    with contextlib.suppress(BlockingIOError):
        while True:
            states.append(listener.recv(100))
    return states


@pytest.mark.parametrize("fault", ["loop", "gil", "closing", "worker", "thread", "c_exit"])
def test_sigterm_ends_a_bridge_that_hangs(start, fault):
    bridge = begin_fault(start(fault, 2))
    bridge.terminate()
    assert bridge.wait(DEADLINE_S) == -signal.SIGKILL
    assert "has not stopped 2 s after SIGTERM" in bridge.stderr.read()


def test_ctrl_c_ends_a_bridge_whose_standard_error_is_full(start):
    bridge = begin_fault(start("full_stderr", 0.2))
    os.killpg(bridge.pid, signal.SIGINT)
    assert bridge.wait(DEADLINE_S) == -signal.SIGKILL


@pytest.mark.parametrize("status", [0, -signal.SIGTERM], ids=["one signal", "two signals"])
def test_a_slow_stop_finishes_unless_a_second_signal_ends_it(start, status):
    bridge = begin_fault(start("slow_close", NEVER_S))
    (guard,) = psutil.Process(bridge.pid).children()
    bridge.terminate()
    assert bridge.stdout.readline() == "faulty\n"
    if status:
        bridge.terminate()
    _, errors = bridge.communicate("\n", DEADLINE_S)
    assert bridge.returncode == status
    assert "killing" not in errors
    until(lambda: not is_running(guard.pid))


def test_the_watchdog_is_fed_during_an_outage_but_not_during_a_hang(start, manager):
    listener, address = manager
    bridge = start("loop", 0.5, NOTIFY_SOCKET=address, WATCHDOG_USEC="200000")
    assert [listener.recv(100) for _ in range(21)] == [b"READY=1", *[b"WATCHDOG=1"] * 20]
    begin_fault(bridge)
    queued(listener)
    bridge.terminate()
    assert bridge.wait(DEADLINE_S) == -signal.SIGKILL
    assert queued(listener) == []


@pytest.mark.parametrize(("timeout", "pid_offset"), [("0", 0), ("soon", 0), ("1000", 1)])
def test_without_its_own_watchdog_a_bridge_reports_only_its_start(
    manager, monkeypatch, timeout, pid_offset
):
    listener, address = manager
    monkeypatch.setenv("NOTIFY_SOCKET", address)
    monkeypatch.setenv("WATCHDOG_USEC", timeout)
    monkeypatch.setenv("WATCHDOG_PID", str(os.getpid() + pid_offset))
    asyncio.run(asyncio.wait_for(systemd.feed_watchdog(), DEADLINE_S))
    assert queued(listener) == [b"READY=1"]


def test_a_refused_notification_is_repeated(tmp_path, monkeypatch, caplog):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("NOTIFY_SOCKET", "notify")
    monkeypatch.setattr(systemd, "_INTERVAL_MAX_S", 0)

    async def run(listener):
        feeding = asyncio.create_task(systemd.feed_watchdog())
        for _ in range(5):
            await asyncio.sleep(0)
        listener.bind("notify")
        await feeding

    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listener:
        asyncio.run(run(listener))
        assert queued(listener) == [b"READY=1"]
    assert caplog.text.count("cannot notify systemd") == 1


def test_the_deadline_leaves_time_for_every_wait_of_an_orderly_stop():
    closing_s = (3 + endpoints.CLOSE_LINGERS) * LINGER_S + endpoints.CLOSE_MIN_S
    assert 1.5 * (STOP_S + closing_s + reporter.STOP_S) <= supervision.STOP_MAX_S


def test_only_the_bridge_is_limited_and_its_buffers_take_under_half_of_the_limit(tmp_path):
    buffers = backlog.BACKLOG_BYTES_MAX + merge.HELD_BYTES_MAX + refusals.HELD_BYTES_MAX
    buffers += appender.BUFFER_BYTES_MAX + recorder.BUFFER_BYTES_MAX + WINDOWS_BYTES_MAX
    bridge = service_settings("bridge", tmp_path)
    assert 2 * buffers < int(bridge["MemoryMax"].removesuffix("G")) << 30
    assert (bridge["Type"], bridge["Restart"]) == ("notify", "on-failure")
    for key in ("MemoryMax", "MemorySwapMax", "WatchdogSec"):
        assert key in bridge
        assert key not in service_settings("up", tmp_path)


@pytest.mark.needs("systemd")
def test_systemd_applies_the_limits_to_the_bridge(tmp_path):
    (tmp_path / TEMPLATE.name).write_text(relocated(TEMPLATE.read_text(), tmp_path))
    env = {"SYSTEMD_UNIT_PATH": f"{tmp_path}:{TEMPLATE.parent}:", "SYSTEMD_LOG_LEVEL": "debug"}
    command = program("systemd-analyze"), "verify", "orderwire@bridge.service"
    done = subprocess.run(command, env=env, capture_output=True, text=True, check=True)
    assert "limits.conf:" not in done.stderr  # a complaint names the file and its line
    settings = {line.strip() for line in done.stdout.splitlines()}
    assert {f"MemoryMax: {2 << 30}", "MemorySwapMax: 0", "WatchdogSec: 1min"} <= settings
    assert "OOMPolicy: continue" in settings
    assert not [each for each in settings if "network-online.target" in each]
