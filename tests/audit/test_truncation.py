"""A trace whose beginning is missing is UNKNOWN, unless what remains proves a violation."""

import pyarrow as pa
import pyarrow.compute as pc
import pytest

from orderwire.audit.batch.audit import AuditOptions, audit
from orderwire.audit.batch.source import TableSource
from orderwire.audit.streaming.audit import LiveRun
from orderwire.audit.verdict import Verdict
from orderwire_lab.generators.discovery_synthetic import SyntheticDomain, synthetic_domain
from orderwire_lab.generators.group_synthetic import GroupTraceSettings, synthetic_group
from orderwire_lab.generators.synthetic import (
    SyntheticFaults,
    SyntheticSettings,
    synthetic_table,
)

ALL_CUT = pc.field("position") > 10
ONE_CUT = ALL_CUT | (pc.field("process") != 1)


def causal(algorithm="jang-delta", **faults):
    return synthetic_table(
        SyntheticSettings(
            events=600, members=4, fan_out=2, algorithm=algorithm, faults=SyntheticFaults(**faults)
        )
    )


def total(**faults):
    return synthetic_group(GroupTraceSettings(messages=90, members=5, view_every=30, **faults))


def reports(table):
    """Audit in one piece, in slices, and as a stream."""
    for options in (AuditOptions(waiting=True), AuditOptions(slice_events=200)):
        report, rows = audit(TableSource(table), options)
        assert len(rows) == sum(check.violations for check in report.checks)
        yield report.runs[0]
    live, ordered = LiveRun(report.runs[0].run_id), table.sort_by("time_ns")
    for at in range(0, len(table), 300):
        live.feed(ordered.slice(at, 300))
        live = LiveRun.load(live.run_id, live.dump())
    live.conclude()
    yield live.report()


def assert_unknown(table):
    for report in reports(table):
        assert report.verdict is Verdict.UNKNOWN
        assert all("beginning of the trace is missing" in check.reason for check in report.checks)


@pytest.mark.parametrize("kept", [ALL_CUT, ONE_CUT], ids=["all", "one"])
@pytest.mark.parametrize(
    "make",
    [
        lambda: causal(late=0.1, lost=0.1),
        total,
        lambda: synthetic_domain(SyntheticDomain(participants=8)),
    ],
    ids=["causal", "total", "discovery"],
)
def test_valid_trace_without_its_beginning(make, kept):
    assert_unknown(make().filter(kept))


def test_restart_after_the_missing_beginning():
    later = first = causal()
    for name in ("time_ns", "clock_ns", "stamp_ns", "arrived_ns"):
        at = later.schema.get_field_index(name)
        later = later.set_column(at, later.field(at), pc.add(later[name], 10**9))
    assert audit(TableSource(pa.concat_tables([first, later])))[0].verdict is Verdict.VALID
    assert_unknown(pa.concat_tables([first.filter(ALL_CUT), later]))


@pytest.mark.parametrize(
    ("make", "check"),
    [
        (lambda: causal(delayed=0.1), "O1"),
        (lambda: causal(doubled=0.1), "C1"),
        (lambda: total(swapped=9), "T1"),
    ],
)
def test_remaining_violations_are_found(make, check):
    for report in reports(make().filter(ONE_CUT)):
        assert report.verdict is Verdict.INVALID
        assert {each.id: each.violations for each in report.checks}[check]


def test_no_order_is_assumed_when_the_algorithm_is_unknown():
    source = TableSource(causal("unordered", delayed=0.1).filter(ALL_CUT))
    assert audit(source)[0].verdict is Verdict.UNKNOWN
    assert audit(source, AuditOptions(expect="fifo"))[0].verdict is Verdict.INVALID


def test_short_discovery_gives_its_reason():
    table = synthetic_domain(SyntheticDomain(participants=3, crash_ratio=0, leave_ratio=0))
    at = table.schema.get_field_index("detail")
    slow = pc.replace_substring(table["detail"], '"settle_ns":', '"settle_ns":99')
    report, _ = audit(TableSource(table.set_column(at, table.field(at), slow)))
    assert [
        (check.id, "never stable" in check.reason) for check in report.checks if check.reason
    ] == [("D1", True)]
