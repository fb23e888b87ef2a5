"""Which gaps between a thread's writes make it a paced writer, on a scripted clock."""

import asyncio
from collections import Counter
from types import SimpleNamespace

import pytest
import uvloop

from orderwire.messaging.flow import pace


@pytest.mark.parametrize(
    ("size", "write_s", "gap_s"),
    [(1_000, 0.000_1, 0.000_1), (30_000, 0.000_3, 0.000_7), (6_000_000, 0.004, 0.004)],
    ids=["5kHz", "1kHz", "125Hz"],
)
@pytest.mark.parametrize("cause", ["sleep", "cpu", "run queue", "gil", "disk"])
def test_a_short_gap_is_a_pause_only_if_the_thread_sleeps(size, write_s, gap_s, cause, monkeypatch):
    spent = Counter()

    def usage(now):
        return pace._Usage(now, spent["cpu"], spent["run queue"], spent["gil"], spent["disk"], 1)

    monkeypatch.setattr(pace, "_usage", usage)
    thread, verdicts = pace.Pace(spent.total), []
    for _ in range(20):
        thread.enter(pace.SLEEP_S, pace.THREAD_PAUSE_S)
        verdicts.append(thread.is_paced)
        thread.accepted(size)
        spent["cpu"] += write_s
        thread.leave()
        spent[cause] += gap_s
    assert verdicts == [False] * 2 + [cause == "sleep"] * 18


def test_a_tick_of_uvloop_s_millisecond_clock_is_no_pause(monkeypatch):
    spent = Counter()

    class Loop(uvloop.Loop):
        def time(self):
            return int(spent.total() * 1_000) / 1_000

    async def flood():
        paces, outlet = pace.Paces(), SimpleNamespace(threaded=False, samples=0)
        for _ in range(200):
            spent["producing"] += 0.000_7
            assert not paces.of_write(outlet, 1).is_paced
            spent["writing"] += 0.000_03
            await asyncio.sleep(0)

    monkeypatch.setattr(pace, "_usage", lambda now: pace._Usage(now, spent.total(), 0, 0, 0, 1))
    monkeypatch.setattr(pace, "time", SimpleNamespace(perf_counter=spent.total, monotonic=None))
    with asyncio.Runner(loop_factory=Loop) as runner:
        runner.run(flood())
