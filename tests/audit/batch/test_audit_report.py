"""What a run promised decides its verdict; the rest informs."""

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from orderwire.audit.batch.audit import AuditOptions, audit
from orderwire.audit.batch.source import ParquetSource, TableSource
from orderwire.audit.kernels.slices import RunExtent, Slice, plan_slices
from orderwire.audit.kernels.survey import SURVEYED, survey
from orderwire.audit.report import promised
from orderwire.audit.verdict import Verdict
from orderwire.trace.errors import TraceError, TraceVersionError
from orderwire.trace.events import Event, EventKind, RunSettings
from orderwire.trace.schema import arrow_schema, table_from_events
from orderwire_lab.generators.synthetic import (
    SyntheticFaults,
    SyntheticSettings,
    synthetic_table,
)

SETTINGS = SyntheticSettings(
    events=4_000, members=6, fan_out=3, faults=SyntheticFaults(delayed=0.02)
)


def verdict_of(algorithm: str, expect: str | None = None) -> tuple[Verdict, dict[str, Verdict]]:
    made = msgspec.structs.replace(SETTINGS, algorithm=algorithm)
    report, _ = audit(TableSource(synthetic_table(made)), AuditOptions(expect=expect))
    return report.verdict, {check.id: check.verdict for check in report.checks}


@pytest.mark.parametrize("algorithm", ["jang-delta", "fifo", "one-of-next-year"])
def test_an_algorithm_that_guarantees_order_is_checked_for_it(algorithm: str) -> None:
    verdict, checks = verdict_of(algorithm)
    assert verdict is Verdict.INVALID
    assert checks["O1"] is checks["O2"] is Verdict.INVALID


def test_a_control_group_is_valid_and_its_disorder_is_reported() -> None:
    verdict, checks = verdict_of("unordered")
    assert verdict is Verdict.VALID
    assert checks["O1"] is checks["O2"] is Verdict.INVALID


def test_a_run_can_be_checked_against_stronger_guarantees() -> None:
    assert verdict_of("unordered", expect="jang-delta")[0] is Verdict.INVALID


def answer_and_question(*, inverted: bool) -> pa.Table:
    """Member 0 asks 1 and 2, and 1 answers to 2 alone, so either order at 2 is a total order."""
    settings = msgspec.json.encode(RunSettings(algorithm="tachikawa-st", members=3)).decode()
    question, answer = {"source": 0, "stamp_ns": 1}, {"source": 1, "stamp_ns": 3}
    last = [answer, question] if inverted else [question, answer]
    timelines = [
        [(1, EventKind.SEND, question | {"destinations": b"\x06"})],
        [(2, EventKind.DELIVER, question), (3, EventKind.SEND, answer | {"destinations": b"\x04"})],
        [(at, EventKind.DELIVER, message) for at, message in enumerate(last, 4)],
    ]
    events = []
    for process, steps in enumerate(timelines):
        whole = [(0, EventKind.START, {"detail": settings})]
        whole += [(at, kind, fields | {"number": 0}) for at, kind, fields in steps]
        for position, (at, kind, fields) in enumerate([*whole, (9, EventKind.END, {})]):
            where = {"run_id": "r", "process": process, "position": position}
            events.append(Event(**where, kind=kind, time_ns=at, clock_ns=at, **fields))
    return table_from_events(events)


def test_a_total_order_that_inverts_cause_and_effect_is_invalid() -> None:
    assert audit(TableSource(answer_and_question(inverted=False)))[1].num_rows == 0
    report, violations = audit(TableSource(answer_and_question(inverted=True)))
    assert violations.column("check").to_pylist() == ["O1"]
    assert report.verdict is Verdict.INVALID


def test_guarantees_of_each_algorithm() -> None:
    timely = RunSettings(algorithm="fifo", members=2, lifetime_ns=1)
    assert promised(timely) == {"W1", "C1", "S1", "C2", "O2"}
    assert promised(RunSettings(algorithm="unordered", members=2)) == {"W1", "C1", "S1"}
    assert promised(None) == {"W1", "C1", "S1", "O1", "O2"}


def test_each_run_of_a_source_counts_only_for_its_own_guarantees() -> None:
    control = msgspec.structs.replace(SETTINGS, algorithm="unordered", run_id="control")
    ordered = msgspec.structs.replace(SETTINGS, faults=SyntheticFaults(), run_id="ordered")
    both = pa.concat_tables([synthetic_table(control), synthetic_table(ordered)])
    report, rows = audit(TableSource(both))
    assert report.verdict is Verdict.VALID
    assert {check.id: check.violations for check in report.checks}["O1"] == 0
    assert set(rows.column("run_id").to_pylist()) == {"control"}
    assert [run.run_id for run in report.runs] == ["control", "ordered"]


def test_plan_cuts_long_runs_at_multiples_of_the_window() -> None:
    extent = RunExtent("r", 1_000, 0, 99_999, 100)
    settings = RunSettings(algorithm="fifo", members=2)
    buckets, counts = np.arange(0, 100_000, 1_000), np.full(100, 10)
    slices = plan_slices(extent, settings, buckets, counts, 200)
    assert [piece.low for piece in slices[1:]] == [20_000, 40_000, 60_000, 80_000]
    assert slices[1].view_low == 19_900
    local = msgspec.structs.replace(settings, clock="local")
    assert plan_slices(extent, local, buckets, counts, 200) == [Slice(run_id="r")]


def test_window_bounds_the_longest_latency() -> None:
    made = msgspec.structs.replace(SETTINGS, faults=SyntheticFaults())
    source = TableSource(synthetic_table(made))
    (found,) = survey(source.batches(SURVEYED, None)).values()
    assert found.extent().window_ns == made.latency_ns


def test_unknown_versions_and_other_files_are_refused(tmp_path: object) -> None:
    path = f"{tmp_path}/other.parquet"
    schema = arrow_schema().with_metadata({b"orderwire.trace.version": b"9"})
    pq.write_table(schema.empty_table(), path)
    with pytest.raises(TraceVersionError, match="version '9'"):
        ParquetSource([path])
    pq.write_table(pa.table({"a": [1]}), path)
    with pytest.raises(TraceError, match="is not an Orderwire trace"):
        ParquetSource([path])
    with pytest.raises(TraceError, match="at least one Parquet file"):
        ParquetSource([])
