"""The checks of other systems' logs against the kernels that keep every vector clock."""

from itertools import combinations
from random import Random

import numpy as np
import pyarrow.compute as pc
import pytest

from orderwire.audit.external import audit, causal
from orderwire.audit.external.audit import audit_events, named_violations
from orderwire.audit.external.log import EventLog
from orderwire.audit.kernels.matching import match
from orderwire.audit.kernels.order import causal_order, replay
from orderwire.audit.kernels.replay import steps_of


def log_of(tmp_path, rows, header="process,event,message"):
    (file := tmp_path / "log.csv").write_text("\n".join([header, *rows]))
    return EventLog([file])


def traffic(rng, processes, steps, disorder):
    flying = []
    for number in range(steps):
        if flying and rng.random() < 0.75:
            process, message = flying.pop(rng.randrange(len(flying)) * (rng.random() < disorder))
            yield f"p{process},deliver,{message}"
        else:
            flying += [(rng.randrange(processes), number) for _ in range(rng.randrange(6))]
            yield f"p{rng.randrange(processes)},send,{number}"


@pytest.mark.parametrize("seed", range(24))
def test_causal_violations_equal_those_of_full_vector_clocks(seed, tmp_path, monkeypatch):
    rng = Random(seed)
    rows = list(traffic(rng, rng.choice([2, 5, 12]), 1_500, rng.choice([0.1, 1])))
    if seed % 2:
        rows.sort(key=lambda row: row.partition(",")[0])
    if seed % 3 == 0:
        monkeypatch.setattr(causal, "CLOCK_BYTES_MAX", 100)
    log = log_of(tmp_path, rows)
    report, found = audit_events(log, allow_duplicates=True)
    columns, matches = log.columns, match(log.columns, len(log.names))
    expected, _, _ = causal_order("", columns, matches, np.ones(len(columns), np.bool_))
    assert found.filter(pc.field("check") == "O1").to_pylist() == expected.to_pylist()
    assert len(expected) > 0
    carried, _ = replay(columns, matches, steps := steps_of(columns, matches))
    to_come, premature = {}, 0
    for row, send in zip(steps.rows[::-1], steps.send[::-1], strict=True):
        if (process := columns.process[row]) != (source := columns.source[row]):
            oldest = to_come.setdefault(process, np.full(len(log.names), len(columns)))
            premature += (carried[send] > oldest).any()
            oldest[source] = min(oldest[source], columns.number[row])
    assert report.counts["premature"] == premature


@pytest.mark.parametrize("seed", range(6))
def test_pairs_that_disagree_equal_a_search(seed, tmp_path):
    rng = Random(seed)
    orders = [rng.sample(range(9), rng.randrange(2, 6)) for _ in range(8)]
    logs = {f"p{at:02}": rng.choice(orders) for at in range(14)}
    logs |= {f"q{at:02}": sorted(rng.sample(range(9), 8)) for at in range(seed % 2 * 40)}
    log = log_of(tmp_path, [f"{name},deliver,{m}" for name in logs for m in logs[name]])
    found = named_violations(log, audit_events(log, ["total"])[1]).to_pylist()
    assert {(r["process"], r["detail"][:3]) for r in found if r["check"] == "T1"} == {
        (a, b)
        for a, b in combinations(logs, 2)
        if [m for m in logs[a] if m in logs[b]] != [m for m in logs[b] if m in logs[a]]
    }


def test_five_thousand_processes(tmp_path, monkeypatch):
    names = [f"d{at}" for at in range(5_000)]
    rows = [f"hub,send,{m},{' '.join(names)}" for m in "xy"]
    for name in names:
        rows += [f"{name},deliver,{m}," for m in ("yx" if name == "d7" else "xy")]
        rows += [f"{name},send,{name}.{m},hub" for m in range(3)]
    rows += [f"hub,deliver,{name}.{m}," for name in names for m in range(3)]
    log = log_of(tmp_path, rows[:-1], "process,event,message,destinations")
    report, _ = audit_events(log, ["causal", "total"])
    assert [check.violations for check in report.checks] == [0, 1, 1, 4_999, 1]
    assert "1 undelivered, such as 'd4999.2'" in report.checks[0].reason
    monkeypatch.setattr(audit, "PAIRS_MAX", 10)
    assert "T1 stopped after 10 pairs" in audit_events(log, ["total"])[0].notes[-1]


def test_a_row_per_destination_adds_to_the_first_send(tmp_path):
    rows = ["a,send,1,b", "a,send,1,c", "a,send,2,b", *(f"{p},deliver,1," for p in "bcd")]
    report, _ = audit_events(log_of(tmp_path, rows, "process,event,message,destinations"))
    assert [row["process"] for row in report.checks[0].examples] == ["d"]
    assert report.counts["undelivered"] == 1
