"""An interruption is in the status for as long as it lasts, and ends when recording resumes."""

import asyncio
import contextlib
from random import Random
from types import SimpleNamespace

import pytest

from orderwire.base import NS_PER_S
from orderwire.recorder import recording, report
from orderwire.recorder.mqtt import server_queue
from orderwire.records.status.records import Drop, Page, RunHeartbeat
from orderwire.records.status.runs import Run
from orderwire.spool.status import drops

PROBLEMS = "no_participants", "paused"
STALLS = "disk", "log"


class Bridge:
    """A bridge's report in virtual time, and its status as a reader gets it."""

    def __init__(self, monkeypatch, *, is_trusted=False):
        self.now_s = 1_000.0
        for module in recording, report, server_queue:
            monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: self.now_s))
        monkeypatch.setattr(report, "STALL_S", 0)
        self.drops, self.pages, self.report = drops.DropLog(), {}, report.Report()
        self.report.recording.begin(self, "")
        self.queue = server_queue.ServerQueue(self.report, 10, is_trusted=is_trusted)
        self.report.set_connected("mqtt", True)

    def now_ns(self):
        return round(self.now_s * NS_PER_S)

    def set_assumptions(self, names):
        pass

    def gaps(self):
        for index, entries in self.drops.slots.take_changes():
            self.pages[index + 1] = Page(1, 1, index + 1, drops=entries)
        return Run(RunHeartbeat(1, 1, "running", 0, self.now_ns(), 0), 0, 0, self.pages).drops()


def test_the_gap_of_a_lost_session_ends_at_the_reconnection(monkeypatch):
    bridge = Bridge(monkeypatch)
    bridge.report.set_connected("mqtt", False)
    bridge.now_s += 5
    bridge.queue.start_session(was_expected=True)
    bridge.report.set_connected("mqtt", True)
    bridge.now_s += 60
    found = [(each.start_ns, each.end_ns, each.ongoing) for each in bridge.gaps()]
    assert found == [(1_000 * NS_PER_S, 1_005 * NS_PER_S, False)]


@pytest.mark.parametrize(
    ("entries", "expected"),
    [
        pytest.param([(10, 10, True), (10, 15, False)], [(10, 15)], id="reconnected"),
        pytest.param([(5, 10, True), (10, 15, False)], [(5, 15)], id="joined with an earlier one"),
        pytest.param([(10, 10, True), (14, 15, False)], [(10, 99), (14, 15)], id="not subscribed"),
        pytest.param([(10, 10, True), (10, 16, True)], [(10, 99)], id="disconnected again"),
        pytest.param(
            [(10, 10, True), (10, 15, False), (50, 50, True)], [(10, 15), (50, 99)], id="later"
        ),
    ],
)
def test_an_entry_that_release_0_7_left_open_ends_with_its_continuation(entries, expected):
    listed = [
        Drop("", "disconnected", *times, None, ongoing=is_open) for *times, is_open in entries
    ]
    run = Run(
        RunHeartbeat(1, 1, "running", 0, 99, 0), 0, 0, {2: Page(1, 1, 2, drops=tuple(listed))}
    )
    assert [(each.start_ns, each.end_ns) for each in run.drops()] == expected


async def change(bridge, rng, causes, stalls):
    """Take a random step. `causes` has the reason of everything that interrupts the bridge."""
    since_s = bridge.now_s - rng.choice([0, 0.5, 30])
    step = rng.choice(["connection", "session", "problem", "stall", "gap"])
    if step == "connection":
        is_connected = rng.random() < 0.5
        bridge.report.set_connected("mqtt", is_connected, since_s)
        causes["mqtt"] = None if is_connected else "disconnected"
    elif step == "session":
        bridge.queue.start_session(was_expected=True)
    elif step == "problem":
        name, text = rng.choice(PROBLEMS), rng.choice([None, "text"])
        receives = rng.random() < 0.3
        bridge.report.set_problem(name, text, receives=receives, since_s=since_s)
        causes[name] = name if text and not receives else None
    elif step == "stall":
        name = rng.choice(STALLS)
        stalls[name].close()
        causes[name] = rng.choice([None, "stalled"])
        if causes[name]:
            stalls[name].enter_context(bridge.report.waiting(name))
            await asyncio.sleep(0)
            await asyncio.sleep(0)
    else:
        reason = rng.choice([*PROBLEMS, "stalled", "disconnected"])
        bridge.report.gap("text", reason, rng.choice(["", "a", "b"]), since_s - 0.01)


@pytest.mark.parametrize("seed", range(12))
def test_exactly_the_present_interruptions_are_open(monkeypatch, seed):
    for name, limit in ("ENTRIES_MAX", 16), ("_MERGES", 4), ("SERIES_MAX", 6):
        monkeypatch.setattr(drops, name, limit)
    rng, bridge = Random(seed), Bridge(monkeypatch, is_trusted=seed % 3 == 0)
    stalls = {name: contextlib.ExitStack() for name in STALLS}
    causes, interrupted = {}, []

    async def run():
        for _ in range(250):
            await change(bridge, rng, causes, stalls)
            bridge.now_s += rng.choice([0.25, 1, 3, 100])
            reasons = sorted(set(causes.values()) - {None})
            assert sorted(each.reason for each in bridge.gaps() if each.ongoing) == reasons
            interrupted.extend((reason, bridge.now_ns()) for reason in reasons)
        for stall in stalls.values():
            stall.close()

    asyncio.run(run())
    for name in PROBLEMS:
        bridge.report.set_problem(name, None)
    bridge.report.set_connected("mqtt", True)
    resumed_ns = bridge.now_ns()
    bridge.now_s += 60
    gaps = bridge.gaps()
    assert max(each.end_ns for each in gaps) <= resumed_ns
    assert len(gaps) <= drops.ENTRIES_MAX
    for reason, time_ns in interrupted:
        assert any(it.start_ns <= time_ns <= it.end_ns for it in gaps if it.reason == reason)
