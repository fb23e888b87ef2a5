"""`record`, `sub` and the bridges slow a flood down instead of dropping it."""

import asyncio
import errno
import json
import subprocess
import sys

import pytest
from bridge_harness.processes import Bridge, Mosquitto
from loopback import free_members
from polling import DEADLINE_S, NEVER_S
from view_cluster import until

from orderwire import Fifo, Sample, Topic, sync
from orderwire.messaging.recording import BATCH_SAMPLES, Recording, RecordingWriter
from orderwire.recorder import outbound
from orderwire.recorder.adapter import Adapter, Selection

SMALL_QUEUES = """
import runpy
from orderwire import Participant
Participant.reader.__kwdefaults__["queue_samples_max"] = 16
runpy.run_module("orderwire", run_name="__main__")
"""
"""Runs a command whose readers overflow as soon as a burst arrives."""


@pytest.fixture
def members():
    return free_members("ana", "cli")


def flood(stack, members, count, size):
    """Write numbered samples as fast as their reader allows."""
    ana = stack.enter_context(sync.Participant("ana", members=members))
    writer = ana.writer(Topic("t", Fifo()))
    writer.wait_matched(1, DEADLINE_S)
    payloads = [b"%*d" % (size, number) for number in range(count)]
    step = max(1, 20_000 // size)
    for at in range(0, count, step):
        writer.write_many(payloads[at : at + step])
    writer.flush(DEADLINE_S)
    return payloads


def group(members):
    return ["--me=cli", *(f"--member={name}={address}" for name, address in members.items())]


@pytest.mark.parametrize("tool", ["record", "record-fifo", "sub"])
@pytest.mark.parametrize("kind", ["small-queue", "many", "large"])
def test_a_tool_saves_all_of_a_flood(stack, members, tmp_path, kind, tool):
    count, size = {"small-queue": (5_000, 20), "many": (300_000, 20), "large": (400, 1 << 20)}[kind]
    file = tmp_path / "out.arrow"
    words = ["sub", "t", "--raw"] if tool == "sub" else ["record", str(file), "--json"]
    words += [f"--count={count}", *group(members), *["--order=fifo"] * (tool == "record-fifo")]
    program = ["-c", SMALL_QUEUES] if kind == "small-queue" else ["-m", "orderwire"]
    output, errors = tmp_path / "stdout", tmp_path / "stderr"
    with output.open("wb") as stdout, errors.open("wb") as stderr:
        process = subprocess.Popen([sys.executable, *program, *words], stdout=stdout, stderr=stderr)
    stack.enter_context(process)
    stack.callback(process.kill)
    payloads = flood(stack, members, count, size)
    until(lambda: process.poll() == 0 or "too slow" in errors.read_text())
    assert "too slow" not in errors.read_text()
    if tool == "sub":
        assert output.read_bytes().splitlines() == payloads
    else:
        assert json.loads(output.read_bytes())["dropped"] == 0
        assert Recording(file).table["data"].to_pylist() == payloads


@pytest.mark.needs("mosquitto")
@pytest.mark.parametrize(("count", "size"), [(300, 1 << 20), (100_000, 20)])
def test_the_mqtt_bridge_forwards_all_of_a_flood(stack, members, tmp_path, count, size):
    server = Mosquitto(stack, tmp_path)
    bridge = Bridge(stack, tmp_path, "mqtt", "--url", server.url, "--out=t", *group(members))
    flood(stack, members, count, size)
    until(
        lambda: bridge.count("out") + bridge.metric("dropped_messages_total") >= count,
    )
    assert (bridge.count("out"), bridge.stop()) == (count, 0)


class SlowSystem(Adapter):
    """Takes one sample per event-loop iteration, while it is up."""

    def __init__(self):
        super().__init__(Selection(()), Selection(["t"]))
        self.taken, self.up = [], asyncio.Event()

    async def run(self, inbound):
        raise NotImplementedError

    async def send(self, sample):
        await self.up.wait()
        await asyncio.sleep(0)
        self.taken.append(sample.number)


async def put_all(queue, numbers):
    """Call `put` as a reader does."""
    for number in numbers:
        if (waiting := queue.put(Sample("t", b"", "ana", number, 0, 0, 0))) is not None:
            await waiting


def test_a_bridge_holds_its_writers_only_while_the_other_system_takes_samples(monkeypatch):
    monkeypatch.setattr(outbound, "QUEUE_SAMPLES_MAX", 10)

    async def run():
        system = SlowSystem()
        queue = outbound.Outbound(system)
        sending = asyncio.create_task(queue.run())
        monkeypatch.setattr(outbound, "HOLD_S", 0.01)
        await put_all(queue, range(100))
        assert system.report.dropped == {("out", "overflow"): 89}
        system.up.set()
        await queue.flush()
        assert system.taken == [0, *range(90, 100)]

        monkeypatch.setattr(outbound, "HOLD_S", NEVER_S)
        await put_all(queue, range(100, 200))
        await queue.flush()
        assert system.taken[11:] == list(range(100, 200))
        sending.cancel()

    asyncio.run(run())


def test_a_failed_write_of_a_recording_is_raised_again(tmp_path, monkeypatch):
    class FullDisk:
        def write_batch(self, batch):
            raise OSError(errno.ENOSPC, "No space left on device")

    recorder = RecordingWriter(tmp_path / "out.arrow", Fifo())
    with monkeypatch.context() as patch:
        patch.setattr(recorder, "_writer", FullDisk())
        for number in range(BATCH_SAMPLES - 1):
            recorder.add(Sample("t", b"", "ana", number, 0, 0, 0))
        with pytest.raises(OSError, match="No space"):  # a reader's callback only logs this
            recorder.add(Sample("t", b"", "ana", 0, 0, 0, 0))
    for later in (recorder.flush, recorder.close):
        with pytest.raises(OSError, match="No space"):
            later()
