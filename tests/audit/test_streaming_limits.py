"""The streaming audit counts the events that it cannot check, and keeps a bounded number."""

import pyarrow as pa
import pyarrow.compute as pc
import pytest

from orderwire.audit.streaming import audit, discovery
from orderwire.audit.streaming.audit import LiveRun
from orderwire.audit.verdict import Verdict
from orderwire.base import NS_PER_S
from orderwire_lab.generators.discovery_synthetic import SyntheticDomain, synthetic_domain
from orderwire_lab.generators.synthetic import SyntheticSettings, synthetic_table

ORDERED = synthetic_table(SyntheticSettings(events=600, members=4, fan_out=2))
DISCOVERY = synthetic_domain(SyntheticDomain(participants=8, crash_ratio=0))
each_kind = pytest.mark.parametrize("trace", [ORDERED, DISCOVERY], ids=["ordered", "discovery"])


def changed(trace: pa.Table, name: str, by: int) -> pa.Table:
    field = trace.schema.field(name)
    column = pc.add(trace[name], by).cast(field.type)
    return trace.set_column(trace.schema.get_field_index(name), field, column)


@each_kind
@pytest.mark.parametrize("other_member", [0, 100])
def test_a_run_that_continues_after_its_end_is_not_valid(trace, other_member):
    live = LiveRun(trace["run_id"][0].as_py())
    live.feed(trace)
    live.feed(trace)  # tracers publish at least once
    assert live.report().verdict is Verdict.VALID
    again = changed(trace.filter(pc.field("process") == 1), "time_ns", 3_600 * NS_PER_S)
    live.feed(changed(again, "process", other_member))
    assert live.report().verdict is Verdict.UNKNOWN
    assert live.unchecked == again.num_rows


def test_a_run_without_any_start_is_not_kept_without_limit(monkeypatch):
    monkeypatch.setattr(audit, "HELD_EVENTS_MAX", 100)
    rest = ORDERED.filter(pc.field("kind") != "start")
    live = LiveRun("synthetic")
    for start in range(0, rest.num_rows, 40):
        live.feed(rest.slice(start, 40))
        assert live.held <= 100
    assert live.unchecked == rest.num_rows
    assert live.report().verdict is Verdict.UNKNOWN


def test_discovery_events_after_a_gap_are_not_kept_without_limit(monkeypatch):
    monkeypatch.setattr(discovery, "WAITING_MAX", 10)
    rest = DISCOVERY.filter((pc.field("position") != 1) & (pc.field("kind") != "end"))
    live = LiveRun(rest["run_id"][0].as_py())
    for start in range(0, rest.num_rows, 40):
        live.feed(rest.slice(start, 40))
        assert live.held <= 10
    assert live.report().verdict is not Verdict.VALID
